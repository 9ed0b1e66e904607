//! Request deduplication (P7).
//!
//! The leader may commit an acquire and fail before it responds. The client then retries, and the
//! retry must not create a second lease. The table therefore maps each request id to the lease or
//! session that it created. A fingerprint of the request distinguishes a retry from a different
//! request that reuses the id.
//!
//! When a lease or session ends, it leaves a *tombstone* that records how it ended. Tombstones are
//! kept in two chunked logs:
//!
//! - Tombstones with a request id (`with_request_id`) are retained for at least 60 s of lease time
//!   and are never evicted early. When the table is full, new request ids are rejected.
//! - Tombstones without a request id (`without_request_id`) only let a late renewal report how its
//!   lease ended, so the oldest are evicted when that log is full.
//!
//! The logs are the only copy of a tombstone's ids. The two indexes, by request id and by lease or
//! session id, store only positions in the logs. For the same reason, the request ids of live
//! leases are indexed next to the leases, in `Tables`. `Machine::by_request` searches both.
//!
//! An operation by name creates no lease, but its result is stored as a tombstone too. That
//! tombstone has only a request id. Clients choose request ids, so it stays out of the hash index.

use alloc::collections::{BTreeMap, BTreeSet};

use crate::collections::id_map::SearchKey;
use crate::collections::sorted_index::SortedIndex;
use crate::state::chunked_log::ChunkedLog;
use crate::state::dirty_rows::DirtyRows;
use crate::state::lease::earlier;
use crate::state::row_key::RowKey;
use crate::state::tombstone::{
    RequestEffect, Tombstone, TombstoneChunk, TombstoneKind, TombstoneRef,
};
use crate::state::tombstone_index::{LogKind, TombstoneIndex, TombstonePos};
use crate::types::ids::{LeaseId, RequestId, SessionId, Subject};
use crate::types::limits::Limits;
use crate::types::outcome::{EndReason, LeaseEnd};
use crate::types::time::LeaseTime;

impl LogKind {
    pub(crate) fn row_key(self, chunk: u64) -> RowKey {
        match self {
            Self::RequestTombstones => RowKey::RequestTombstones(chunk),
            Self::PlainTombstones => RowKey::PlainTombstones(chunk),
        }
    }
}

/// Tombstones in the order of their creation.
pub(crate) type TombstoneLog = ChunkedLog<TombstoneChunk>;

impl TombstoneLog {
    /// Returns the end of the retention time of the oldest chunk.
    fn retained_until(&self, retention_ms: u64) -> Option<LeaseTime> {
        // A chunk is evicted as a whole, so its newest tombstone decides.
        let newest = self.chunks.front()?.iter().next_back()?;
        Some(newest.ended_at().plus_ms(retention_ms))
    }

    fn at(&self, pos: TombstonePos) -> Option<TombstoneRef<'_>> {
        self.chunk(pos.chunk(self.first))?.get(pos.offset())
    }

    /// Returns the request id of a tombstone that has one.
    fn request_id_at(&self, pos: TombstonePos) -> RequestId {
        let chunk = self.chunk(pos.chunk(self.first));
        chunk.and_then(|chunk| chunk.request_id(pos.offset())).unwrap_or_default()
    }
}

/// The deduplication table. Maps each request id to the lease or session that it created, so that a
/// retry does not create a second one, and keeps tombstones of ended leases and sessions.
#[derive(Debug, Clone, Default)]
pub(crate) struct DedupTable {
    pub(crate) with_request_id: TombstoneLog,
    pub(crate) without_request_id: TombstoneLog,
    /// The request ids of open sessions.
    session_requests: BTreeMap<RequestId, SessionId>,
    /// The tombstones of `with_request_id` by request id.
    ended_requests: SortedIndex<RequestId, TombstonePos>,
    /// The tombstones of leases and sessions in both logs, by lease or session id.
    ended: TombstoneIndex,
    /// The request ids of operations by name. `ended_requests` has them too, but every acquire
    /// searches for one ([`Self::is_reserved`]), and this set is usually tiny.
    holder_requests: BTreeSet<RequestId>,
}

