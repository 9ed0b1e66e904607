//! Error responses.
//!
//! Each is an `application/problem+json` document with a stable `type` for programs, an actionable
//! `detail` for users, and an `outcome` that reports whether the request may have taken effect.

mod rejection;

use axum::http::StatusCode;
use axum::http::header::{CONNECTION, HeaderValue, RETRY_AFTER, WWW_AUTHENTICATE};
use axum::response::{IntoResponse, Response};
use oarlock_client::stream::Why;
use oarlock_client::wire::{Fate, Freeze, Obstacle, Problem};
use oarlock_core::ids::ValidationError;
use oarlock_service::Service;
use oarlock_service::identity::workload::rejection::Recovery;
use oarlock_service::rpc::error::ServiceError;
use oarlock_text::escape::escape_line;

use super::problems::{self, ProblemKind};
use crate::net::http::{encode, typed_response};

/// An error response of the native API: a problem document and the headers to send with it.
///
/// The outcome is `not_done` unless [`ApiError::outcome_unknown`] is called. The contents are boxed
/// to keep the `Result`s of handlers small.
#[derive(Debug)]
pub(crate) struct ApiError(Box<ErrorParts>);

/// The contents of an HTTP API error response: the problem document, whether to send `Retry-After`,
/// and whether to close the connection.
#[derive(Debug)]
struct ErrorParts {
    problem: Problem,
    sends_retry_after: bool,
    closes_connection: bool,
}

/// Whether an error reports the cluster's feature level. Without it, a client of release 0.6.0 sends
/// an invalid request again in an older form, for example without its holder name.
fn needs_feature_level(problem: &Problem) -> bool {
    [problems::BAD_REQUEST.name, problems::NOT_UPGRADED.name].contains(&problem.kind.as_str())
}

impl ProblemKind {
    /// Creates an error of this kind. `detail` should tell the user what to do. It is escaped here,
    /// so it may quote the text of any client.
    pub(crate) fn error(self, detail: impl Into<String>) -> ApiError {
        let detail = escape_line(&detail.into());
        let mut problem = Problem::new(self.name, self.title, self.status, detail);

        // Without the field, a client of release 0.6.0 searches `detail` for phrases.
        if [problems::UNAUTHENTICATED, problems::JWT_UNDECIDED].contains(&self) {
            problem.auth_error = Some("other".to_owned());
        }
        ApiError(Box::new(ErrorParts {
            problem,
            sends_retry_after: self.is_temporary(),
            closes_connection: false,
        }))
    }
}

impl ApiError {
    pub(crate) fn bad_request(detail: impl Into<String>) -> Self {
        problems::BAD_REQUEST.error(detail)
    }

    pub(crate) fn not_found() -> Self {
        problems::NOT_FOUND.error("no such path; `GET /` lists all paths")
    }

    /// Creates the error for an exhausted limit. `resource` is a plural noun.
    pub(crate) fn full(kind: ProblemKind, resource: &str, limit: u64) -> Self {
        let detail = format!("the limit of {limit} {resource} has been reached; retry later");
        kind.error(detail).with(|problem| problem.limit = Some(limit))
    }

    pub(crate) fn status(&self) -> u16 {
        self.0.problem.status
    }

    /// Returns the problem document.
    pub(crate) fn problem(&self) -> &Problem {
        &self.0.problem
    }

    /// Converts the error to an obstacle in the response of a dry run.
    pub(crate) fn as_obstacle(&self) -> Obstacle {
        let (kind, detail) = self.kind_and_detail();
        Obstacle::new(kind, detail.to_owned())
    }

    /// Sets further fields of the problem document.
    pub(crate) fn with(mut self, set: impl FnOnce(&mut Problem)) -> Self {
        set(&mut self.0.problem);
        self
    }

    /// Replaces the `why` explanation with a more detailed one, also where `detail` quotes it.
    pub(crate) fn with_explanation(self, explanation: Why) -> Self {
        self.with(|problem| {
            if let Some(previous) = &problem.why {
                problem.detail = problem.detail.replacen(&previous.text, &explanation.text, 1);
            }
            problem.why = Some(Box::new(explanation));
        })
    }

    /// Adds the freezes that cover the lock.
    pub(crate) fn with_freezes(mut self, freezes: Vec<Freeze>) -> Self {
        self.0.problem.freezes = freezes;
        self
    }

    /// Adds the requested locks that are frozen or kept after a failure.
    pub(crate) fn with_frozen_or_kept(mut self, locks: Vec<String>) -> Self {
        self.0.problem.frozen_or_kept = locks;
        self
    }

    /// Adds the newer build that supersedes the request.
    pub(crate) fn with_newer_build(mut self, build: u64) -> Self {
        self.0.problem.newer_build = Some(build);
        self
    }

    /// Names the build that has replaced a queued request, if it is known.
    pub(crate) fn superseded_by(self, build: Option<u64>) -> Self {
        let Some(build) = build else { return self };
        self.with_reason(&format!("build {build}")).with_newer_build(build)
    }

    /// Appends a reason to `detail`.
    pub(crate) fn with_reason(self, reason: &str) -> Self {
        self.with(|problem| problem.detail = escape_line(&format!("{}: {reason}", problem.detail)))
    }

    /// Adds the operator's reason for a force release, as a field and to `detail`.
    pub(crate) fn with_force_reason(mut self, reason: &str) -> Self {
        self.0.problem.reason = Some(reason.to_owned());
        self.with_reason(reason)
    }

