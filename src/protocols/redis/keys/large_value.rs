//! The stored form of a string that exceeds one payload. It must remain readable.
//!
//! Each large value has a *slot*. For slot 7:
//!
//! - `redis/parts/7` records the id of the value and the key that owns it;
//! - `redis/parts/7/0`, `redis/parts/7/1` and so on hold the chunks;
//! - the key's own payload is a [`LargeValueRef`] to the slot.
//!
//! The slot's number is random and never used again, so teams do not compete for slots and cannot
//! guess each other's. No client can read a chunk: Redis keys map only to `redis/<database>/`, and
//! the native API does not return payloads.

use oarlock_core::ids::{LeaseId, LockName, Payload};
use oarlock_core::limits::PAYLOAD_BYTES_MAX;
use oarlock_core::query::KeyView;

use super::value::{LARGE_VALUE, raw};
use crate::redis::reply::Reply;

/// Maximum size of a large value.
pub(crate) const LARGE_VALUE_BYTES_MAX: usize = 1024 * 1024;
pub(crate) const SLOT_PREFIX: &str = "redis/parts/";
/// Data bytes per chunk. Each chunk starts with the 32-digit id of its value.
pub(crate) const CHUNK_BYTES_MAX: usize = PAYLOAD_BYTES_MAX - 32;
/// Older releases used and reused the slots below this number.
const REUSED_SLOTS: u64 = 128;

/// The stored reference from a key to the slot that holds its large value.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct LargeValueRef {
    pub(crate) id: LeaseId,
    slot: u64,
    pub(crate) length: usize,
}

impl LargeValueRef {
    /// Creates the reference for a new value with a random id.
    pub(crate) fn new(id: LeaseId, length: usize) -> Self {
        let random = u64::try_from(id.0 % (1 << 63)).unwrap_or_default();
        Self { id, slot: REUSED_SLOTS + random, length }
    }

    /// Decodes the reference in a key. Returns `None` if the key holds no large value.
    pub(crate) fn of(view: Option<&KeyView>) -> Option<Self> {
        let Some(KeyView::Held { payload, .. }) = view else { return None };
        let encoded = payload.as_bytes().strip_prefix(&[LARGE_VALUE])?;

        let mut fields = std::str::from_utf8(encoded).ok()?.split(' ');
        let id = fields.next()?.parse().ok()?;
        let slot = fields.next()?.parse().ok()?;
        let length = fields.next()?.parse().ok()?;
        Some(Self { id, slot, length })
    }

    /// Whether the slot can never belong to another value.
    pub(crate) fn has_unique_slot(&self) -> bool {
        self.slot >= REUSED_SLOTS
    }

    pub(crate) fn payload(&self) -> Result<Payload, Reply> {
        let Self { id, slot, length } = self;
        raw(format!("{}{id} {slot} {length}", char::from(LARGE_VALUE)).as_bytes())
    }

    pub(crate) fn slot_name(&self) -> Result<LockName, Reply> {
        name(&self.slot.to_string())
    }

    /// Returns the payload that marks the slot as owned by this value of `key`.
    pub(crate) fn slot_marker(&self, key: &LockName) -> Result<Payload, Reply> {
        raw(format!("{} {}", self.id, key.as_str()).as_bytes())
    }

    pub(crate) fn chunk_names(&self) -> Result<Vec<LockName>, Reply> {
        let count = self.length.min(LARGE_VALUE_BYTES_MAX).div_ceil(CHUNK_BYTES_MAX);
        (0..count).map(|chunk| name(&format!("{}/{chunk}", self.slot))).collect()
    }
}

/// Returns the id of the value and the key that a slot marker names.
pub(crate) fn slot_owner(slot_marker: &Payload) -> Option<(LeaseId, LockName)> {
    let (id, key) = std::str::from_utf8(slot_marker.as_bytes()).ok()?.split_once(' ')?;
    Some((id.parse().ok()?, LockName::new(key).ok()?))
}

fn name(rest: &str) -> Result<LockName, Reply> {
    LockName::new(&[SLOT_PREFIX, rest].concat())
        .map_err(|invalid| Reply::Error(format!("ERR {invalid}")))
}
