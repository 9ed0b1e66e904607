//! The history of ended grants, with their owners, times and tokens. It is for display only: no
//! decision reads it. The waits that ended without a grant are apart from the grants, in `waits`.
//!
//! ```text
//! ended grant -> ring: the latest grants of all locks -> archive: the last few of each lock
//! ```
//!
//! Both are bounded by their bytes, because one grant can have kilobytes of metadata. Ending a grant
//! costs one push into the ring. A search scans the ring incrementally, and skips chunks by means of a
//! Bloom filter.
//!
//! The stored form of a grant has no field for the exceptions of a freeze, so each exception is a
//! separate entry directly after the freeze; see [`PastGrant::is_exception`]. It has no field for
//! acquire options either, so those of interest to users are added to its metadata.

mod archive;
mod archive_cursor;
mod archived_lock;
mod bloom;
mod name_filter;
mod name_tree;
mod run_result;
mod waits;

use alloc::boxed::Box;
use alloc::collections::{BTreeMap, VecDeque};
use alloc::string::ToString;
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use self::archive::{Archive, ArchiveContext};
pub(crate) use self::archive_cursor::ArchiveCursor;
pub use self::archived_lock::ArchiveRow;
pub(crate) use self::bloom::{ChunkFilter, hash};
pub use self::run_result::RunResult;
pub(crate) use self::waits::EndedWaits;
pub use self::waits::WaitsRow;
use crate::state::chunked_log::ChunkedLog;
use crate::state::dirty_rows::DirtyRows;
use crate::state::lease::{GrantState, Lease};
use crate::state::row_key::RowKey;
use crate::types::command::Mode;
use crate::types::ids::{LockName, Metadata, Owner, Reason, Token};
use crate::types::level_rules::Rules;
use crate::types::limits::{Limits, count};
use crate::types::outcome::EndReason;
use crate::types::time::LeaseTime;

/// The metadata key under which the history stores the build number of a grant.
pub const BUILD_KEY: &str = "oarlock.build";
/// The metadata key that marks a grant that expired by reaching its maximum hold time.
pub const MAX_HOLD_KEY: &str = "oarlock.max_hold";

/// What a [`PastGrant`] counts towards the limits on bytes, apart from its text. Evictions depend on
/// this number, so it is the same on every platform and in every release.
const FIXED_BYTES_PER_GRANT: usize = 128;

/// A history entry: one grant, from its start to its end or to now. Persisted in chunks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PastGrant {
    /// The lock.
    pub name: LockName,
    /// The token of this grant.
    pub token: Token,
    /// The owner of the lease.
    pub owner: Owner,
    /// Exclusive, shared or with permits.
    pub mode: Mode,
    /// The metadata of the acquire.
    pub metadata: Metadata,
    /// Wall clock of the granting leader, in milliseconds since 1970; for display.
    pub granted_wall_ms: u64,
    /// Between the acquire and the grant, in lease time.
    pub waited_ms: u64,
    /// From the grant to its end or to now, in lease time.
    pub held_ms: u64,
    /// The end of the grant; `None` while it is held.
    pub end: Option<PastEnd>,
}

// The archive allocates most grants singly, and the allocator's next size class is a quarter larger.
const _: () = assert!(size_of::<PastGrant>() <= 128);

impl PastGrant {
    /// Whether this entry is not a grant but an exception of the freeze with the same token. It is
    /// encoded as an exclusive freeze of the excepted name; real freezes are shared.
    pub fn is_exception(&self) -> bool {
        self.mode == Mode::Exclusive && self.name.frozen().is_some()
    }

    /// Builds the entry for one exception of this freeze.
    pub(crate) fn exception(&self, excepted: &LockName) -> Self {
        let name = excepted.of_freeze();
        Self { name, mode: Mode::Exclusive, metadata: Metadata::default(), ..self.clone() }
    }

    /// Whether the grant expired by reaching its maximum hold time rather than by a missed renewal.
    pub fn reached_max_hold(&self) -> bool {
        self.metadata.entries().any(|(key, _)| key == MAX_HOLD_KEY)
    }

    /// Whether the grant expired or was force-released.
    pub(crate) fn was_lost(&self) -> bool {
        let Some(end) = &self.end else { return false };
        end.end_reason == EndReason::Forced || end.end_reason.is_holder_loss()
    }

    /// Returns what the entry counts towards the limits on the bytes of the history.
    fn bytes(&self) -> usize {
        let reason = self.end.as_ref().and_then(|end| end.reason.as_deref());
        let texts = [self.name.as_str(), self.owner.as_str(), reason.map_or("", Reason::as_str)];
        let text_bytes: usize = texts.iter().map(|text| text.len()).sum();
        text_bytes.saturating_add(self.metadata.bytes()).saturating_add(FIXED_BYTES_PER_GRANT)
    }

