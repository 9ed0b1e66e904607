//! The work limits of one command in the reference model. Grants beyond the budget are deferred to
//! the next `Advance`.

use oarlock_core::command::Command;
use oarlock_core::ids::{LeaseId, LockName, Token};
use oarlock_core::outcome::Outcome;

use super::{LeaseState, ReferenceModel};

/// The number of waiters that the current command may still grant.
#[derive(Default)]
pub(super) struct GrantBudget {
    left: usize,
    anything_fits: bool,
    exhausted: bool,
}

impl GrantBudget {
    pub(super) fn take(&mut self, size: usize) -> bool {
        let fits = self.anything_fits || size <= self.left;
        self.anything_fits = false;
        if fits {
            self.left = self.left.saturating_sub(size);
        }
        self.exhausted |= !fits;
        fits
    }

    pub(super) fn reduce(&mut self, waiters: usize) {
        self.left = self.left.saturating_sub(waiters);
    }

    pub(super) fn is_exhausted(&self) -> bool {
        self.exhausted
    }
}

impl ReferenceModel {
    pub(super) fn budget_for(&self, command: &Command) -> GrantBudget {
        let advances = matches!(command, Command::Advance);
        let left = match (self.level, advances) {
            (..5, _) => usize::MAX,
            (_, true) => self.limits.grants_per_advance_max,
            (_, false) => self.limits.grants_per_command_max,
        };
        GrantBudget { left, anything_fits: advances, exhausted: false }
    }

    /// Returns the number of locks that the next eligible waiter requests, if this lock could be
    /// granted to it.
    pub(super) fn next_size(&self, name: &LockName) -> Option<usize> {
        let front = self.next_waiter(name)?;
        let fits = self.holders_of(name).count() < self.limits.holders_max
            && self.compatible(name, front.params.mode)
            && !self.closed(name);
        fits.then_some(front.group.len().max(1))
    }

    pub(super) fn has_grantable_queue(&self, name: &LockName) -> bool {
        self.queue_of(name).next().is_some() && !self.closed(name)
    }

    pub(super) fn set_deferred(&mut self, name: &LockName, is_deferred: bool) {
        let known = self.deferred.iter().any(|(_, other)| other == name);
        if !is_deferred {
            self.deferred.retain(|(_, other)| other != name);
        } else if !known {
            self.deferred.push((self.clock, name.clone()));
        }
    }

    pub(super) fn grant_deferred(&mut self) {
        for _ in 0..self.limits.grants_per_advance_max {
            let first = self.deferred.iter().min().cloned();
            let Some((_, name)) = first.filter(|_| !self.budget.exhausted) else { return };
            self.set_deferred(&name, false);
            self.grant_waiters(&name);
        }
    }

    /// Detaches as many waiters as one command may, lowest lease id first.
    pub(super) fn detach_batch(&mut self) -> Outcome {
        let there = self.requests.iter().filter(|request| {
            request.is_first()
                && matches!(request.state, LeaseState::Waiting { grace_until: None, .. })
        });
        let mut there: Vec<LeaseId> = there.map(|request| request.params.lease_id).collect();
        there.sort_unstable();
        let limit = self.limits.detached_per_command_max;
        for id in there.iter().take(limit) {
            self.detach(Some(*id));
        }
        if there.len() > limit { Outcome::DetachedSome } else { Outcome::Done }
    }

    /// Truncates a force release to the limit of one command, without splitting a grant.
    pub(super) fn truncate_to_force_limit(&self, taken: &mut Vec<(Token, LeaseId)>) {
        let limit = self.limits.forced_per_command_max;
        let last = taken.get(limit - 1).map(|(token, _)| *token);
        taken.retain(|(token, _)| last.is_none_or(|last| *token <= last));
    }
}
