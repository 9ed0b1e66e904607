//! Converts a history into the steps of each lock: the operations that changed or observed its
//! state.
//!
//! Acquires and renewals with an unknown outcome are omitted, as are waits that timed out. Omitting
//! them can only make more orders valid. A release with an unknown outcome is not a step either.
//! Instead, it allows the lease to end at any time after the release was sent.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::grant_facts::{GrantFacts, GrantMap, at_least};
use crate::history::{Call, LockState, Operation, Outcome, Records, Rejection, Response};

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
    fn needs(&self) -> &[usize] {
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
    pub(super) timed: Vec<TimedStep>,
    /// For each grant, the number of steps that require it to be held.
    pub(super) needed: Vec<usize>,
    /// For each grant, the earliest invocation of a release with an unknown outcome.
    freed_from: Vec<Duration>,
    by_request: BTreeMap<u64, usize>,
    by_token: BTreeMap<u64, usize>,
    by_session: BTreeMap<u64, Vec<usize>>,
    ended: Vec<bool>,
}

impl LockHistory<'_> {
    /// The earliest time at which a lease may have ended without an acknowledged release.
    pub(super) fn earliest_end(&self, grant: usize, expires_from: Duration) -> Duration {
        expires_from.min(self.freed_from[grant])
    }

    fn push(&mut self, operation: &Operation, step: Step) {
        for grant in step.needs() {
            self.needed[*grant] += 1;
        }
        let may_be_never = matches!(operation.outcome, Outcome::Unknown(_));
        let returned_at = (!may_be_never).then_some(operation.returned_at);
        self.timed.push(TimedStep { step, called_at: operation.called_at, returned_at });
    }
}

/// Builds the history of each lock that was granted at least once.
pub(super) fn by_lock<'a>(
    records: &Records,
    grants: &'a GrantMap<'_>,
) -> BTreeMap<&'a str, LockHistory<'a>> {
    let mut histories: BTreeMap<&str, LockHistory<'_>> = BTreeMap::new();
    for grant in grants.values() {
        let history = histories.entry(&grant.lock).or_default();
        let number = history.grants.len();
        history.by_request.insert(grant.request, number);
        history.by_token.insert(grant.token, number);
        if let Some(session) = grant.session {
            history.by_session.entry(session).or_default().push(number);
        }
        history.grants.push(grant);
        history.needed.push(0);
        history.freed_from.push(Duration::MAX);
        history.ended.push(false);
        let step = Step::Grant { grant: number };
        let (called_at, returned_at) = (grant.called_at, Some(grant.returned_at));
        history.timed.push(TimedStep { step, called_at, returned_at });
    }
    let mut by_start: Vec<&Operation> = records.operations.iter().collect();
    by_start.sort_by_key(|operation| operation.called_at);
    for operation in by_start {
        match &operation.call {
            Call::Acquire { lock_requests, .. } => {
                for lock_request in lock_requests {
                    histories
                        .get_mut(lock_request.lock.as_str())
                        .into_iter()
                        .for_each(|h| h.add_acquire(operation));
                }
            }
            Call::RenewSession { .. } | Call::CloseSession { .. } => {
                for history in histories.values_mut() {
                    history.add_session_op(operation);
                }
            }
            Call::Renew { lock, .. }
            | Call::Release { lock, .. }
            | Call::SetValue { lock, .. }
            | Call::Read { lock }
            | Call::Fence { lock, .. }
            | Call::GetValue { lock } => {
                histories.get_mut(lock.as_str()).into_iter().for_each(|h| h.add_lock_op(operation));
            }
            Call::OpenSession { .. } => {}
        }
    }
    for history in histories.values_mut() {
        history.timed.sort_by_key(|timed| timed.called_at);
    }
    histories
}

