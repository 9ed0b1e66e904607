//! Scheduled jobs: one start of each tick gets the lock.

use oarlock_core::command::JobStart;
use oarlock_core::ids::LockName;
use oarlock_core::outcome::{Contention, EndReason, Rejection, TickRun};

use super::lease::Lease;
use super::request::Request;
use super::{Charged, CommandResult, ReferenceModel};

const MINUTE_MS: u64 = 60_000;

/// Whether a start belongs to a later tick than the run that started at `last_ms`. Periods are
/// aligned to the Unix epoch.
fn is_new_tick(start: JobStart, last_ms: u64) -> bool {
    let period = start.period.ms();
    let is_later_period = start.wall_ms / period > last_ms / period;
    let is_punctual = start.wall_ms % period <= period / 10;

    let gap_min = if is_later_period && is_punctual {
        period / 10
    } else if is_later_period {
        period / 2
    } else if period >= 120 * MINUTE_MS {
        // Daylight saving time can move two ticks into one period.
        period - (65 * MINUTE_MS).clamp(period / 10, period / 2)
    } else {
        period - period / 10
    };
    start.wall_ms >= last_ms + gap_min
}

impl ReferenceModel {
    pub(crate) fn last_tick(&self, name: &LockName) -> Option<&TickRun> {
        Some(&self.lock(name).tick.as_ref()?.item)
    }

    /// Returns the locks of a request that store no tick yet.
    pub(super) fn locks_without_tick(&self, request: &Request) -> Vec<LockName> {
        let names = request.claims.iter().map(|claim| claim.name.clone());
        names.filter(|name| self.last_tick(name).is_none()).collect()
    }

    pub(super) fn start_job(&mut self, request: &Request, start: JobStart) -> CommandResult {
        if request.claims.is_empty() || !request.is_exclusive() || request.options.is_pool {
            return Err(Rejection::ClaimsInvalid);
        }
        if let Some(outcome) = self.respond_to_retry(request)? {
            return Ok(outcome);
        }
        self.check_tick_is_new(request, start)?;

        // A start never waits. Its wait only makes a rejection final for delayed copies.
        let result = self.acquire(&Request { job_start: None, wait_ms: 0, ..request.clone() });
        match &result {
            Ok(_) => self.record_ticks(request, start),
            Err(Rejection::LockHeld(_) | Rejection::Frozen(_)) if request.wait_ms > 0 => {
                self.record_without_lease(request, EndReason::WaitTimeout);
            }
            Err(_) => {}
        }
        result
    }

    fn check_tick_is_new(&self, request: &Request, start: JobStart) -> Result<(), Rejection> {
        for claim in &request.claims {
            if let Some(run) = self.last_tick(&claim.name)
                && !is_new_tick(start, run.started_wall_ms)
            {
                let run = Box::new(run.clone());
                return Err(Rejection::TickTaken { name: claim.name.clone(), run });
            }
        }

        let stored = self.locks.values().filter(|lock| lock.tick.is_some()).count();
        if stored + self.locks_without_tick(request).len() > self.limits.leases_max {
            return Err(Rejection::LeasesFull { limit: self.limits.leases_max as u64 });
        }
        Ok(())
    }

    fn record_ticks(&mut self, request: &Request, start: JobStart) {
        for claim in &request.claims {
            let run = TickRun {
                owner: request.owner.clone(),
                token: self.lease(claim.lease_id).held().token,
                started_wall_ms: start.wall_ms,
                granted_at: self.clock,
                kept_until: self.clock.plus_ms(start.period.ms()),
                end_reason: None,
            };

            // The account of the first tick keeps paying for the record.
            let tick = &mut self.lock_mut(&claim.name).tick;
            let account = tick.as_ref().and_then(|earlier| earlier.account);
            *tick = Some(Charged { item: run, account });
        }
    }

    /// Older clients implement a schedule with a minimum hold time and a wait of at most 1 ms. They
    /// are rejected as if the last tick had used that minimum too.
    pub(super) fn check_no_recent_tick(&self, request: &Request) -> Result<(), Rejection> {
        let Some(min_hold_ms) = request.options.min_hold_ms else { return Ok(()) };
        if request.wait_ms > 1 || request.holder.is_some() {
            return Ok(());
        }

        for claim in &request.claims {
            let name = &claim.name;
            let closed_until = self.last_tick(name).map(|run| run.granted_at.plus_ms(min_hold_ms));
            let is_available = self.grants_of(name).is_empty() && !self.is_closed(name);
            if is_available && closed_until > Some(self.clock) {
                let contention = Contention { closed_until, ..self.contention(name) };
                return Err(Rejection::LockHeld(Box::new(contention)));
            }
        }
        Ok(())
    }

    pub(super) fn record_end_of_tick(&mut self, ended: &Lease, how: EndReason) {
        if let Some(tick) = &mut self.lock_mut(&ended.name).tick
            && Some(tick.item.token) == ended.token()
        {
            tick.item.end_reason = Some(how);
        }
    }

    /// Removes the record of a tick, or extends it by a minute while its run lasts.
    pub(super) fn expire_tick(&mut self, name: &LockName) {
        let extended_until = self.clock.plus_ms(MINUTE_MS);
        let lock = self.lock_mut(name);
        match &mut lock.tick {
            Some(tick) if tick.item.end_reason.is_none() => tick.item.kept_until = extended_until,
            _ => lock.tick = None,
        }
        self.remove_if_idle(name);
    }
}
