//! The sequential model of one lock, against which the search replays operations.
//!
//! A plain register model is not enough, because a lease can expire without any operation. The
//! state therefore includes a clock: the earliest time by which all steps so far can have taken
//! effect. A grant that conflicts with current holders advances the clock to the time when their
//! leases may have expired. An operation that returned before the clock can no longer take effect.
//!
//! An earlier clock permits every order that a later one does, so always choosing the earliest time
//! loses no valid order.

use std::time::Duration;

use super::steps::{LockHistory, Step, TimedStep};
use crate::checker::is_compatible;
use crate::history::Mode;

/// The state of the modelled lock after a sequence of steps.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(super) struct ModelState {
    clock: Duration,
    /// Sorted by grant index, so that equal states hash equally.
    holders: Vec<Holder>,
    last_token: u64,
    value: Option<u64>,
}

/// A lease that is held in the model.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct Holder {
    /// Index into `LockHistory::grants`.
    grant: usize,
    expires_from: Duration,
    /// Number of remaining steps that require this lease to be held. It cannot expire until they
    /// have all taken effect.
    dependent_steps: usize,
}

impl Holder {
    /// The earliest time at which the lease may end without an acknowledged release. Returns `None`
    /// while a remaining step requires the lease.
    fn earliest_end(&self, history: &LockHistory<'_>) -> Option<Duration> {
        if self.dependent_steps > 0 {
            return None;
        }
        Some(history.earliest_end(self.grant, self.expires_from))
    }
}

impl ModelState {
    /// Whether both states have the same holders, last token and value.
    ///
    /// A step that changes none of these gains nothing by taking effect later, so the search does
    /// not retry it. That includes a renewal, because its holder cannot expire before the renewal
    /// has taken effect.
    pub(super) fn is_equivalent(&self, other: &Self) -> bool {
        self.held_grants().eq(other.held_grants())
            && self.last_token == other.last_token
            && self.value == other.value
    }

    fn held_grants(&self) -> impl Iterator<Item = usize> {
        self.holders.iter().map(|holder| holder.grant)
    }

    /// Applies a step and returns the new state, or `None` if the step is not possible here.
    pub(super) fn apply(&self, timed_step: &TimedStep, history: &LockHistory<'_>) -> Option<Self> {
        // A step cannot take effect before it was invoked.
        let mut state = self.clone();
        state.clock = state.clock.max(timed_step.called_at);

        // Each method returns whether the step is possible. If not, the modified copy is dropped.
        let is_possible = match &timed_step.step {
            Step::Grant { grant } => state.grant(*grant, history),
            Step::Hold { grant, lives_until } => state.hold(*grant, *lives_until),
            Step::End { grant, is_first } => state.release(*grant, *is_first),
            // A response has reported the lease as ended, so it must be able to expire here.
            Step::Gone { grant } => state.expire(history, |holder| holder.grant == *grant),
            Step::See { holders, complete } => state.observe_holders(holders, *complete, history),
            Step::Set { grant, value, needed } => state.set_value(*grant, *value, *needed),
            Step::Get { value } => state.value == *value,
        };
        if !is_possible {
            return None;
        }

        // Earlier steps, or an expiry that this step waited for, may have advanced the clock beyond
        // the step's response.
        if timed_step.returned_at.is_some_and(|returned_at| returned_at < state.clock) {
            return None;
        }
        Some(state)
    }

    /// Adds a holder to the model of a lock, after waiting for conflicting leases to end. Returns
    /// false if the grant cannot take effect in this state.
    fn grant(&mut self, grant: usize, history: &LockHistory<'_>) -> bool {
        // Tokens increase with every grant.
        let facts = history.grants[grant];
        if facts.token <= self.last_token {
            return false;
        }

        // Remove the holders that may have expired by `clock` and that no later step requires.
        let clock = self.clock;
        self.holders.retain(|holder| holder.earliest_end(history).is_none_or(|end| end > clock));

        // While the grant still conflicts, advance the clock to the next possible expiry.
        while !self.is_compatible_with(facts.mode, history) {
            // If no holder can expire, because later steps require them all, the conflict remains.
            let Some((expires_at, index)) = self.next_expiry(history) else { return false };
            self.clock = self.clock.max(expires_at);
            self.holders.remove(index);
        }

        self.last_token = facts.token;

        let holder = Holder {
            grant,
            expires_from: facts.initial_expiry,
            dependent_steps: history.dependent_steps[grant],
        };

        // Keep the holders sorted, so that the search recognizes equal states.
        let position = self.holders.partition_point(|other| other.grant < grant);
        self.holders.insert(position, holder);
        true
    }

    fn is_compatible_with(&self, mode: Mode, history: &LockHistory<'_>) -> bool {
        is_compatible(mode, self.held_grants().map(|grant| history.grants[grant].mode))
    }

    /// The earliest time at which any lease may end, and the index of its holder. Returns `None` if
    /// remaining steps require all leases.
    fn next_expiry(&self, history: &LockHistory<'_>) -> Option<(Duration, usize)> {
        let holders = self.holders.iter().enumerate();
        holders.filter_map(|(index, holder)| Some((holder.earliest_end(history)?, index))).min()
    }

    fn hold(&mut self, grant: usize, lives_until: Option<Duration>) -> bool {
        let Some(holder) = self.require_holder(grant) else { return false };
        if let Some(lives_until) = lives_until {
            holder.expires_from = holder.expires_from.max(lives_until);
        }
        true
    }

    fn release(&mut self, grant: usize, is_first: bool) -> bool {
        // A retried release or a session close also succeeds if the lease has already ended.
        if is_first && self.require_holder(grant).is_none() {
            return false;
        }
        self.holders.retain(|holder| holder.grant != grant);
        true
    }

    /// Applies a response that lists these grants as holders.
    fn observe_holders(
        &mut self,
        listed_grants: &[usize],
        is_complete: bool,
        history: &LockHistory<'_>,
    ) -> bool {
        for grant in listed_grants {
            if self.require_holder(*grant).is_none() {
                return false;
            }
        }

        // Only a complete list proves that the other leases have ended.
        if !is_complete {
            return true;
        }
        self.expire(history, |holder| !listed_grants.contains(&holder.grant))
    }

    fn set_value(&mut self, grant: usize, value: u64, is_acknowledged: bool) -> bool {
        self.value = Some(value);

        // Every write needs the lease, but `dependent_steps` counts only the acknowledged ones.
        if is_acknowledged {
            self.require_holder(grant).is_some()
        } else {
            self.held_grants().any(|held_grant| held_grant == grant)
        }
    }

    /// Finds the holder that a step requires, and decrements its `dependent_steps`.
    fn require_holder(&mut self, grant: usize) -> Option<&mut Holder> {
        let holder = self.holders.iter_mut().find(|holder| holder.grant == grant)?;
        holder.dependent_steps = holder.dependent_steps.saturating_sub(1);
        Some(holder)
    }

    /// Expires the matching holders and advances the clock accordingly. Returns false if a later
    /// step still requires one of them.
    fn expire(&mut self, history: &LockHistory<'_>, is_gone: impl Fn(&Holder) -> bool) -> bool {
        for holder in self.holders.iter().filter(|holder| is_gone(holder)) {
            let Some(earliest_end) = holder.earliest_end(history) else { return false };
            self.clock = self.clock.max(earliest_end);
        }
        self.holders.retain(|holder| !is_gone(holder));
        true
    }
}
