//! The latest grants of one lock or prefix, with the freezes that covered them, for drawing a
//! timeline.
//!
//! A client that polls receives only the current grants and those that have ended since its last
//! query.

use alloc::string::String;
use alloc::vec::Vec;
use core::cmp::Reverse;
use core::ops::{Bound, ControlFlow};

use crate::machine::Machine;
use crate::query::listing::text_bytes;
use crate::rules::freezes::FIRST_NAME;
use crate::state::history::{ChunkFilter, PastGrant};
use crate::types::ids::{LockName, covers};
use crate::types::outcome::HOLDERS_SHOWN_MAX;

/// The cost of copying a grant, relative to checking it.
const COST_PER_COPY: usize = 8;
/// The maximum number of held grants in one result, which leaves space for ended grants.
const HELD_MAX: usize = 1_000;

/// The locks that a history query covers: one lock, or all locks under a prefix.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum HistoryScope {
    /// One lock.
    Lock(LockName),
    /// All locks whose names start with this prefix.
    Prefix(String),
}

impl HistoryScope {
    /// Whether a history chunk may contain an entry in this scope.
    fn may_be_in(&self, digest: &ChunkFilter) -> bool {
        digest.has_freeze()
            || match self {
                Self::Lock(name) => digest.may_have_name(name),
                Self::Prefix(prefix) => digest.may_have_prefix(prefix),
            }
    }