impl DedupTable {
    pub(crate) fn log(&self, kind: LogKind) -> &TombstoneLog {
        match kind {
            LogKind::RequestTombstones => &self.with_request_id,
            LogKind::PlainTombstones => &self.without_request_id,
        }
    }

    pub(crate) fn log_mut(&mut self, kind: LogKind) -> &mut TombstoneLog {
        match kind {
            LogKind::RequestTombstones => &mut self.with_request_id,
            LogKind::PlainTombstones => &mut self.without_request_id,
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.with_request_id.len == 0 && self.without_request_id.len == 0
    }

    /// Returns the number of request ids of open sessions and tombstones.
    pub(crate) fn request_count(&self) -> usize {
        self.session_requests.len().saturating_add(self.ended_requests.len())
    }

    /// Returns the number of tombstones that [`Self::tombstone_of`] can find.
    pub(crate) fn indexed_count(&self) -> usize {
        self.ended.len().saturating_add(self.holder_requests.len())
    }

    /// Returns the open session or the tombstone that a request has left.
    pub(crate) fn by_request(&self, request_id: RequestId) -> Option<RequestEffect> {
        if let Some(session_id) = self.session_requests.get(&request_id) {
            return Some(RequestEffect::Created(Subject::Session(*session_id)));
        }
        self.tombstone_of_request(request_id).map(TombstoneRef::effect)
    }

    fn tombstone_of_request(&self, request_id: RequestId) -> Option<TombstoneRef<'_>> {
        let pos =
            self.ended_requests.get(request_id, |pos| self.with_request_id.request_id_at(pos))?;
        self.with_request_id.at(pos)
    }

    /// Records the request id of a new session.
    pub(crate) fn begin_session(&mut self, request_id: Option<RequestId>, session_id: SessionId) {
        if let Some(request_id) = request_id {
            self.session_requests.insert(request_id, session_id);
        }
    }

