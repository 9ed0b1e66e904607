//! The semantics of one transaction operation, as pure functions of the lock's current payload.
//!
//! The protocol layers use them too, to predict the state after operations that are not in the log
//! yet.

use crate::types::command::{Mutation, NewTtl, Precondition, Put};
use crate::types::ids::Payload;
use crate::types::time::PayloadTtl;

/// The effect of a [`Mutation`] on a lock that is free or held with a payload.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TxnEffect<'a> {
    /// The lock stays as it is.
    Nothing,
    /// A new grant starts, replacing the current one if there is one.
    Grant(&'a Put),
    /// The current grant continues.
    Write {
        /// `None` keeps the current payload.
        payload: Option<&'a Payload>,
        /// The new time to live of the grant.
        ttl: NewTtl,
    },
    /// The current grant ends.
    Release,
}

impl Precondition {
    /// Evaluates the precondition for a lock that is free (`None`) or held with the given payload.
    /// `Seen` and `Other` need more information, and evaluate to `false`.
    pub fn is_met_by(&self, held: Option<&Payload>) -> bool {
        match (self, held) {
            (Self::Anything, _) | (Self::Free | Self::IsNot(_), None) | (Self::Held, Some(_)) => {
                true
            }
            (Self::Is(expected), Some(payload)) => expected == payload,
            (Self::IsNot(other), Some(payload)) => other != payload,
            (Self::Free, Some(_))
            | (Self::Held | Self::Is(_), None)
            | (Self::Seen { .. } | Self::Other, _) => false,
        }
    }
}

impl Mutation {
    /// Returns the effect on a lock that is free (`None`) or held with the given payload.
    pub fn effect(&self, held: Option<&Payload>) -> TxnEffect<'_> {
        match (self, held) {
            (Self::Nothing, _) | (Self::Write { .. } | Self::Release, None) => TxnEffect::Nothing,
            (Self::Release, Some(_)) => TxnEffect::Release,
            (Self::Write { payload, ttl }, Some(_)) => {
                TxnEffect::Write { payload: payload.as_ref(), ttl: *ttl }
            }
            // The payload identifies the holder, so a put of the same one continues the grant.
            (Self::Put(put), Some(payload)) if put.payload == *payload => {
                TxnEffect::Write { payload: None, ttl: put.ttl }
            }
            (Self::Put(put), _) => TxnEffect::Grant(put),
        }
    }
}

impl NewTtl {
    /// Returns the TTL that a key with the `current` TTL has afterwards. `None` means no expiry.
    pub fn replacing(self, current: Option<PayloadTtl>) -> Option<PayloadTtl> {
        match self {
            Self::Keep => current,
            Self::Never => None,
            Self::Ms(ttl) => Some(ttl),
        }
    }
}
