//! Recognizes *upkeep*: changes that renew or release a lock, which no rate quota may reject.

use oarlock_core::command::{Mutation, NewTtl};
use oarlock_core::ids::Payload;
use oarlock_core::query::KeyView;
use oarlock_core::txn_effect::TxnEffect;
use oarlock_service::gateway::kv::{KeySnapshot, WriteSet};

use super::value::type_of;

/// The meaning of a change to one key, for a lock that is built from that key.
enum LockChange {
    Release,
    Renewal,
    Grant,
    Other,
}

/// Whether the changes release a live key, or renew one without creating another.
///
/// A release may create keys, because that is how some clients notify waiters. It cannot be
/// repeated without an acquire in between, which the quota limits.
pub(crate) fn is_upkeep(keys: &KeySnapshot, writes: &WriteSet) -> bool {
    let mut renews = false;
    let mut grants = false;
    for (name, mutation) in &writes.by_name {
        match classify(keys.views.get(name), mutation) {
            LockChange::Release => return true,
            LockChange::Renewal => renews = true,
            LockChange::Grant => grants = true,
            LockChange::Other => {}
        }
    }
    renews && !grants
}

fn classify(view: Option<&KeyView>, mutation: &Mutation) -> LockChange {
    let old_payload = match view {
        Some(KeyView::Held { payload, .. }) => Some(payload),
        Some(KeyView::Free | KeyView::Other(_)) | None => None,
    };
    match mutation.effect(old_payload) {
        TxnEffect::Release => LockChange::Release,
        TxnEffect::Grant(_) => LockChange::Grant,
        TxnEffect::Write { payload, ttl } => match old_payload {
            Some(old) => classify_write(old, payload.unwrap_or(old), ttl),
            None => LockChange::Other,
        },
        TxnEffect::Nothing => LockChange::Other,
    }
}

/// Classifies a write that keeps the grant of a key.
fn classify_write(old: &Payload, new: &Payload, ttl: NewTtl) -> LockChange {
    let type_name = type_of(old);
    let old = old.as_bytes();
    let new = new.as_bytes();

    // Semaphores store each holder's expiry time as its score, so a renewal changes the bytes but
    // not their number.
    let has_same_holders = new == old || (type_name == "zset" && new.len() == old.len());
    if has_same_holders {
        // Only a new TTL extends the lock.
        return if ttl == NewTtl::Keep { LockChange::Other } else { LockChange::Renewal };
    }

    // A holder was removed from a structure, or the count of a reentrant lock was decremented.
    let has_shrunk = new.len() < old.len() || (new.len() == old.len() && new < old);
    if type_name != "string" && has_shrunk {
        return LockChange::Release;
    }
    LockChange::Other
}
