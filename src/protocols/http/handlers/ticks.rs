//! Translates the field `once` of an acquire.

use oarlock_client::wire::{self, ONCE_KEY};
use oarlock_core::command::{JobStart, LEVEL_OF_HOLDER_RULES, Mode};
use oarlock_core::named::AcquireExtended;
use oarlock_core::time::{MinHold, Period};
use oarlock_service::replicator::Replicator;

use crate::http::app::App;
use crate::http::wire::error::ApiError;

/// The start of a scheduled job that a request stands for.
///
/// Only exclusive locks record ticks, and only from feature level 7 on. For any other request this
/// returns `None`, and adds a minimum hold of nine tenths of the period instead.
pub(crate) fn job_start<R: Replicator>(
    app: &App<R>,
    with: &mut AcquireExtended,
    once: wire::Once,
) -> Result<Option<JobStart>, ApiError> {
    let period = Period::new(once.period_ms)?;
    // Clients send one millisecond to make a rejection final.
    if with.holder.is_some() || with.asked.request.wait.ms() > 1 {
        return Err(ApiError::bad_request(
            "`once` cannot be combined with `as`, or with a `wait_ms` above 1",
        ));
    }
    let is_plain = with.asked.request.claims.iter().all(|claim| claim.mode == Mode::Exclusive)
        && !with.asked.options.is_any
        && with.take_over.is_none();
    if is_plain && !app.service.is_below_level(LEVEL_OF_HOLDER_RULES) {
        return Ok(Some(JobStart { period, wall_ms: start_time(once, app.service.wall_ms()) }));
    }
    with.asked.options.min_hold.get_or_insert(MinHold::new(period.ms() / 10 * 9)?);
    let metadata = &mut with.asked.request.metadata;
    if let Ok(marked) = metadata.with(ONCE_KEY, "true") {
        *metadata = marked;
    }
    Ok(None)
}

/// When the job started. The scheduler fires by the client's clock, so that clock identifies the
/// tick even if it is a little off. One that is far off would block the ticks of other machines.
fn start_time(once: wire::Once, node_ms: u64) -> u64 {
    once.started_ms.filter(|ms| ms.abs_diff(node_ms) <= once.period_ms / 2).unwrap_or(node_ms)
}
