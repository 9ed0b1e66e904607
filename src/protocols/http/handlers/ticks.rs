//! Translates the field `once` of an acquire, and explains why such a start was rejected.

use oarlock_client::wire::{self, ONCE_KEY};
use oarlock_core::command::{Acquire, JobStart, LEVEL_OF_HOLDER_RULES, Mode};
use oarlock_core::ids::LockName;
use oarlock_core::outcome::{Contention, EndReason, TickRun};
use oarlock_core::time::{LeaseTime, MinHold, Period};

use crate::http::app::App;
use crate::http::wire::contention;
use crate::http::wire::error::ApiError;

/// Makes an acquire the start of a scheduled job, which several machines start and only one runs in
/// each period (a tick).
///
/// Only exclusive locks record ticks, and only from feature level 7 on. Any other request gets a
/// minimum hold of nine tenths of the period instead. That keeps out other starts of the same tick,
/// and ends before the next one.
pub(crate) fn schedule(app: &App, acquire: &mut Acquire, once: wire::Once) -> Result<(), ApiError> {
    let period = Period::new(once.period_ms)?;
    // The state machine has separate rules for scheduled jobs and for named holders (`as`), and
    // cannot apply both to one request. A start also never waits: if the lock is taken, the start
    // is skipped. Clients send a wait of one millisecond only so that the cluster records the
    // rejection, and a delayed copy of the request cannot get the lock.
    if acquire.holder().is_some() || acquire.wait.ms() > 1 {
        return Err(ApiError::bad_request(
            "`once` cannot be combined with `as`, or with a `wait_ms` above 1",
        ));
    }

    let can_record_tick = acquire.claims().iter().all(|claim| claim.mode == Mode::Exclusive)
        && !acquire.is_any()
        && acquire.take_over().is_none();
    // Unlike `is_at_level`, this leaves the decision to the leader if this node has applied nothing
    // yet.
    if can_record_tick && !app.service.is_below_level(LEVEL_OF_HOLDER_RULES) {
        let wall_ms = start_time(once, app.service.wall_ms());
        acquire.extras_mut().job_start = Some(JobStart { period, wall_ms });
        return Ok(());
    }

    acquire.extras_mut().options.min_hold.get_or_insert(MinHold::new(cooldown_ms(period))?);
    if let Ok(marked) = acquire.metadata.with(ONCE_KEY, "true") {
        acquire.metadata = marked;
    }
    Ok(())
}

/// The minimum hold time that replaces a tick. Clients of earlier releases send the same.
fn cooldown_ms(period: Period) -> u64 {
    period.ms() / 10 * 9
}

/// When the job started. The scheduler fires by the client's clock, so that clock identifies the
/// tick even if it is a little off. One that is far off would block the ticks of other machines.
fn start_time(once: wire::Once, node_ms: u64) -> u64 {
    match once.started_ms {
        Some(client_ms) if client_ms.abs_diff(node_ms) <= once.period_ms / 2 => client_ms,
        Some(_) | None => node_ms,
    }
}

/// The job of a start that records a tick.
pub(crate) struct ScheduledJob {
    /// The first lock, which names the job. Other jobs may share the remaining locks.
    name: LockName,
    period: Period,
}

impl ScheduledJob {
    pub(crate) fn of(acquire: &Acquire) -> Option<Self> {
        let period = acquire.job_start()?.period;
        Some(Self { name: acquire.claims().first()?.name.clone(), period })
    }

    /// Adds to a `lock-held` error whether another run of this job is the cause. The client then
    /// skips its start and reports success, so nothing else may be taken for such a run.
    pub(crate) async fn explain_held(
        &self,
        app: &App,
        error: ApiError,
        contention: &Contention,
        is_in_min_hold: bool,
        now: LeaseTime,
    ) -> ApiError {
        if let Some(run) = app.service.last_tick(&self.name)
            && run.end_reason.is_none()
        {
            return error.with_tick(&run);
        }

        if contention.name != self.name || contention.holders.iter().any(contention::is_kept) {
            return error;
        }

        // Clients of earlier releases record no tick, and set a minimum hold time of 90 % of the
        // period instead, the cooldown. It either closes the lock after the run, or belongs to a
        // run that still holds the lock. `is_in_min_hold` is true for any client's minimum hold, so
        // the cooldown checks must confirm, by a marker or by its length, that a run set it.
        let is_run = match contention.closed_until {
            Some(until) => is_in_min_hold && self.is_in_cooldown(app, until.ms_since(now)).await,
            None => {
                app.service.running_min_hold_ms(&self.name).is_some_and(|ms| self.is_cooldown(ms))
            }
        };
        if is_run { error.in_shortest_hold() } else { error }
    }

    /// Whether the minimum hold time that closes the lock for `remaining_ms` more is that of a run.
    async fn is_in_cooldown(&self, app: &App, remaining_ms: u64) -> bool {
        let Some(grant) = app.service.latest_grant(&self.name).await else { return false };
        let run = app.service.last_tick(&self.name);
        let is_marked = grant.metadata.get(ONCE_KEY).is_some();
        if is_marked || run.is_some_and(|run| run.token == grant.token) {
            return true;
        }

        // Earlier releases leave no mark, so only the length of the minimum hold time remains.
        let elapsed_ms = app.service.wall_ms().saturating_sub(grant.granted_wall_ms);
        self.is_cooldown(elapsed_ms.saturating_add(remaining_ms))
    }

    /// Whether a minimum hold time is that of a run by an earlier release. Only its length tells it
    /// from that of a manual run. The tolerance is for the clocks of different nodes.
    fn is_cooldown(&self, min_hold_ms: u64) -> bool {
        min_hold_ms.abs_diff(cooldown_ms(self.period)) <= self.period.ms() / 20
    }
}

/// Adds to the error for a taken tick that its run has kept the lock, if it still does.
pub(crate) async fn explain_taken_tick(
    app: &App,
    error: ApiError,
    name: &LockName,
    run: &TickRun,
) -> ApiError {
    // A tick records a kept lock as a hand-over.
    if run.end_reason != Some(EndReason::HandedOver) {
        return error;
    }

    let Some(local) = app.local_lock(name).await else { return error };
    if local.body.holders.iter().any(contention::is_kept) {
        return error.with_reason(&format!("it is {}", contention::describe_kept(name)));
    }
    error
}
