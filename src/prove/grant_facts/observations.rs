//! Tightens the bounds of grants with indirect observations: session operations, reads of the lock,
//! fence checks, and rejections that list the current holders.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use super::{GrantFacts, GrantMap};
use crate::history::{Call, LockState, Operation, Outcome, Response};

/// Key of a grant in [`GrantMap`]: the request number and the lock name.
type GrantKey<'a> = (u64, &'a str);

/// Applies session operations. Renewing a session renews all its leases, and closing or losing it
/// releases them. `operations` must be sorted by invocation.
pub(super) fn apply_session_ops(grants: &mut GrantMap<'_>, operations: &[&Operation]) {
    let mut by_session: BTreeMap<u64, Vec<&mut GrantFacts>> = BTreeMap::new();
    for grant in grants.values_mut() {
        if let Some(session) = grant.session {
            by_session.entry(session).or_default().push(grant);
        }
    }

    for operation in operations {
        let (Call::RenewSession { session, .. } | Call::CloseSession { session }) = &operation.call
        else {
            continue;
        };
        let Some(session_grants) = by_session.get_mut(session) else { continue };

        // The operation says nothing about a lease that may have been granted after it, or that may
        // have left the session through a release.
        for grant in session_grants {
            if grant.returned_at <= operation.called_at && grant.released_at.is_none() {
                apply_session_op(grant, operation);
            }
        }
    }
}

/// Applies the renewal or close of a session to one of its leases.
fn apply_session_op(grant: &mut GrantFacts, operation: &Operation) {
    match (&operation.call, &operation.outcome) {
        (Call::RenewSession { ttl_ms, .. }, Outcome::Ok(_)) => {
            grant.record_renewal(operation, *ttl_ms);
        }
        // The session was closed.
        (_, Outcome::Ok(_)) => {
            grant.record_release_sent(operation);
            grant.record_gone(operation);
        }
        (Call::CloseSession { .. }, Outcome::Unknown(_)) => grant.record_release_sent(operation),
        (_, Outcome::Failed(rejection)) if rejection.is_gone() => grant.record_gone(operation),
        (_, Outcome::Failed(_) | Outcome::Unknown(_)) => {}
    }
}

/// Applies reads, fence checks and rejected acquires, which can list the holders too. A lease that
/// a response lists was held, and a lease that is missing from a complete list of holders was gone.
/// `operations` must be sorted by invocation.
pub(super) fn apply_other_clients(grants: &mut GrantMap<'_>, operations: &[&Operation]) {
    // A lock that was never granted is missing from the index, and has no bounds to tighten.
    let mut locks = index_by_lock(grants);

    for operation in operations {
        match (&operation.call, &operation.outcome) {
            (Call::Read { lock }, Outcome::Ok(Response::LockState(state))) => {
                if let Some(lock_grants) = locks.get_mut(lock.as_str()) {
                    lock_grants.apply_read(grants, operation, state);
                }
            }
            // Any outcome is passed on, because a rejected fence check is evidence too.
            (Call::Fence { lock, token }, _) => {
                if let Some(lock_grants) = locks.get(lock.as_str()) {
                    lock_grants.apply_fence_check(grants, operation, *token);
                }
            }
            (Call::Acquire { lock_requests, .. }, Outcome::Failed(_)) => {
                for lock_request in lock_requests {
                    if let Some(lock_grants) = locks.get(lock_request.lock.as_str()) {
                        lock_grants.apply_rejected_acquire(grants, operation);
                    }
                }
            }
            (_, _) => {}
        }
    }
}

/// The grants of one lock, indexed for matching them with reads and rejections.
#[derive(Default)]
struct LockGrants<'a> {
    by_token: BTreeMap<u64, GrantKey<'a>>,
    /// Grants that had not returned before any read so far, sorted with the earliest response last.
    pending: Vec<(Duration, GrantKey<'a>)>,
    /// Grants that have returned, and whose `ended_by` a read may still lower.
    live: Vec<GrantKey<'a>>,
}

