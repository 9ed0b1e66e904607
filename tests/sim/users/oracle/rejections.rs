//! P6 and P9 (reported as `refusals`): a rejection is true. A lock that is reported as held was held
//! during the request, and an acquire that is reported as not applied never gets the lock.

use super::UserOracle;

impl UserOracle {
    pub(crate) fn is_held(&self, lock: &str) -> bool {
        self.holds.find(|hold| hold.end.is_none() && hold.lock == lock).is_some()
    }

    /// Checks the response "the lock is held" to a request that was sent at `sent_at`.
    pub(crate) fn check_held(&self, lock: &str, sent_at: u64) {
        self.check_quorum(sent_at);
        let hold = self.holds.find(|hold| {
            hold.lock == lock && hold.end.is_none_or(|(ended_at, _)| ended_at >= sent_at)
        });
        if hold.is_none() {
            self.report(format!(
                "refusals: {lock} is reported as held, and free since {sent_at} ms"
            ));
        }
    }

    /// Records that no copy of the only acquire of a poller's id was applied.
    pub(crate) fn record_rejection(&mut self, lock: &str, poller_id: &str) {
        if let Some(id) = self.holds.find(|hold| hold.holder == poller_id && hold.lock == lock) {
            self.report(format!(
                "refusals: its acquire was rejected, but the log has {:?}",
                self.holds[id]
            ));
        }
        self.rejected.insert((lock.to_owned(), poller_id.to_owned()));
    }

    /// Checks a client that the log has just queued or granted a lock.
    pub(super) fn check_not_rejected(&self, admitted: &(String, String)) -> Result<(), String> {
        if self.rejected.contains(admitted) {
            return Err(format!("refusals: {admitted:?} was granted after its rejection"));
        }
        Ok(())
    }
}
