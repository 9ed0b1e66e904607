//! The ground truth for the checks of the users: who has held each lock and when, according to the
//! log. All times are simulated times, at which the first node has applied an entry.

use std::collections::BTreeMap;

use oarlock_core::command::{NewTtl, Operation};
use oarlock_core::event::EventKind;
use oarlock_core::ids::{LeaseId, LockName, Payload, Token};
use oarlock_core::outcome::{EndReason, Grant, LeaseEnd, Outcome, SessionInfo};
use oarlock_core::time::LeaseTime;

use crate::invariants::{Entry, KeyWrite, local_validity_ms};
use crate::users::pollers::poller_id_in;
use crate::users::recipes::short_name;

/// The time in which one client has one grant. A Redis script can pass a grant on to another client
/// by changing its payload, which starts another hold.
#[derive(Debug, Clone)]
pub(crate) struct Hold {
    /// The name of the lock, without the prefix of its protocol.
    pub(crate) lock: String,
    /// The id of a poller, or else the owner.
    pub(crate) holder: String,
    pub(crate) grant: Grant,
    pub(super) started_at: u64,
    /// The latest local deadline that the grant and its renewals justify.
    pub(super) valid_until: u64,
    pub(super) end: Option<(u64, EndReason)>,
}

/// The index of a [`Hold`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct HoldId(pub(super) usize);

/// What one entry has changed.
#[derive(Default)]
pub(super) struct HoldChanges {
    /// The lock and the client of each new hold or waiter.
    pub(super) admitted: Vec<(String, String)>,
    pub(super) ended: Vec<HoldId>,
}

#[derive(Default)]
pub(super) struct Holds {
    all: Vec<Hold>,
    /// The latest hold of each grant.
    by_token: BTreeMap<Token, HoldId>,
    /// The lock and the owner of each waiter.
    waiters: Vec<(LockName, String)>,
    /// The revision and the lock of each event that has started or ended a grant.
    pub(super) changes: BTreeMap<u64, LockName>,
}

impl std::ops::Index<HoldId> for Holds {
    type Output = Hold;

    fn index(&self, id: HoldId) -> &Hold {
        &self.all[id.0]
    }
}

impl Holds {
    /// Returns the latest hold that satisfies the condition.
    pub(super) fn find(&self, condition: impl Fn(&Hold) -> bool) -> Option<HoldId> {
        self.all.iter().rposition(condition).map(HoldId)
    }

    pub(super) fn of_lock<'a>(&'a self, lock: &'a str) -> impl Iterator<Item = &'a Hold> {
        self.all.iter().filter(move |hold| hold.lock == lock)
    }

    /// Returns how many leases of the owner wait for the lock, or hold it with a recent grant.
    pub(super) fn count_leases(&self, lock: &str, owner: &str, granted_since: u64) -> usize {
        let recent = self.of_lock(lock).filter(|hold| hold.started_at >= granted_since);
        let held = recent.filter(|hold| hold.end.is_none() && hold.holder == owner);
        let is_its =
            |(name, waiter): &&(LockName, String)| name.as_str() == lock && waiter == owner;
        held.count() + self.waiters.iter().filter(is_its).count()
    }

    /// Returns a lock that the owner waits for, or holds with a recent grant.
    pub(super) fn lock_of(&self, owner: &str, granted_since: u64) -> Option<&LockName> {
        let held = self.find(|hold| {
            hold.started_at >= granted_since && hold.end.is_none() && hold.holder == owner
        });
        let awaited = self.waiters.iter().find(|(_, waiter)| waiter == owner);
        held.map(|id| &self[id].grant.name).or(awaited.map(|(lock, _)| lock))
    }

