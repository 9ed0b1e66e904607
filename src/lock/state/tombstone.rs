//! Tombstones, and the compact form in which they are kept in memory.
//!
//! A busy node retains millions of tombstones. A [`Tombstone`] takes 96 bytes and keeps the
//! allocation of its lock's name alive, so it is only the form in which tombstones are created and
//! persisted. A [`TombstoneChunk`] holds the same data in 64 bytes plus the text of the name.

use alloc::boxed::Box;
use alloc::string::String;
use alloc::vec::Vec;
use core::fmt;
use core::num::NonZeroU64;

use serde::{Deserialize, Serialize, Serializer};

use crate::collections::slab::index;
use crate::state::chunked_log::{Chunk, ITEMS_MAX};
use crate::types::ids::{LeaseId, LockName, RequestId, SessionId, Subject, Token};
use crate::types::outcome::{EndReason, LeaseEnd};
use crate::types::time::LeaseTime;

/// The record of an ended lease or session, with the id and fingerprint of the request that created
/// it. Persisted in chunks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Tombstone {
    pub(crate) request_id: Option<RequestId>,
    pub(crate) fingerprint: u64,
    pub(crate) end: TombstoneKind,
}

/// The object that a tombstone describes, and how it ended. Persisted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum TombstoneKind {
    Lease(LeaseEnd),
    Session {
        session_id: SessionId,
        end_reason: EndReason,
        ended_at: LeaseTime,
    },
    /// An operation by name, since level 7.
    Holder(Box<HolderResult>),
}

/// The result of a named holder's renewal or release, retained in the deduplication table so that a
/// retry returns it instead of being applied again. Persisted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct HolderResult {
    /// The same as [`Tombstone::request_id`].
    pub(crate) request_id: RequestId,
    pub(crate) applied_at: LeaseTime,
    /// As in `Outcome::HolderReleased`; empty for a renewal.
    pub(crate) ended: Vec<LeaseEnd>,
    pub(crate) running_count: u64,
}

/// What a request has left in the state, and what a retry of it therefore finds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RequestEffect {
    /// A live or ended lease or session.
    Created(Subject),
    /// The [`HolderResult`] of an operation by name, which has no id but that of its request.
    HolderResult(RequestId),
}

/// Consecutive tombstones of one log. Either all of them have a request id, or none has. Persisted
/// as a sequence of tombstones, so the layout in memory can change freely.
#[derive(Clone, PartialEq, Eq, Deserialize)]
#[serde(try_from = "Vec<Tombstone>")]
pub struct TombstoneChunk {
    entries: Vec<PackedTombstone>,
    /// The request id of each entry, or empty.
    request_ids: Vec<RequestId>,
    /// The lock names of the entries, concatenated.
    names: String,
}

/// The fixed-size part of a tombstone in a [`TombstoneChunk`].
#[derive(Clone, PartialEq, Eq)]
struct PackedTombstone {
    fingerprint: u64,
    ended_at: LeaseTime,
    kind: PackedKind,
}

const _: () = assert!(size_of::<PackedTombstone>() <= 48);

/// The fields of a [`PackedTombstone`] that depend on its [`TombstoneKind`].
#[derive(Clone, PartialEq, Eq)]
enum PackedKind {
    /// No grant has token zero. The name is a range of [`TombstoneChunk::names`].
    Lease {
        lease_id: LeaseId,
        token: Option<NonZeroU64>,
        name_start: u32,
        name_len: u16,
        end_reason: EndReason,
    },
    Session(SessionId, EndReason),
    Holder(Box<HolderResult>),
}

impl TombstoneChunk {
    pub(crate) fn get(&self, offset: usize) -> Option<TombstoneRef<'_>> {
        let packed = self.entries.get(offset)?;
        Some(TombstoneRef { chunk: self, offset, packed })
    }

    pub(crate) fn iter(
        &self,
    ) -> impl DoubleEndedIterator<Item = TombstoneRef<'_>> + ExactSizeIterator {
        let entries = self.entries.iter().enumerate();
        entries.map(|(offset, packed)| TombstoneRef { chunk: self, offset, packed })
    }

    pub(crate) fn request_id(&self, offset: usize) -> Option<RequestId> {
        self.request_ids.get(offset).copied()
    }

    fn pack_lease(&mut self, ended: &LeaseEnd) -> PackedKind {
        // The limits on the size of a chunk and of a name keep both numbers in range.
        let name_start = u32::try_from(self.names.len()).unwrap_or(u32::MAX);
        let name_len = u16::try_from(ended.name.as_str().len()).unwrap_or(u16::MAX);
        self.names.push_str(ended.name.as_str());
        let token = ended.token.and_then(|Token(token)| NonZeroU64::new(token));
        PackedKind::Lease {
            lease_id: ended.lease_id,
            token,
            name_start,
            name_len,
            end_reason: ended.end_reason,
        }
    }
}

impl Chunk for TombstoneChunk {
    type Item = Tombstone;

    fn with_capacity(items: usize) -> Self {
        Self { entries: Vec::with_capacity(items), request_ids: Vec::new(), names: String::new() }
    }

    fn len(&self) -> usize {
        self.entries.len()
    }

    fn push(&mut self, Tombstone { request_id, fingerprint, end }: Tombstone) {
        let (ended_at, kind) = match end {
            TombstoneKind::Lease(ended) => (ended.ended_at, self.pack_lease(&ended)),
            TombstoneKind::Session { session_id, end_reason, ended_at } => {
                (ended_at, PackedKind::Session(session_id, end_reason))
            }
            TombstoneKind::Holder(result) => (result.applied_at, PackedKind::Holder(result)),
        };
        self.entries.push(PackedTombstone { fingerprint, ended_at, kind });
        self.request_ids.extend(request_id);

        if self.entries.len() == self.entries.capacity() {
            // Drop the spare capacity by copying: mimalloc does not shrink a block by less than
            // half.
            self.names = String::from(self.names.as_str());
        }
    }
}

