//! The history of locks: ended grants with owner, times and token. No rule reads it.
//!
//! ```text
//!  end of a grant -> ring: the newest of all locks, in chunks -> archive: the last few of each lock
//! ```
//! An ended grant costs one push into the ring. A read walks the ring part by part, and passes over chunks by their digests.
//!
//! The stored form of a grant has no field for the exceptions of a freeze. So each exception is an entry of its own, right
//! after the freeze: see [`PastGrant::is_exception`]. It has none for terms either, so its metadata notes those that
//! people ask for.

mod archive;
mod bloom;
mod prefix_fair_map;

use alloc::collections::{BTreeMap, VecDeque};
use alloc::string::ToString;
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use self::archive::Archive;
pub use self::archive::ArchiveRow;
pub(crate) use self::bloom::ChunkFilter;
use crate::state::chunked_log::ChunkedLog;
use crate::state::dirty_rows::DirtyRows;
use crate::state::lease::{GrantState, Lease};
use crate::state::row_key::RowKey;
use crate::types::command::Mode;
use crate::types::feature_level::LEVEL_OF_PAST_TERMS;
use crate::types::ids::{LockName, Metadata, Owner, Reason, Token};
use crate::types::limits::{Limits, count};
use crate::types::outcome::EndReason;
use crate::types::time::LeaseTime;

/// The key of metadata under which the history has the build of a grant.
pub const BUILD_KEY: &str = "oarlock.build";
/// The key of metadata that marks a grant which expired because its maximum hold time was over.
pub const MAX_HOLD_KEY: &str = "oarlock.max_hold";

/// One grant, from its beginning to its end or to now. Persisted in chunks.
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
    /// How it ended; `None` while it is held.
    pub end: Option<PastEnd>,
}

impl PastGrant {
    /// Whether this entry is no grant, but a name that the freeze with the same token left open. It
    /// looks like an exclusive freeze of that name; real freezes are shared.
    pub fn is_exception(&self) -> bool {
        self.mode == Mode::Exclusive && self.name.frozen().is_some()
    }

    /// The entry for a name that this freeze left open.
    pub(crate) fn exception(&self, open: &LockName) -> Self {
        let name = open.of_freeze();
        Self { name, mode: Mode::Exclusive, metadata: Metadata::default(), ..self.clone() }
    }

    /// Whether the grant expired because its maximum hold time was over, and not for lack of a
    /// renewal.
    pub fn reached_max_hold(&self) -> bool {
        self.metadata.entries().any(|(key, _)| key == MAX_HOLD_KEY)
    }

    pub(crate) fn new(
        lease: &Lease,
        held: &GrantState,
        now: LeaseTime,
        end: Option<PastEnd>,
        level: u16,
    ) -> Self {
        let mut metadata = lease.metadata.clone();
        if level >= LEVEL_OF_PAST_TERMS
            && let Some(terms) = lease.terms()
        {
            let is_over = end.as_ref().is_some_and(|end| end.how == EndReason::Expired)
                && terms.latest_end(held.granted_at).is_some_and(|latest| latest <= now);
            let build = terms.build.map(|build| (BUILD_KEY, build.to_string()));
            for (key, text) in
                build.into_iter().chain(is_over.then(|| (MAX_HOLD_KEY, "over".into())))
            {
                // Metadata without room stays as it is.
                metadata = metadata.with(key, &text).unwrap_or(metadata);
            }
        }
        Self {
            name: lease.name.clone(),
            token: held.token,
            owner: lease.owner.clone(),
            mode: lease.mode,
            metadata,
            granted_wall_ms: held.since_wall_ms,
            waited_ms: held.granted_at.ms_since(lease.acquired_at),
            held_ms: now.ms_since(held.granted_at),
            end,
        }
    }
}

/// How a grant ended. Persisted within its grant.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PastEnd {
    /// The reason of the end.
    pub how: EndReason,
    /// Wall clock of the leader, in milliseconds since 1970; for display.
    pub wall_ms: u64,
    /// The reason that the operator gave with a force release.
    pub reason: Option<Reason>,
}

