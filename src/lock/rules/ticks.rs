//! Ticks: several machines start a job on one schedule, and one of them runs each tick.
//!
//! A cooldown cannot do this. After a late start it is still running when the next tick is due, and
//! it stands still with the lease clock during an outage. A lock therefore remembers when its last
//! run started by the scheduler's wall clock, and [`JobStart::tick_after`] compares the two times.
//! The lock itself is not closed between runs, so a request without a schedule can rerun a failed
//! job, and does not affect the next tick.
//!
//! Each run takes the tick of one period, and no tick is taken twice. That is the period of its
//! start, or the next one if the start is early. N periods therefore have at most N + 1 runs. Two
//! starts that are less than 10 % of the period apart never both run, and a start at least one period
//! after the last run is always a new tick. A late start can take the next tick: if an hourly job is
//! scheduled at :55, then starts at :55 and :02 both run, and the start at the next :55 is skipped.
//!
//! The record lasts for one period of lease time, for two after an early start, or while the run
//! lasts. That bounds the damage of a wrong clock.
//!
//! Whether a start is early depends only on the time since the last run. A condition on its offset
//! in the period would cancel a punctual tick when daylight saving time moves the schedule forward.
//!
//! Only the first lock of a request stores the tick, because different jobs may share the others.
//! One job would otherwise take the other's tick, which would never run and still report success.

use alloc::boxed::Box;
use alloc::vec::Vec;
use core::cmp::Ordering;

use crate::machine::{ApplyContext, Machine};
use crate::must_exist::MustExist;
use crate::rules::acquire_request::FingerprintedAcquire;
use crate::state::lock_table::Lock;
use crate::state::tables::LeaseEntry;
use crate::types::command::{Acquire, Claim, JobStart, Mode};
use crate::types::ids::LockName;
use crate::types::limits::count;
use crate::types::outcome::{CommandResult, Contention, EndReason, Rejection, TickRun};
use crate::types::time::Wait;

/// The shortest period for which the hour that daylight saving time skips is not a tick of its own.
const CLOCK_CHANGE_PERIOD_MS_MIN: u64 = 2 * 3_600_000;
/// That hour, and five minutes for a late start before it.
const CLOCK_CHANGE_MS: u64 = 65 * 60_000;

/// By how much the record of a run is extended each time that it would expire while the run lasts.
const RUNNING_RETENTION_MS: u64 = 60_000;

/// The tick that a start of a scheduled job takes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Tick {
    /// That of the period in which the start lies.
    OfOwnPeriod,
    /// That of the next period, because the start is slightly early for it.
    OfNextPeriod,
}

impl JobStart {
    /// Returns the tick that this start takes, or `None` if it has already run. The last run started
    /// at `last_ms`, and took `last_tick`.
    ///
    /// Periods are aligned to the Unix epoch, as most schedules are.
    fn tick_after(self, last_ms: u64, last_tick: Tick) -> Option<Tick> {
        // A start before the last run comes from a scheduler whose clock is behind.
        let gap_ms = self.wall_ms.checked_sub(last_ms)?;

        let period_ms = self.period.ms();
        let offset_ms = self.wall_ms.checked_rem(period_ms)?;
        let own_period = self.wall_ms.checked_div(period_ms)?;
        let taken_period = last_ms
            .checked_div(period_ms)?
            .saturating_add(u64::from(last_tick == Tick::OfNextPeriod));

        match own_period.cmp(&taken_period) {
            // The last run was early and took the tick of the next period, so this one has passed.
            Ordering::Less => None,
            // The tick of this period has run. The start is early for the next one if it comes almost
            // a whole period after the last run.
            Ordering::Equal => (gap_ms >= self.almost_period_ms()).then_some(Tick::OfNextPeriod),
            // The start and the last run could both belong to one tick near the boundary. If the
            // start is punctual, that run was more likely a late start of the previous tick.
            Ordering::Greater => {
                let is_punctual = offset_ms <= self.tolerance_ms();
                let gap_min_ms = if is_punctual { self.tolerance_ms() } else { period_ms / 2 };
                (gap_ms >= gap_min_ms).then_some(Tick::OfOwnPeriod)
            }
        }
    }

    /// Returns by how much a punctual start may be off.
    fn tolerance_ms(self) -> u64 {
        self.period.ms() / 10
    }

