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
use oarlock_core::ids::Payload;
use oarlock_core::query::KeyView;
use oarlock_service::Service;
use tokio::time::sleep;

use super::keys::large_value::{LargeValueRef, SLOT_PREFIX, slot_owner};
use super::keys::txn_ops::txn_op;

const SWEEP_INTERVAL: Duration = Duration::from_secs(1);
/// Delay between two pages of a search, in which the node serves other requests.
const PAGE_DELAY: Duration = Duration::from_millis(1);
/// Number of orphans after which a search ends. It fits into one request to the leader.
const ORPHANS_MAX: usize = 512;

/// Deletes orphans periodically while this node is the leader. Returns when the service is dropped.
pub(super) async fn sweep(service: Weak<Service>) {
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
///
/// A large value is stored as chunks, and a slot that names its key. It is an orphan once that key
/// no longer refers to it.
pub(super) async fn find(service: &Service) -> Vec<Txn> {
    let mut deletes: Vec<Txn> = Vec::new();
    // If the latest slot is an orphan, the name prefix of its chunks. They follow their slot in
    // name order.
    let mut orphan_prefix: Option<String> = None;
    let mut after = None;

    // An error ends the search early. The next sweep finds the remaining orphans.
    while let Ok(page) = service.local_key_page(SLOT_PREFIX, after.as_ref()).await {
        for (name, view) in page.keys {
            // A lock with a TTL belongs to an unfinished upload, and expires by itself.
            let KeyView::Held { payload, token, version, remaining_ms: None, .. } = view else {
                continue;
            };
            // The read is stale, so the lock is released only if it is still unchanged.
            let release = txn_op(name, Precondition::Seen { token, version }, Mutation::Release);
            let name = release.name.as_str();

            // After the prefix, a slot is named `7`, and its chunks `7/0`, `7/1` and so on.
            let is_chunk = name[SLOT_PREFIX.len()..].contains('/');
            if is_chunk {
                if orphan_prefix.as_ref().is_some_and(|prefix| name.starts_with(prefix))
                    && let Some(delete) = deletes.last_mut()
                {
                    delete.ops.push(release);
                }
                continue;
            }

            // The search ends only at a slot, so that the last orphan has all its chunks.
            if deletes.len() == ORPHANS_MAX {
                return deletes;
            }
            // The local state is enough. One commit creates the slot and the reference in its key,
            // so a node that has the slot but not the reference has applied a later change of the
            // key.
            if is_orphan(service, &payload) {
                orphan_prefix = Some(format!("{name}/"));
                deletes.push(Txn::new(vec![release]));
            } else {
                orphan_prefix = None;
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

/// Whether the key that a slot marker names no longer refers to the slot's value.
fn is_orphan(service: &Service, slot_marker: &Payload) -> bool {
    // A payload that is not a marker was not written by this protocol, and is left alone.
    let Some((value_id, key)) = slot_owner(slot_marker) else { return false };
    let current_value = LargeValueRef::of(Some(&service.local_key(&key)));
    current_value.is_none_or(|value| value.id != value_id)
}
