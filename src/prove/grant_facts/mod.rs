//! Derives from a history the time bounds of each grant: when it took effect, how long the lease
//! had to live, and when it was observed to be held or gone. The checker and the report use them.
//!
//! Clients observe only intervals, not the instant at which an operation took effect. To avoid
//! false alarms, every bound favours the service:
//!
//! - A lease may end as soon as its release was sent.
//! - Its TTL counts from when the last acknowledged renewal was sent, not from the response.
//! - An operation without a response proves nothing.

mod observations;

use std::collections::BTreeMap;
use std::time::Duration;

use crate::history::{Call, Mode, Operation, Outcome, Records, Response};

/// The time bounds that a history establishes for one grant of one lock. All times are relative to
/// the start of the workload.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct GrantFacts {
    pub(crate) lock: String,
    pub(crate) mode: Mode,
    /// The request number, which all grants of a multi-lock request share.
    pub(crate) request: u64,
    pub(crate) session: Option<u64>,
    pub(crate) token: u64,
    /// When the request was first sent.
    pub(crate) called_at: Duration,
    /// When the client first received the grant.
    pub(crate) returned_at: Duration,
    /// When the client stopped relying on the lease: at its local deadline, or when it sent the
    /// release.
    pub(crate) local_deadline: Duration,
    /// The earliest time at which the cluster may expire the lease (P3).
    pub(crate) expires_from: Duration,
    /// `expires_from` without renewals.
    pub(crate) initial_expiry: Duration,
    /// When the first release was sent, if any.
    pub(crate) released_at: Option<Duration>,
    /// The lease was still held at or after this time: the latest invocation of an operation that
    /// observed it.
    pub(crate) held_at: Duration,
    /// The lease had been granted by this time: the earliest response to any client that observed
    /// it.
    pub(crate) held_by: Duration,
    /// The lease was gone by this time: the earliest response that reported so.
    pub(crate) ended_by: Option<Duration>,
}

/// All grants of a history, keyed by request number and lock name.
pub(crate) type GrantMap<'a> = BTreeMap<(u64, &'a str), GrantFacts>;

impl GrantFacts {
    /// The earliest time at which the lease may have been released or expired.
    pub(crate) fn earliest_end(&self) -> Duration {
        let released_at = self.released_at.unwrap_or(Duration::MAX);
        released_at.min(self.expires_from).max(self.held_at)
    }

    /// Records that the lease was held at some time between `from` and `upto`.
    pub(crate) fn was_held(&mut self, from: Duration, upto: Duration) {
        self.held_at = self.held_at.max(from);
        self.held_by = self.held_by.min(upto);
    }

    pub(crate) fn lives_until(&mut self, until: Duration) {
        self.expires_from = self.expires_from.max(until);
    }

    pub(crate) fn had_ended(&mut self, by: Duration) {
        self.ended_by = Some(self.ended_by.map_or(by, |other| other.min(by)));
    }

    pub(crate) fn released(&mut self, at: Duration) {
        self.released_at = Some(self.released_at.map_or(at, |other| other.min(at)));
        self.local_deadline = self.local_deadline.min(at);
    }
}

/// The minimum real time that `ms` of lease clock time can take, given that clock rates differ by
/// at most 1 %.
pub(crate) fn at_least(ms: u64) -> Duration {
    Duration::from_millis(ms - ms.div_ceil(100))
}

/// Collects all grants of a history and derives their time bounds.
pub(crate) fn of(records: &Records) -> GrantMap<'_> {
    let mut by_start: Vec<&Operation> = records.operations.iter().collect();
    by_start.sort_by_key(|operation| operation.called_at);
    let mut grants = granted(&by_start);
    for operation in &by_start {
        apply_lease_op(&mut grants, operation);
    }
    observations::apply_session_ops(&mut grants, &by_start);
    observations::apply_other_clients(&mut grants, &by_start);
    grants
}

