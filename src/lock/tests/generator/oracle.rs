//! An oracle that checks the guarantees of `docs/guarantees.md` during a random run.
//!
//! It sees only what clients can see: commands, outcomes, events and query results. Unlike the
//! reference model it does not predict results, so it can detect a rule that both implementations
//! get wrong. A violation panics.

use std::collections::{BTreeMap, BTreeSet};

use oarlock_core::acquire_options::{AcquireOptions, FreezeBypass};
use oarlock_core::command::{Acquire, Command, Failure, ForceTarget, Mode, Operation, TxnOp};
use oarlock_core::event::{Event, EventKind};
use oarlock_core::ids::{LeaseId, LockName, Pipeline, Token};
use oarlock_core::machine::Machine;
use oarlock_core::outcome::{EndReason, FailedLease, Grant, LeaseEnd, Outcome, Rejection};
use oarlock_core::time::{LeaseTime, MinHold};

use super::{NAMES, name};

/// The parameters with which a client requested a lease.
#[derive(Clone)]
struct RequestParams {
    options: AcquireOptions,
    kind: Kind,
    /// All lease ids of the request.
    group: Vec<LeaseId>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Acquire,
    HandOver,
    Put,
}

struct HeldLease {
    name: LockName,
    token: Token,
    mode: Mode,
    granted_at: LeaseTime,
    /// The deadline until which the client may rely on the lease (P3). `None` if the client has not
    /// received a deadline.
    promised: Option<LeaseTime>,
    is_claimed: bool,
    is_kept: bool,
}

/// Tracks grants as clients observe them, and checks each event against the guarantees.
#[derive(Default)]
pub(crate) struct Oracle {
    token: Token,
    revision: u64,
    params: BTreeMap<LeaseId, RequestParams>,
    held: BTreeMap<LeaseId, HeldLease>,
    /// Per lock, the end of the minimum hold time after an early release, or of the lock-delay after
    /// stopped work.
    closed: BTreeMap<LockName, LeaseTime>,
    /// The held locks that the current transaction references.
    touched: Vec<LockName>,
    /// The lock-delay with which an acquire requested each lease, in milliseconds.
    lock_delays: BTreeMap<LeaseId, u64>,
    /// The leases whose work the current command reports as stopped.
    stopped: Vec<LeaseId>,
    /// Every build that was requested, with its lock and its pipeline.
    builds: BTreeSet<(LockName, Option<Pipeline>, u64)>,
}

fn covers(covered: &str, lock: &LockName) -> bool {
    let lock = lock.as_str();
    covered == "/" || covered == lock || (covered.ends_with('/') && lock.starts_with(covered))
}

fn build_of(acquire: &Acquire) -> Option<(LockName, Option<Pipeline>, u64)> {
    let build = acquire.options()?.build?;
    Some((acquire.claims()[0].name.clone(), acquire.pipeline().cloned(), build))
}

impl Oracle {
    /// Returns the freezes that cover a lock.
    fn freezes_over<'a>(&'a self, lock: &'a LockName) -> impl Iterator<Item = LeaseId> + 'a {
        let freezes = self.held.iter().filter(|(id, hold)| {
            hold.name.frozen().is_some_and(|covered| covers(covered, lock))
                && !self.params[id]
                    .options
                    .except
                    .iter()
                    .any(|except| covers(except.as_str(), lock))
        });
        freezes.map(|(id, _)| *id).filter(|_| lock.frozen().is_none())
    }

    fn is_frozen(&self, lock: &LockName, options: &AcquireOptions) -> bool {
        self.freezes_over(lock).any(|freeze| match options.bypass.as_deref() {
            None => true,
            Some(FreezeBypass::Under(id)) => *id != freeze,
            Some(FreezeBypass::All(_)) => false,
        })
    }

    pub(crate) fn held(&self) -> Vec<LeaseId> {
        self.held.keys().copied().collect()
    }

