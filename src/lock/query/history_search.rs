//! Searches for grants that are held or remembered.
//!
//! No log entry can be applied during a search, so callers search part by part.

use alloc::vec::Vec;
use core::cmp::Reverse;
use core::ops::ControlFlow;

use crate::command::Mode;
use crate::history::{HistoryPage, PastEnd, PastGrant};
use crate::ids::{LeaseId, LockName, Token};
use crate::lease::LeaseState;
use crate::machine::Machine;
use crate::outcome::EndReason;
use crate::slab::Place;

/// A question for the grants of one lock. It is answered part by part, because no log entry can be
/// applied meanwhile.
#[derive(Debug)]
pub struct HistorySearch {
    name: LockName,
    before: Option<Token>,
    limit: usize,
    found: Vec<PastGrant>,
    /// The chunk before which the search continues; `None` before the first part.
    end: Option<u64>,
}

impl HistorySearch {
    /// Begins a search for at most `limit` grants with tokens below `before`.
    pub fn new(name: LockName, before: Option<Token>, limit: usize) -> Self {
        Self { name, before, limit, found: Vec::new(), end: None }
    }
}

/// A question for the grant with one token. It is answered part by part, like a [`HistorySearch`].
#[derive(Debug)]
pub struct TokenSearch {
    token: Token,
    next: Next,
}

/// Where the search for a token continues.
#[derive(Debug, Clone, Copy)]
enum Next {
    /// The newest ended grants, where most questions end.
    Newest,
    /// The lock at this place.
    Locks(Place),
    /// All ended grants, before this chunk.
    Ended(Option<u64>),
}

impl TokenSearch {
    /// Begins a search among held and ended grants.
    pub fn new(token: Token) -> Self {
        Self { token, next: Next::Newest }
    }

    /// Begins a search among ended grants alone.
    pub fn ended(token: Token) -> Self {
        Self { token, next: Next::Ended(None) }
    }
}

impl Machine {
    pub(crate) fn present_grant(&self, lease_id: LeaseId) -> Option<PastGrant> {
        let lease = self.table.leases.get(&lease_id)?;
        let LeaseState::Held(held) = &lease.state else { return None };
        Some(PastGrant::new(lease, held, self.clock, None, self.level))
    }

    /// Looks at the next `at_most` ended grants. Returns the page, the newest grant first, once all were
    /// looked at. Grants that end between two calls stay as the first call found them.
    pub fn search_history(
        &self,
        search: &mut HistorySearch,
        at_most: usize,
    ) -> ControlFlow<HistoryPage> {
        let asked = |token: Token| search.before.is_none_or(|before| token < before);
        // One more than the page holds, to know whether there are older grants.
        let enough = search.limit.saturating_add(1);
        let mut found = core::mem::take(&mut search.found);
        if search.end.is_none()
            && let Some(lock) = self.table.locks.get(&search.name)
        {
            let held = lock.holders.iter().rev().filter(|(token, _)| asked(*token)).take(enough);
            let leases = held.filter_map(|(_, place)| self.table.leases.id_at(place));
            found.extend(leases.filter_map(|lease_id| self.present_grant(lease_id)));
        }
        let part =
            self.history.part(search.end, at_most, |digest| digest.may_have_name(&search.name));
        // The archive comes last, because grants move there meanwhile.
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

    /// The last grant of the lock that has ended, if it was forced or expired, so that its end may have closed the
    /// lock. Searches at most `searched_max` ended grants of all locks.
    pub fn last_loss(&self, name: &LockName, searched_max: usize) -> Option<&PastGrant> {
        let is_loss = |end: &PastEnd| end.how == EndReason::Forced || end.how.loses_the_holder();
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

    /// Looks for the grant with that token among the next `at_most` ended grants, or four times as many locks: a look
    /// at a lock costs less. An index of tokens would add a cost to each grant.
    ///
    /// No grant can slip through between two calls: a lock has its place as long as it is held, and a
    /// grant that ended before its lock was looked at is in the history, which comes last.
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
            Next::Newest => None,
            Next::Locks(from) => {
                let (mut locks, next) = self.table.locks.part(from, at_most.saturating_mul(4));
                let held = locks.find_map(|lock| self.table.holder(lock, token));
                if let Some(lease_id) = held {
                    return ControlFlow::Break(self.present_grant(lease_id));
                }
                search.next = next.map_or(Next::Ended(None), Next::Locks);
                return ControlFlow::Continue(());
            }
            Next::Ended(end) => end,
        };
        let part = self.history.part(end, at_most, |digest| digest.may_have_token(token));
        if let Some(found) = part.grants().find(|grant| grant.token == token) {
            return ControlFlow::Break(Some(found.clone()));
        }
        search.next = match search.next {
            Next::Newest => Next::Locks(0),
            Next::Locks(_) | Next::Ended(_) if part.next.is_some() => Next::Ended(part.next),
            Next::Locks(_) | Next::Ended(_) => {
                let mut archived = self.history.archive.all().flat_map(|(_, grants)| grants);
                let found = archived.find(|grant| grant.token == token && !grant.is_exception());
                return ControlFlow::Break(found.cloned());
            }
        };
        ControlFlow::Continue(())
    }
}
