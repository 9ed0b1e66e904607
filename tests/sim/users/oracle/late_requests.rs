//! The limits that `docs/internals/protocols.md` states for requests that have only a name.
//!
//! Such a request acts on whatever has that name until its client gets a response, or until the
//! node can see that the client has disconnected. It may therefore harm a grant or a write that was
//! requested before that moment, but no later one. If the node cannot see the disconnect, there is
//! no limit. In any case, each copy of the request takes effect only once.

use super::UserOracle;
use super::holds::HoldId;
use crate::net::Delivery;
use crate::users::wire::Response;

/// Time after a disconnect in which a forwarded request can still arrive at the leader. The leader
/// rejects one that takes 50 ms longer than usual.
const FORWARDING_MS: u64 = 100;

/// The copies of all requests that have only a name, and the effects that they have had.
#[derive(Default)]
pub(super) struct RequestCopies {
    copies: Vec<RequestCopy>,
    effects: Vec<CopyEffect>,
}

/// The end of a grant, or the return of an old version, which only a [`RequestCopy`] can explain.
struct CopyEffect {
    /// The hold that has ended. The return of a version has none.
    hold: Option<HoldId>,
    targets: Vec<String>,
    version: Option<u64>,
    /// When the acquire or the write that it has undone was sent.
    victim_sent_at: u64,
    seen_at: u64,
}

/// One copy of a request that has only a name.
struct RequestCopy {
    target: String,
    /// The version that it writes. A release has none.
    version: Option<u64>,
    sent_at: u64,
    delivery: Delivery,
    /// The time of its response, or `u64::MAX` if it can take effect after that response.
    answered_at: Option<u64>,
    /// Whether its response says that it was not applied.
    is_rejected: bool,
}

/// The index of a [`RequestCopy`].
#[derive(Clone, Copy)]
pub(crate) struct CopyId(usize);

impl RequestCopy {
    fn is_harmless_from(&self) -> u64 {
        let disconnected_at = self.delivery.disconnect_visible_at().map(|at| at + FORWARDING_MS);
        self.answered_at.or(disconnected_at).unwrap_or(u64::MAX)
    }

    fn may_cause(&self, effect: &CopyEffect) -> bool {
        !self.is_rejected
            && self.version == effect.version
            && effect.targets.contains(&self.target)
            && self.sent_at <= effect.seen_at
            && self.is_harmless_from() > effect.victim_sent_at
    }
}

impl RequestCopies {
    /// Returns when a copy was sent, and from when on it must not undo a new request.
    pub(super) fn lifetime_of(&self, copy: CopyId) -> (u64, u64) {
        let copy = &self.copies[copy.0];
        (copy.sent_at, copy.is_harmless_from())
    }

    /// Whether the manual allows a copy to end a grant that was requested at `victim_sent_at`.
    pub(super) fn explain_release(
        &mut self,
        hold: HoldId,
        lock: &str,
        victim_sent_at: u64,
        seen_at: u64,
    ) -> bool {
        // Spring's next acquire gets the same hold if its release is still on the way. That hold ends
        // only once, and the later acquire is the victim.
        let hold = Some(hold);
        self.effects.retain(|known| known.hold != hold);

        let targets = vec![lock.to_owned()];
        self.explain(CopyEffect { hold, targets, version: None, victim_sent_at, seen_at })
    }

    /// Whether the manual allows a copy to put this version back after a write that was sent at
    /// `victim_sent_at`.
    pub(super) fn explain_version(
        &mut self,
        targets: [&str; 2],
        version: u64,
        victim_sent_at: u64,
        seen_at: u64,
    ) -> bool {
        let (targets, version) = (targets.map(str::to_owned).to_vec(), Some(version));
        // Several reads can show one effect.
        let is_known = self.effects.iter().any(|known| {
            known.targets == targets && known.version == version && known.seen_at >= victim_sent_at
        });
        is_known
            || self.explain(CopyEffect { hold: None, targets, version, victim_sent_at, seen_at })
    }

