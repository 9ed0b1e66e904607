//! The limits that `docs/operations/failure-modes.md` states for requests that have only a name.
//!
//! Such a request acts on whatever has that name until its client gets a response, or until the
//! node can see that the client has disconnected. It may therefore harm a grant or a write that was
//! requested before that moment, but no later one. If the node cannot see the disconnect, there is
//! no limit.

use super::UserOracle;
use crate::net::Delivery;

/// Time after a disconnect in which a forwarded request can still arrive at the leader. The leader
/// rejects one that takes 50 ms longer than usual.
const FORWARDING_MS: u64 = 100;

/// One copy of a request that has only a name.
pub(super) struct RequestCopy {
    target: String,
    /// The version that it writes. A release has none.
    version: Option<u64>,
    delivery: Delivery,
    /// The time of its response, or `u64::MAX` if it can take effect after that response.
    answered_at: Option<u64>,
}

/// The index of a [`RequestCopy`].
#[derive(Clone, Copy)]
pub(crate) struct CopyId(usize);

impl RequestCopy {
    fn is_harmless_from(&self) -> u64 {
        let disconnected_at = self.delivery.disconnect_visible_at().map(|at| at + FORWARDING_MS);
        self.answered_at.or(disconnected_at).unwrap_or(u64::MAX)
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
        self.copies.push(RequestCopy {
            target: target.to_owned(),
            version,
            delivery,
            answered_at: None,
        });
        CopyId(self.copies.len() - 1)
    }

    pub(crate) fn record_answer(&mut self, copy: CopyId) {
        self.copies[copy.0].answered_at = Some(self.now.ms());
    }

    /// Records that a node has reported an unknown outcome of a write, which can then still undo
    /// the next one.
    pub(crate) fn record_unknown_outcome(&mut self, copy: CopyId) {
        self.copies[copy.0].answered_at = Some(u64::MAX);
    }

    /// Whether the manual allows a copy to harm a request that was sent at this time.
    pub(super) fn may_be_harmed(&self, target: &str, version: Option<u64>, sent_at: u64) -> bool {
        let mut copies =
            self.copies.iter().filter(|copy| copy.target == target && copy.version == version);
        copies.any(|copy| copy.is_harmless_from() > sent_at)
    }
}
