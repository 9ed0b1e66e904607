//! Judges a run by what clients see: events, outcomes and views. It knows the promises and none of the rules.

use std::collections::{BTreeMap, BTreeSet};

use oarlock_core::command::{AcquireMany, Chargeable, Command, Mode, Step};
use oarlock_core::event::{Event, EventKind};
use oarlock_core::ids::{LeaseId, LockName, Token};
use oarlock_core::machine::Machine;
use oarlock_core::outcome::{EndReason, Ended, Grant, Outcome};
use oarlock_core::terms::{Passes, Terms};
use oarlock_core::time::{LeaseTime, MinHold};

use super::{NAMES, name};

/// What a client asked for with a lease.
#[derive(Clone)]
struct Asked {
    terms: Terms,
    kind: Kind,
    /// All leases of the request, if it is for several locks.
    group: Vec<LeaseId>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Acquire,
    HandOver,
    Put,
}

struct Hold {
    name: LockName,
    token: Token,
    mode: Mode,
    granted_at: LeaseTime,
    /// Until when the client may rely on it (P3); `None` if it has not heard of it.
    promised: Option<LeaseTime>,
    is_claimed: bool,
}

#[derive(Default)]
pub(crate) struct Witness {
    token: Token,
    revision: u64,
    asked: BTreeMap<LeaseId, Asked>,
    held: BTreeMap<LeaseId, Hold>,
    /// Until when locks stay closed for the shortest hold.
    closed: BTreeMap<LockName, LeaseTime>,
    /// The held locks that the present transaction names.
    touched: Vec<LockName>,
}

fn covers(covered: &str, lock: &LockName) -> bool {
    let lock = lock.as_str();
    covered == "/" || covered == lock || (covered.ends_with('/') && lock.starts_with(covered))
}

impl Witness {
    /// The freezes that cover a lock.
    fn freezes_over<'a>(&'a self, lock: &'a LockName) -> impl Iterator<Item = LeaseId> + 'a {
        let freezes = self.held.iter().filter(|(id, hold)| {
            hold.name.frozen().is_some_and(|covered| covers(covered, lock))
                && !self.asked[id].terms.except.iter().any(|it| covers(it.as_str(), lock))
        });
        freezes.map(|(id, _)| *id).filter(|_| lock.frozen().is_none())
    }

    fn is_frozen(&self, lock: &LockName, terms: &Terms) -> bool {
        self.freezes_over(lock).any(|freeze| match terms.passes.as_deref() {
            None => true,
            Some(Passes::Under(id)) => *id != freeze,
            Some(Passes::All(_)) => false,
        })
    }

    pub(crate) fn held(&self) -> Vec<LeaseId> {
        self.held.keys().copied().collect()
    }

    /// Hears what is asked, before it is done.
    pub(crate) fn hear(&mut self, command: &Command, now: LeaseTime) {
        self.touched.clear();
        let many = |it: &AcquireMany| it.claims.iter().map(|claim| claim.lease_id).collect();
        let (group, terms, kind): (Vec<LeaseId>, Terms, Kind) = match command {
            Command::Acquire(it) => (vec![it.lease_id], Terms::default(), Kind::Acquire),
            Command::AcquireMany(it) => (many(it), Terms::default(), Kind::Acquire),
            Command::AcquireAs(it) => (many(&it.request), it.terms.clone(), Kind::Acquire),
            Command::HandOver(it) => {
                let before = self.asked.get(&it.lease_id).map(|it| it.terms.clone());
                let hold = self.held.get(&it.lease_id);
                let over_ms = hold.map_or(0, |hold| now.ms_since(hold.granted_at));
                let before = before.unwrap_or_default();
                let left = before.min_hold.map(|it| it.ms().saturating_sub(over_ms));
                let min_hold = left.map(|ms| MinHold::new(ms).expect("a shorter one"));
                let terms = Terms { passes: None, is_any: false, min_hold, ..before };
                (vec![it.new_lease_id], terms, Kind::HandOver)
            }
            Command::Transact(it) => {
                let is_held = |step: &&Step| self.held.values().any(|hold| hold.name == step.name);
                let held = it.steps.iter().filter(is_held).map(|step| step.name.clone());
                self.touched = held.collect();
                let puts = it.steps.iter().filter_map(Step::put);
                (puts.map(|put| put.lease_id).collect(), Terms::default(), Kind::Put)
            }
            Command::Charged(charged) => {
                let inner = match charged.request.clone() {
                    Chargeable::Acquire(it) => Command::Acquire(it),
                    Chargeable::AcquireMany(it) => Command::AcquireMany(it),
                    Chargeable::AcquireAs(it) => Command::AcquireAs(it),
                    Chargeable::HandOver(it) => Command::HandOver(it),
                    Chargeable::Transact(it) => Command::Transact(it),
                    Chargeable::OpenSession(_) | Chargeable::SetValue { .. } => return,
                    Chargeable::AcquireWith(_)
                    | Chargeable::AcquireOnce(_)
                    | Chargeable::HandOverTo(_)
                    | Chargeable::TransactAs(_) => unreachable!("these runs use no names"),
                };
                return self.hear(&inner, now);
            }
            // It opens locks as the operator says.
            Command::ForceRelease { .. } => return self.closed.clear(),
            _ => return,
        };
        for lease_id in &group {
            let asked = Asked { terms: terms.clone(), kind, group: group.clone() };
            if kind == Kind::HandOver && !self.held.contains_key(lease_id) {
                self.asked.insert(*lease_id, asked);
            } else {
                self.asked.entry(*lease_id).or_insert(asked);
            }
        }
    }

