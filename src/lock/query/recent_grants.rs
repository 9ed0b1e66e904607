//! The latest grants of one lock or prefix, with the freezes that covered them, for drawing a
//! timeline.
//!
//! A client that polls receives only the current grants and those that have ended since its last
//! query.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use core::ops::{Bound, ControlFlow};

use crate::machine::Machine;
use crate::query::listing::text_bytes;
use crate::query::name_range::NameRange;
use crate::state::history::{ArchiveCursor, ChunkFilter, PastGrant};
use crate::types::ids::{LockName, OF_FREEZE, Token};
use crate::types::outcome::HOLDERS_SHOWN_MAX;

/// The cost of copying a grant, relative to checking it.
const COST_PER_COPY: usize = 8;
/// The maximum number of held grants in one result, which leaves space for ended grants.
const HELD_MAX: usize = 1_000;

impl NameRange {
    /// Whether a history chunk may contain an entry in this scope.
    fn may_be_in(&self, filter: &ChunkFilter) -> bool {
        // A freeze may cover the scope under a name outside it, which the filter cannot rule out.
        filter.has_freeze()
            || match self {
                Self::Lock(name) => filter.may_have_name(name),
                Self::Prefix(prefix) => filter.may_have_prefix(prefix),
            }
    }

    /// Returns a cursor over all archived locks and freezes that may be in this scope.
    fn archive_cursor(&self) -> ArchiveCursor {
        let cursor = ArchiveCursor::new(alloc::vec![OF_FREEZE.into(), self.start().into()]);
        match self {
            Self::Lock(name) => cursor.up_to(name.clone()),
            Self::Prefix(_) => cursor,
        }
    }
}

/// The result of a [`RecentSearch`]: the current and recently ended grants of a lock or prefix,
/// from which clients draw a timeline.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RecentGrants {
    /// Held grants in name order, then ended grants and freezes, latest end first. Includes the
    /// [exceptions](PastGrant::is_exception) of those freezes that are in scope.
    pub grants: Vec<PastGrant>,
    /// The wall-clock time, in milliseconds since 1970, from which the result is complete: the end
    /// of the oldest scanned grant in the ring. `None` if no grant was scanned.
    pub complete_from_wall_ms: Option<u64>,
    /// Whether older grants were omitted because of the size limits.
    pub has_more: bool,
    /// The cursor for the next search; see [`RecentSearch::new`].
    pub next: u64,
}

/// The cursor of an incremental search for the held and most recently ended grants in a
/// [`NameRange`].
#[derive(Debug)]
pub struct RecentSearch {
    scope: NameRange,
    /// The number of the oldest chunk to scan; 0 for the whole history with its archive.
    after: u64,
    grants_left: usize,
    bytes_left: usize,
    result: RecentGrants,
    /// The lock after which the search for held grants continues; `None` before the first call.
    lock: Option<LockName>,
    has_scanned_held: bool,
    /// The chunk before which the search continues; `None` before the first call.
    end: Option<u64>,
    archive: ArchiveCursor,
    /// The latest archived grants so far, by the time of their end. One more than fits is kept, to
    /// detect whether older ones exist.
    archived: BTreeMap<(Option<u64>, Token, LockName), PastGrant>,
}

impl RecentSearch {
    /// Starts a search. `after` is the `next` of an earlier result, or 0 for the whole retained
    /// history; a few grants may be returned again. The result has at most `grants_max` grants and
    /// about `bytes_max` bytes of strings.
    pub fn new(scope: NameRange, after: u64, grants_max: usize, bytes_max: usize) -> Self {
        Self {
            archive: scope.archive_cursor(),
            archived: BTreeMap::new(),
            scope,
            after,
            grants_left: grants_max,
            bytes_left: bytes_max,
            result: RecentGrants::default(),
            lock: None,
            has_scanned_held: false,
            end: None,
        }
    }

    /// Adds a grant to the result if the limits allow it.
    fn add(&mut self, grant: &PastGrant) {
        let bytes =
            text_bytes(&grant.owner, &grant.metadata).saturating_add(grant.name.as_str().len());
        if self.grants_left == 0 || bytes > self.bytes_left {
            self.result.has_more = true;
            return;
        }

        self.grants_left = self.grants_left.saturating_sub(1);
        self.bytes_left = self.bytes_left.saturating_sub(bytes);
        self.result.grants.push(grant.clone());
    }
}

