//! P3 and P5 (reported as `belief`): what a client believes about its lock is true in the log.
//!
//! A wrong belief gives two holders only if a rival acquires the lock at the right moment. These
//! checks need no rival. A grant that a client has received is in the log, the log justifies each
//! local deadline, and the grant does not end before that deadline.

use oarlock_core::outcome::EndReason;

use super::UserOracle;
use super::holds::{Hold, HoldId};

/// Tolerance for the simulation's resolution of one millisecond.
const SLACK_MS: u64 = 2;

/// What a client believes about one [`Hold`].
pub(super) struct Belief {
    /// When the client has sent its acquire.
    pub(super) sent_at: u64,
    /// The local deadline, or the time at which the client began to release the lock.
    until: u64,
    is_released_by_name: bool,
    /// Whether a late request has ended the hold within the limits of the manual.
    pub(super) is_harmed: bool,
}

impl UserOracle {
    /// Finds the hold that a response has granted to an acquire that was sent at `sent_at`.
    pub(crate) fn accept_grant(
        &mut self,
        client: &str,
        lock: &str,
        sent_at: u64,
        is_requested: impl Fn(&Hold) -> bool,
    ) -> Option<HoldId> {
        let is_recent =
            |hold: &Hold| hold.lock == lock && hold.end.is_none_or(|end| end.0 >= sent_at);
        let Some(id) = self.holds.find(|hold| is_recent(hold) && is_requested(hold)) else {
            let latest = self.holds.find(is_recent).map(|id| &self.holds[id]);
            self.report(format!("belief: {client} was granted {lock}, but the log has {latest:?}"));
            return None;
        };
        let belief = Belief { sent_at, until: 0, is_released_by_name: false, is_harmed: false };
        self.beliefs.insert(id, belief);
        // A waiter learns of its grant without another commit.
        self.check_duration(
            sent_at.max(self.holds[id].started_at),
            2,
            &format_args!("{client}'s grant"),
        );
        Some(id)
    }

    /// Checks a new local deadline, which is `u64::MAX` for a lock without a TTL.
    pub(crate) fn believe(&mut self, id: HoldId, until: u64) {
        let hold = &self.holds[id];
        if until > hold.valid_until.saturating_add(SLACK_MS) {
            self.report(format!("belief: a client relies until {until} ms on {hold:?}"));
        }
        self.beliefs.entry(id).and_modify(|belief| belief.until = until);
        // The response may have arrived after the end.
        if let Err(why) = self.check_end(id) {
            self.report(why);
        }
    }

    /// Records that the client no longer relies on its lock, and is about to release it.
    pub(crate) fn start_release(&mut self, id: HoldId, is_by_name: bool) {
        if let Some(belief) = self.beliefs.get_mut(&id) {
            belief.until = belief.until.min(self.now.ms());
            belief.is_released_by_name = is_by_name;
        }
    }

    /// Checks a response which says that the client has lost its lock.
    pub(crate) fn check_loss(&self, id: HoldId) {
        let belief = &self.beliefs[&id];
        if self.now.ms() < belief.until && !belief.is_harmed {
            self.report(format!("early loss: within its TTL, a client lost {:?}", self.holds[id]));
        }
    }

    /// Checks the response "you do not hold this lock" to the only copy of a renewal or a release.
    pub(crate) fn check_not_held(&self, id: HoldId, sent_at: u64) {
        let hold = &self.holds[id];
        match hold.end {
            Some((ended_at, EndReason::Released)) if ended_at >= sent_at => {
                self.report(format!("refusals: a release has ended {hold:?}, and denies it"));
            }
            Some(_) => {}
            // A node may report an expiry before it is in the log.
            None if self.now.ms() >= hold.valid_until => self.check_quorum(sent_at),
            None => self.report(format!("early loss: within its TTL, a client lost {hold:?}")),
        }
    }

    /// Checks the response "not applied" to a release, if no earlier copy may have been applied.
    pub(crate) fn check_not_released(&self, id: HoldId) {
        let hold = &self.holds[id];
        if matches!(hold.end, Some((_, EndReason::Released))) && !self.beliefs[&id].is_harmed {
            self.report(format!("refusals: a release has ended {hold:?}, but was not applied"));
        }
    }

    /// Checks a response which confirms that the client no longer has its lock.
    pub(crate) fn check_released(&self, id: HoldId) {
        let hold = &self.holds[id];
        // A node may report an expiry before it is in the log.
        if hold.end.is_none() && self.now.ms() < hold.valid_until {
            self.report(format!("leftover: its release was confirmed, but the log has {hold:?}"));
        }
    }

    /// Checks the end of a hold, if it has ended, against the belief of its client.
    pub(super) fn check_end(&mut self, id: HoldId) -> Result<(), String> {
        let hold = &self.holds[id];
        let (Some((ended_at, reason)), Some(belief)) = (hold.end, self.beliefs.get_mut(&id)) else {
            return Ok(());
        };
        let is_early = ended_at < belief.until;
        if belief.is_harmed || !(is_early || belief.is_released_by_name) {
            return Ok(());
        }

        // The client's own release by name uses a copy up too.
        let is_released = matches!(reason, EndReason::Released | EndReason::Forced);
        let is_explained =
            is_released && self.by_name.explain_release(id, &hold.lock, belief.sent_at, ended_at);
        if is_released && !is_explained && !is_early {
            return Err(format!("refusals: no release that may be applied has ended {hold:?}"));
        }
        if is_early && !is_explained {
            let Belief { sent_at, until, .. } = belief;
            return Err(format!(
                "belief: a client that sent its acquire at {sent_at} ms relies until {until} ms on \
                 {hold:?}"
            ));
        }
        belief.is_harmed = is_early;
        Ok(())
    }
}
