//! Translates the field `once` of an acquire, and explains why such a start was rejected.

use oarlock_client::wire::{self, ONCE_KEY};
use oarlock_core::command::{Acquire, JobStart, Mode};
use oarlock_core::ids::LockName;
use oarlock_core::outcome::{Contention, EndReason, TickRun};
use oarlock_core::time::{MinHold, Period};

use crate::http::app::App;
use crate::http::wire::contention;
use crate::http::wire::error::ApiError;

/// Makes an acquire the start of a scheduled job, which several machines start and only one runs in
/// each period (a tick).
///
/// Only exclusive locks record ticks. Any other request gets a minimum hold of nine tenths of the
/// period instead. That keeps out other starts of the same tick, and ends before the next one.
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
    if can_record_tick {
        let wall_ms = start_time(once, app.service.wall_ms());
        acquire.extras_mut().job_start = Some(JobStart { period, wall_ms });
        return Ok(());
    }

    acquire.extras_mut().options.min_hold.get_or_insert(MinHold::new(period.ms() / 10 * 9)?);
    if let Ok(marked) = acquire.metadata.with(ONCE_KEY, "true") {
        acquire.metadata = marked;
    }
    Ok(())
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
}

impl ScheduledJob {
    pub(crate) fn of(acquire: &Acquire) -> Option<Self> {
        acquire.job_start()?;
        Some(Self { name: acquire.claims().first()?.name.clone() })
    }

    /// Adds to a `lock-held` error whether another run of this job is the cause. The client then
    /// skips its start and reports success, so nothing else may be taken for such a run.
    pub(crate) async fn explain_held(
        &self,
        app: &App,
        error: ApiError,
        contention: &Contention,
        is_in_min_hold: bool,
    ) -> ApiError {
        if let Some(run) = app.service.last_tick(&self.name)
            && run.end_reason.is_none()
        {
            return error.with_tick(&run);
        }

        if contention.name != self.name || contention.holders.iter().any(contention::is_kept) {
            return error;
        }

        // `is_in_min_hold` is true for any client's minimum hold, so it must be that of a run.
        if is_in_min_hold && self.was_last_held_by_run(app).await {
            return error.in_shortest_hold();
        }
        error
    }

    async fn was_last_held_by_run(&self, app: &App) -> bool {
        let Some(grant) = app.service.latest_grant(&self.name).await else { return false };
        let has_tick =
            app.service.last_tick(&self.name).is_some_and(|run| run.token == grant.token);
        has_tick || grant.metadata.get(ONCE_KEY).is_some()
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
