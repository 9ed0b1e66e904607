//! Error responses.
//!
//! Each is an `application/problem+json` document with a stable `type` for programs, an actionable
//! `detail` for users, and an `outcome` that reports whether the request may have taken effect.

mod rejection;

use axum::http::StatusCode;
use axum::http::header::{CONNECTION, HeaderValue, RETRY_AFTER, WWW_AUTHENTICATE};
use axum::response::{IntoResponse, Response};
use oarlock_client::stream::Why;
use oarlock_client::wire::{Fate, Freeze, Obstacle, Problem, ProblemExtensions};
use oarlock_core::ids::Invalid;
use oarlock_service::error::ServiceError;
use serde::Serialize;

use super::problems::{self, ProblemKind};
use crate::net::http::{encode, typed_response};

/// An error response of the native API: a problem document and the headers to send with it.
///
/// The outcome is `not_done` unless [`ApiError::outcome_unknown`] is called. The contents are boxed
/// to keep the `Result`s of handlers small.
#[derive(Debug)]
pub(crate) struct Refusal(Box<Parts>);

#[derive(Debug)]
struct Parts {
    problem: Body,
    retry_after: bool,
    closes: bool,
}

/// The body of an error response.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[cfg_attr(test, schemars(rename = "Problem"))]
pub(crate) struct Body {
    #[serde(flatten)]
    problem: Problem,
    #[serde(flatten)]
    extensions: ProblemExtensions,
}

impl ProblemKind {
    /// Creates an error of this kind. `detail` should tell the user what to do.
    pub(crate) fn refuse(self, detail: impl Into<String>) -> Refusal {
        let problem = Problem::new(self.name, self.title, self.status, detail.into());
        let body = Body { problem, extensions: ProblemExtensions::default() };
        Refusal(Box::new(Parts { problem: body, retry_after: self.is_temporary(), closes: false }))
    }
}

impl Refusal {
    pub(crate) fn bad_request(detail: impl Into<String>) -> Self {
        problems::BAD_REQUEST.refuse(detail)
    }

    pub(crate) fn not_found() -> Self {
        problems::NOT_FOUND.refuse("the API does not have this path; `GET /` lists all paths")
    }

    /// Creates the error for an exhausted limit. `what` is the limited resource, in the plural.
    pub(crate) fn full(kind: ProblemKind, what: &str, limit: u64) -> Self {
        let detail = format!("the limit of {limit} {what} is reached; try again later");
        kind.refuse(detail).with(|problem| problem.limit = Some(limit))
    }

    pub(crate) fn status(&self) -> u16 {
        self.0.problem.problem.status
    }

    /// Returns the problem document.
    pub(crate) fn problem(&self) -> &Body {
        &self.0.problem
    }

    /// Converts the error to an obstacle in the response of a dry run.
    pub(crate) fn as_obstacle(&self) -> Obstacle {
        let (kind, detail) = self.words();
        Obstacle::new(kind, detail.to_owned())
    }

    /// Sets further fields of the problem document.
    pub(crate) fn with(mut self, set: impl FnOnce(&mut Problem)) -> Self {
        set(&mut self.0.problem.problem);
        self
    }

    /// Replaces the `why` explanation with a more detailed one, also where `detail` quotes it.
    pub(crate) fn because(self, why: Why) -> Self {
        self.with(|problem| {
            if let Some(before) = &problem.why {
                problem.detail = problem.detail.replacen(&before.text, &why.text, 1);
            }
            problem.why = Some(Box::new(why));
        })
    }

    /// Adds the freezes that cover the lock.
    pub(crate) fn under(mut self, freezes: Vec<Freeze>) -> Self {
        self.0.problem.extensions.freezes = freezes;
        self
    }

    /// Adds the newer build that supersedes the request.
    pub(crate) fn behind(mut self, build: u64) -> Self {
        self.0.problem.extensions.newer_build = Some(build);
        self
    }

    /// Appends a reason to `detail`.
    pub(crate) fn and(self, reason: &str) -> Self {
        self.with(|problem| problem.detail = format!("{}: {reason}", problem.detail))
    }

    /// Reports that the lock is unavailable because of a minimum hold time. The client can conclude
    /// that the last holder has completed its work.
    pub(crate) fn in_shortest_hold(mut self) -> Self {
        self.0.problem.extensions.in_shortest_hold = true;
        self
    }

    /// Returns the `type` and the `detail`.
    pub(crate) fn words(&self) -> (&str, &str) {
        let Problem { kind, detail, .. } = &self.0.problem.problem;
        (kind, detail)
    }

    /// Closes the connection after this response, without reading the remaining input.
    pub(crate) fn closing(mut self) -> Self {
        self.0.closes = true;
        self
    }

    /// Reports that the request may have taken effect, or may still do so.
    pub(crate) fn unknown(self) -> Self {
        self.with(|problem| problem.outcome = Fate::Unknown)
    }
}

impl From<ServiceError> for Refusal {
    fn from(error: ServiceError) -> Self {
        let detail = error.to_string();
        match error {
            ServiceError::NoLeader | ServiceError::NotLeader(_) => {
                problems::NO_LEADER.refuse(detail)
            }
            ServiceError::Overloaded(_) => problems::OVERLOADED.refuse(detail),
            ServiceError::ShuttingDown => problems::SHUTTING_DOWN.refuse(detail).closing(),
            ServiceError::Leaving => problems::SHUTTING_DOWN.refuse(detail).closing().unknown(),
            ServiceError::Unauthenticated(_) => problems::UNAUTHENTICATED.refuse(detail),
            ServiceError::Revoked => problems::UNAUTHENTICATED.refuse(detail).unknown(),
            ServiceError::Forbidden(_) => problems::FORBIDDEN.refuse(detail),
            ServiceError::OverQuota { limit, .. } => problems::QUOTA_EXCEEDED
                .refuse(detail)
                .with(|problem| problem.limit = Some(limit.into())),
            ServiceError::NotUpgraded => problems::NOT_UPGRADED.refuse(detail),
            ServiceError::Unknown(_) => {
                let advice = "repeat the request with the same request id, or inspect its lock";
                problems::UNKNOWN_OUTCOME.refuse(format!("{detail}; {advice}")).unknown()
            }
        }
    }
}

impl IntoResponse for Refusal {
    fn into_response(self) -> Response {
        let Parts { problem, retry_after, closes } = *self.0;
        let status = StatusCode::from_u16(problem.problem.status)
            .unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        let mut response = typed_response(status, "application/problem+json", encode(&problem));
        let headers = response.headers_mut();
        if retry_after {
            headers.insert(RETRY_AFTER, HeaderValue::from_static("1"));
        }
        if status == StatusCode::UNAUTHORIZED {
            headers.insert(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
        }
        if closes {
            headers.insert(CONNECTION, HeaderValue::from_static("close"));
        }
        response
    }
}

impl From<Invalid> for Refusal {
    fn from(invalid: Invalid) -> Self {
        Self::bad_request(invalid.0)
    }
}

/// The error for a response whose variant does not match the request. The leader either runs
/// another version or has a bug, so the outcome is unknown.
pub(crate) fn unexpected() -> Refusal {
    ServiceError::unknown("the answer of the leader does not fit the request").into()
}
