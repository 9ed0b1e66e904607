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
    needed: usize,
}

impl ModelState {
    /// Whether both states have the same holders, last token and value.
    ///
    /// A step that changes none of these gains nothing by taking effect later, so the search does
    /// not retry it. That includes a renewal, because its holder cannot expire before the renewal
    /// has taken effect.
    pub(super) fn is_equivalent(&self, other: &Self) -> bool {
        let grants = |state: &Self| state.holders.iter().map(|it| it.grant).collect::<Vec<_>>();
        grants(self) == grants(other)
            && self.last_token == other.last_token
            && self.value == other.value
    }

    /// Applies a step and returns the new state, or `None` if the step is not possible here.
    pub(super) fn after(&self, timed: &TimedStep, history: &LockHistory<'_>) -> Option<Self> {
        let mut after = self.clone();
        after.clock = after.clock.max(timed.called_at);
        let possible = match &timed.step {
            Step::Grant { grant } => after.grant(*grant, history),
            Step::Hold { grant, lives_until } => after.hold(*grant, *lives_until),
            Step::End { grant, is_first } => after.end(*grant, *is_first),
            Step::Gone { grant } => after.leave(history, |holder| holder.grant == *grant),
            Step::See { holders, complete } => after.see(holders, *complete, history),
            Step::Set { grant, value, needed } => after.set(*grant, *value, *needed),
            Step::Get { value } => after.value == *value,
        };
        let is_in_time = timed.returned_at.is_none_or(|returned_at| after.clock <= returned_at);
        (possible && is_in_time).then_some(after)
    }

    fn grant(&mut self, grant: usize, history: &LockHistory<'_>) -> bool {
        let requested = &history.grants[grant];
        if requested.token <= self.last_token {
            return false;
        }
        // Remove the holders that may have expired by now and that no later step requires. While
        // the grant still conflicts, advance the clock to the next possible expiry.
        let clock = self.clock;
        let may_leave = |holder: &Holder| {
            (holder.needed == 0).then(|| history.earliest_end(holder.grant, holder.expires_from))
        };
        self.holders.retain(|holder| may_leave(holder).is_none_or(|from| from > clock));
        let modes = |holders: &[Holder]| -> Vec<_> {
            holders.iter().map(|holder| history.grants[holder.grant].mode).collect()
        };
        while !is_compatible(requested.mode, modes(&self.holders).into_iter()) {
            let leaving = self.holders.iter().enumerate();
            let leaving = leaving.filter_map(|(at, holder)| Some((may_leave(holder)?, at)));
            let Some((from, at)) = leaving.min() else { return false };
            self.clock = self.clock.max(from);
            self.holders.remove(at);
        }
        self.last_token = requested.token;
        let holder =
            Holder { grant, expires_from: requested.initial_expiry, needed: history.needed[grant] };
        let at = self.holders.partition_point(|other| other.grant < grant);
        self.holders.insert(at, holder);
        true
    }

    fn hold(&mut self, grant: usize, lives_until: Option<Duration>) -> bool {
        let Some(holder) = self.needs(grant) else { return false };
        holder.expires_from = holder.expires_from.max(lives_until.unwrap_or_default());
        true
    }

    fn end(&mut self, grant: usize, is_first: bool) -> bool {
        if is_first && self.needs(grant).is_none() {
            return false;
        }
        self.holders.retain(|holder| holder.grant != grant);
        true
    }

    fn see(&mut self, seen: &[usize], complete: bool, history: &LockHistory<'_>) -> bool {
        seen.iter().all(|grant| self.needs(*grant).is_some())
            && (!complete || self.leave(history, |holder| !seen.contains(&holder.grant)))
    }

    fn set(&mut self, grant: usize, value: u64, needed: bool) -> bool {
        let holds = if needed {
            self.needs(grant).is_some()
        } else {
            self.holders.iter().any(|holder| holder.grant == grant)
        };
        self.value = Some(value);
        holds
    }

    /// Finds the holder that a step requires, and decrements its `needed` count.
    fn needs(&mut self, grant: usize) -> Option<&mut Holder> {
        let holder = self.holders.iter_mut().find(|holder| holder.grant == grant)?;
        holder.needed = holder.needed.saturating_sub(1);
        Some(holder)
    }

    /// Expires the matching holders and advances the clock accordingly. Returns false if a later
    /// step still requires one of them.
    fn leave(&mut self, history: &LockHistory<'_>, is_leaving: impl Fn(&Holder) -> bool) -> bool {
        let mut clock = self.clock;
        let mut needed = false;
        self.holders.retain(|holder| {
            if !is_leaving(holder) {
                return true;
            }
            needed |= holder.needed > 0;
            clock = clock.max(history.earliest_end(holder.grant, holder.expires_from));
            false
        });
        self.clock = clock;
        !needed
    }
}