    /// Returns the shortest time between two punctual ticks.
    fn almost_period_ms(self) -> u64 {
        // When daylight saving time begins, two ticks in local time are an hour closer than the
        // period. A short period gets no such allowance, because that hour is a tick of its own.
        let period_ms = self.period.ms();
        let has_clock_change = period_ms >= CLOCK_CHANGE_PERIOD_MS_MIN;
        let skipped_ms = if has_clock_change { CLOCK_CHANGE_MS.min(period_ms / 2) } else { 0 };
        period_ms.saturating_sub(self.tolerance_ms().max(skipped_ms))
    }
}

impl Machine {
    /// Grants the locks to a start whose tick has not run, and records the run.
    pub(crate) fn acquire_once(
        &mut self,
        request: &FingerprintedAcquire<'_>,
        start: JobStart,
        ctx: &mut ApplyContext,
    ) -> CommandResult {
        let claims = request.claims();
        let Some(first) = claims.first() else { return Err(Rejection::ClaimsInvalid) };
        // A lock records one run for each tick, so the run must hold all its locks, and alone.
        if request.is_any() || claims.iter().any(|claim| claim.mode != Mode::Exclusive) {
            return Err(Rejection::ClaimsInvalid);
        }

        // A retry of the start that took the tick must get its grant, and not `TickTaken`.
        if let Some(outcome) =
            self.resolve_duplicate(request.request_id, first.lease_id, request.fingerprint, ctx)?
        {
            return Ok(outcome);
        }

        let mut ticks = Vec::new();
        for claim in self.job_claims(request) {
            ticks.push((claim, self.free_tick(&claim.name, start)?));
        }

        // Ticks outlive their leases, so without a limit they could grow the state without bound.
        // They are counted separately, but reuse the limit of leases and its rejection.
        let limit = self.limits().leases_max;
        if self.tick_count().saturating_add(self.new_ticks(request)) > limit {
            return Err(Rejection::LeasesFull { limit: count(limit) });
        }

        let without_wait = Acquire { wait: Wait::NONE, ..Acquire::clone(request) };
        let result = self.acquire(&request.modified(&without_wait), ctx);
        match &result {
            Ok(_) => {
                for (claim, tick) in ticks {
                    self.start_tick(claim, start, tick);
                }
            }
            // A start never waits, but as for any acquire that asks to wait, its rejection is
            // recorded. A delayed copy then cannot take the lock, and the tick, without its client.
            Err(Rejection::LockHeld(_) | Rejection::Frozen(_)) if request.wait > Wait::NONE => {
                self.record_without_lease(request, first, EndReason::WaitTimeout);
            }
            Err(_) => {}
        }
        result
    }

    /// Returns the run of the lock's last tick, while the lock still stores it.
    pub fn last_tick(&self, name: &LockName) -> Option<&TickRun> {
        self.locks().get(name)?.extras().tick.as_deref()
    }

    /// Rejects a start whose tick another start has taken.
    pub fn tick_is_new(&self, name: &LockName, start: JobStart) -> Result<(), Rejection> {
        self.free_tick(name, start).map(|_| ())
    }

    /// Returns the tick that a start takes on a lock, unless another start has taken it.
    fn free_tick(&self, name: &LockName, start: JobStart) -> Result<Tick, Rejection> {
        let extras = self.locks().get(name).unwrap_or(Lock::free()).extras();
        let Some(run) = &extras.tick else { return Ok(Tick::OfOwnPeriod) };

        let last_tick = if extras.is_tick_early { Tick::OfNextPeriod } else { Tick::OfOwnPeriod };
        start
            .tick_after(run.started_wall_ms, last_tick)
            .ok_or_else(|| Rejection::TickTaken { name: name.clone(), run: run.clone() })
    }

