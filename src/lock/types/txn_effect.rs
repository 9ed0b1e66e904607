//! What a step does to a lock, as pure functions of its present payload. Surfaces use them too, to
//! know the state after steps that are not in the log yet.

use crate::types::command::{Mutation, NewTtl, Precondition, Put};
use crate::types::ids::Payload;
use crate::types::time::PayloadTtl;

/// The effect of a change on a lock that it may change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TxnEffect<'a> {
    /// The lock stays as it is.
    Nothing,
    /// A new grant begins, and replaces the present one if there is one.
    Grant(&'a Put),
    /// The present grant continues.
    Write {
        /// `None` keeps the present payload.
        payload: Option<&'a Payload>,
        /// The new time to live of the grant.
        ttl: NewTtl,
    },
    /// The present grant ends.
    Release,
}

impl Precondition {
    /// Whether a lock is as expected that is free, or held with this payload. Expectations about a
    /// certain grant, or about a lock that no step may change, are not met.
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
    /// What the change does to a lock that is free, or held with this payload.
    pub fn effect(&self, held: Option<&Payload>) -> TxnEffect<'_> {
        match (self, held) {
            (Self::Nothing, _) | (Self::Write { .. } | Self::Release, None) => TxnEffect::Nothing,
            (Self::Release, Some(_)) => TxnEffect::Release,
            (Self::Write { payload, ttl }, Some(_)) => {
                TxnEffect::Write { payload: payload.as_ref(), ttl: *ttl }
            }
            (Self::Put(put), Some(payload)) if put.payload == *payload => {
                TxnEffect::Write { payload: None, ttl: put.ttl }
            }
            (Self::Put(put), _) => TxnEffect::Grant(put),
        }
    }
}

impl NewTtl {
    /// What follows from the TTL: the same as `before` if it is kept, else `new` of the time to
    /// live, which is `None` without expiry.
    pub fn after<T>(self, before: T, new: impl FnOnce(Option<PayloadTtl>) -> T) -> T {
        match self {
            Self::Keep => before,
            Self::Never => new(None),
            Self::Ms(ttl) => new(Some(ttl)),
        }
    }
}