impl LockHistory<'_> {
    /// Adds the step for an acquire other than the original grant: a duplicate that returned the
    /// same grant, or a rejection that reveals the lock's state.
    fn add_acquire(&mut self, operation: &Operation) {
        let Call::Acquire { request, lock_requests, wait_ms, .. } = &operation.call else { return };
        let own = self.by_request.get(request).copied();
        match &operation.outcome {
            Outcome::Ok(_) => {
                // The first response is already covered by `Step::Grant`.
                let again =
                    own.filter(|&grant| self.grants[grant].returned_at < operation.returned_at);
                if let Some(grant) = again {
                    self.push(operation, Step::Hold { grant, lives_until: None });
                }
            }
            Outcome::Failed(rejection) if rejection.is_gone() => {
                if let Some(grant) = own {
                    self.push(operation, Step::Gone { grant });
                }
            }
            Outcome::Failed(rejection) if lock_requests.len() == 1 && *wait_ms == 0 => {
                self.add_rejection(operation, rejection);
            }
            Outcome::Failed(_) | Outcome::Unknown(_) => {}
        }
    }

    fn add_rejection(&mut self, operation: &Operation, rejection: &Rejection) {
        let holders = self.known(rejection.holders.iter().copied());
        if !holders.is_empty() {
            self.push(operation, Step::See { holders, complete: false });
        }
    }

    fn known(&self, tokens: impl Iterator<Item = u64>) -> Vec<usize> {
        tokens.filter_map(|token| self.by_token.get(&token).copied()).collect()
    }

    fn add_session_op(&mut self, operation: &Operation) {
        let (Call::RenewSession { session, .. } | Call::CloseSession { session }) = &operation.call
        else {
            return;
        };
        for grant in self.by_session.get(session).cloned().unwrap_or_default() {
            let known = self.grants[grant].returned_at <= operation.called_at;
            if !known || self.ended[grant] {
                continue;
            }
            match (&operation.call, &operation.outcome) {
                (Call::RenewSession { ttl_ms, .. }, Outcome::Ok(_)) => {
                    let lives_until = Some(operation.called_at + at_least(*ttl_ms));
                    self.push(operation, Step::Hold { grant, lives_until });
                }
                (Call::CloseSession { .. }, outcome) => {
                    self.add_release(grant, outcome, operation, false);
                }
                (_, Outcome::Failed(rejection)) if rejection.is_gone() => {
                    self.push(operation, Step::Gone { grant });
                }
                (_, Outcome::Ok(_) | Outcome::Failed(_) | Outcome::Unknown(_)) => {}
            }
        }
    }

    /// Adds a release or a session close. Only a successful release proves that the lease was still
    /// held, which `proves_held` indicates.
    fn add_release(
        &mut self,
        grant: usize,
        outcome: &Outcome,
        operation: &Operation,
        proves_held: bool,
    ) {
        match outcome {
            Outcome::Ok(_) => {
                let is_first = proves_held && !self.ended[grant];
                self.push(operation, Step::End { grant, is_first });
                self.ended[grant] = true;
            }
            Outcome::Failed(rejection) if rejection.is_gone() => {
                self.push(operation, Step::Gone { grant });
            }
            Outcome::Unknown(_) => {
                self.freed_from[grant] = self.freed_from[grant].min(operation.called_at);
                self.ended[grant] = true;
            }
            Outcome::Failed(_) => {}
        }
    }

    fn add_lock_op(&mut self, operation: &Operation) {
        match (&operation.call, &operation.outcome) {
            (Call::Read { .. }, Outcome::Ok(Response::LockState(seen))) => {
                self.seen(operation, seen);
            }
            (Call::Fence { token, .. }, outcome) => {
                let Some(&grant) = self.by_token.get(token) else { return };
                match outcome {
                    Outcome::Ok(_) => self.push(operation, Step::Hold { grant, lives_until: None }),
                    Outcome::Failed(rejection) if rejection.is_gone() => {
                        self.push(operation, Step::Gone { grant });
                    }
                    Outcome::Failed(_) | Outcome::Unknown(_) => {}
                }
            }
            (Call::GetValue { .. }, Outcome::Ok(Response::Value(read))) => {
                self.push(operation, Step::Get { value: read.map(|(value, _)| value) });
            }
            (
                Call::Renew { request, .. }
                | Call::Release { request, .. }
                | Call::SetValue { request, .. },
                _,
            ) => {
                if let Some(&grant) = self.by_request.get(request) {
                    self.add_lease_op(grant, operation);
                }
            }
            (_, _) => {}
        }
    }

    fn add_lease_op(&mut self, grant: usize, operation: &Operation) {
        match (&operation.call, &operation.outcome) {
            (Call::Release { .. }, outcome) => self.add_release(grant, outcome, operation, true),
            (Call::Renew { ttl_ms, .. }, Outcome::Ok(_)) => {
                let lives_until = Some(operation.called_at + at_least(*ttl_ms));
                self.push(operation, Step::Hold { grant, lives_until });
            }
            (Call::SetValue { value, .. }, Outcome::Ok(_)) => {
                self.push(operation, Step::Set { grant, value: *value, needed: true });
            }
            (Call::SetValue { value, .. }, Outcome::Unknown(_)) => {
                self.push(operation, Step::Set { grant, value: *value, needed: false });
            }
            (_, Outcome::Failed(rejection)) if rejection.is_gone() => {
                self.push(operation, Step::Gone { grant });
            }
            (_, Outcome::Ok(_) | Outcome::Failed(_) | Outcome::Unknown(_)) => {}
        }
    }

    fn seen(&mut self, operation: &Operation, seen: &LockState) {
        let holders = self.known(seen.holders.iter().map(|(token, _)| *token));
        self.push(operation, Step::See { holders, complete: seen.complete });
    }
}