    /// Whether `name` is a lock in this scope, or a freeze that covers such a lock.
    fn concerns(&self, name: &LockName) -> bool {
        let Some(covered) = name.frozen() else {
            return match self {
                Self::Lock(lock) => lock == name,
                Self::Prefix(prefix) => name.as_str().starts_with(prefix),
            };
        };
        match self {
            Self::Lock(lock) => covers(covered, lock.as_str()),
            Self::Prefix(prefix) => covers(covered, prefix) || covered.starts_with(prefix),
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
/// [`HistoryScope`].
#[derive(Debug)]
pub struct RecentSearch {
    scope: HistoryScope,
    after: u64,
    grants_left: usize,
    bytes_left: usize,
    found: RecentGrants,
    /// The lock after which the search for held grants continues; `None` before the first call.
    lock: Option<LockName>,
    are_held_found: bool,
    /// The chunk before which the search continues; `None` before the first call.
    end: Option<u64>,
}

impl RecentSearch {
    /// Starts a search. `after` is the `next` of an earlier result, or 0 for the whole retained
    /// history; a few grants may be returned again. The result has at most `grants_max` grants and
    /// about `bytes_max` bytes of strings.
    pub fn new(scope: HistoryScope, after: u64, grants_max: usize, bytes_max: usize) -> Self {
        Self {
            scope,
            after,
            grants_left: grants_max,
            bytes_left: bytes_max,
            found: RecentGrants::default(),
            lock: None,
            are_held_found: false,
            end: None,
        }
    }

    /// Adds a grant to the result if the limits allow it.
    fn add(&mut self, grant: &PastGrant) {
        let texts = text_bytes(&grant.owner, &grant.metadata);
        let bytes = texts.saturating_add(grant.name.as_str().len());
        let left = (self.grants_left.checked_sub(1), self.bytes_left.checked_sub(bytes));
        let (Some(grants_left), Some(bytes_left)) = left else {
            self.found.has_more = true;
            return;
        };
        self.grants_left = grants_left;
        self.bytes_left = bytes_left;
        self.found.grants.push(grant.clone());
    }
}

impl Machine {
    /// Scans about `at_most` more grants, or fewer if they are copied. Returns the result once the
    /// search is complete. A grant that ends during the search may appear twice.
    pub fn search_recent(
        &self,
        search: &mut RecentSearch,
        at_most: usize,
    ) -> ControlFlow<RecentGrants> {
        if !search.are_held_found {
            self.search_held(search, at_most);
            return ControlFlow::Continue(());
        }
        let mut effort = 0_usize;
        for (number, digest, chunk) in self.history.back_from(search.end) {
            if effort >= at_most.max(1) {
                return ControlFlow::Continue(());
            }
            if search.end.is_none() {
                search.found.next = number;
                // Chunk numbers can restart after a restore, which invalidates the cursor.
                search.after = if search.after > number { 0 } else { search.after };
            }
            if number < search.after {
                break;
            }
            search.end = Some(number);
            // If the chunk has nothing in scope, only its oldest end time is needed.
            let looked_at = if search.scope.may_be_in(digest) { chunk.len() } else { 1 };
            for grant in chunk.iter().take(looked_at).rev() {
                effort = effort.saturating_add(1);
                if search.scope.concerns(&grant.name) {
                    search.add(grant);
                    effort = effort.saturating_add(COST_PER_COPY);
                }
                if search.found.has_more {
                    return ControlFlow::Break(core::mem::take(&mut search.found));
                }
                let ended = grant.end.as_ref().map(|end| end.wall_ms);
                search.found.complete_from_wall_ms = ended;
            }
        }
        if search.after == 0 {
            self.search_archive(search);
        }
        ControlFlow::Break(core::mem::take(&mut search.found))
    }

    /// Adds the latest archived grants that fit. They are older than the ring, and the history of
    /// their period is incomplete.
    fn search_archive(&self, search: &mut RecentSearch) {
        let locks = self.history.archive.all().filter(|(name, _)| search.scope.concerns(name));
        let mut grants: Vec<&PastGrant> = locks.flat_map(|(_, grants)| grants).collect();
        grants.sort_by_cached_key(|it| Reverse((it.end.as_ref().map(|end| end.wall_ms), it.token)));
        for grant in grants {
            search.add(grant);
            if search.found.has_more {
                break;
            }
        }
    }

    fn search_held(&self, search: &mut RecentSearch, at_most: usize) {
        let asked = search.scope.clone();
        let first = match &asked {
            HistoryScope::Lock(name) => name.as_str(),
            // Freezes sort before all locks.
            HistoryScope::Prefix(prefix) => prefix.as_str().max(FIRST_NAME),
        };
        let after = search.lock.take();
        let start =
            after.as_ref().map_or(Bound::Included(first), |it| Bound::Excluded(it.as_str()));
        let mut effort = 0_usize;
        let locks = self.table.locks.range((start, Bound::Unbounded));
        for (name, lock) in locks.take_while(|(name, _)| asked.concerns(name)) {
            for (_, lease_id) in self.table.holders(lock).take(HOLDERS_SHOWN_MAX) {
                if let Some(grant) = self.present_grant(lease_id) {
                    search.add(&grant);
                }
                effort = effort.saturating_add(COST_PER_COPY);
            }
            effort = effort.saturating_add(1);
            if search.found.grants.len() >= HELD_MAX {
                break;
            }
            if effort >= at_most {
                search.lock = Some(name.clone());
                return;
            }
        }
        search.are_held_found = true;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scope_matches_its_locks_and_covering_freezes() {
        let name = |text: &str| LockName::new(text).expect("a name");
        let lock = HistoryScope::Lock(name("prod/web"));
        let prefix = HistoryScope::Prefix("prod/w".into());
        for (found, by_lock, by_prefix) in [
            (name("prod/web"), true, true),
            (name("prod/web2"), false, true),
            (name("prod/mail"), false, false),
            (name("/").of_freeze(), true, true),
            (name("prod/").of_freeze(), true, true),
            (name("prod/web").of_freeze(), true, true),
            (name("prod/web2").of_freeze(), false, true),
            (name("prod/mail").of_freeze(), false, false),
        ] {
            assert_eq!(lock.concerns(&found), by_lock, "{found:?}");
            assert_eq!(prefix.concerns(&found), by_prefix, "{found:?}");
        }
    }
}
