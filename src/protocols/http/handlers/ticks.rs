//! Translates the field `once` of an acquire.

use oarlock_client::wire::{self, ONCE_KEY};
use oarlock_core::command::{Acquire, JobStart, LEVEL_OF_HOLDER_RULES, Mode};
use oarlock_core::time::{MinHold, Period};
use oarlock_service::replicator::Replicator;

use crate::http::app::App;
use crate::http::wire::error::ApiError;

/// Makes an acquire the start of a scheduled job, which runs only once per tick of its period.
///
/// Only exclusive locks record ticks, and only from feature level 7 on. Any other request gets a
/// minimum hold of nine tenths of the period instead. That keeps out other starts of the same tick,
/// and ends before the next one.
pub(crate) fn schedule<R: Replicator>(
    app: &App<R>,
    acquire: &mut Acquire,
    once: wire::Once,
) -> Result<(), ApiError> {
    let period = Period::new(once.period_ms)?;
    // A start that finds the lock taken is skipped. Clients send a wait of one millisecond only so
    // that the cluster records the rejection, and a delayed copy of the request cannot get the
    // lock.
    if acquire.holder().is_some() || acquire.wait.ms() > 1 {
        return Err(ApiError::bad_request(
            "`once` cannot be combined with `as`, or with a `wait_ms` above 1",
        ));
    }

    let can_record_tick = acquire.claims().iter().all(|claim| claim.mode == Mode::Exclusive)
        && !acquire.is_any()
        && acquire.take_over().is_none();
    if can_record_tick && !app.service.is_below_level(LEVEL_OF_HOLDER_RULES) {
        let wall_ms = start_time(once, app.service.wall_ms());
        acquire.extras_mut().job_start = Some(JobStart { period, wall_ms });
        return Ok(());
    }

    acquire.extras_mut().options.min_hold.get_or_insert(MinHold::new(period.ms() / 10 * 9)?);
    // Mark the lease as protected by a minimum hold instead of a tick, if the metadata has room.
    if let Ok(marked) = acquire.metadata.with(ONCE_KEY, "true") {
        acquire.metadata = marked;
    }
    Ok(())
}

/// When the job started. The scheduler fires by the client's clock, so that clock identifies the
/// tick even if it is a little off. One that is far off would block the ticks of other machines.
fn start_time(once: wire::Once, node_ms: u64) -> u64 {
    once.started_ms.filter(|ms| ms.abs_diff(node_ms) <= once.period_ms / 2).unwrap_or(node_ms)
}
