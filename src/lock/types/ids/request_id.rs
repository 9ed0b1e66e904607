//! The request id, which is the only id that a client chooses.
//!
//! Lease and session ids are keys of unkeyed hash tables, in which a client could make ids of its
//! choice collide. A request id must therefore never become one of them. This module enforces that
//! by keeping its bits private: other code can compare, order and encode a request id, but can
//! neither build a `LeaseId` from it nor implement `GeneratedId` for it.

use serde::{Deserialize, Serialize};

use crate::collections::id_map::SearchKey;

/// An odd multiplier, which spreads every bit of a request id into the high bits.
const MIX: u128 = 0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835;

/// The idempotency key of a request: a client-chosen UUID that makes retries safe (P7). Persisted
/// as a `u128`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
// Aligned like a u32, as lease ids are.
#[repr(Rust, packed(4))]
pub struct RequestId {
    bits: u128,
}

/// Creates a request id from the bits of a UUID.
#[expect(non_snake_case, reason = "constructed like the other ids, but without a public field")]
pub const fn RequestId(bits: u128) -> RequestId {
    RequestId { bits }
}

impl RequestId {
    /// Returns 32 bits that depend on all bits of the id, because UUIDs from one host may share
    /// digits. A retry at a node of another release must get the same digest, so this function must
    /// never change.
    pub fn digest(self) -> u32 {
        u32::try_from(self.bits.wrapping_mul(MIX) >> 96).unwrap_or_default()
    }

    /// Returns the key that finds a lease whose id has the same bits.
    pub(crate) fn search_key(self) -> SearchKey {
        SearchKey::new(self.bits)
    }
}
