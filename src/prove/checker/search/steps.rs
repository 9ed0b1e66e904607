//! Converts a history into the steps of each lock: the operations that changed or observed its
//! state.
//!
//! Acquires and renewals with an unknown outcome are omitted, as are waits that timed out. Omitting
//! them can only make more orders valid. A release with an unknown outcome is not a step either.
//! Instead, it allows the lease to end at any time after the release was sent.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::grant_facts::{GrantFacts, GrantMap, at_least};
use crate::history::{Call, Operation, Outcome, Records, Response};

/// The effect or observation of one operation on a lock. Grants are identified by their index in
/// `LockHistory::grants`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Step {
    Grant {
        grant: usize,
    },
    /// The lease was held. After a renewal, it cannot expire before `lives_until`.
    Hold {
        grant: usize,
        lives_until: Option<Duration>,
    },
    /// The lease was released. Only the first release proves that it was held until then.
    End {
        grant: usize,
        is_first: bool,
    },
    /// The lease was reported as no longer held.
    Gone {
        grant: usize,
    },
    /// A response listed these holders. If the list is `complete`, there were no others.
    See {
        holders: Vec<usize>,
        complete: bool,
    },
    /// A value was written. `needed` is false if the outcome is unknown, because the lease may then
    /// have expired instead.
    Set {
        grant: usize,
        value: u64,
        needed: bool,
    },
    Get {
        value: Option<u64>,
    },
}

impl Step {
    pub(super) fn grant(&self) -> Option<usize> {
        match self {
            Self::Grant { grant }
            | Self::Hold { grant, .. }
            | Self::End { grant, .. }
            | Self::Gone { grant }
            | Self::Set { grant, .. } => Some(*grant),
            Self::See { .. } | Self::Get { .. } => None,
        }
    }

    /// The grants that must be held when this step takes effect.
    fn required_grants(&self) -> &[usize] {
        match self {
            Self::Hold { grant, .. }
            | Self::End { grant, is_first: true }
            | Self::Set { grant, needed: true, .. } => std::slice::from_ref(grant),
            Self::See { holders, .. } => holders,
            Self::Grant { .. }
            | Self::End { is_first: false, .. }
            | Self::Set { needed: false, .. }
            | Self::Gone { .. }
            | Self::Get { .. } => &[],
        }
    }
}

/// A [`Step`] with the interval in which it can have taken effect.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct TimedStep {
    pub(super) step: Step,
    pub(super) called_at: Duration,
    /// `None` if the outcome is unknown.
    pub(super) returned_at: Option<Duration>,
}

/// The grants and steps of one lock, as input for the linearizability search.
#[derive(Debug, Default)]
pub(super) struct LockHistory<'a> {
    pub(super) grants: Vec<&'a GrantFacts>,
    /// Sorted by invocation time.
    pub(super) steps: Vec<TimedStep>,
    /// For each grant, the number of steps that require it to be held.
    pub(super) dependent_steps: Vec<usize>,
    /// For each grant, the earliest invocation of a release with an unknown outcome.
    unknown_release_at: Vec<Duration>,
    /// For each grant, whether a release among the operations added so far may have been applied.
    may_be_released: Vec<bool>,
    by_request: BTreeMap<u64, usize>,
    by_token: BTreeMap<u64, usize>,
    by_session: BTreeMap<u64, Vec<usize>>,
}

/// Builds the input of the linearizability search for each lock that was granted at least once.
/// Operations on other locks are skipped.
pub(super) fn by_lock<'a>(
    records: &Records,
    grants: &'a GrantMap<'_>,
) -> BTreeMap<&'a str, LockHistory<'a>> {
    // The grants come first, because the other steps refer to them.
    let mut histories: BTreeMap<&str, LockHistory<'_>> = BTreeMap::new();
    for grant in grants.values() {
        histories.entry(&grant.lock).or_default().add_grant(grant);
    }

    // The order of invocation determines which release of a lease is the first.
    for operation in records.operations_by_invocation() {
        match &operation.call {
            Call::Acquire { lock_requests, .. } => {
                for lock_request in lock_requests {
                    if let Some(history) = histories.get_mut(lock_request.lock.as_str()) {
                        history.add_acquire(operation);
                    }
                }
            }
            // A session may have leases on any lock.
            Call::RenewSession { session, .. } | Call::CloseSession { session } => {
                for history in histories.values_mut() {
                    history.add_session_op(*session, operation);
                }
            }
            Call::Renew { lock, .. }
            | Call::Release { lock, .. }
            | Call::SetValue { lock, .. }
            | Call::Read { lock }
            | Call::Fence { lock, .. }
            | Call::GetValue { lock } => {
                if let Some(history) = histories.get_mut(lock.as_str()) {
                    history.add_lock_op(operation);
                }
            }
            Call::OpenSession { .. } => {}
        }
    }

    for history in histories.values_mut() {
        history.steps.sort_by_key(|step| step.called_at);
    }
    histories
}