    /// Builds the history entry of a grant. `end` is `None` while the grant is still held.
    pub(crate) fn new(
        lease: &Lease,
        held: &GrantState,
        now: LeaseTime,
        end: Option<PastEnd>,
        rules: Rules,
    ) -> Self {
        // The entry has no fields for the build number or for an end at the maximum hold time, so
        // they go into its metadata. Older feature levels record neither.
        let mut metadata = lease.metadata.clone();
        if rules.records_past_options()
            && let Some(options) = lease.options()
        {
            // An entry that does not fit into the metadata is omitted.
            if let Some(build) = options.build {
                metadata = metadata.with(BUILD_KEY, &build.to_string()).unwrap_or(metadata);
            }

            let reached_max_hold =
                end.as_ref().is_some_and(|end| end.end_reason == EndReason::Expired)
                    && options.latest_end(held.granted_at).is_some_and(|latest| latest <= now);
            if reached_max_hold {
                metadata = metadata.with(MAX_HOLD_KEY, "over").unwrap_or(metadata);
            }
        }

        Self {
            name: lease.name.clone(),
            token: held.token,
            owner: lease.owner.clone(),
            mode: lease.mode,
            metadata,
            granted_wall_ms: held.since_wall_ms,
            waited_ms: lease.queued_ms(held.granted_at),
            held_ms: now.ms_since(held.granted_at),
            end,
        }
    }
}

fn bytes_of(grants: &[PastGrant]) -> usize {
    grants.iter().map(PastGrant::bytes).sum()
}

/// The cause and time of the end of a [`PastGrant`]. Persisted within it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PastEnd {
    /// The reason of the end.
    pub end_reason: EndReason,
    /// Wall clock of the leader, in milliseconds since 1970; for display.
    pub wall_ms: u64,
    /// The reason that the operator gave with a force release. Few grants have one.
    pub reason: Option<Box<Reason>>,
}

/// One page of the state machine's response to a history query: the grants of one lock, the latest
/// first.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HistoryPage {
    /// Up to the requested number.
    pub grants: Vec<PastGrant>,
    /// The last token of this page if there may be older grants.
    pub next: Option<Token>,
}

/// The retained history of ended grants: a ring for all locks, and a per-lock archive.
#[derive(Debug, Clone, Default)]
pub(crate) struct EndedGrants {
    /// In the order of their ends.
    pub(crate) ring: ChunkedLog<Vec<PastGrant>>,
    /// The bytes of all grants in the ring.
    ring_bytes: usize,
    /// One for each chunk of the ring.
    filters: VecDeque<ChunkFilter>,
    pub(crate) archive: Archive,
}

/// The chunks that one call of an incremental search has to scan.
pub(crate) struct HistoryPart<'a> {
    /// The latest first.
    chunks: Vec<&'a [PastGrant]>,
    /// The chunk before which the search resumes; `None` once the whole ring has been scanned.
    pub(crate) next: Option<u64>,
}

impl<'a> HistoryPart<'a> {
    /// The latest end first, without the exceptions of freezes.
    pub(crate) fn grants(&self) -> impl Iterator<Item = &'a PastGrant> {
        let entries = self.chunks.iter().flat_map(|chunk| chunk.iter().rev());
        entries.filter(|grant| !grant.is_exception())
    }
}

impl EndedGrants {
    /// Rebuilds the history from its rows. The error is the number of an invalid chunk.
    pub(crate) fn from_rows(
        chunks: BTreeMap<u64, Vec<PastGrant>>,
        archived: BTreeMap<LockName, ArchiveRow>,
    ) -> Result<Self, u64> {
        let ring = ChunkedLog::from_rows(chunks)?;

        let mut filters = VecDeque::with_capacity(ring.chunks.len());
        for chunk in &ring.chunks {
            let mut filter = ChunkFilter::default();
            for grant in chunk {
                filter.add(grant);
            }
            filters.push_back(filter);
        }

        let archive = Archive::from_rows(archived, ring.chunks.iter().flatten());
        let ring_bytes = ring.chunks.iter().map(|chunk| bytes_of(chunk)).sum();
        Ok(Self { ring, ring_bytes, filters, archive })
    }

    /// Whether the counted bytes are those of the grants in the ring.
    pub(crate) fn has_counted_bytes(&self) -> bool {
        self.ring_bytes == self.ring.chunks.iter().map(|chunk| bytes_of(chunk)).sum::<usize>()
    }

