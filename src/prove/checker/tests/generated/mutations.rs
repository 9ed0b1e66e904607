//! Mutations that inject a violation into a valid history, and random perturbations that may.

use std::time::Duration;

use crate::grant_facts::{self, GrantFacts};
use crate::history::{Call, Outcome, Records, Response};
use crate::random::Rng;

/// A change to a valid history that no correct lock service could produce.
#[derive(Debug, Clone, Copy)]
pub(super) enum Mutation {
    /// Two successive grants swap their tokens.
    SwapTokens,
    /// A grant gets the same token as an earlier grant.
    DuplicateToken,
    /// A lease gets a TTL that extends beyond the next grant.
    LengthenTtl,
    /// The release that enabled the next grant is removed.
    DropRelease,
    /// A grant returns before the release that enabled it was sent.
    GrantEarly,
    /// A read shows a holder whose release was acknowledged before the read started.
    StaleRead,
    /// Two waiters that were both granted swap queue positions in a read.
    SwapWaiters,
    /// A read of a value misses a write that was acknowledged before the read started.
    StaleValue,
    /// The second lock of a request is granted in a separate step.
    SplitMultiLock,
    /// A client's local deadline extends beyond the next grant.
    ExtendDeadline,
}

impl Mutation {
    pub(super) const ALL: [Self; 10] = [
        Self::SwapTokens,
        Self::DuplicateToken,
        Self::LengthenTtl,
        Self::DropRelease,
        Self::GrantEarly,
        Self::StaleRead,
        Self::SwapWaiters,
        Self::StaleValue,
        Self::SplitMultiLock,
        Self::ExtendDeadline,
    ];

    /// Whether the mutation leaves no valid order of operations, so that the search must detect it
    /// too.
    pub(super) fn breaks_linearizability(self) -> bool {
        match self {
            Self::SwapTokens
            | Self::DuplicateToken
            | Self::LengthenTtl
            | Self::DropRelease
            | Self::GrantEarly
            | Self::StaleRead
            | Self::StaleValue => true,
            Self::SwapWaiters | Self::SplitMultiLock | Self::ExtendDeadline => false,
        }
    }

    /// Applies the mutation at a random position. Returns `None` if it is not applicable anywhere.
    pub(super) fn of(self, records: &Records, rng: &mut Rng) -> Option<Records> {
        let mut candidates = self.candidates(records);
        if candidates.is_empty() {
            return None;
        }
        let at = usize::try_from(rng.below(candidates.len() as u64)).unwrap_or(0);
        Some(candidates.swap_remove(at))
    }

    fn candidates(self, records: &Records) -> Vec<Records> {
        match self {
            Self::SwapTokens | Self::DuplicateToken => self.of_tokens(records),
            Self::LengthenTtl | Self::DropRelease | Self::GrantEarly | Self::ExtendDeadline => {
                self.of_successors(records)
            }
            Self::StaleRead => stale_reads(records),
            Self::SwapWaiters => swapped_waiters(records),
            Self::StaleValue => stale_values(records),
            Self::SplitMultiLock => split_multi_locks(records),
        }
    }

    fn of_tokens(self, records: &Records) -> Vec<Records> {
        let grants = grant_facts::of(records);
        let mut candidates = Vec::new();
        for one in grants.values() {
            for other in grants.values() {
                let follow = one.lock == other.lock && one.returned_at < other.called_at;
                if !follow || one.token >= other.token {
                    continue;
                }
                let mut changed = records.clone();
                set_token(&mut changed, other, one.token);
                if matches!(self, Self::SwapTokens) {
                    set_token(&mut changed, one, other.token);
                }
                candidates.push(changed);
            }
        }
        candidates
    }

