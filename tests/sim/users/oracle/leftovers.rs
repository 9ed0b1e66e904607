//! P4 and P8, as users see them: after all clients have gone, every queue empties and every lock
//! for their work becomes free. TTLs would hide from this check what a live client leaves behind, so
//! each job is also checked against the log as soon as it has finished.

use std::collections::BTreeMap;

use serde_json::Value;

use super::UserOracle;
use crate::trace::lock;
use crate::users::recipes::{Recipe, work_lock_name};

/// The time for which a finished job is checked. A copy of its acquire that is delayed beyond the
/// retention of its request id counts as a new request.
pub(super) const FINISHED_MS: u64 = 50_000;

#[derive(Default)]
pub(super) struct Leftovers {
    /// For each lock without a TTL, the holders whose acquires had an unknown outcome.
    allowed: BTreeMap<String, Vec<String>>,
    /// The jobs that must have no lease any more, and since when.
    finished: BTreeMap<String, u64>,
    /// The offending locks of the latest listing.
    listed: Vec<String>,
}

impl Leftovers {
    pub(super) fn first(&self) -> Option<&String> {
        self.listed.first()
    }
}

impl UserOracle {
    /// Whether there has been no fault and no leader change since this time. Ordinary conditions
    /// are no fault.
    pub(crate) fn is_calm_since(&self, at: u64) -> bool {
        lock(&self.run_oracle).calm_since < at || self.ordinary_since(at).is_some()
    }

    /// Checks that a job whose acquire has failed has no lease, except for a late grant. The release
    /// of that one starts during the acquire, so it can time out just after it.
    pub(crate) fn check_failed(&self, owner: &str) {
        self.check_no_lease(owner, self.one_timeout_ago(owner));
    }

    fn check_no_lease(&self, owner: &str, granted_since: u64) {
        if let Some(lock) = self.holds.lock_of(owner, granted_since) {
            self.report(format!("leftover: {owner} has finished, but has a lease of {lock}"));
        }
    }

    /// Checks that a job that has finished neither holds a lock nor waits for one, now or later.
    pub(crate) fn check_finished(&mut self, owner: &str) {
        self.check_no_lease(owner, 0);
        self.leftovers.finished.insert(owner.to_owned(), self.now.ms());
    }

    /// Checks a client that the log has just queued or granted a lock.
    pub(super) fn check_not_finished(&self, lock: &str, owner: &str) -> Result<(), String> {
        match self.leftovers.finished.get(owner) {
            Some(at) if self.now.ms() < at + FINISHED_MS => {
                Err(format!("leftover: {owner} finished at {at} ms, but gets a lease of {lock}"))
            }
            _ => Ok(()),
        }
    }

    /// Allows the lock to stay held, by this holder.
    pub(crate) fn allow_leftover(&mut self, lock: String, holder: &str) {
        self.leftovers.allowed.entry(lock).or_default().push(holder.to_owned());
    }

    pub(crate) fn allows_leftover(&self, lock: &str) -> bool {
        self.leftovers.allowed.contains_key(lock)
    }

    /// Whether an acquire of this holder can still take effect.
    pub(crate) fn allows_leftover_of(&self, lock: &str, holder: &str) -> bool {
        self.leftovers
            .allowed
            .get(lock)
            .is_some_and(|holders| holders.iter().any(|id| id == holder))
    }

    /// Returns whether a listing of all locks has no leftover. The holder of huey's lock is a Redis
    /// value, which the listing does not show.
    pub(crate) fn is_clean(&mut self, locks: &Value, huey_holder: &str) -> bool {
        let locks = locks.as_array().expect("the listing is an array").iter();
        let leftovers = locks.filter(|lock| self.is_leftover(lock, huey_holder));
        self.leftovers.listed = leftovers.map(Value::to_string).collect();
        self.leftovers.listed.is_empty()
    }

    fn is_leftover(&self, lock: &Value, huey_holder: &str) -> bool {
        if lock["queue_length"] != 0 {
            return true;
        }
        let Some(name) = work_lock_name(lock).filter(|_| lock["held"] == true) else {
            return false;
        };

        let shown =
            if name == Recipe::Huey.lock() { huey_holder.to_owned() } else { lock.to_string() };
        let mut allowed_holders = self.leftovers.allowed.get(name).into_iter().flatten();
        !allowed_holders.any(|holder| shown.contains(holder))
    }
}