impl TryFrom<Vec<Tombstone>> for TombstoneChunk {
    type Error = &'static str;

    fn try_from(tombstones: Vec<Tombstone>) -> Result<Self, Self::Error> {
        if tombstones.len() > ITEMS_MAX {
            return Err("a chunk has too many tombstones");
        }

        let mut chunk = Self::with_capacity(tombstones.len());
        for tombstone in tombstones {
            chunk.push(tombstone);
        }

        // Request ids are found by offset, so a missing one would shift all later ones.
        if !chunk.request_ids.is_empty() && chunk.request_ids.len() != chunk.len() {
            return Err("a chunk mixes tombstones with and without a request ID");
        }
        Ok(chunk)
    }
}

impl Serialize for TombstoneChunk {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self.iter().map(TombstoneRef::unpack))
    }
}

impl fmt::Debug for TombstoneChunk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.iter().map(TombstoneRef::unpack)).finish()
    }
}

/// A reference to one tombstone in a [`TombstoneChunk`].
#[derive(Clone, Copy)]
pub(crate) struct TombstoneRef<'a> {
    chunk: &'a TombstoneChunk,
    offset: usize,
    packed: &'a PackedTombstone,
}

impl TombstoneRef<'_> {
    pub(crate) fn request_id(self) -> Option<RequestId> {
        self.chunk.request_id(self.offset)
    }

    pub(crate) fn fingerprint(self) -> u64 {
        self.packed.fingerprint
    }

    pub(crate) fn ended_at(self) -> LeaseTime {
        self.packed.ended_at
    }

    pub(crate) fn effect(self) -> RequestEffect {
        match self.packed.kind {
            PackedKind::Lease { lease_id, .. } => RequestEffect::Created(Subject::Lease(lease_id)),
            PackedKind::Session(session_id, _) => {
                RequestEffect::Created(Subject::Session(session_id))
            }
            PackedKind::Holder(ref result) => RequestEffect::HolderResult(result.request_id),
        }
    }

    /// Whether both refer to the same tombstone, and not merely to equal ones.
    pub(crate) fn is_same(self, other: Self) -> bool {
        core::ptr::eq(self.packed, other.packed)
    }

    /// Returns how the lease or session ended. Allocates the name of a lease's lock.
    pub(crate) fn end(self) -> TombstoneKind {
        let ended_at = self.packed.ended_at;
        match self.packed.kind {
            PackedKind::Lease { lease_id, token, name_start, name_len, end_reason } => {
                let rest = self.chunk.names.get(index(name_start)..).unwrap_or_default();
                let name = LockName::from_valid(rest.get(..name_len.into()).unwrap_or_default());
                let token = token.map(|token| Token(token.get()));
                TombstoneKind::Lease(LeaseEnd { lease_id, name, token, end_reason, ended_at })
            }
            PackedKind::Session(session_id, end_reason) => {
                TombstoneKind::Session { session_id, end_reason, ended_at }
            }
            PackedKind::Holder(ref result) => TombstoneKind::Holder(result.clone()),
        }
    }

    fn unpack(self) -> Tombstone {
        Tombstone {
            request_id: self.request_id(),
            fingerprint: self.fingerprint(),
            end: self.end(),
        }
    }
}

#[cfg(test)]
mod tests {
    use alloc::vec;

    use super::*;

    fn lease_end(name: LockName, token: Option<Token>) -> LeaseEnd {
        let ended_at = LeaseTime(u64::MAX);
        LeaseEnd {
            lease_id: LeaseId(u128::MAX),
            name,
            token,
            end_reason: EndReason::Forced,
            ended_at,
        }
    }

    /// One tombstone of each kind, with the extreme values of its fields.
    fn tombstones(request_id: impl Fn(u64) -> Option<RequestId>) -> Vec<Tombstone> {
        let name = |text: &str| LockName::new(text).expect("the name is valid");
        let granted = lease_end(name("größe"), Some(Token(u64::MAX)));
        let ended = vec![granted.clone()];
        let result = HolderResult {
            request_id: RequestId(3),
            applied_at: LeaseTime(4),
            ended,
            running_count: 5,
        };
        let end_reason = EndReason::SessionExpired;
        let ends = [
            TombstoneKind::Lease(granted),
            TombstoneKind::Session { session_id: SessionId(1), end_reason, ended_at: LeaseTime(2) },
            TombstoneKind::Lease(lease_end(name(&"n".repeat(512)).of_freeze(), None)),
            TombstoneKind::Holder(Box::new(result)),
        ];
        let tombstone =
            |(number, end)| Tombstone { request_id: request_id(number), fingerprint: number, end };
        (0..).zip(ends).map(tombstone).collect()
    }

    #[test]
    fn chunk_is_encoded_as_its_tombstones() {
        let config = bincode::config::standard();
        for all in [tombstones(|_| None), tombstones(|number| Some(RequestId(number.into())))] {
            let bytes = bincode::serde::encode_to_vec(&all, config).expect("the value encodes");
            let (chunk, _): (TombstoneChunk, _) =
                bincode::serde::decode_from_slice(&bytes, config).expect("the bytes decode");
            assert!(chunk.iter().map(TombstoneRef::unpack).eq(all));
            assert_eq!(
                bincode::serde::encode_to_vec(&chunk, config).expect("the value encodes"),
                bytes
            );
        }
    }

    #[test]
    fn chunk_with_some_request_ids_is_rejected() {
        let mixed = tombstones(|number| (number == 1).then_some(RequestId(7)));
        assert!(TombstoneChunk::try_from(mixed).is_err());
    }
}