/// Grants of one lock, the latest first.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HistoryPage {
    /// At most as many as the caller asked for.
    pub grants: Vec<PastGrant>,
    /// The last token of this page if there may be older grants.
    pub next: Option<Token>,
}

/// All ended grants that are remembered.
#[derive(Debug, Clone, Default)]
pub(crate) struct EndedGrants {
    /// In the order of their ends.
    pub(crate) ring: ChunkedLog<PastGrant>,
    /// One for each chunk of the ring.
    digests: VecDeque<ChunkFilter>,
    pub(crate) archive: Archive,
}

/// The entries that one part of a search has to look at.
pub(crate) struct HistoryPart<'a> {
    /// The latest first.
    chunks: Vec<&'a [PastGrant]>,
    /// The chunk before which the search continues; `None` once it has passed the whole ring.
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
    /// Builds the history from its rows. Returns the number of a chunk that does not follow the one
    /// before it as an error.
    pub(crate) fn from_rows(
        chunks: BTreeMap<u64, Vec<PastGrant>>,
        archived: BTreeMap<LockName, ArchiveRow>,
    ) -> Result<Self, u64> {
        let ring = ChunkedLog::from_rows(chunks)?;
        let digest_of = |chunk: &Vec<PastGrant>| {
            let mut digest = ChunkFilter::default();
            for grant in chunk {
                digest.add(grant);
            }
            digest
        };
        let digests = ring.kept.iter().map(digest_of).collect();
        let archive = Archive::from_rows(archived, ring.kept.iter().flatten());
        Ok(Self { ring, digests, archive })
    }

    /// The chunks before the one with the number `end`, or all: the latest first, with their
    /// numbers and digests.
    pub(crate) fn back_from(
        &self,
        end: Option<u64>,
    ) -> impl Iterator<Item = (u64, &ChunkFilter, &[PastGrant])> {
        let first = self.ring.first;
        let len = end.and_then(|end| usize::try_from(end.saturating_sub(first)).ok());
        let chunks = self.digests.iter().zip(&self.ring.kept).enumerate();
        chunks.take(len.unwrap_or(usize::MAX)).rev().map(move |(offset, (digest, chunk))| {
            (first.saturating_add(count(offset)), digest, chunk.as_slice())
        })
    }

    /// The latest chunks before `end` that may have what is sought: enough for `at_most` looks, and
    /// at least one. To pass over a chunk is one look.
    pub(crate) fn part(
        &self,
        end: Option<u64>,
        at_most: usize,
        may_have: impl Fn(&ChunkFilter) -> bool,
    ) -> HistoryPart<'_> {
        let mut chunks = Vec::new();
        let mut checks = 0_usize;
        for (number, digest, chunk) in self.back_from(end) {
            if checks >= at_most.max(1) {
                return HistoryPart { chunks, next: Some(number.saturating_add(1)) };
            }
            if may_have(digest) {
                chunks.push(chunk);
                checks = checks.saturating_add(chunk.len());
            } else {
                checks = checks.saturating_add(1);
            }
        }
        HistoryPart { chunks, next: None }
    }

    /// Enters an ended grant. If the ring is full, its oldest chunk makes room. `token_last` is the
    /// highest token of the cluster, or `None` at a level without the archive.
    pub(crate) fn record(
        &mut self,
        grant: PastGrant,
        token_last: Option<Token>,
        limits: &Limits,
        dirty: &mut DirtyRows,
    ) {
        let Self { ring, digests, archive } = self;
        while ring.len >= limits.history_max.max(1) {
            let Some(oldest) = ring.pop(RowKey::History, dirty) else { break };
            digests.pop_front();
            if let Some(token_last) = token_last {
                for old in oldest {
                    archive.take(old, token_last, limits, dirty);
                }
            }
        }
        archive.count_in_ring(&grant);
        ring.push(grant, limits.answers_per_chunk, RowKey::History, dirty);
        if digests.len() < ring.kept.len() {
            digests.push_back(ChunkFilter::default());
        }
        let newest = ring.kept.back().and_then(|chunk| chunk.last());
        if let (Some(digest), Some(grant)) = (digests.back_mut(), newest) {
            digest.add(grant);
        }
    }
}