    pub(crate) fn see(&mut self, event: &Event, now: LeaseTime) {
        self.revision += 1;
        assert_eq!(event.revision.0, self.revision, "revisions have a gap");
        match &event.kind {
            EventKind::Granted { grant, attached, in_group, queued } => {
                let is_claimed = *attached && !(*in_group && *queued);
                self.see_grant(grant, is_claimed, now);
            }
            EventKind::Ended { ended, .. } => self.see_end(ended),
            EventKind::Reopened { name } => {
                self.closed.remove(name);
            }
            _ => {}
        }
    }

    fn see_grant(&mut self, grant: &Grant, is_claimed: bool, now: LeaseTime) {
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
        // A placeholder takes over from the lease that has ended.
        if self.asked.contains_key(&LeaseId(!grant.lease_id.0)) {
            let asked = Asked { terms: Terms::default(), kind: Kind::HandOver, group: Vec::new() };
            self.asked.entry(grant.lease_id).or_insert(asked);
        }
        let asked = &self.asked[&grant.lease_id];
        match asked.kind {
            Kind::Acquire => {
                let is_frozen = self.is_frozen(&grant.name, &asked.terms);
                assert!(!is_frozen, "{} is granted under a freeze (P8)", grant.name);
                let closed = self.closed.get(&grant.name);
                assert!(closed <= Some(&now), "{} is closed until {closed:?}", grant.name);
            }
            Kind::Put => {
                let freezes: Vec<LeaseId> = self.freezes_over(&grant.name).collect();
                let mut touched = self.touched.iter().map(|lock| self.freezes_over(lock));
                let touched: BTreeSet<LeaseId> = touched.by_ref().flatten().collect();
                let goes_on = freezes.iter().all(|freeze| touched.contains(freeze));
                assert!(goes_on, "{} is put under a freeze (P8)", grant.name);
            }
            Kind::HandOver => {}
        }
        if let Some(max_hold) = asked.terms.max_hold {
            let latest = grant.granted_at.plus_ms(max_hold.ms());
            assert!(grant.deadline.is_some_and(|end| end <= latest), "it has no longest hold");
        }
        let hold = Hold {
            name: grant.name.clone(),
            token: grant.token,
            mode: grant.mode,
            granted_at: grant.granted_at,
            promised: grant.deadline.filter(|_| is_claimed),
            is_claimed,
        };
        assert!(self.held.insert(grant.lease_id, hold).is_none(), "it is granted twice");
    }

    fn see_end(&mut self, ended: &Ended) {
        // The last lease of a grant ends it, which may be another one than the first.
        let first = self.held.iter().find(|(_, hold)| Some(hold.token) == ended.token);
        let Some(hold) = first.map(|(id, _)| *id).and_then(|id| self.held.remove(&id)) else {
            assert_eq!(ended.token, None, "a grant ends that never began");
            return;
        };
        let expires = matches!(ended.how, EndReason::Expired | EndReason::SessionExpired);
        assert!(
            !expires || hold.promised <= Some(ended.ended_at),
            "{} ends before {:?} (P3)",
            hold.name,
            hold.promised
        );
        let lets_go = matches!(ended.how, EndReason::Released | EndReason::SessionClosed);
        let min_hold = self.asked.get(&ended.lease_id).and_then(|it| it.terms.min_hold);
        if let Some(min_hold) = min_hold
            && lets_go
            && hold.is_claimed
            && hold.mode == Mode::Exclusive
        {
            let until = hold.granted_at.plus_ms(min_hold.ms());
            let closed = self.closed.entry(hold.name).or_default();
            *closed = until.max(*closed);
        }
    }

    /// Hears what a client is told.
    pub(crate) fn overhear(&mut self, outcome: &Outcome) {
        let grants: Vec<&Grant> = match outcome {
            Outcome::Granted(grant) | Outcome::Renewed(grant) => vec![grant],
            Outcome::GrantedMany(grants) => grants.iter().collect(),
            Outcome::Transacted(_) => {
                // A write may shorten the TTL.
                let puts = self.held.iter_mut().filter(|(id, _)| self.asked[id].kind == Kind::Put);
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

    /// No request waits for free and open locks that no freeze keeps it out of, unless another one of this kind stands
    /// before it.
    pub(crate) fn find_the_forgotten(&self, machine: &Machine) {
        let mut queues: BTreeMap<LockName, Vec<LeaseId>> = BTreeMap::new();
        for lock in NAMES.map(name) {
            queues.insert(lock.clone(), machine.queue(&lock));
        }
        let lock_of = |id: &LeaseId| {
            let found = queues.iter().find(|(_, queue)| queue.contains(id));
            found.expect("all wait together").0
        };
        let needed = |id: &LeaseId| {
            let Asked { terms, group, .. } = &self.asked[id];
            if terms.is_any { vec![*id] } else { group.clone() }
        };
        let is_kept_out = |id: &LeaseId| {
            needed(id).iter().any(|one| self.is_frozen(lock_of(one), &self.asked[id].terms))
        };
        for id in queues.values().flatten() {
            let is_next = needed(id).iter().all(|one| {
                let lock = lock_of(one);
                let view = machine.lock(lock, 0, 0);
                let mut before = queues[lock].iter().take_while(|other| *other != one);
                view.holder_count == 0 && view.closed_until.is_none() && before.all(is_kept_out)
            });
            assert!(!is_next || is_kept_out(id), "{id:?} waits for the free {}", lock_of(id));
        }
    }
}