    /// Records the parameters of a command. Must be called before the command is applied.
    pub(crate) fn record_command(&mut self, command: &Command, now: LeaseTime) {
        self.touched.clear();
        self.stopped.clear();
        let (group, options, kind): (Vec<LeaseId>, AcquireOptions, Kind) = match &command.operation
        {
            Operation::Acquire(acquire) => {
                for claim in acquire.claims() {
                    self.lock_delays.insert(claim.lease_id, claim.lock_delay.ms());
                }
                self.builds.extend(build_of(acquire));
                let group = acquire.claims().iter().map(|claim| claim.lease_id).collect();
                (group, acquire.options().cloned().unwrap_or_default(), Kind::Acquire)
            }
            Operation::HandOver(hand_over) => {
                let before =
                    self.params.get(&hand_over.lease_id).map(|params| params.options.clone());
                let hold = self.held.get(&hand_over.lease_id);
                let over_ms = hold.map_or(0, |hold| now.ms_since(hold.granted_at));
                let before = before.unwrap_or_default();
                let left = before.min_hold.map(|hold| hold.ms().saturating_sub(over_ms));
                let min_hold = left.map(|ms| MinHold::new(ms).expect("a shorter value is valid"));
                let options = AcquireOptions { bypass: None, is_any: false, min_hold, ..before };
                (vec![hand_over.new_lease_id], options, Kind::HandOver)
            }
            Operation::Transact(txn) => {
                let is_held = |step: &&TxnOp| self.held.values().any(|hold| hold.name == step.name);
                let held = txn.ops.iter().filter(is_held).map(|step| step.name.clone());
                self.touched = held.collect();
                let puts = txn.ops.iter().filter_map(TxnOp::put);
                (puts.map(|put| put.lease_id).collect(), AcquireOptions::default(), Kind::Put)
            }
            Operation::ReportFailure(report) if report.failure == Failure::Stopped => {
                return self.stopped.clone_from(&report.lease_ids);
            }
            Operation::ForceRelease { target: ForceTarget::Waiter(_), .. } => return,
            // A force release can clear a minimum hold time, so stop checking the recorded ones.
            Operation::ForceRelease { .. } => return self.closed.clear(),
            _ => return,
        };
        for lease_id in &group {
            let params = RequestParams { options: options.clone(), kind, group: group.clone() };
            if kind == Kind::HandOver && !self.held.contains_key(lease_id) {
                self.params.insert(*lease_id, params);
            } else {
                self.params.entry(*lease_id).or_insert(params);
            }
        }
    }

    pub(crate) fn check_event(&mut self, event: &Event, now: LeaseTime) {
        self.revision += 1;
        assert_eq!(event.revision.0, self.revision, "revisions have a gap");
        match &event.kind {
            EventKind::Granted { grant, is_attached, is_in_group, was_queued } => {
                let is_claimed = *is_attached && !(*is_in_group && *was_queued);
                self.check_grant(grant, is_claimed, now);
            }
            EventKind::Ended { ended, .. } => self.check_end(ended),
            EventKind::Reopened { name } => {
                self.closed.remove(name);
            }
            _ => {}
        }
    }

    fn check_grant(&mut self, grant: &Grant, is_claimed: bool, now: LeaseTime) {
        assert!(grant.token > self.token, "token {:?} after {:?} (P2)", grant.token, self.token);
        self.token = grant.token;
        let others = self.held.values().filter(|hold| hold.name == grant.name);
        let modes: Vec<Mode> = others.map(|hold| hold.mode).chain([grant.mode]).collect();
        let permits = |mode: &Mode| match mode {
            Mode::Permits(permits) => Some((permits.count(), permits.limit())),
            Mode::Exclusive | Mode::Shared => None,
        };
        let taken: u32 = modes.iter().filter_map(permits).map(|(count, _)| count).sum();
        let is_within = |mode: &Mode| permits(mode).is_some_and(|(_, limit)| taken <= limit);
        let fits = modes.len() == 1
            || modes.iter().all(|mode| *mode == Mode::Shared)
            || modes.iter().all(is_within);
        assert!(fits, "{} is held by {modes:?} (P1)", grant.name);
        // The placeholder of a minimum hold has the complement of the ended lease's id, and is
        // checked like a hand-over.
        if self.params.contains_key(&LeaseId(!grant.lease_id.0)) {
            let params = RequestParams {
                options: AcquireOptions::default(),
                kind: Kind::HandOver,
                group: Vec::new(),
            };
            self.params.entry(grant.lease_id).or_insert(params);
        }
        let params = &self.params[&grant.lease_id];
        match params.kind {
            Kind::Acquire => {
                let is_frozen = self.is_frozen(&grant.name, &params.options);
                assert!(!is_frozen, "{} is granted under a freeze (P8)", grant.name);
                let closed = self.closed.get(&grant.name);
                assert!(closed <= Some(&now), "{} is closed until {closed:?}", grant.name);
            }
            Kind::Put => {
                let freezes: Vec<LeaseId> = self.freezes_over(&grant.name).collect();
                let mut touched = self.touched.iter().map(|lock| self.freezes_over(lock));
                let touched: BTreeSet<LeaseId> = touched.by_ref().flatten().collect();
                let is_bypassed = freezes.iter().all(|freeze| touched.contains(freeze));
                assert!(is_bypassed, "{} is put under a freeze (P8)", grant.name);
            }
            Kind::HandOver => {}
        }
        if let Some(max_hold) = params.options.max_hold {
            let latest = grant.granted_at.plus_ms(max_hold.ms());
            assert!(
                grant.deadline.is_some_and(|end| end <= latest),
                "the deadline exceeds the maximum hold time"
            );
        }
        let hold = HeldLease {
            name: grant.name.clone(),
            token: grant.token,
            mode: grant.mode,
            granted_at: grant.granted_at,
            promised: grant.deadline.filter(|_| is_claimed),
            is_claimed,
            is_kept: false,
        };
        assert!(self.held.insert(grant.lease_id, hold).is_none(), "the lease is granted twice");
    }