    /// Returns a chunk of the ring, with its filter.
    pub(crate) fn chunk(&self, number: u64) -> Option<(&ChunkFilter, &[PastGrant])> {
        let offset = usize::try_from(number.checked_sub(self.ring.first)?).ok()?;
        Some((self.filters.get(offset)?, self.ring.chunks.get(offset)?))
    }

    /// Iterates backwards over the chunks before `end`, or over all chunks, with their numbers and
    /// filters.
    pub(crate) fn back_from(
        &self,
        end: Option<u64>,
    ) -> impl Iterator<Item = (u64, &ChunkFilter, &[PastGrant])> {
        let first = self.ring.first;
        let chunk_count = match end {
            // If the chunks before `end` have been evicted since the last call, none is left.
            Some(end) => usize::try_from(end.saturating_sub(first)).unwrap_or(usize::MAX),
            None => usize::MAX,
        };

        let chunks = self.filters.iter().zip(&self.ring.chunks).enumerate();
        chunks.take(chunk_count).rev().map(move |(offset, (filter, chunk))| {
            (first.saturating_add(count(offset)), filter, chunk.as_slice())
        })
    }

    /// Selects the latest chunks before the chunk number `end` whose filter (a summary of their
    /// lock names and fencing tokens) matches, up to a cost of about `at_most`. A selected chunk
    /// costs its length and a skipped chunk costs 1. Always makes progress.
    pub(crate) fn part(
        &self,
        end: Option<u64>,
        at_most: usize,
        may_match: impl Fn(&ChunkFilter) -> bool,
    ) -> HistoryPart<'_> {
        let mut chunks = Vec::new();
        let mut cost = 0_usize;
        for (number, filter, chunk) in self.back_from(end) {
            if cost >= at_most.max(1) {
                // The cursor is exclusive, and this chunk has not been scanned.
                return HistoryPart { chunks, next: Some(number.saturating_add(1)) };
            }
            if may_match(filter) {
                chunks.push(chunk);
                cost = cost.saturating_add(chunk.len());
            } else {
                cost = cost.saturating_add(1);
            }
        }
        HistoryPart { chunks, next: None }
    }

    /// Appends an ended grant. If the ring is full, its oldest chunk moves to the archive.
    /// `token_last` is the cluster's highest token. `on_evict` is called for each lock that has a
    /// grant leave the ring, or that leaves the archive.
    pub(crate) fn record(
        &mut self,
        grant: PastGrant,
        token_last: Token,
        rules: Rules,
        limits: &Limits,
        dirty: &mut DirtyRows,
        on_evict: &mut impl FnMut(&LockName),
    ) {
        let context = ArchiveContext { entering: &grant, token_last, rules, limits };
        while self.ring.len >= limits.history_max.max(1) {
            self.evict_chunk(context, dirty, on_evict);
        }
        // Older feature levels do not limit the ring's bytes, so after an upgrade it may be far
        // above the limit. It shrinks by one chunk for each grant, so that no command takes long.
        self.ring_bytes = self.ring_bytes.saturating_add(grant.bytes());
        if rules.bounds_history_bytes() && self.ring_bytes > limits.history_bytes_max {
            self.evict_chunk(context, dirty, on_evict);
        }

        let Self { ring, filters, archive, ring_bytes: _ } = self;
        archive.count_entering_ring(&grant);
        // The ring has the same chunk size as the logs of tombstones.
        ring.push(grant, limits.tombstones_per_chunk, RowKey::History, dirty);

        // Each chunk has a filter that lets searches skip it. The push may have started a chunk.
        if filters.len() < ring.chunks.len() {
            filters.push_back(ChunkFilter::default());
        }
        let newest = ring.chunks.back().and_then(|chunk| chunk.last());
        debug_assert!(newest.is_some(), "the ring must end with the grant that was just pushed");
        if let Some(filter) = filters.back_mut()
            && let Some(grant) = newest
        {
            filter.add(grant);
        }
    }

    /// Moves the oldest chunk of the ring to the archive, or drops it at a level without one.
    fn evict_chunk(
        &mut self,
        context: ArchiveContext<'_>,
        dirty: &mut DirtyRows,
        on_evict: &mut impl FnMut(&LockName),
    ) {
        let Some(oldest) = self.ring.pop(RowKey::History, dirty) else { return };
        self.filters.pop_front();
        self.ring_bytes = self.ring_bytes.saturating_sub(bytes_of(&oldest));

        for evicted in oldest {
            on_evict(&evicted.name);
            if context.rules.archives_grants() {
                self.archive.take(evicted, context, dirty, on_evict);
            }
        }
    }
}
