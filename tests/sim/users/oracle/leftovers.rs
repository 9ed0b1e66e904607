//! P4 and P8, as users see them: after all clients have gone, every queue empties and every lock
//! for their work becomes free. A TTL would hide a release without effect from this check, so the
//! pollers also read their releases back.

use std::collections::BTreeMap;

use serde_json::Value;

use super::UserOracle;
use crate::users::recipes::{Recipe, work_lock_name};

#[derive(Default)]
pub(super) struct Leftovers {
    /// For each lock without a TTL, the holders whose acquires had an unknown outcome.
    allowed: BTreeMap<String, Vec<String>>,
    /// The offending locks of the latest listing.
    listed: Vec<String>,
}

impl Leftovers {
    pub(super) fn first(&self) -> Option<&String> {
        self.listed.first()
    }
}

impl UserOracle {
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
