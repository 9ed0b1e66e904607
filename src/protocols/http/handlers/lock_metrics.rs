//! `GET /v1/metrics` serves Prometheus metrics for each lock under a prefix.

use axum::http::StatusCode;
use axum::response::Response;
use oarlock_observe::lock_metrics;

use super::node::METRICS_TEXT;
use crate::http::request::ApiRequest;
use crate::http::wire::error::ApiError;
use crate::net::http::typed_response;

pub(crate) async fn get(request: ApiRequest) -> Result<Response, ApiError> {
    let parameters = request.query(&["prefix"])?;
    let app = &request.app;
    let summaries = app.service.lock_summaries(&app.request, parameters.prefix()?).await?;

    // Rendering thousands of series takes milliseconds, so it runs on the work pool. The summaries
    // are already computed, so a quota must not reject this last step.
    let work = app.service.work.start_over_quota(app.caller(), None);
    let text = work.run_short(move || lock_metrics::render(summaries)).await?;
    Ok(typed_response(StatusCode::OK, METRICS_TEXT, text))
}
