//! Deletes the chunks of large values whose key was deleted, overwritten or has expired.
//!
//! The state machine knows no link between a key and its chunks, so the chunks stay behind, and
//! their writer would be charged for them forever. Finding such *orphans* means reading the keys of
//! all teams, so it is done with the node's authority, and no result reaches a client.
//!
//! A stale read is sufficient. A slot loses its TTL in the same transaction that makes its key
//! refer to it, so a slot without a TTL whose key does not refer to it is an orphan permanently.

use std::sync::Weak;
use std::time::Duration;

use oarlock_core::command::{Mutation, Precondition, Txn};
use oarlock_core::query::KeyView;
use oarlock_service::Service;
use oarlock_service::replicator::Replicator;
use tokio::time::sleep;

use super::keys::large_value::{LargeValueRef, SLOT_PREFIX, slot_owner};
use super::keys::txn_ops::txn_op;

const SWEEP_INTERVAL: Duration = Duration::from_secs(1);
/// Delay between two pages of a search, in which the node serves other requests.
const PAGE_DELAY: Duration = Duration::from_millis(1);
/// Number of orphans after which a search ends. It fits into one request to the leader.
const ORPHANS_MAX: usize = 512;

/// Deletes orphans periodically while this node is the leader. Returns when the service is dropped.
pub(super) async fn sweep<R: Replicator>(service: Weak<Service<R>>) {
    loop {
        sleep(SWEEP_INTERVAL).await;
        let Some(service) = service.upgrade() else { return };
        if service.leadership().serving_here {
            for delete in find(&service).await {
                service.propose_as_node(delete);
            }
        }
    }
}

/// Returns one transaction for each orphan, which deletes its slot and its chunks.
pub(super) async fn find<R: Replicator>(service: &Service<R>) -> Vec<Txn> {
    let mut deletes: Vec<Txn> = Vec::new();
    // The name prefix of the latest orphan's chunks. They follow their slot in name order.
    let mut chunk_prefix = None::<String>;
    let mut after = None;
    while let Ok(page) = service.local_key_page(SLOT_PREFIX, after.as_ref()).await {
        for (name, view) in page.keys {
            let KeyView::Held { payload, token, version, remaining_ms: None, .. } = view else {
                continue;
            };
            let is_chunk = name.as_str()[SLOT_PREFIX.len()..].contains('/');
            if !is_chunk {
                if deletes.len() == ORPHANS_MAX {
                    return deletes;
                }
                let is_orphan = slot_owner(&payload).is_some_and(|(id, key)| {
                    LargeValueRef::of(Some(&service.local_key(&key))).is_none_or(|it| it.id != id)
                });
                chunk_prefix = is_orphan.then(|| format!("{}/", name.as_str()));
                deletes.extend(is_orphan.then(Txn::default));
            }
            let is_orphaned = |prefix: &String| !is_chunk || name.as_str().starts_with(prefix);
            if let Some(delete) = deletes.last_mut()
                && chunk_prefix.as_ref().is_some_and(is_orphaned)
            {
                let unchanged = Precondition::Seen { token, version };
                delete.ops.push(txn_op(name, unchanged, Mutation::Release));
            }
        }
        after = page.next;
        if after.is_none() {
            break;
        }
        sleep(PAGE_DELAY).await;
    }
    deletes
}