    /// Applies the mutation to each exclusive grant and the next grant of the same lock.
    fn of_successors(self, records: &Records) -> Vec<Records> {
        let grants = grant_facts::of(records);
        let mut in_order: Vec<&GrantFacts> = grants.values().collect();
        in_order.sort_by_key(|grant| (&grant.lock, grant.token));
        let mut candidates = Vec::new();
        for pair in in_order.windows(2) {
            let (one, next) = (pair[0], pair[1]);
            let exclusive = one.mode == crate::history::Mode::Exclusive;
            if one.lock != next.lock || !exclusive {
                continue;
            }
            let mut changed = records.clone();
            let is_applied = match self {
                Self::LengthenTtl => {
                    one.released_at.is_none() && lengthen(&mut changed, one, next.returned_at)
                }
                Self::DropRelease => {
                    let lives_on = one.expires_from > next.returned_at;
                    lives_on && one.released_at.is_some() && drop_releases(&mut changed, one)
                }
                Self::GrantEarly => one
                    .released_at
                    .filter(|at| next.called_at < *at && one.expires_from > *at)
                    .is_some_and(|at| {
                        respond_at(&mut changed, next, at.saturating_sub(Duration::from_millis(1)))
                    }),
                _ => {
                    one.released_at.is_none()
                        && one.returned_at < next.returned_at
                        && next.local_deadline > next.returned_at
                        && !was_release_sent(records, one)
                        && extend_deadline(&mut changed, one, next.returned_at)
                }
            };
            if is_applied {
                candidates.push(changed);
            }
        }
        candidates
    }
}

fn set_token(records: &mut Records, grant: &GrantFacts, token: u64) {
    for operation in &mut records.operations {
        if let (
            Call::Acquire { request, lock_requests, .. },
            Outcome::Ok(Response::Granted { tokens, .. }),
        ) = (&operation.call, &mut operation.outcome)
            && *request == grant.request
            && let Some(at) =
                lock_requests.iter().position(|lock_request| lock_request.lock == grant.lock)
        {
            tokens[at] = token;
        }
    }
}

fn lengthen(records: &mut Records, grant: &GrantFacts, beyond: Duration) -> bool {
    let mut is_applied = false;
    for operation in &mut records.operations {
        if let Call::Acquire { request, ttl_ms, .. } = &mut operation.call
            && *request == grant.request
        {
            // Renewals also extend a lease, but this TTL is long enough without them.
            *ttl_ms = Some(u64::try_from(beyond.as_millis()).unwrap_or(0) * 2);
            is_applied = true;
        }
    }
    is_applied
}

fn drop_releases(records: &mut Records, grant: &GrantFacts) -> bool {
    let before = records.operations.len();
    records.operations.retain(|operation| {
        !matches!(&operation.call, Call::Release { request, lock }
            if *request == grant.request && *lock == grant.lock)
    });
    records.operations.len() < before
}

fn respond_at(records: &mut Records, grant: &GrantFacts, at: Duration) -> bool {
    let mut is_applied = false;
    for operation in &mut records.operations {
        if matches!(&operation.call, Call::Acquire { request, .. } if *request == grant.request)
            && operation.called_at <= at
        {
            operation.returned_at = at;
            is_applied = true;
        }
    }
    is_applied
}

/// Whether the client sent a release. It stops relying on the lease then, even if the release
/// fails.
fn was_release_sent(records: &Records, grant: &GrantFacts) -> bool {
    let mut copy = records.clone();
    drop_releases(&mut copy, grant)
}

fn extend_deadline(records: &mut Records, grant: &GrantFacts, upto: Duration) -> bool {
    for operation in &mut records.operations {
        if let (
            Call::Acquire { request, .. },
            Outcome::Ok(Response::Granted { local_deadline, .. }),
        ) = (&operation.call, &mut operation.outcome)
            && *request == grant.request
        {
            *local_deadline = upto + Duration::from_millis(1);
            return true;
        }
    }
    false
}

