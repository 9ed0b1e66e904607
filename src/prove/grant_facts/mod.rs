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
    /// release. Zero if it never relied on the lease.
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

    /// Records that the lease was held at some time during `operation`.
    fn record_held(&mut self, operation: &Operation) {
        self.held_at = self.held_at.max(operation.called_at);
        self.held_by = self.held_by.min(operation.returned_at);
    }

    /// Records an acknowledged renewal of the lease or its session. The cluster may have applied it
    /// as soon as it was sent, so the TTL counts from then.
    fn record_renewal(&mut self, renewal: &Operation, ttl_ms: u64) {
        self.record_held(renewal);
        self.expires_from = self.expires_from.max(renewal.called_at + at_least(ttl_ms));
    }

    /// Records that the lease was gone when `operation` returned.
    fn record_gone(&mut self, operation: &Operation) {
        let ended_by = self.ended_by.unwrap_or(Duration::MAX);
        self.ended_by = Some(ended_by.min(operation.returned_at));
    }

    /// Records the local deadline that a response has given. One that arrived after its deadline gave
    /// the client no time, and does not extend the time from an earlier response.
    fn extend_local_deadline(&mut self, local_deadline: Duration, returned_at: Duration) {
        if local_deadline > returned_at {
            self.local_deadline = self.local_deadline.max(local_deadline);
        }
    }

    /// Records that the lease may have been released as soon as `release` was sent.
    fn record_release_sent(&mut self, release: &Operation) {
        let released_at = self.released_at.unwrap_or(Duration::MAX);
        self.released_at = Some(released_at.min(release.called_at));
        self.local_deadline = self.local_deadline.min(release.called_at);
    }
}

/// The minimum real time that `ms` of lease clock time can take, given that clock rates differ by
/// at most 1 %.
pub(crate) fn at_least(ms: u64) -> Duration {
    Duration::from_millis(ms - ms.div_ceil(100))
}

/// Collects all grants of a history and derives their time bounds.
pub(crate) fn of(records: &Records) -> GrantMap<'_> {
    let operations = records.operations_by_invocation();
    let mut grants = collect_grants(&operations);

    for operation in &operations {
        apply_lease_op(&mut grants, operation);
    }
    observations::apply_session_ops(&mut grants, &operations);
    observations::apply_other_clients(&mut grants, &operations);
    grants
}

/// Collects the grants from the acquire operations. Duplicates of a request yield one grant.
/// `operations` must be sorted by invocation.
///
/// A session without an acknowledged open or renewal may expire at any time. Renewals and releases
/// of the leases are added later, and `initial_expiry` keeps the expiry without them.
fn collect_grants<'a>(operations: &[&'a Operation]) -> GrantMap<'a> {
    // When each request was first sent.
    let mut first_attempts: BTreeMap<u64, Duration> = BTreeMap::new();
    // The earliest expiry of each session, according to its last acknowledged open or renewal.
    let mut session_expiries: BTreeMap<u64, Duration> = BTreeMap::new();
    let mut grants = GrantMap::new();

    for operation in operations {
        let Operation { called_at, returned_at, .. } = **operation;
        if let Call::OpenSession { session, ttl_ms } | Call::RenewSession { session, ttl_ms } =
            &operation.call
            && operation.outcome.is_ok()
        {
            session_expiries.insert(*session, called_at + at_least(*ttl_ms));
        }

        // An attempt without a response may be the one that was applied, so the time of the first
        // attempt is stored whatever its outcome.
        let Call::Acquire { request, lock_requests, ttl_ms, session, .. } = &operation.call else {
            continue;
        };
        let first_called_at = *first_attempts.entry(*request).or_insert(called_at);

        // Only a successful attempt reveals the tokens.
        let Outcome::Ok(Response::Granted { tokens, waited_ms, local_deadline }) =
            &operation.outcome
        else {
            continue;
        };

        // The earliest time at which the lease may expire: with its session, after its TTL, or
        // never. `at_least` subtracts 1 % for clock drift.
        let expires_from = if let Some(session) = session {
            session_expiries.get(session).copied().unwrap_or_default()
        } else if let Some(ttl_ms) = ttl_ms {
            // The TTL starts when the request leaves the queue.
            first_called_at + at_least(waited_ms + ttl_ms)
        } else {
            Duration::MAX
        };

        for (lock_request, token) in lock_requests.iter().zip(tokens) {
            let key = (*request, lock_request.lock.as_str());
            let grant = grants.entry(key).or_insert_with(|| GrantFacts {
                lock: lock_request.lock.clone(),
                mode: lock_request.mode,
                request: *request,
                session: *session,
                token: *token,
                called_at: first_called_at,
                returned_at,
                local_deadline: Duration::ZERO,
                expires_from,
                initial_expiry: expires_from,
                released_at: None,
                held_at: called_at,
                held_by: returned_at,
                ended_by: None,
            });

            // The client relies on the lease from the first response to any duplicate until the
            // latest of their deadlines.
            grant.returned_at = grant.returned_at.min(returned_at);
            grant.extend_local_deadline(*local_deadline, returned_at);
            grant.record_held(operation);
        }
    }
    grants
}

/// Tightens a grant's bounds with a renewal, release or value write that uses its lease. Other
/// operations are ignored.
fn apply_lease_op<'a>(grants: &mut GrantMap<'a>, operation: &'a Operation) {
    let (Call::Renew { request, lock, .. }
    | Call::Release { request, lock }
    | Call::SetValue { request, lock, .. }) = &operation.call
    else {
        return;
    };
    // Only a grant that a client received has bounds.
    let Some(grant) = grants.get_mut(&(*request, lock.as_str())) else { return };

    match (&operation.call, &operation.outcome) {
        (Call::Renew { ttl_ms, .. }, Outcome::Ok(response)) => {
            grant.record_renewal(operation, *ttl_ms);
            if let Response::Renewed { local_deadline } = response {
                grant.extend_local_deadline(*local_deadline, operation.returned_at);
            }
        }
        (Call::Release { .. }, _) => apply_release(grant, operation),
        // Only a holder can write the value.
        (_, Outcome::Ok(_)) => grant.record_held(operation),
        // The rejection shows that the lease had ended. All remaining outcomes prove nothing.
        (_, Outcome::Failed(rejection)) if rejection.is_gone() => grant.record_gone(operation),
        (_, Outcome::Failed(_) | Outcome::Unknown(_)) => {}
    }
}

/// Uses a release to narrow the times at which a grant is known to have been held or gone.
fn apply_release(grant: &mut GrantFacts, release: &Operation) {
    let is_first_release = grant.released_at.is_none();
    match &release.outcome {
        Outcome::Ok(_) => {
            // A retried release gets the same response as the first, so it does not prove that the
            // lease was still held.
            if is_first_release {
                grant.record_held(release);
            }
            grant.record_gone(release);
        }
        // The lease had already ended. Any other outcome does not show whether it was held.
        Outcome::Failed(rejection) if rejection.is_gone() => grant.record_gone(release),
        Outcome::Failed(_) | Outcome::Unknown(_) => {}
    }

    // A rejected first release did not free the lock, but its client stopped relying on the lease
    // when it sent it. Any other release may have freed the lock as soon as it was sent.
    if is_first_release && release.outcome.is_failed() {
        grant.local_deadline = grant.local_deadline.min(release.called_at);
    } else {
        grant.record_release_sent(release);
    }
}