    /// Reports that the lock is unavailable because of a minimum hold time. The client can conclude
    /// that the last holder has completed its work.
    pub(crate) fn in_shortest_hold(mut self) -> Self {
        self.0.problem.in_shortest_hold = true;
        self
    }

    /// Reports that the node is not ready because it belongs to no running cluster yet.
    pub(crate) fn while_starting(mut self) -> Self {
        self.0.problem.starting = true;
        self
    }

    /// Adds the cluster's feature level, if this type of error has that field.
    pub(crate) fn with_feature_level(mut self, service: &Service) -> Self {
        if needs_feature_level(&self.0.problem) {
            self.0.problem.feature_level = Some(service.feature_level());
        }
        self
    }

    /// Marks a rejection as one that waiting lifts. `Retry-After` cannot serve as the marker,
    /// because it is sent with every 429.
    fn with_retry_after(mut self, retry_after_ms: Option<u64>) -> Self {
        self.0.problem.retry_after_ms = retry_after_ms;
        self
    }

    /// Tells the client how it can recover from the rejection of its JWT, if it can.
    fn with_recovery(mut self, recovery: Option<Recovery>) -> Self {
        let auth_error = match recovery {
            Some(Recovery::NewJwt) => Problem::JWT_EXPIRED,
            Some(Recovery::AwaitKey) => Problem::JWT_KEY_PENDING,
            None => return self,
        };
        self.0.problem.auth_error = Some(auth_error.to_owned());
        self
    }

    /// Returns the `type` and the `detail`.
    pub(crate) fn kind_and_detail(&self) -> (&str, &str) {
        let Problem { kind, detail, .. } = &self.0.problem;
        (kind, detail)
    }

    /// Closes the connection after this response, without reading the remaining input.
    pub(crate) fn and_close(mut self) -> Self {
        self.0.closes_connection = true;
        self
    }

    /// Reports that the request may have taken effect, or may still do so.
    pub(crate) fn outcome_unknown(self) -> Self {
        self.with(|problem| problem.outcome = Fate::Unknown)
    }
}

impl From<ServiceError> for ApiError {
    /// Maps a service error to its problem type.
    fn from(error: ServiceError) -> Self {
        let detail = error.to_string();
        let recovery = Recovery::of(&error);
        match error {
            // `Unverified` means that no leader was reachable to look up an unknown credential.
            ServiceError::NoLeader | ServiceError::NotLeader(_) | ServiceError::Unverified => {
                problems::NO_LEADER.error(detail)
            }
            ServiceError::JwtUndecided(_) => {
                problems::JWT_UNDECIDED.error(detail).with_recovery(recovery)
            }
            ServiceError::Overloaded(_) => problems::OVERLOADED.error(detail),
            ServiceError::ShuttingDown => problems::SHUTTING_DOWN.error(detail).and_close(),
            // The node shut down during the request, which may still be queued.
            ServiceError::Leaving => {
                problems::SHUTTING_DOWN.error(detail).and_close().outcome_unknown()
            }
            ServiceError::Unauthenticated(_) => {
                problems::UNAUTHENTICATED.error(detail).with_recovery(recovery)
            }
            // The credential ended during the request, which may still be queued.
            ServiceError::Revoked => problems::UNAUTHENTICATED.error(detail).outcome_unknown(),
            ServiceError::Forbidden(_) => problems::FORBIDDEN.error(detail),
            ServiceError::OverQuota { limit, .. } => problems::QUOTA_EXCEEDED
                .error(detail)
                .with(|problem| problem.limit = Some(limit.into()))
                .with_retry_after(error.retry_after_ms()),
            ServiceError::NotUpgraded => problems::NOT_UPGRADED.error(detail),
            ServiceError::Unknown(_) => {
                let advice = "retry with the same request ID, or check the current state";
                problems::UNKNOWN_OUTCOME.error(format!("{detail}; {advice}")).outcome_unknown()
            }
        }
    }
}

impl IntoResponse for ApiError {
    /// Encodes the error as `application/problem+json`, with the headers that it implies.
    fn into_response(self) -> Response {
        let ErrorParts { problem, sends_retry_after, closes_connection } = *self.0;
        let status =
            StatusCode::from_u16(problem.status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        let mut response = typed_response(status, "application/problem+json", encode(&problem));

        let headers = response.headers_mut();
        if sends_retry_after {
            headers.insert(RETRY_AFTER, HeaderValue::from_static("1"));
        }
        if status == StatusCode::UNAUTHORIZED {
            headers.insert(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
        }
        if closes_connection {
            headers.insert(CONNECTION, HeaderValue::from_static("close"));
        }

        // `add_feature_level` completes the document, because the service is not available here.
        if needs_feature_level(&problem) {
            response.extensions_mut().insert(problem);
        }
        response
    }
}

/// Does the work of [`ApiError::with_feature_level`] for the response of an axum handler.
///
/// axum converts a handler's error without access to the service. The conversion therefore attaches
/// the problem document to the response, and this function encodes it again.
pub(crate) fn add_feature_level(service: &Service, response: &mut Response) {
    let Some(mut problem) = response.extensions_mut().remove::<Problem>() else { return };
    problem.feature_level = Some(service.feature_level());
    *response.body_mut() = encode(&problem).into();
}

impl From<ValidationError> for ApiError {
    fn from(invalid: ValidationError) -> Self {
        Self::bad_request(invalid.0)
    }
}

/// The error for a response whose variant does not match the request. The leader either runs
/// another version or has a bug, so the outcome is unknown.
pub(crate) fn unexpected() -> ApiError {
    ServiceError::unknown("the leader's response does not match the request").into()
}
