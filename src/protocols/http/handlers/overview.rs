//! `GET /v1/overview` counts locks and waiters, and lists the most urgent locks first.

use axum::response::Response;
use oarlock_client::wire;
use oarlock_core::limits::NAME_BYTES_MAX;
use oarlock_core::query::last_runs::Run;
use oarlock_core::query::overview::{Overview, OverviewParams, StateFilter};
use oarlock_core::query::overview_order::{SortColumn, SortOrder};
use oarlock_core::time::LeaseTime;
use oarlock_service::rpc::messages::RpcResponse;

use crate::http::request::ApiRequest;
use crate::http::wire::error::ApiError;
use crate::http::wire::translate;
use crate::net::http::{json_response, rfc3339};

/// Maximum `skip`. The node keeps the names of all skipped locks in memory during the scan.
pub(crate) const SKIP_MAX: u64 = 100_000;
/// Maximum number of search words. Each is matched against the strings of every holder and waiter.
const WORDS_MAX: usize = 8;

/// `GET /v1/overview` counts locks and waiters, and lists a page of the locks that match.
pub(crate) async fn get(request: ApiRequest) -> Result<Response, ApiError> {
    let names = ["prefix", "find", "state", "sort", "runs", "skip", "limit", "consistency"];
    let parameters = request.query(&names)?;
    let search = parameters.text("find").unwrap_or_default();
    if search.len() > NAME_BYTES_MAX || search.split_whitespace().count() > WORDS_MAX {
        let detail =
            format!("`find` must have at most {WORDS_MAX} words and {NAME_BYTES_MAX} bytes");
        return Err(ApiError::bad_request(detail));
    }

    let state = parameters.text("state").map(parse_state).transpose()?;
    let order = parameters.text("sort").map(parse_order).transpose()?.unwrap_or_default();
    // This filter and this order need the last run of each lock.
    let needs_runs = state == Some(StateFilter::Failed) || order.column == SortColumn::LastRun;
    let skip = parameters.number("skip", SKIP_MAX)?.unwrap_or(0);
    let params = OverviewParams {
        find: search.to_owned(),
        state,
        order,
        skip: usize::try_from(skip).unwrap_or(usize::MAX),
        limit: usize::try_from(parameters.limit()?).unwrap_or(usize::MAX),
        includes_runs: parameters.is_set("runs")? || needs_runs,
    };
    let prefix = parameters.prefix()?;

    let service = &request.app.service;
    let caller = request.app.caller();
    let staleness_ms = request.app.prepare_local_read(parameters.stale()?).await?;
    let RpcResponse { now, body: overview } = service.overview(caller, prefix, params).await?;
    // A caller that may inspect only part of the prefix is told which part it gets. The list is
    // empty for any other caller.
    let only = service.inspectable_names(caller, prefix)?.only;

    // Serializing a full page takes milliseconds, so it runs on the work pool.
    let respond = move || {
        let mut body = translate_overview(overview, now);
        body.only = only;
        body.staleness_ms = staleness_ms;
        json_response(&body)
    };
    // The overview is already computed, so a quota must not reject this last step. Without a
    // connection id, anonymous callers share one queue of the pool.
    let connection = None;
    Ok(service.work.start_over_quota(caller, connection).run_short(respond).await?)
}

fn translate_overview(overview: Overview, now: LeaseTime) -> wire::Overview {
    let mut body = wire::Overview {
        held: overview.counts.held_count,
        queues: overview.counts.queue_count,
        waiting: overview.counts.waiter_count,
        found: overview.counts.match_count,
        ..wire::Overview::default()
    };
    if let Some((since, lock, waiter)) = overview.counts.longest_waiter {
        let waiter = wire::Waiter { waiting_ms: now.ms_since(since), ..translate::waiter(&waiter) };
        body.longest = Some(wire::LongestWait::new(lock.to_string(), waiter));
    }

    for view in &overview.locks {
        let reopens_in_ms = translate::remaining(view.closed_until, now);
        let mut lock = wire::OverviewLock::new(translate::lock(view, now), reopens_in_ms);
        lock.lock.in_shortest_hold = overview.in_min_hold.contains(&view.name);
        lock.last_run = overview.last_runs.get(&view.name).map(translate_run);
        body.locks.push(lock);
    }
    body
}

fn translate_run(run: &Run) -> wire::LastRun {
    let result = run.result();
    let time = rfc3339(run.wall_ms());
    wire::LastRun::new(result.as_str(), result.is_failure(), time, translate::past_grant(&run.0))
}

fn parse_state(text: &str) -> Result<StateFilter, ApiError> {
    match text {
        "held" => Ok(StateFilter::Held),
        "waiting" => Ok(StateFilter::Waiting),
        "frozen" => Ok(StateFilter::Frozen),
        "delayed" => Ok(StateFilter::Delayed),
        "failed" => Ok(StateFilter::Failed),
        _ => Err(ApiError::bad_request(
            "`state` must be `held`, `waiting`, `frozen`, `delayed` or `failed`",
        )),
    }
}

fn parse_order(text: &str) -> Result<SortOrder, ApiError> {
    let column = match text.strip_prefix('-').unwrap_or(text) {
        "name" => SortColumn::Name,
        "age" => SortColumn::Age,
        "queue" => SortColumn::QueueLength,
        "last-run" => SortColumn::LastRun,
        _ => {
            return Err(ApiError::bad_request(
                "`sort` must be `name`, `age`, `queue` or `last-run`, after a `-` to reverse it",
            ));
        }
    };
    Ok(SortOrder { column, is_descending: text.starts_with('-') })
}
