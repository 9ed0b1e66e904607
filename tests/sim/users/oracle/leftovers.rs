//! P4 and P8, as users see them: after all clients have gone, every queue empties and every lock
//! for their work becomes free.

use std::collections::BTreeMap;

use serde_json::Value;

use super::UserOracle;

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
    /// Allows the lock to stay held, if its entry in the listing contains `holder`.
    pub(crate) fn allow_leftover(&mut self, lock: String, holder: &str) {
        self.leftovers.allowed.entry(lock).or_default().push(holder.to_owned());
    }

    pub(crate) fn allows_leftover(&self, lock: &str) -> bool {
        self.leftovers.allowed.contains_key(lock)
    }

    /// Returns whether a listing of all locks has no leftover.
    pub(crate) fn is_clean(&mut self, locks: &Value) -> bool {
        let locks = locks.as_array().expect("the listing is an array").iter();
        self.leftovers.listed =
            locks.filter(|lock| self.is_leftover(lock)).map(Value::to_string).collect();
        self.leftovers.listed.is_empty()
    }

    fn is_leftover(&self, lock: &Value) -> bool {
        let path = lock["lock"].as_str().expect("`lock` is a string");
        let name = path.rsplit('/').next().unwrap_or(path);
        // Stored data is listed as a held lock too.
        let is_for_work = name.starts_with("work-") && !path.starts_with("terraform-state/");
        let mut allowed_holders = self.leftovers.allowed.get(name).into_iter().flatten();
        let is_allowed = allowed_holders.any(|holder| lock.to_string().contains(holder));
        lock["queue_length"] != 0 || (lock["held"] == true && is_for_work && !is_allowed)
    }
}