impl Machine {
    /// Scans about `at_most` more grants, from the newest to the oldest. A grant that is copied
    /// into the result counts as several. Returns the result once the search is complete. A grant
    /// that ends during the search may appear twice.
    pub fn search_recent(
        &self,
        search: &mut RecentSearch,
        at_most: usize,
    ) -> ControlFlow<RecentGrants> {
        // The result starts with the current holders, which are not in the history yet.
        if !search.has_scanned_held {
            self.search_held(search, at_most);
            return ControlFlow::Continue(());
        }

        // `search.end` is the chunk that was scanned last, or `None` before the first.
        let mut effort = 0_usize;
        for (number, filter, chunk) in self.history().back_from(search.end) {
            if effort >= at_most.max(1) {
                return ControlFlow::Continue(());
            }

            // The latest chunk may still grow, so the next search has to include it again.
            if search.end.is_none() {
                search.result.next = number;
                // Chunk numbers can restart after a restore, which invalidates the cursor.
                if search.after > number {
                    search.after = 0;
                }
            }

            // The client has received the older chunks in an earlier result.
            if number < search.after {
                break;
            }
            search.end = Some(number);

            // If the chunk has nothing in scope, only its oldest end time is needed, which tells
            // the client how far back the result is complete.
            let scanned_len = if search.scope.may_be_in(filter) { chunk.len() } else { 1 };
            for grant in chunk.iter().take(scanned_len).rev() {
                effort = effort.saturating_add(1);
                if search.scope.concerns(&grant.name) {
                    search.add(grant);
                    effort = effort.saturating_add(COST_PER_COPY);
                }
                // `add` sets this when the result has reached its size limit.
                if search.result.has_more {
                    return ControlFlow::Break(core::mem::take(&mut search.result));
                }
                search.result.complete_from_wall_ms = grant.end.as_ref().map(|end| end.wall_ms);
            }
        }

        // The archive has the grants that are older than all chunks, so only a search of the whole
        // history needs it.
        let effort_left = at_most.saturating_sub(effort);
        if search.after == 0 && self.search_archive(search, effort_left).is_continue() {
            return ControlFlow::Continue(());
        }
        ControlFlow::Break(core::mem::take(&mut search.result))
    }

    /// Adds the latest archived grants that fit. They are older than the ring, and the history of
    /// their period is incomplete.
    fn search_archive(&self, search: &mut RecentSearch, at_most: usize) -> ControlFlow<()> {
        let RecentSearch { scope, archive, archived, grants_left, .. } = search;
        let progress = archive.scan(&self.history().archive, at_most, |grants| {
            let mut effort = grants.len();
            for grant in grants.iter().filter(|grant| scope.concerns(&grant.name)) {
                let wall_ms = grant.end.as_ref().map(|end| end.wall_ms);
                let is_too_old = archived.len() > *grants_left
                    && archived.first_key_value().is_some_and(|(oldest, _)| wall_ms < oldest.0);
                if is_too_old {
                    continue;
                }
                effort = effort.saturating_add(COST_PER_COPY);
                archived.insert((wall_ms, grant.token, grant.name.clone()), grant.clone());
                if archived.len() > grants_left.saturating_add(1) {
                    archived.pop_first();
                }
            }
            effort
        });
        if progress.is_continue() {
            return progress;
        }

        for _ in 0..at_most.div_ceil(COST_PER_COPY).max(1) {
            let Some((_, grant)) = search.archived.pop_last() else {
                return ControlFlow::Break(());
            };
            search.add(&grant);
            if search.result.has_more {
                return ControlFlow::Break(());
            }
        }
        ControlFlow::Continue(())
    }

    /// Adds the held grants in scope, up to an effort of about `at_most`.
    fn search_held(&self, search: &mut RecentSearch, at_most: usize) {
        let scope = search.scope.clone();
        // Resume after the lock at which the previous call paused, if any.
        let after = search.lock.take();
        let start = match &after {
            Some(name) => Bound::Excluded(name.as_str()),
            None => Bound::Included(scope.first_name()),
        };

        let mut effort = 0_usize;
        let locks = self.locks().range((start, Bound::Unbounded));
        for (name, lock) in locks.take_while(|(name, _)| scope.concerns(name)) {
            // A shared lock can have very many holders, so only its oldest grants are listed.
            for (_, lease_id) in self.table().holders(lock).take(HOLDERS_SHOWN_MAX) {
                if let Some(grant) = self.present_grant(lease_id) {
                    search.add(&grant);
                    // `present_grant` rebuilds the metadata if the request had a CI build number to
                    // add, so its cost grows with the size of the metadata.
                    effort = effort.saturating_add(grant.metadata.scan_cost());
                }
                effort = effort.saturating_add(COST_PER_COPY);
            }
            effort = effort.saturating_add(1);

            if search.result.grants.len() >= HELD_MAX {
                break;
            }
            // Pause, so that the search does not block commands. The next call resumes here.
            if effort >= at_most {
                search.lock = Some(name.clone());
                return;
            }
        }
        search.has_scanned_held = true;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scope_matches_its_locks_and_covering_freezes() {
        let name = |text: &str| LockName::new(text).expect("the name is valid");
        let lock = NameRange::Lock(name("prod/web"));
        let prefix = NameRange::Prefix("prod/w".into());
        for (entry, by_lock, by_prefix) in [
            (name("prod/web"), true, true),
            (name("prod/web2"), false, true),
            (name("prod/mail"), false, false),
            (name("/").of_freeze(), true, true),
            (name("prod/").of_freeze(), true, true),
            (name("prod/web").of_freeze(), true, true),
            (name("prod/web2").of_freeze(), false, true),
            (name("prod/mail").of_freeze(), false, false),
        ] {
            assert_eq!(lock.concerns(&entry), by_lock, "{entry:?}");
            assert_eq!(prefix.concerns(&entry), by_prefix, "{entry:?}");
        }
    }
}