    pub(super) fn apply(&mut self, entry: &Entry<'_>) -> HoldChanges {
        let mut changes = HoldChanges::default();
        for event in entry.events {
            match &event.kind {
                EventKind::Queued { name, owner, .. } => {
                    self.waiters.push((name.clone(), owner.as_str().to_owned()));
                    changes.admitted.push((name.as_str().to_owned(), owner.as_str().to_owned()));
                }
                EventKind::Granted { grant, was_queued, .. } => {
                    if *was_queued {
                        self.remove_waiter(&grant.name, grant.owner.as_str());
                    }
                    self.changes.insert(event.revision.0, grant.name.clone());
                    self.granted(grant, entry, &mut changes);
                }
                EventKind::Ended { ended: LeaseEnd { token: None, name, .. }, owner, .. } => {
                    self.remove_waiter(name, owner.as_str());
                }
                EventKind::Ended { ended, .. } => {
                    self.changes.insert(event.revision.0, ended.name.clone());
                    let id = ended.token.and_then(|token| self.by_token.get(&token));
                    let Some(id) = id.copied() else { continue };
                    self.all[id.0].end = Some((entry.at_ms, ended.end_reason));
                    changes.ended.push(id);
                }
                _ => {}
            }
        }

        for (at, _, outcome) in entry.operations() {
            match outcome {
                Outcome::Renewed(grant) => self.extend(grant, at, entry.at_ms),
                Outcome::SessionRenewed(session) => self.extend_session(session, at, entry.at_ms),
                Outcome::Granted(grants) => {
                    grants.iter().for_each(|grant| self.extend(grant, at, entry.at_ms));
                }
                _ => {}
            }
        }
        for write in entry.key_writes() {
            self.written(&write, entry.at_ms, &mut changes);
        }
        changes
    }

    fn remove_waiter(&mut self, name: &LockName, owner: &str) {
        let is_it = |(lock, waiter): &(LockName, String)| lock == name && waiter == owner;
        if let Some(position) = self.waiters.iter().position(is_it) {
            self.waiters.remove(position);
        }
    }

    fn granted(&mut self, grant: &Grant, entry: &Entry<'_>, changes: &mut HoldChanges) {
        let Some(lock) = short_name(grant.name.as_str()) else { return };
        let poller = put_payload(entry, grant.lease_id).and_then(poller_in);
        let holder = poller.unwrap_or_else(|| grant.owner.as_str().to_owned());
        let (lock, started_at) = (lock.to_owned(), entry.at_ms);
        let hold =
            Hold { lock, holder, grant: grant.clone(), started_at, valid_until: 0, end: None };
        self.add(hold, changes);
        self.extend(grant, grant.granted_at, entry.at_ms);
    }

    fn add(&mut self, hold: Hold, changes: &mut HoldChanges) -> HoldId {
        let id = HoldId(self.all.len());
        changes.admitted.push((hold.lock.clone(), hold.holder.clone()));
        self.by_token.insert(hold.grant.token, id);
        self.all.push(hold);
        id
    }

    /// Records the deadline that a command with the lease time `at` has reported.
    fn extend(&mut self, grant: &Grant, at: LeaseTime, now: u64) {
        let Some(id) = self.by_token.get(&grant.token) else { return };
        let valid_until = |deadline: LeaseTime| now + local_validity_ms(deadline.ms_since(at));
        let hold = &mut self.all[id.0];
        hold.valid_until = hold.valid_until.max(grant.deadline.map_or(u64::MAX, valid_until));
    }

    fn extend_session(&mut self, session: &SessionInfo, at: LeaseTime, now: u64) {
        let valid_until = now + local_validity_ms(session.deadline.ms_since(at));
        for hold in &mut self.all {
            if hold.grant.session_id == Some(session.session_id) && hold.end.is_none() {
                hold.valid_until = hold.valid_until.max(valid_until);
            }
        }
    }

    fn written(&mut self, write: &KeyWrite<'_>, now: u64, changes: &mut HoldChanges) {
        let Some(mut id) = self.by_token.get(&write.token).copied() else { return };
        if let Some(holder) = write.payload.and_then(poller_in)
            && holder != self[id].holder
        {
            let successor = Hold { holder, started_at: now, ..self[id].clone() };
            self.all[id.0].end = Some((now, EndReason::Overwritten));
            changes.ended.push(id);
            id = self.add(successor, changes);
        }
        match write.ttl {
            NewTtl::Keep => {}
            NewTtl::Never => self.all[id.0].valid_until = u64::MAX,
            NewTtl::Ms(ttl) => self.all[id.0].valid_until = now + local_validity_ms(ttl.ms()),
        }
    }
}

/// Returns the payload of the put with this lease id.
fn put_payload<'a>(entry: &Entry<'a>, lease_id: LeaseId) -> Option<&'a Payload> {
    let ops = entry.operations().flat_map(|(_, operation, _)| match operation {
        Operation::Transact(txn) => txn.ops.as_slice(),
        _ => &[],
    });
    let put = ops.filter_map(|op| op.put()).find(|put| put.lease_id == lease_id)?;
    Some(&put.payload)
}

fn poller_in(payload: &Payload) -> Option<String> {
    poller_id_in(&String::from_utf8_lossy(payload.as_bytes())).map(str::to_owned)
}