impl<'a> LockHistory<'a> {
    /// The earliest time at which a lease may have ended without an acknowledged release.
    pub(super) fn earliest_end(&self, grant: usize, expires_from: Duration) -> Duration {
        expires_from.min(self.unknown_release_at[grant])
    }

    /// Adds a grant, and the step in which it took effect.
    fn add_grant(&mut self, facts: &'a GrantFacts) {
        let grant = self.grants.len();
        self.grants.push(facts);
        self.dependent_steps.push(0);
        self.unknown_release_at.push(Duration::MAX);
        self.may_be_released.push(false);

        self.by_request.insert(facts.request, grant);
        self.by_token.insert(facts.token, grant);
        if let Some(session) = facts.session {
            self.by_session.entry(session).or_default().push(grant);
        }

        self.steps.push(TimedStep {
            step: Step::Grant { grant },
            called_at: facts.called_at,
            returned_at: Some(facts.returned_at),
        });
    }

    /// Adds a step with the interval of `operation`.
    fn push(&mut self, operation: &Operation, step: Step) {
        for grant in step.required_grants() {
            self.dependent_steps[*grant] += 1;
        }

        // After a timeout, the operation may still take effect.
        let returned_at =
            if operation.outcome.is_unknown() { None } else { Some(operation.returned_at) };
        self.steps.push(TimedStep { step, called_at: operation.called_at, returned_at });
    }

    /// Adds the step for an acquire other than the original grant: a duplicate that returned the
    /// same grant, or a rejection that reveals the lock's state.
    fn add_acquire(&mut self, operation: &Operation) {
        let Call::Acquire { request, lock_requests, wait_ms, .. } = &operation.call else { return };
        let own_grant = self.by_request.get(request).copied();

        match &operation.outcome {
            // A later duplicate that returns the grant shows that the lease was still held. Unlike
            // a renewal, it promises no further lifetime (`lives_until`).
            Outcome::Ok(_) => {
                // The first response is already covered by `Step::Grant`.
                if let Some(grant) = own_grant
                    && self.grants[grant].returned_at < operation.returned_at
                {
                    self.push(operation, Step::Hold { grant, lives_until: None });
                }
            }
            // A duplicate of a granted request is rejected in this way once the lease has ended.
            Outcome::Failed(rejection) if rejection.is_gone() => {
                if let Some(grant) = own_grant {
                    self.push(operation, Step::Gone { grant });
                }
            }
            // The immediate rejection of a single lock is a read of some of its holders. Holders
            // whose grant no client received are not in the model, so the list can be empty.
            Outcome::Failed(rejection) if lock_requests.len() == 1 && *wait_ms == 0 => {
                let holders = self.grants_with_tokens(rejection.holders.iter().copied());
                if !holders.is_empty() {
                    self.push(operation, Step::See { holders, complete: false });
                }
            }
            // Any other outcome adds no constraint. Omitting one cannot cause a false alarm.
            Outcome::Failed(_) | Outcome::Unknown(_) => {}
        }
    }

    /// Skips the tokens that no client received, because the model does not have their grants.
    fn grants_with_tokens(&self, tokens: impl Iterator<Item = u64>) -> Vec<usize> {
        tokens.filter_map(|token| self.by_token.get(&token).copied()).collect()
    }

    /// Adds the renewal or close of a session, as one step for each of its leases on this lock.
    fn add_session_op(&mut self, session: u64, operation: &Operation) {
        for grant in self.by_session.get(&session).cloned().unwrap_or_default() {
            // The operation says nothing about a lease that may have been granted after it, or that
            // may have left the session through a release.
            let was_granted_before = self.grants[grant].returned_at <= operation.called_at;
            if !was_granted_before || self.may_be_released[grant] {
                continue;
            }

            match (&operation.call, &operation.outcome) {
                (Call::RenewSession { ttl_ms, .. }, Outcome::Ok(_)) => {
                    self.add_renewal(grant, operation, *ttl_ms);
                }
                (Call::CloseSession { .. }, _) => self.add_release(grant, operation),
                // The session had ended, and so had its leases.
                (_, Outcome::Failed(rejection)) if rejection.is_gone() => {
                    self.push(operation, Step::Gone { grant });
                }
                // Any other failed renewal, or one without a response, proves nothing.
                (_, Outcome::Ok(_) | Outcome::Failed(_) | Outcome::Unknown(_)) => {}
            }
        }
    }

