//! The newest grants of one lock or of all with a prefix, with the freezes over them: for a picture of time. A client
//! that asks again gets only what ended since, and what is held.

use alloc::string::String;
use alloc::vec::Vec;
use core::cmp::Reverse;
use core::ops::{Bound, ControlFlow};

use crate::freezes::FIRST_NAME;
use crate::history::{Digest, PastGrant};
use crate::ids::{LockName, covers};
use crate::listing::text_bytes;
use crate::machine::Machine;
use crate::outcome::HOLDERS_SHOWN_MAX;

/// How many looks at grants take as long as one copy.
const LOOKS_PER_COPY: usize = 8;
/// Held grants of one answer. The history follows them, and needs room.
const HELD_MAX: usize = 1_000;

/// Which locks a question is about.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Asked {
    /// One lock.
    Lock(LockName),
    /// All locks whose names begin with this.
    Prefix(String),
}

impl Asked {
    /// Whether a chunk of the history may have an entry that concerns the question.
    fn may_be_in(&self, digest: &Digest) -> bool {
        digest.has_freeze()
            || match self {
                Self::Lock(name) => digest.may_have_name(name),
                Self::Prefix(prefix) => digest.may_have_prefix(prefix),
            }
    }

    /// Whether a grant of this name is asked for, or a freeze that covers such a lock.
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

/// What was found.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RecentGrants {
    /// Grants that are held, by name, then grants and freezes that ended, the newest end first. Among them are the
    /// [exceptions](PastGrant::is_exception) of these freezes that concern the question.
    pub grants: Vec<PastGrant>,
    /// The end of the oldest grant of any lock that was looked at in the ring, by the wall clock in milliseconds since 1970:
    /// no later one is missing. `None` if there was none to look at.
    pub complete_from_wall_ms: Option<u64>,
    /// Whether older ones were left out for lack of room.
    pub more: bool,
    /// Where a later search goes on, see [`RecentSearch::new`].
    pub next: u64,
}

/// A question for the newest ended grants. It is answered part by part, because no log entry can be applied meanwhile.
#[derive(Debug)]
pub struct RecentSearch {
    asked: Asked,
    after: u64,
    grants_left: usize,
    bytes_left: usize,
    found: RecentGrants,
    /// The lock after which the search for held grants continues; `None` before the first part.
    lock: Option<LockName>,
    are_held_found: bool,
    /// The chunk before which the search continues; `None` before the first part.
    end: Option<u64>,
}

impl RecentSearch {
    /// Begins a search for what ended since an earlier search returned `after` as its `next`, or with 0 for all that is
    /// remembered. A few older grants may come again. The answer has at most `grants_max` grants, and their texts about
    /// `bytes_max` bytes.
    pub fn new(asked: Asked, after: u64, grants_max: usize, bytes_max: usize) -> Self {
        Self {
            asked,
            after,
            grants_left: grants_max,
            bytes_left: bytes_max,
            found: RecentGrants::default(),
            lock: None,
            are_held_found: false,
            end: None,
        }
    }

    /// Adds a grant if there is room for it.
    fn add(&mut self, grant: &PastGrant) {
        let texts = text_bytes(&grant.owner, &grant.metadata);
        let bytes = texts.saturating_add(grant.name.as_str().len());
        let left = (self.grants_left.checked_sub(1), self.bytes_left.checked_sub(bytes));
        let (Some(grants_left), Some(bytes_left)) = left else {
            self.found.more = true;
            return;
        };
        self.grants_left = grants_left;
        self.bytes_left = bytes_left;
        self.found.grants.push(grant.clone());
    }
}

impl Machine {
    /// Looks at some `at_most` grants more, or copies fewer. Returns what was found once the search is over. A grant that
    /// ends meanwhile may be there twice.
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
                // Numbers begin again with a restored state.
                search.after = if search.after > number { 0 } else { search.after };
            }
            if number < search.after {
                break;
            }
            search.end = Some(number);
            // Of a chunk that has nothing of interest, only the oldest end counts.
            let looked_at = if search.asked.may_be_in(digest) { chunk.len() } else { 1 };
            for grant in chunk.iter().take(looked_at).rev() {
                effort = effort.saturating_add(1);
                if search.asked.concerns(&grant.name) {
                    search.add(grant);
                    effort = effort.saturating_add(LOOKS_PER_COPY);
                }
                if search.found.more {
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

    /// Adds the newest archived grants for which there is room. They are older than the ring, and others of their time are
    /// missing.
    fn search_archive(&self, search: &mut RecentSearch) {
        let locks = self.history.archive.all().filter(|(name, _)| search.asked.concerns(name));
        let mut grants: Vec<&PastGrant> = locks.flat_map(|(_, grants)| grants).collect();
        grants.sort_by_cached_key(|it| Reverse((it.end.as_ref().map(|end| end.wall_ms), it.token)));
        for grant in grants {
            search.add(grant);
            if search.found.more {
                break;
            }
        }
    }

    fn search_held(&self, search: &mut RecentSearch, at_most: usize) {
        let asked = search.asked.clone();
        let first = match &asked {
            Asked::Lock(name) => name.as_str(),
            // Freezes come before all locks.
            Asked::Prefix(prefix) => prefix.as_str().max(FIRST_NAME),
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
                effort = effort.saturating_add(LOOKS_PER_COPY);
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
    fn a_question_concerns_its_locks_and_the_freezes_over_them() {
        let name = |text: &str| LockName::new(text).expect("a name");
        let lock = Asked::Lock(name("prod/web"));
        let prefix = Asked::Prefix("prod/w".into());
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