fn index_by_lock<'a>(grants: &GrantMap<'a>) -> BTreeMap<&'a str, LockGrants<'a>> {
    let mut locks: BTreeMap<&'a str, LockGrants<'a>> = BTreeMap::new();
    for (key, grant) in grants {
        let (_request, lock) = *key;
        let lock_grants = locks.entry(lock).or_default();
        lock_grants.by_token.insert(grant.token, *key);
        lock_grants.pending.push((grant.returned_at, *key));
    }

    for lock_grants in locks.values_mut() {
        lock_grants.pending.sort_unstable_by_key(|entry| Reverse(*entry));
    }
    locks
}

impl<'a> LockGrants<'a> {
    /// Returns `None` if no client received this token, for example because its response was lost.
    fn grant_with_token<'g>(
        &self,
        grants: &'g mut GrantMap<'a>,
        token: u64,
    ) -> Option<&'g mut GrantFacts> {
        grants.get_mut(self.by_token.get(&token)?)
    }

    /// Applies a read that returned `state`. Reads must be applied in the order of invocation.
    fn apply_read(&mut self, grants: &mut GrantMap<'a>, read: &Operation, state: &LockState) {
        for (token, _) in &state.holders {
            if let Some(grant) = self.grant_with_token(grants, *token) {
                grant.record_held(read);
            }
        }

        // A lease that is missing from a truncated list may still be held.
        if !state.complete {
            return;
        }

        // A missing lease was gone only if its client had received it before the read started.
        // Otherwise it may not have been granted yet.
        while let Some((_, key)) =
            self.pending.pop_if(|(returned_at, _)| *returned_at < read.called_at)
        {
            self.live.push(key);
        }

        // `pending` has the grants that no read could judge yet. `live` has those that reads must
        // list, until they are known to have ended.
        self.live.retain(|key| {
            let Some(grant) = grants.get_mut(key) else { return false };
            // Reads are sorted by invocation, so no later read can lower this bound.
            if grant.ended_by.is_some_and(|ended_by| ended_by < read.called_at) {
                return false;
            }

            let is_listed = state.holders.iter().any(|(token, _)| *token == grant.token);
            // The grant stays in `live`: a later read that overlaps this one may return earlier.
            if !is_listed {
                grant.record_gone(read);
            }
            true
        });
    }

    fn apply_fence_check(&self, grants: &mut GrantMap<'a>, check: &Operation, token: u64) {
        let Some(grant) = self.grant_with_token(grants, token) else { return };
        match &check.outcome {
            Outcome::Ok(_) => grant.record_held(check),
            Outcome::Failed(rejection) if rejection.is_gone() => grant.record_gone(check),
            Outcome::Failed(_) | Outcome::Unknown(_) => {}
        }
    }

    /// Applies a rejected acquire that includes this lock.
    fn apply_rejected_acquire(&self, grants: &mut GrantMap<'a>, acquire: &Operation) {
        let Call::Acquire { request, lock_requests, wait_ms, .. } = &acquire.call else { return };
        let Outcome::Failed(rejection) = &acquire.outcome else { return };

        // A duplicate of a granted request is rejected in this way once the lease has ended.
        if rejection.is_gone() {
            if let Some(key) = self.by_token.values().find(|(granted, _)| granted == request)
                && let Some(grant) = grants.get_mut(key)
            {
                grant.record_gone(acquire);
            }
            return;
        }

        // Only the immediate rejection of a single lock is used as a read of its holders. Ignoring
        // other rejections leaves the time bounds of the grants wider, which causes no false alarm.
        if lock_requests.len() == 1 && *wait_ms == 0 {
            for token in &rejection.holders {
                if let Some(grant) = self.grant_with_token(grants, *token) {
                    grant.record_held(acquire);
                }
            }
        }
    }
}