    /// Adds an acknowledged renewal. The cluster may have applied it as soon as it was sent, so the
    /// TTL counts from then.
    fn add_renewal(&mut self, grant: usize, operation: &Operation, ttl_ms: u64) {
        let lives_until = Some(operation.called_at + at_least(ttl_ms));
        self.push(operation, Step::Hold { grant, lives_until });
    }

    /// Adds a release or a session close to the steps that the linearizability search must order.
    fn add_release(&mut self, grant: usize, operation: &Operation) {
        match &operation.outcome {
            Outcome::Ok(_) => {
                // Only a first release proves that the lease was held until then. A session close
                // and a retried release succeed even if the lease has ended.
                let is_release = matches!(operation.call, Call::Release { .. });
                let is_first = is_release && !self.may_be_released[grant];
                self.push(operation, Step::End { grant, is_first });
                self.may_be_released[grant] = true;
            }
            // The lease had already ended.
            Outcome::Failed(rejection) if rejection.is_gone() => {
                self.push(operation, Step::Gone { grant });
            }
            // This adds no step, but allows the lease to end at any time after the invocation.
            Outcome::Unknown(_) => {
                self.unknown_release_at[grant] =
                    self.unknown_release_at[grant].min(operation.called_at);
                self.may_be_released[grant] = true;
            }
            // Any other rejection changed nothing, and says nothing about the lease.
            Outcome::Failed(_) => {}
        }
    }

    /// Adds an operation on this lock or on one of its leases. An operation on a lease that no
    /// client received is omitted, because the model does not have its grant.
    fn add_lock_op(&mut self, operation: &Operation) {
        match &operation.call {
            // Only a successful read constrains the state. `complete` is false for a truncated
            // list.
            Call::Read { .. } => {
                if let Outcome::Ok(Response::LockState(state)) = &operation.outcome {
                    let tokens = state.holders.iter().map(|(token, _)| *token);
                    let holders = self.grants_with_tokens(tokens);
                    self.push(operation, Step::See { holders, complete: state.complete });
                }
            }
            Call::GetValue { .. } => {
                if let Outcome::Ok(Response::Value(value_and_token)) = &operation.outcome {
                    let value = value_and_token.map(|(value, _)| value);
                    self.push(operation, Step::Get { value });
                }
            }
            // A fence check asks whether a token is still held, so the token identifies its grant.
            Call::Fence { token, .. } => {
                if let Some(&grant) = self.by_token.get(token) {
                    self.add_lease_op(grant, operation);
                }
            }
            Call::Renew { request, .. }
            | Call::Release { request, .. }
            | Call::SetValue { request, .. } => {
                if let Some(&grant) = self.by_request.get(request) {
                    self.add_lease_op(grant, operation);
                }
            }

            // `add_acquire` and `add_session_op` handle those of these that affect a lock.
            Call::Acquire { .. }
            | Call::OpenSession { .. }
            | Call::RenewSession { .. }
            | Call::CloseSession { .. } => {}
        }
    }

    /// Adds a release, renewal, fence check or value write that refers to the lease of `grant`.
    fn add_lease_op(&mut self, grant: usize, operation: &Operation) {
        match (&operation.call, &operation.outcome) {
            (Call::Release { .. }, _) => self.add_release(grant, operation),
            (Call::Renew { ttl_ms, .. }, Outcome::Ok(_)) => {
                self.add_renewal(grant, operation, *ttl_ms);
            }
            // A successful fence check shows that the lease was held, but does not extend it.
            (Call::Fence { .. }, Outcome::Ok(_)) => {
                self.push(operation, Step::Hold { grant, lives_until: None });
            }
            (Call::SetValue { value, .. }, Outcome::Ok(_)) => {
                self.push(operation, Step::Set { grant, value: *value, needed: true });
            }
            // A later read may return this value, so the write cannot be omitted. It is not
            // `needed`, because it may never have been applied.
            (Call::SetValue { value, .. }, Outcome::Unknown(_)) => {
                self.push(operation, Step::Set { grant, value: *value, needed: false });
            }
            // The client retries a write whose response is lost, so an earlier attempt may have been
            // applied while the lease was still held. A step that never returns is optional.
            (Call::SetValue { value, .. }, Outcome::Failed(rejection)) if rejection.is_gone() => {
                let step = Step::Set { grant, value: *value, needed: false };
                let called_at = operation.called_at;
                self.steps.push(TimedStep { step, called_at, returned_at: None });
                self.push(operation, Step::Gone { grant });
            }
            // The rejection shows that the lease had ended. All remaining outcomes prove nothing.
            // An unacknowledged renewal needs no step: the model only bounds expiry from below.
            (_, Outcome::Failed(rejection)) if rejection.is_gone() => {
                self.push(operation, Step::Gone { grant });
            }
            (_, Outcome::Ok(_) | Outcome::Failed(_) | Outcome::Unknown(_)) => {}
        }
    }
}
