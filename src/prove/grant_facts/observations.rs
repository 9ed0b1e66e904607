//! Tightens the bounds of grants with indirect observations: session operations, reads of the lock,
//! fence checks, and rejections that list the current holders.

use std::collections::BTreeMap;
use std::time::Duration;

use super::{GrantFacts, GrantMap, at_least};
use crate::history::{Call, LockState, Operation, Outcome, Rejection, Response};

/// Key of a grant in [`GrantMap`].
type Key<'a> = (u64, &'a str);

/// Applies session operations. Renewing a session renews all its leases, and closing or losing it
/// releases them. An operation affects only the leases that the client had received before sending
/// it.
pub(super) fn apply_session_ops(grants: &mut GrantMap<'_>, by_start: &[&Operation]) {
    let mut by_session: BTreeMap<u64, Vec<&mut GrantFacts>> = BTreeMap::new();
    for grant in grants.values_mut() {
        if let Some(session) = grant.session {
            by_session.entry(session).or_default().push(grant);
        }
    }
    for operation in by_start {
        let (Call::RenewSession { session, .. } | Call::CloseSession { session }) = &operation.call
        else {
            continue;
        };
        let known = by_session.get_mut(session).into_iter().flatten().filter(|grant| {
            grant.returned_at <= operation.called_at && grant.released_at.is_none()
        });
        known.for_each(|grant| apply_session_op(grant, operation));
    }
}

fn apply_session_op(grant: &mut GrantFacts, operation: &Operation) {
    let Operation { called_at, returned_at, .. } = *operation;
    match (&operation.call, &operation.outcome) {
        (Call::RenewSession { ttl_ms, .. }, Outcome::Ok(_)) => {
            grant.was_held(called_at, returned_at);
            grant.lives_until(called_at + at_least(*ttl_ms));
        }
        (_, Outcome::Ok(_)) => {
            grant.released(called_at);
            grant.had_ended(returned_at);
        }
        (Call::CloseSession { .. }, Outcome::Unknown(_)) => grant.released(called_at),
        (_, Outcome::Failed(rejection)) if rejection.is_gone() => grant.had_ended(returned_at),
        (_, Outcome::Failed(_) | Outcome::Unknown(_)) => {}
    }
}

/// Applies reads, fence checks and rejections. A lease that a response lists was held, and a lease
/// that is missing from a complete list of holders was gone.
pub(super) fn apply_other_clients(grants: &mut GrantMap<'_>, by_start: &[&Operation]) {
    let mut locks = LockIndex::of(grants);
    for operation in by_start {
        let at = (operation.called_at, operation.returned_at);
        match (&operation.call, &operation.outcome) {
            (Call::Read { lock }, Outcome::Ok(Response::LockState(seen))) => {
                if let Some(lock) = locks.0.get_mut(lock.as_str()) {
                    lock.seen(grants, seen, at);
                }
            }
            (Call::Fence { lock, token }, outcome) => {
                let key = locks.0.get(lock.as_str()).and_then(|lock| lock.by_token.get(token));
                let Some(grant) = key.and_then(|key| grants.get_mut(key)) else { continue };
                match outcome {
                    Outcome::Ok(_) => grant.was_held(at.0, at.1),
                    Outcome::Failed(rejection) if rejection.is_gone() => grant.had_ended(at.1),
                    Outcome::Failed(_) | Outcome::Unknown(_) => {}
                }
            }
            (Call::Acquire { request, lock_requests, wait_ms, .. }, Outcome::Failed(rejection)) => {
                for lock_request in lock_requests {
                    let Some(lock) = locks.0.get(lock_request.lock.as_str()) else { continue };
                    if rejection.is_gone() {
                        let own = lock.by_token.values().find(|(own, _)| own == request);
                        if let Some(grant) = own.and_then(|key| grants.get_mut(key)) {
                            grant.had_ended(at.1);
                        }
                    } else if lock_requests.len() == 1 && *wait_ms == 0 {
                        lock.apply_rejection(grants, rejection, at);
                    }
                }
            }
            (_, _) => {}
        }
    }
}

/// An index of the grants by lock name.
struct LockIndex<'a>(BTreeMap<&'a str, LockGrants<'a>>);

/// The grants of one lock, indexed for matching them with reads and rejections.
struct LockGrants<'a> {
    by_token: BTreeMap<u64, Key<'a>>,
    /// Grants that had not returned before any read so far, sorted with the earliest response last.
    pending: Vec<(Duration, Key<'a>)>,
    /// Grants that have returned, and whose `ended_by` a read may still lower.
    live: Vec<Key<'a>>,
}

impl<'a> LockIndex<'a> {
    fn of(grants: &GrantMap<'a>) -> Self {
        let mut locks: BTreeMap<&'a str, LockGrants<'a>> = BTreeMap::new();
        for (key, grant) in grants {
            let lock = locks.entry(key.1).or_insert_with(|| LockGrants {
                by_token: BTreeMap::new(),
                pending: Vec::new(),
                live: Vec::new(),
            });
            lock.by_token.insert(grant.token, *key);
            lock.pending.push((grant.returned_at, *key));
        }
        for lock in locks.values_mut() {
            lock.pending.sort_unstable_by(|one, other| other.cmp(one));
        }
        Self(locks)
    }
}

impl<'a> LockGrants<'a> {
    fn seen(
        &mut self,
        grants: &mut GrantMap<'a>,
        seen: &LockState,
        (from, upto): (Duration, Duration),
    ) {
        for (token, _) in &seen.holders {
            let key = self.by_token.get(token);
            if let Some(grant) = key.and_then(|key| grants.get_mut(key)) {
                grant.was_held(from, upto);
            }
        }
        if !seen.complete {
            return;
        }
        while let Some((_, key)) = self.pending.pop_if(|(returned_at, _)| *returned_at < from) {
            self.live.push(key);
        }
        self.live.retain(|key| {
            let Some(grant) = grants.get_mut(key) else { return false };
            // Reads are sorted by invocation, so no later read can lower this bound.
            if grant.ended_by.is_some_and(|by| by < from) {
                return false;
            }
            if !seen.holders.iter().any(|(token, _)| *token == grant.token) {
                grant.had_ended(upto);
            }
            true
        });
    }

    fn apply_rejection(
        &self,
        grants: &mut GrantMap<'a>,
        rejection: &Rejection,
        (from, upto): (Duration, Duration),
    ) {
        for token in &rejection.holders {
            let key = self.by_token.get(token);
            if let Some(grant) = key.and_then(|key| grants.get_mut(key)) {
                grant.was_held(from, upto);
            }
        }
    }
}