    /// Records an effect, and returns whether a copy is left for it.
    fn explain(&mut self, effect: CopyEffect) -> bool {
        let unexplained_before = self.unexplained_effects();
        self.effects.push(effect);
        self.unexplained_effects() == unexplained_before
    }

    /// Returns the number of effects for which no copy is left.
    ///
    /// The log does not show which copy has caused an effect. Each effect therefore takes the copy
    /// that becomes harmless first, which leaves the others for later effects. That time is known
    /// only in hindsight, so the assignment starts over each time.
    fn unexplained_effects(&self) -> usize {
        let mut unused: Vec<&RequestCopy> = self.copies.iter().collect();
        unused.sort_by_cached_key(|copy| copy.is_harmless_from());

        let mut unexplained = 0;
        for effect in &self.effects {
            match unused.iter().position(|copy| copy.may_cause(effect)) {
                Some(position) => drop(unused.remove(position)),
                None => unexplained += 1,
            }
        }
        unexplained
    }
}

impl UserOracle {
    /// Records that a client sends a release or a write that has only a name.
    pub(crate) fn record_copy(
        &mut self,
        target: &str,
        version: Option<u64>,
        delivery: Delivery,
    ) -> CopyId {
        self.trace.note_text("by name", &format!("{target} {version:?}"));
        self.by_name.copies.push(RequestCopy {
            target: target.to_owned(),
            version,
            sent_at: self.now.ms(),
            delivery,
            answered_at: None,
            is_rejected: false,
        });
        CopyId(self.by_name.copies.len() - 1)
    }

    pub(crate) fn record_answer(&mut self, copy: CopyId) {
        self.by_name.copies[copy.0].answered_at = Some(self.now.ms());
    }

    /// Records an error in response to a release. If it says "not applied", other copies have to
    /// explain every grant that has ended (P9).
    pub(crate) fn record_failure(&mut self, copy: CopyId, response: &Response) {
        self.record_answer(copy);
        if !response.is_not_applied() {
            return;
        }

        let unexplained_before = self.by_name.unexplained_effects();
        self.by_name.copies[copy.0].is_rejected = true;
        if self.by_name.unexplained_effects() > unexplained_before {
            let lock = &self.by_name.copies[copy.0].target;
            self.report(format!("refusals: a release of {lock} was applied, but got {response:?}"));
        }
    }

    /// Records that a node has reported an unknown outcome of a write, which can then still undo
    /// the next one.
    pub(crate) fn record_unknown_outcome(&mut self, copy: CopyId) {
        self.by_name.copies[copy.0].answered_at = Some(u64::MAX);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns releases that were all sent at time 0, and whose closes never arrive.
    fn releases(count: usize) -> RequestCopies {
        let release = || RequestCopy {
            target: "lock".to_owned(),
            version: None,
            sent_at: 0,
            delivery: Delivery::default(),
            answered_at: None,
            is_rejected: false,
        };
        let copies = std::iter::repeat_with(release).take(count).collect();
        RequestCopies { copies, effects: Vec::new() }
    }

    #[test]
    fn late_release_explains_the_end_of_only_one_grant() {
        let mut copies = releases(1);
        assert!(copies.explain_release(HoldId(0), "lock", 100, 200));
        assert!(!copies.explain_release(HoldId(1), "lock", 300, 400));
    }

    #[test]
    fn late_release_explains_the_end_of_a_hold_that_was_acquired_twice() {
        let mut copies = releases(1);
        copies.copies[0].answered_at = Some(160);
        assert!(copies.explain_release(HoldId(0), "lock", 100, 200));
        assert!(copies.explain_release(HoldId(0), "lock", 150, 200));
        assert!(!copies.explain_release(HoldId(0), "lock", 170, 200), "sent after the response");
    }

    #[test]
    fn answered_retry_leaves_its_first_copy_for_a_later_grant() {
        let mut copies = releases(2);
        assert!(copies.explain_release(HoldId(0), "lock", 0, 10));
        copies.copies[1].answered_at = Some(20);
        assert!(copies.explain_release(HoldId(1), "lock", 100, 200));
    }
}
