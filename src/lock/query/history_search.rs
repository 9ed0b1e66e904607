//! Searches for current and past grants by lock or by fencing token.
//!
//! The searches are incremental, because no log entry can be applied during a query.

use alloc::vec::Vec;
use core::cmp::Reverse;
use core::ops::ControlFlow;

use crate::collections::slab::SlotId;
use crate::machine::Machine;
use crate::state::history::{HistoryPage, PastEnd, PastGrant};
use crate::state::lease::LeaseState;
use crate::types::command::Mode;
use crate::types::ids::{LeaseId, LockName, Token};
use crate::types::outcome::EndReason;

/// The cursor of an incremental search for the grants of one lock.
#[derive(Debug)]
pub struct HistorySearch {
    name: LockName,
    before: Option<Token>,
    limit: usize,
    found: Vec<PastGrant>,
    /// The chunk before which the search continues; `None` before the first call.
    end: Option<u64>,
}

impl HistorySearch {
    /// Starts a search for at most `limit` grants with tokens below `before`.
    pub fn new(name: LockName, before: Option<Token>, limit: usize) -> Self {
        Self { name, before, limit, found: Vec::new(), end: None }
    }
}

/// The cursor of an incremental search for the grant with a given fencing token.
#[derive(Debug)]
pub struct TokenSearch {
    token: Token,
    next: SearchPhase,
}

/// The phase in which a [`TokenSearch`] resumes. The search for the grant with a given fencing
/// token runs in steps, so that it does not block the state machine.
#[derive(Debug, Clone, Copy)]
enum SearchPhase {
    /// The most recently ended grants, where most searches succeed.
    Newest,
    /// The held locks, starting at this slot.
    Locks(SlotId),
    /// All ended grants, before this chunk.
    Ended(Option<u64>),
}

impl TokenSearch {
    /// Starts a search among held and ended grants.
    pub fn new(token: Token) -> Self {
        Self { token, next: SearchPhase::Newest }
    }

    /// Starts a search among ended grants only.
    pub fn ended(token: Token) -> Self {
        Self { token, next: SearchPhase::Ended(None) }
    }
}

impl Machine {
    pub(crate) fn present_grant(&self, lease_id: LeaseId) -> Option<PastGrant> {
        let lease = self.table.leases.get(&lease_id)?;
        let LeaseState::Held(held) = &lease.state else { return None };
        Some(PastGrant::new(lease, held, self.clock, None, self.level))
    }

    /// Scans the next `at_most` ended grants. Returns the page, latest grant first, once the whole
    /// history has been scanned. A grant that ends between two calls is reported as the first call
    /// found it.
    pub fn search_history(
        &self,
        search: &mut HistorySearch,
        at_most: usize,
    ) -> ControlFlow<HistoryPage> {
        let asked = |token: Token| search.before.is_none_or(|before| token < before);
        // Collect one more than the limit, to detect whether older grants exist.
        let enough = search.limit.saturating_add(1);
        let mut found = core::mem::take(&mut search.found);
        if search.end.is_none()
            && let Some(lock) = self.table.locks.get(&search.name)
        {
            let held = lock.holders.iter().rev().filter(|(token, _)| asked(*token)).take(enough);
            let leases = held.filter_map(|(_, slot_id)| self.table.leases.id_at(slot_id));
            found.extend(leases.filter_map(|lease_id| self.present_grant(lease_id)));
        }
        let part =
            self.history.part(search.end, at_most, |digest| digest.may_have_name(&search.name));
        // Scan the archive last, because grants move into it during the search.
        let archived = part.next.map_or_else(|| self.history.archive.of(&search.name), |_| &[]);
        let ended = part.grants().chain(archived.iter().filter(|grant| !grant.is_exception()));
        let mut matching: Vec<&PastGrant> =
            ended.filter(|grant| grant.name == search.name && asked(grant.token)).collect();
        matching.sort_unstable_by_key(|grant| Reverse(grant.token));
        found.extend(matching.into_iter().take(enough).cloned());
        found.sort_by_key(|grant| Reverse(grant.token));
        found.dedup_by_key(|grant| grant.token);
        found.truncate(enough);
        if part.next.is_some() {
            search.found = found;
            search.end = part.next;
            return ControlFlow::Continue(());
        }
        let more = found.len() > search.limit;
        found.truncate(search.limit);
        let next = if more { found.last().map(|grant| grant.token) } else { None };
        ControlFlow::Break(HistoryPage { grants: found, next })
    }

    /// Returns the lock's last ended grant if it expired or was force-released, and may thus have
    /// caused a lock-delay. Scans at most `searched_max` ended grants of all locks.
    pub fn last_loss(&self, name: &LockName, searched_max: usize) -> Option<&PastGrant> {
        let is_loss =
            |end: &PastEnd| end.end_reason == EndReason::Forced || end.end_reason.is_holder_loss();
        let part = self.history.part(None, searched_max, |_| true);
        let mut newest = part.grants().take(searched_max);
        let last = newest.find(|grant| grant.name == *name)?;
        let was_lost = |it: &&PastGrant| it.name == *name && it.end.as_ref().is_some_and(is_loss);
        if last.mode == Mode::Exclusive {
            return Some(last).filter(was_lost);
        }
        // Holders that share a lock end in any order.
        core::iter::once(last).chain(newest).find(was_lost)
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
        let token = search.token;
        if token > self.token_last {
            return ControlFlow::Break(None);
        }
        let end = match search.next {
            SearchPhase::Newest => None,
            SearchPhase::Locks(from) => {
                let (mut locks, next) = self.table.locks.part(from, at_most.saturating_mul(4));
                let held = locks.find_map(|lock| self.table.holder(lock, token));
                if let Some(lease_id) = held {
                    return ControlFlow::Break(self.present_grant(lease_id));
                }
                search.next = next.map_or(SearchPhase::Ended(None), SearchPhase::Locks);
                return ControlFlow::Continue(());
            }
            SearchPhase::Ended(end) => end,
        };
        let part = self.history.part(end, at_most, |digest| digest.may_have_token(token));
        if let Some(found) = part.grants().find(|grant| grant.token == token) {
            return ControlFlow::Break(Some(found.clone()));
        }
        search.next = match search.next {
            SearchPhase::Newest => SearchPhase::Locks(0),
            SearchPhase::Locks(_) | SearchPhase::Ended(_) if part.next.is_some() => {
                SearchPhase::Ended(part.next)
            }
            SearchPhase::Locks(_) | SearchPhase::Ended(_) => {
                let mut archived = self.history.archive.all().flat_map(|(_, grants)| grants);
                let found = archived.find(|grant| grant.token == token && !grant.is_exception());
                return ControlFlow::Break(found.cloned());
            }
        };
        ControlFlow::Continue(())
    }
}
