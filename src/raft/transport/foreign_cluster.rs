//! Running clusters that call this node, although it is not part of them.
//!
//! A node that lost its disk, or that was removed and emptied, looks like a new one. The members of
//! its cluster still call it, and their hellos name that cluster. Such a node must not help to form
//! another cluster beside the first one (`birth.rs`).

use oarlock_service::call::NodeId;
use tokio::sync::watch;

use crate::transport::wire::Hello;

/// A running cluster that takes this node for one of its members.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Claim {
    pub cluster_id: u128,
    /// The member that called, or that another first member heard.
    pub by: NodeId,
}

impl Claim {
    /// Returns the claim in a hello. A node whose log has no entry runs no cluster yet.
    pub(super) fn of(hello: &Hello) -> Option<Self> {
        let has_log = hello.mark.is_some_and(|mark| mark.last.is_some());
        let cluster_id = hello.cluster_id?;
        has_log.then_some(Self { cluster_id, by: hello.from })
    }
}

/// The first claim since this process started. It stays, because the cluster behind it may only
/// pause.
#[derive(Default)]
pub struct Claims(watch::Sender<Option<Claim>>);

impl Claims {
    /// Notes a claim, unless there is one already.
    pub fn note(&self, claim: Claim) {
        self.0.send_if_modified(|known| {
            let is_first = known.is_none();
            known.get_or_insert(claim);
            is_first
        });
    }

    pub fn first(&self) -> Option<Claim> {
        *self.0.borrow()
    }

    /// Waits for the first claim.
    pub async fn wait_for_first(&self) -> Claim {
        let mut claims = self.0.subscribe();
        loop {
            if let Some(claim) = *claims.borrow_and_update() {
                return claim;
            }
            // Never fails: `self` owns the sender.
            let _ = claims.changed().await;
        }
    }
}
