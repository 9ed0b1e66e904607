//! The permanent rejection of this node by its cluster.
//!
//! Most failed handshakes are retried. A few mean that the node must never vote again: its disk was
//! reverted, it was removed, or another cluster has taken the place of its own. A supervisor
//! restarts the process regardless, and the peer that knew the reason may be down by then. The
//! reason is therefore written to the data directory before anything else happens.
//!
//! Peers recognize a permanent rejection by the start of its text, so the constants below are part
//! of the peer protocol.

use std::sync::OnceLock;

use tokio::sync::watch;

/// The node lacks a vote or an entry that it acknowledged.
pub(crate) const WENT_BACK: &str = "its disk went back to an earlier state";

/// The node was removed, and its id is never used again.
pub(crate) const REMOVED: &str = "it was removed from this cluster";

/// A restored cluster has replaced the node's cluster. The text starts with [`REMOVED`], so that
/// older releases exit as well.
pub(crate) const REPLACED: &str =
    "it was removed from this cluster, because a restore replaced its cluster";

/// The node's cluster bootstrapped while an older cluster of the same nodes was down. This reason
/// is stored, but never sent.
pub(crate) const OLDER_CLUSTER: &str = "an older cluster is back";

/// Returns whether a peer's reason for rejecting this node is permanent.
pub(super) fn is_permanent(reason: &str) -> bool {
    reason.starts_with(WENT_BACK) || reason.starts_with(REMOVED)
}

/// Returns whether a reason says that the node is an ordinary removed member.
pub(crate) fn is_removal(reason: &str) -> bool {
    reason.starts_with(REMOVED) && !reason.starts_with(REPLACED)
}

/// Writes the reason to the disk. It may block.
type StoreFn = Box<dyn Fn(&str) + Send + Sync>;

/// The first reason for which this node has to stop permanently, if there is one.
#[derive(Default)]
pub struct Rejection {
    reason: watch::Sender<Option<String>>,
    store: OnceLock<StoreFn>,
}

impl Rejection {
    /// Sets the function that makes a rejection durable.
    pub fn set_store(&self, store: impl Fn(&str) + Send + Sync + 'static) {
        let _ = self.store.set(Box::new(store));
    }

    /// Rejects this node. The reason is stored first if the node has a data directory to protect.
    pub(super) fn set(&self, reason: &str, has_data: bool) {
        self.reason.send_if_modified(|current| {
            if current.is_some() {
                return false;
            }

            // Store the reason before it becomes visible, because the node then starts to exit.
            if has_data && let Some(store) = self.store.get() {
                store(reason);
            }
            *current = Some(reason.to_owned());
            true
        });
    }

    /// Returns the reason, if this node was rejected.
    pub fn reason(&self) -> Option<String> {
        self.reason.borrow().clone()
    }

    /// Waits until this node is rejected, and returns the reason.
    pub async fn wait(&self) -> String {
        let mut receiver = self.reason.subscribe();
        match receiver.wait_for(Option::is_some).await {
            Ok(reason) => reason.clone().unwrap_or_default(),
            // Never happens: `self` owns the sender.
            Err(_) => String::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Mutex};

    use super::*;

    #[test]
    fn permanent_reasons_have_the_bytes_that_released_peers_match() {
        assert_eq!(WENT_BACK, "its disk went back to an earlier state");
        assert_eq!(REMOVED, "it was removed from this cluster");
        for reason in [WENT_BACK, REMOVED, REPLACED] {
            assert!(is_permanent(&format!("{reason}: details")), "{reason}");
        }
        assert!(!is_permanent("it looks for node 3, this is node 2"));
        assert!(is_removal(REMOVED) && !is_removal(REPLACED));
    }

    #[test]
    fn first_reason_is_stored_unless_the_node_has_no_data() {
        for (has_data, expected) in [(true, &["first"][..]), (false, &[])] {
            let stored = Arc::new(Mutex::new(Vec::new()));
            let sink = Arc::clone(&stored);
            let rejection = Rejection::default();
            rejection.set_store(move |reason| sink.lock().unwrap().push(reason.to_owned()));
            rejection.set("first", has_data);
            rejection.set("second", has_data);
            assert_eq!(rejection.reason().as_deref(), Some("first"));
            assert_eq!(*stored.lock().unwrap(), expected);
        }
    }
}
