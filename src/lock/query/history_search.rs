//! Searches for current and past grants by lock or by fencing token.
//!
//! The searches are incremental, because no log entry can be applied during a query.

use alloc::string::String;
use alloc::vec::Vec;
use core::cmp::Reverse;
use core::ops::ControlFlow;

use crate::collections::slab::SlotId;
use crate::machine::Machine;
use crate::state::history::{ArchiveCursor, HistoryPage, PastGrant};
use crate::state::lease::LeaseState;
use crate::types::command::Mode;
use crate::types::ids::{LeaseId, LockName, Token};

/// The cursor of an incremental search for the grants of one lock.
#[derive(Debug)]
pub struct HistorySearch {
    name: LockName,
    before: Option<Token>,
    limit: usize,
    /// The matches so far, highest token first.
    grants: Vec<PastGrant>,
    /// The chunk before which the search continues; `None` before the first call.
    end: Option<u64>,
}

impl HistorySearch {
    /// Starts a search for at most `limit` grants with tokens below `before`.
    pub fn new(name: LockName, before: Option<Token>, limit: usize) -> Self {
        Self { name, before, limit, grants: Vec::new(), end: None }
    }

    fn includes(&self, token: Token) -> bool {
        self.before.is_none_or(|before| token < before)
    }
}

/// The cursor of an incremental search for the grant with a given fencing token.
#[derive(Debug)]
pub struct TokenSearch {
    token: Token,
    phase: SearchPhase,
}

/// The phase in which a [`TokenSearch`] resumes. The search for the grant with a given fencing
/// token runs in steps, so that it does not block the state machine.
#[derive(Debug)]
enum SearchPhase {
    /// The most recently ended grants, where most searches succeed.
    Newest,
    /// The held locks, starting at this slot.
    Locks(SlotId),
    /// The ring, before this chunk.
    Ended(Option<u64>),
    Archive(ArchiveCursor),
}

impl TokenSearch {
    /// Starts a search among held and ended grants.
    pub fn new(token: Token) -> Self {
        Self { token, phase: SearchPhase::Newest }
    }

    /// Starts a search among ended grants only.
    pub fn ended(token: Token) -> Self {
        Self { token, phase: SearchPhase::Ended(None) }
    }
}

impl Machine {
    /// Describes a held lease as a history entry without an end.
    pub(crate) fn present_grant(&self, lease_id: LeaseId) -> Option<PastGrant> {
        let lease = self.leases().get(&lease_id)?;
        let LeaseState::Held(held) = &lease.state else { return None };
        Some(PastGrant::new(lease, held, self.now(), None, self.rules()))
    }

    /// Scans the next `at_most` ended grants. Returns the page, latest grant first, once the whole
    /// history has been scanned. A grant that ends between two calls is reported as the first call
    /// found it.
    pub fn search_history(
        &self,
        search: &mut HistorySearch,
        at_most: usize,
    ) -> ControlFlow<HistoryPage> {
        // Collect one more than the limit, to detect whether older grants exist.
        let collect_max = search.limit.saturating_add(1);
        let mut grants = core::mem::take(&mut search.grants);

        // `search.end` is the cursor in the history, and `None` in the first call. That call starts
        // with the current holders, which are not in the history yet.
        if search.end.is_none()
            && let Some(lock) = self.locks().get(&search.name)
        {
            let holders = lock.holders.range(..search.before.unwrap_or(Token(u64::MAX)));
            for (_, slot_id) in holders.rev().take(collect_max) {
                if let Some(lease_id) = self.leases().id_at(slot_id) {
                    grants.extend(self.present_grant(lease_id));
                }
            }
        }

        // The history is a ring of recent grants, and an archive of the last few that each lock has
        // had before those. Scan the archive last, because grants move into it during the search.
        let part =
            self.history().part(search.end, at_most, |filter| filter.may_have_name(&search.name));
        let is_last_part = part.next.is_none();
        let archived = if is_last_part { self.history().archive.of(&search.name) } else { &[] };
        // The exceptions of a freeze are stored like grants, but nobody held those locks.
        // `part.grants()` already omits them.
        let mut ended: Vec<&PastGrant> = part
            .grants()
            .chain(archived.iter().filter(|grant| !grant.is_exception()))
            .filter(|grant| grant.name == search.name && search.includes(grant.token))
            .collect();

        // The history is ordered by end rather than by token, so any part can have higher tokens
        // than those collected so far. If a grant is seen twice, the stable sort keeps the first.
        ended.sort_unstable_by_key(|grant| Reverse(grant.token));
        grants.extend(ended.into_iter().take(collect_max).cloned());
        grants.sort_by_key(|grant| Reverse(grant.token));
        grants.dedup_by_key(|grant| grant.token);
        grants.truncate(collect_max);

        if !is_last_part {
            search.grants = grants;
            search.end = part.next;
            return ControlFlow::Continue(());
        }

        let has_more = grants.len() > search.limit;
        grants.truncate(search.limit);
        let next = if has_more { grants.last().map(|grant| grant.token) } else { None };
        ControlFlow::Break(HistoryPage { grants, next })
    }