    /// Returns the tombstones that a search of the hash index has to compare with `key`.
    pub(crate) fn candidates(&self, key: SearchKey) -> impl Iterator<Item = TombstoneRef<'_>> {
        self.ended.candidates(key).filter_map(|pos| self.log(pos.kind()).at(pos))
    }

    pub(crate) fn tombstone(&self, subject: Subject) -> Option<TombstoneRef<'_>> {
        self.candidates(SearchKey::of(subject))
            .find(|tombstone| tombstone.effect() == RequestEffect::Created(subject))
    }

    pub(crate) fn tombstone_of(&self, effect: RequestEffect) -> Option<TombstoneRef<'_>> {
        match effect {
            RequestEffect::Created(subject) => self.tombstone(subject),
            RequestEffect::HolderResult(request_id) => self.tombstone_of_request(request_id),
        }
    }

    /// Whether a lease whose id has the bits of `key` has a tombstone.
    pub(crate) fn has_ended_lease(&self, key: SearchKey) -> bool {
        self.candidates(key).any(|tombstone| match tombstone.effect() {
            RequestEffect::Created(Subject::Lease(lease_id)) => SearchKey::of(lease_id) == key,
            RequestEffect::Created(Subject::Session(_)) | RequestEffect::HolderResult(_) => false,
        })
    }

    /// Whether a new lease must not have this id, because an operation by name has the same bits
    /// as its request id. `Machine::is_lease_id` explains the rule.
    pub(crate) fn is_reserved(&self, subject: Subject) -> bool {
        match subject {
            Subject::Lease(lease_id) => self.holder_requests.contains(&RequestId(lease_id.0)),
            Subject::Session(_) => false,
        }
    }

    /// Returns how the lease ended, if it has a tombstone.
    pub(crate) fn lease_end(&self, lease_id: LeaseId) -> Option<LeaseEnd> {
        let TombstoneKind::Lease(ended) = self.tombstone(Subject::Lease(lease_id))?.end() else {
            return None;
        };
        Some(ended)
    }

    /// Returns how the session ended, if it has a tombstone.
    pub(crate) fn session_end(&self, session_id: SessionId) -> Option<EndReason> {
        let tombstone = self.tombstone(Subject::Session(session_id))?;
        let TombstoneKind::Session { end_reason, .. } = tombstone.end() else { return None };
        Some(end_reason)
    }

    /// Stores a tombstone. Its request id stays in the table until the tombstone is evicted.
    pub(crate) fn insert_tombstone(
        &mut self,
        tombstone: Tombstone,
        limits: &Limits,
        dirty: &mut DirtyRows,
    ) {
        let kind = if tombstone.request_id.is_some() {
            LogKind::RequestTombstones
        } else {
            LogKind::PlainTombstones
        };

        // Only tombstones without a request id may be evicted early: no retry depends on them.
        while kind == LogKind::PlainTombstones
            && self.without_request_id.len >= limits.tombstones_without_request_id_max.max(1)
        {
            self.evict_chunk(kind, dirty);
        }

        // If the request id belongs to a session, the tombstone now takes it over.
        if let Some(request_id) = tombstone.request_id {
            self.session_requests.remove(&request_id);
        }

        let log = self.log_mut(kind);
        let (chunk, offset) =
            log.push(tombstone, limits.tombstones_per_chunk, |chunk| kind.row_key(chunk), dirty);
        self.index_tombstone(TombstonePos::new(kind, chunk, offset));
    }

    /// Adds a tombstone that is in its log to the indexes.
    pub(crate) fn index_tombstone(&mut self, pos: TombstonePos) {
        let tombstone = self.log(pos.kind()).at(pos);
        debug_assert!(tombstone.is_some(), "a tombstone must be in its log before it is indexed");
        let Some(tombstone) = tombstone else { return };

        match tombstone.effect() {
            RequestEffect::Created(subject) => self.ended.insert(subject, pos),
            RequestEffect::HolderResult(request_id) => {
                self.holder_requests.insert(request_id);
            }
        }
        if pos.kind() == LogKind::RequestTombstones {
            self.ended_requests.insert(pos, |pos| self.with_request_id.request_id_at(pos));
        }
    }

    /// Returns the earliest time at which [`Self::forget`] can evict a chunk.
    pub(crate) fn next_eviction_at(&self, limits: &Limits) -> Option<LeaseTime> {
        let retention_ms = limits.tombstone_retention_ms;
        let LeaseTime(retained_until) = earlier(
            self.with_request_id.retained_until(retention_ms),
            self.without_request_id.retained_until(retention_ms),
        )?;

        // A chunk is still retained at that very microsecond.
        Some(LeaseTime(retained_until.saturating_add(1)))
    }

    /// Evicts at most `chunks` chunks whose tombstones have all passed their retention time.
    pub(crate) fn forget(
        &mut self,
        clock: LeaseTime,
        chunks: usize,
        limits: &Limits,
        dirty: &mut DirtyRows,
    ) {
        let mut budget = chunks;
        for kind in [LogKind::RequestTombstones, LogKind::PlainTombstones] {
            while budget > 0
                && let Some(retained_until) =
                    self.log(kind).retained_until(limits.tombstone_retention_ms)
                && retained_until < clock
            {
                self.evict_chunk(kind, dirty);
                budget = budget.saturating_sub(1);
            }
        }
    }

    /// Removes the oldest chunk of a log, and its tombstones from the indexes.
    fn evict_chunk(&mut self, kind: LogKind, dirty: &mut DirtyRows) {
        let chunk = self.log(kind).first;
        let evicted = self.log_mut(kind).pop(|chunk| kind.row_key(chunk), dirty);
        debug_assert!(evicted.is_some(), "an empty log has no chunk to evict");
        let Some(evicted) = evicted else { return };

        for (tombstone, offset) in evicted.iter().zip(0..=u8::MAX) {
            let pos = TombstonePos::new(kind, chunk, offset);
            match tombstone.effect() {
                RequestEffect::Created(subject) => self.ended.remove(subject, pos),
                RequestEffect::HolderResult(request_id) => {
                    self.holder_requests.remove(&request_id);
                }
            }
            if let Some(request_id) = tombstone.request_id() {
                self.ended_requests.remove(request_id, pos);
            }
        }
    }
}