fn stale_reads(records: &Records) -> Vec<Records> {
    let grants = grant_facts::of(records);
    let ended = |token: u64| {
        let grant = grants.values().find(|grant| grant.token == token)?;
        grant.released_at.and(grant.ended_by)
    };
    let mut candidates = Vec::new();
    for (at, operation) in records.operations.iter().enumerate() {
        let Outcome::Ok(Response::LockState(seen)) = &operation.outcome else { continue };
        let Some(by) = seen.holders.iter().find_map(|(token, _)| ended(*token)) else { continue };
        if by < operation.returned_at {
            continue;
        }
        let mut changed = records.clone();
        changed.operations[at].called_at = by + Duration::from_millis(1);
        changed.operations[at].returned_at = by + Duration::from_millis(2);
        candidates.push(changed);
    }
    candidates
}

fn swapped_waiters(records: &Records) -> Vec<Records> {
    let grants = grant_facts::of(records);
    let mut candidates = Vec::new();
    for (at, operation) in records.operations.iter().enumerate() {
        let (Call::Read { lock }, Outcome::Ok(Response::LockState(seen))) =
            (&operation.call, &operation.outcome)
        else {
            continue;
        };
        let served = |request: &u64| grants.contains_key(&(*request, lock.as_str()));
        if seen.waiters.len() < 2 || !seen.waiters[..2].iter().all(served) {
            continue;
        }
        let mut changed = records.clone();
        if let Outcome::Ok(Response::LockState(seen)) = &mut changed.operations[at].outcome {
            seen.waiters.swap(0, 1);
        }
        candidates.push(changed);
    }
    candidates
}

fn stale_values(records: &Records) -> Vec<Records> {
    let mut candidates = Vec::new();
    for (at, operation) in records.operations.iter().enumerate() {
        if let (Call::GetValue { .. }, Outcome::Ok(Response::Value(Some((value, _))))) =
            (&operation.call, &operation.outcome)
        {
            // A write was acknowledged before the read started, so an empty result is stale.
            let known = records.operations.iter().any(|write| {
                matches!(&write.call, Call::SetValue { value: written, .. } if written == value)
                    && matches!(write.outcome, Outcome::Ok(_))
                    && write.returned_at < operation.called_at
            });
            if known {
                let mut changed = records.clone();
                changed.operations[at].outcome = Outcome::Ok(Response::Value(None));
                candidates.push(changed);
            }
        }
    }
    candidates
}

fn split_multi_locks(records: &Records) -> Vec<Records> {
    let mut candidates = Vec::new();
    for at in 0..records.operations.len() {
        let mut changed = records.clone();
        if let Outcome::Ok(Response::Granted { tokens, .. }) = &mut changed.operations[at].outcome
            && tokens.len() == 2
        {
            tokens[1] += 1_000_000;
            candidates.push(changed);
        }
    }
    candidates
}

/// Keeps only the operations that both the search and the fast grant rules evaluate.
pub(super) fn keep_grants_only(records: &mut Records) {
    records.operations.retain(|operation| {
        matches!(
            operation.call,
            Call::Acquire { .. } | Call::Renew { .. } | Call::Release { .. } | Call::Fence { .. }
        )
    });
}

/// Shifts the times or changes the token of up to two random operations. The history may remain
/// valid.
pub(super) fn disturb(records: &mut Records, rng: &mut Rng) {
    for _ in 0..=rng.below(2) {
        let count = records.operations.len() as u64;
        let at = usize::try_from(rng.below(count)).unwrap_or(0);
        let shift = Duration::from_millis(rng.below(120));
        let operation = &mut records.operations[at];
        match rng.below(4) {
            0 => {
                operation.called_at += shift;
                operation.returned_at = operation.returned_at.max(operation.called_at);
            }
            1 => operation.returned_at += shift,
            2 => {
                operation.returned_at = operation.returned_at.saturating_sub(shift);
                operation.called_at = operation.called_at.min(operation.returned_at);
            }
            _ => {
                if let Outcome::Ok(Response::Granted { tokens, .. }) = &mut operation.outcome {
                    tokens[0] += rng.below(3);
                }
            }
        }
    }
}
