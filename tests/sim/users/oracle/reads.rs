//! P6 (reported as `reads`): a read shows the holders that the log had during the request, and a watch
//! shows every grant and its end, once and in order.

use super::UserOracle;
use super::holds::Hold;
use crate::trace::lock;

impl Hold {
    fn may_be_seen_since(&self, sent_at: u64) -> bool {
        self.end.is_none_or(|(ended_at, _)| ended_at >= sent_at)
    }

    /// A node may report an expiry before it is in the log.
    fn must_be_seen_between(&self, sent_at: u64, now: u64) -> bool {
        self.started_at < sent_at && self.end.is_none() && now < self.valid_until
    }
}

impl UserOracle {
    /// Checks that a quorum could confirm a result, whatever that result is.
    pub(crate) fn check_quorum(&self, sent_at: u64) {
        lock(&self.run_oracle).check_quorum(sent_at);
    }

    /// Checks the fencing tokens of all holders of a lock, as a read has reported them.
    pub(crate) fn check_holders(&self, lock: &str, tokens: &[u64], sent_at: u64) {
        self.coverage.reach("the holders of a lock read");
        self.check_quorum(sent_at);
        for token in tokens {
            self.check_fence(lock, *token, true, sent_at);
        }
        for hold in self.holds.of_lock(lock) {
            let token = hold.grant.token.0;
            if hold.end.is_none() && !tokens.contains(&token) {
                self.check_fence(lock, token, false, sent_at);
            }
        }
    }

    /// Checks what a read that was sent at `sent_at` says about the grant with this fencing token.
    pub(crate) fn check_fence(&self, lock: &str, token: u64, is_held: bool, sent_at: u64) {
        self.check_quorum(sent_at);
        let hold = self.holds.of_lock(lock).find(|hold| hold.grant.token.0 == token);
        let is_true = if is_held {
            hold.is_some_and(|hold| hold.may_be_seen_since(sent_at))
        } else {
            !hold.is_some_and(|hold| hold.must_be_seen_between(sent_at, self.now.ms()))
        };
        if !is_true {
            self.report(format!(
                "reads: since {sent_at} ms, token {token} of {lock} is reported with held={is_held}, \
                 but the log has {hold:?}"
            ));
        }
    }

    /// Returns the first grant or end of a grant after this revision, among the locks with the prefix.
    pub(crate) fn next_change(&self, prefix: &str, after: u64) -> Option<u64> {
        let mut later = self.holds.changes.range(after + 1..);
        later.find(|(_, lock)| lock.as_str().starts_with(prefix)).map(|(revision, _)| *revision)
    }

    /// Checks that a watch of the prefix may continue from one revision to the other.
    pub(crate) fn check_watched(&self, prefix: &str, previous: u64, revision: u64) {
        self.coverage.reach("an event watched by the Rust client");
        let skipped = self.next_change(prefix, previous).filter(|next| *next < revision);
        if revision <= previous || skipped.is_some() {
            self.report(format!("reads: a watch went from revision {previous} to {revision}"));
        }
    }

    /// Returns the fencing token of the client that holds the lock now.
    pub(crate) fn current_token(&self, lock: &str) -> Option<u64> {
        let hold = self.holds.of_lock(lock).find(|hold| hold.end.is_none())?;
        Some(hold.grant.token.0)
    }
}