    /// Returns the claims whose locks store the tick of a scheduled job. That is only the first,
    /// because different jobs may share the others. Older feature levels use all of them.
    fn job_claims<'a>(&self, request: &'a Acquire) -> &'a [Claim] {
        match request.claims() {
            [first, ..] if self.rules().names_job_by_first_lock() => core::slice::from_ref(first),
            claims => claims,
        }
    }

    /// Returns the number of locks on which the request would store a tick for the first time.
    pub(crate) fn new_ticks(&self, request: &Acquire) -> usize {
        if request.job_start().is_none() {
            return 0;
        }
        self.job_claims(request)
            .iter()
            .filter(|claim| self.last_tick(&claim.name).is_none())
            .count()
    }

    /// Below level 10, rejects a request with a minimum hold time as if the last run had used that
    /// minimum too. Early clients implemented a schedule in that way.
    pub(crate) fn check_no_recent_tick(&self, request: &Acquire) -> Result<(), Rejection> {
        let Some(min_hold) = request.options().and_then(|options| options.min_hold) else {
            return Ok(());
        };
        // Such a client neither waits nor uses a named holder.
        let has_other_purpose = request.wait.ms() > 1 || request.holder().is_some();
        if has_other_purpose || !self.rules().takes_ticks_for_min_holds() {
            return Ok(());
        }

        for claim in request.claims() {
            let known_slot = None;
            let lock = self.lock_of(claim, known_slot);
            let Some(run) = &lock.extras().tick else { continue };

            // A lock that is held, or closed by a lock-delay or a minimum hold, gets the ordinary
            // rejection.
            let is_available = lock.holders.is_empty() && lock.extras().closed_until.is_none();
            let min_hold_end = run.granted_at.plus_ms(min_hold.ms());
            if is_available && min_hold_end > self.now() {
                let closed_until = Some(min_hold_end);
                let contention = Contention { closed_until, ..self.contention(&claim.name, lock) };
                return Err(Rejection::LockHeld(Box::new(contention)));
            }
        }
        Ok(())
    }

    /// Whether a rejection of the request is that of [`Self::check_no_recent_tick`].
    pub(crate) fn is_rejected_for_recent_tick(
        &self,
        request: &Acquire,
        rejection: &Rejection,
    ) -> bool {
        self.check_no_recent_tick(request).is_err_and(|for_tick| for_tick == *rejection)
    }

    /// Records the grant of a claim as the run of its lock's tick. The record rejects other
    /// machines that start the same job for that tick.
    fn start_tick(&mut self, claim: &Claim, start: JobStart, tick: Tick) {
        // A start never waits, so an accepted one holds its locks.
        let Some(lease) = self.live_lease(claim.lease_id) else { return };
        let Some(token) = lease.token().must_exist() else { return };

        // A slightly early start takes the tick of the next period, so its record has to outlast
        // that period too. Older feature levels do not record that a start was early.
        let is_early = tick == Tick::OfNextPeriod && self.rules().counts_early_ticks();
        let retention_ms = start.period.ms().saturating_mul(if is_early { 2 } else { 1 });

        let run = TickRun {
            owner: lease.owner.clone(),
            token,
            started_wall_ms: start.wall_ms,
            granted_at: self.now(),
            retained_until: self.now().plus_ms(retention_ms),
            end_reason: None,
        };
        let lock_slot = lease.lock;
        self.store_tick(lock_slot, &claim.name, Box::new(run));
        self.set_tick_early(lock_slot, &claim.name, is_early);
    }

    /// Records how a grant ended, if it was the run of the last tick.
    pub(crate) fn end_tick(&mut self, ended: &LeaseEntry, end_reason: EndReason) {
        let Some(lock) = self.locks().at(ended.lock).must_exist() else { return };
        let Some(run) = &lock.extras().tick else { return };

        // A run whose lock was kept has ended before its grant.
        if Some(run.token) == ended.token() && run.end_reason.is_none() {
            self.update_tick(ended.lock, &ended.name, |run| run.end_reason = Some(end_reason));
        }
    }

    /// Removes the lock's last tick, unless that run still holds the lock: later starts must be
    /// told that the previous tick is what blocks them.
    pub(crate) fn expire_tick(&mut self, name: &LockName) {
        let Some(lock_slot) = self.locks().find(name).must_exist() else { return };
        let Some(lock) = self.locks().at(lock_slot).must_exist() else { return };

        let is_running = lock.extras().tick.as_ref().is_some_and(|run| run.end_reason.is_none());
        if is_running {
            let retained_until = self.now().plus_ms(RUNNING_RETENTION_MS);
            self.update_tick(lock_slot, name, |run| run.retained_until = retained_until);
        } else {
            self.remove_tick(lock_slot, name);
            self.remove_if_idle(lock_slot, name);
        }
    }
}