    fn check_end(&mut self, ended: &LeaseEnd) {
        // Match by token, because the lease that ends a grant may not be the lease that started it.
        let first = self.held.iter().find(|(_, hold)| Some(hold.token) == ended.token);
        let Some(hold) = first.map(|(id, _)| *id).and_then(|id| self.held.remove(&id)) else {
            assert_eq!(ended.token, None, "a grant ends that never began");
            return;
        };
        let expires = matches!(ended.end_reason, EndReason::Expired | EndReason::SessionExpired);
        assert!(
            !expires || hold.promised <= Some(ended.ended_at),
            "{} ends before {:?} (P3)",
            hold.name,
            hold.promised
        );
        let is_requested = matches!(
            ended.end_reason,
            EndReason::Released | EndReason::Forced | EndReason::HandedOver
        );
        assert!(is_requested || !hold.is_kept, "the kept {} ends by itself", hold.name);

        if ended.end_reason == EndReason::Released
            && self.stopped.contains(&ended.lease_id)
            && let Some(&delay_ms) = self.lock_delays.get(&ended.lease_id)
        {
            self.close(hold.name.clone(), ended.ended_at.plus_ms(delay_ms));
        }

        let is_voluntary =
            matches!(ended.end_reason, EndReason::Released | EndReason::SessionClosed);
        let min_hold = self.params.get(&ended.lease_id).and_then(|params| params.options.min_hold);
        if let Some(min_hold) = min_hold
            && is_voluntary
            && hold.is_claimed
            && hold.mode == Mode::Exclusive
        {
            self.close(hold.name, hold.granted_at.plus_ms(min_hold.ms()));
        }
    }

    fn close(&mut self, lock: LockName, until: LeaseTime) {
        let closed = self.closed.entry(lock).or_default();
        *closed = until.max(*closed);
    }

    /// Checks that only a newer build of the same lock and pipeline supersedes a request.
    pub(crate) fn check_outcome(&self, command: &Command, outcome: &Outcome) {
        let Operation::Acquire(acquire) = &command.operation else { return };
        let Outcome::Rejected(Rejection::Superseded { build: newer }) = outcome else { return };

        let (lock, pipeline, build) = build_of(acquire).expect("only a build is superseded");
        let is_of_pipeline = self.builds.contains(&(lock, pipeline, *newer));
        assert!(is_of_pipeline && *newer > build, "build {newer} supersedes {acquire:?}");
    }

    fn record_kept(&mut self, grant: &Grant) {
        assert_eq!(grant.deadline, None, "the kept {} has a deadline", grant.name);
        let hold = self.held.get_mut(&grant.lease_id).expect("a kept lease is held");
        assert_eq!(hold.token, grant.token, "the kept {} has a new token", grant.name);
        hold.is_kept = true;

        // A hand-over no longer passes the maximum hold time on.
        let params = self.params.get_mut(&grant.lease_id).expect("a requested lease");
        params.options.max_hold = None;
    }

    /// Records the deadlines that an outcome reports to its client.
    pub(crate) fn record_outcome(&mut self, outcome: &Outcome) {
        let grants: Vec<&Grant> = match outcome {
            Outcome::Renewed(grant) => vec![grant],
            Outcome::Granted(grants) => grants.iter().collect(),
            Outcome::FailureReported(leases) => {
                for lease in leases {
                    if let FailedLease::Kept(grant) = lease {
                        self.record_kept(grant);
                    }
                }
                return;
            }
            Outcome::Transacted(_) => {
                // A write may shorten the TTL.
                let puts = self.held.iter_mut().filter(|(id, _)| self.params[id].kind == Kind::Put);
                puts.for_each(|(_, hold)| hold.promised = None);
                return;
            }
            _ => return,
        };
        for grant in grants {
            if let Some(hold) = self.held.get_mut(&grant.lease_id) {
                (hold.promised, hold.is_claimed) = (grant.deadline, true);
            }
        }
    }

    /// Checks liveness. A request must not be left waiting if its locks are available, no freeze
    /// blocks it, and all waiters ahead of it are blocked by freezes.
    pub(crate) fn check_no_stuck_waiter(&self, machine: &Machine) {
        let mut queues: BTreeMap<LockName, Vec<LeaseId>> = BTreeMap::new();
        for lock in NAMES.map(name) {
            queues.insert(lock.clone(), machine.queue(&lock));
        }
        let lock_of = |id: &LeaseId| {
            let found = queues.iter().find(|(_, queue)| queue.contains(id));
            found.expect("the request is queued").0
        };
        let needed = |id: &LeaseId| {
            let RequestParams { options, group, .. } = &self.params[id];
            if options.is_any { vec![*id] } else { group.clone() }
        };
        let is_blocked = |id: &LeaseId| {
            needed(id).iter().any(|one| self.is_frozen(lock_of(one), &self.params[id].options))
        };
        for id in queues.values().flatten() {
            let is_next = needed(id).iter().all(|one| {
                let lock = lock_of(one);
                let view = machine.lock(lock, 0, 0);
                let mut before = queues[lock].iter().take_while(|other| *other != one);
                view.holder_count == 0 && view.closed_until.is_none() && before.all(is_blocked)
            });
            assert!(!is_next || is_blocked(id), "{id:?} waits for the free {}", lock_of(id));
        }
    }
}