/// Collects the grants from the acquire operations. Duplicates of a request yield one grant.
fn granted<'a>(by_start: &[&'a Operation]) -> GrantMap<'a> {
    let mut first_calls: BTreeMap<u64, Duration> = BTreeMap::new();
    // The earliest expiry of each session, according to its last acknowledged open or renewal.
    let mut sessions: BTreeMap<u64, Duration> = BTreeMap::new();
    let mut grants = GrantMap::new();
    for operation in by_start {
        let Operation { called_at, returned_at, .. } = **operation;
        let ok = if let Outcome::Ok(response) = &operation.outcome { Some(response) } else { None };
        if let (
            Call::OpenSession { session, ttl_ms } | Call::RenewSession { session, ttl_ms },
            Some(_),
        ) = (&operation.call, ok)
        {
            sessions.insert(*session, called_at + at_least(*ttl_ms));
        }
        let Call::Acquire { request, lock_requests, ttl_ms, session, .. } = &operation.call else {
            continue;
        };
        let first_call = *first_calls.entry(*request).or_insert(called_at);
        let Some(Response::Granted { tokens, waited_ms, local_deadline }) = ok else { continue };
        let expires_from = match (session, ttl_ms) {
            (Some(session), _) => sessions.get(session).copied().unwrap_or_default(),
            (None, Some(ttl_ms)) => first_call + at_least(waited_ms + ttl_ms),
            (None, None) => Duration::MAX,
        };
        for (lock_request, token) in lock_requests.iter().zip(tokens) {
            let grant = grants.entry((*request, lock_request.lock.as_str())).or_insert_with(|| {
                GrantFacts {
                    lock: lock_request.lock.clone(),
                    mode: lock_request.mode,
                    request: *request,
                    session: *session,
                    token: *token,
                    called_at: first_call,
                    returned_at,
                    local_deadline: returned_at,
                    expires_from,
                    initial_expiry: expires_from,
                    released_at: None,
                    held_at: called_at,
                    held_by: returned_at,
                    ended_by: None,
                }
            });
            grant.returned_at = grant.returned_at.min(returned_at);
            grant.local_deadline = grant.local_deadline.max(*local_deadline);
            grant.was_held(called_at, returned_at);
        }
    }
    grants
}

/// Tightens a grant's bounds with a renewal, release or value write that uses its lease.
fn apply_lease_op<'a>(grants: &mut GrantMap<'a>, operation: &'a Operation) {
    let Operation { called_at, returned_at, .. } = *operation;
    let (Call::Renew { request, lock, .. }
    | Call::Release { request, lock }
    | Call::SetValue { request, lock, .. }) = &operation.call
    else {
        return;
    };
    let Some(grant) = grants.get_mut(&(*request, lock.as_str())) else { return };
    match (&operation.call, &operation.outcome) {
        (Call::Renew { ttl_ms, .. }, Outcome::Ok(response)) => {
            grant.was_held(called_at, returned_at);
            grant.lives_until(called_at + at_least(*ttl_ms));
            if let Response::Renewed { local_deadline } = response {
                grant.local_deadline = grant.local_deadline.max(*local_deadline);
            }
        }
        (Call::Release { .. }, outcome) => {
            // A retried release gets the same response as the first, so it does not prove that the
            // lease was still held.
            let again = grant.released_at.is_some();
            match outcome {
                Outcome::Ok(_) if !again => {
                    grant.was_held(called_at, returned_at);
                    grant.had_ended(returned_at);
                }
                Outcome::Ok(_) => grant.had_ended(returned_at),
                Outcome::Failed(rejection) if rejection.is_gone() => grant.had_ended(returned_at),
                Outcome::Failed(_) | Outcome::Unknown(_) => {}
            }
            // A rejected first release did not free the lock, so it only limits the local deadline.
            if again || !matches!(outcome, Outcome::Failed(_)) {
                grant.released(called_at);
            } else {
                grant.local_deadline = grant.local_deadline.min(called_at);
            }
        }
        (_, Outcome::Ok(_)) => grant.was_held(called_at, returned_at),
        (_, Outcome::Failed(rejection)) if rejection.is_gone() => grant.had_ended(returned_at),
        (_, Outcome::Failed(_) | Outcome::Unknown(_)) => {}
    }
}