    /// Returns the lock's last ended grant if it expired or was force-released, and may thus have
    /// caused a lock-delay. Scans at most `searched_max` ended grants of all locks.
    pub fn last_loss(&self, name: &LockName, searched_max: usize) -> Option<&PastGrant> {
        let part = self.history().part(None, searched_max, |_| true);
        let mut grants = part.grants().take(searched_max).filter(|grant| grant.name == *name);
        let last = grants.next()?;
        if last.was_lost() {
            return Some(last);
        }
        if last.mode == Mode::Exclusive {
            return None;
        }

        // Holders that share a lock end in any order, so the loss may precede another's release.
        grants.find(|grant| grant.was_lost())
    }

    /// Scans the next `at_most` ended grants, or four times as many locks, which are cheaper to
    /// check. There is no index by token, because it would slow down every grant.
    ///
    /// No grant is missed between two calls. A lock keeps its slot while it is held, and a grant
    /// that ended before its lock was visited is in the history, which is scanned last.
    pub fn search_token(
        &self,
        search: &mut TokenSearch,
        at_most: usize,
    ) -> ControlFlow<Option<PastGrant>> {
        // No such token has been granted yet.
        let token = search.token;
        if token > self.token_ceiling() {
            return ControlFlow::Break(None);
        }

        // The search tries the latest ended grants, where it usually succeeds, then the held locks,
        // and then the whole history: its ring of recent grants, and its archive of older ones. The
        // ring is scanned backwards from the chunk before `end`, or from the latest chunk for
        // `None`.
        let end = match search.phase {
            SearchPhase::Newest => None,
            SearchPhase::Ended(end) => end,
            SearchPhase::Archive(ref mut cursor) => {
                return self.search_archived_token(cursor, token, at_most);
            }
            SearchPhase::Locks(from) => {
                let (mut locks, next_slot) = self.locks().part(from, at_most.saturating_mul(4));
                if let Some(lease_id) = locks.find_map(|lock| self.table().holder(lock, token)) {
                    return ControlFlow::Break(self.present_grant(lease_id));
                }
                search.phase = match next_slot {
                    Some(slot_id) => SearchPhase::Locks(slot_id),
                    None => SearchPhase::Ended(None),
                };
                return ControlFlow::Continue(());
            }
        };

        // The two other phases scan a part of the ring.
        let part = self.history().part(end, at_most, |filter| filter.may_have_token(token));
        if let Some(grant) = part.grants().find(|grant| grant.token == token) {
            return ControlFlow::Break(Some(grant.clone()));
        }
        if matches!(search.phase, SearchPhase::Newest) {
            search.phase = SearchPhase::Locks(0);
            return ControlFlow::Continue(());
        }
        if part.next.is_some() {
            search.phase = SearchPhase::Ended(part.next);
        } else {
            search.phase = SearchPhase::Archive(ArchiveCursor::new(alloc::vec![String::new()]));
        }
        ControlFlow::Continue(())
    }

    fn search_archived_token(
        &self,
        cursor: &mut ArchiveCursor,
        token: Token,
        at_most: usize,
    ) -> ControlFlow<Option<PastGrant>> {
        let mut found = None;
        let progress = cursor.scan(&self.history().archive, at_most, |grants| {
            let mut matches = grants.iter().filter(|grant| grant.token == token);
            found = found.or(matches.find(|grant| !grant.is_exception()));
            grants.len()
        });
        if found.is_none() && progress.is_continue() {
            return ControlFlow::Continue(());
        }
        ControlFlow::Break(found.cloned())
    }
}
