//! Errors, with their gRPC codes and HTTP statuses.
//!
//! Clients distinguish Tracker's errors by their messages, which must therefore not change. Even a
//! held lock has the generic code `UNKNOWN`.

use axum::http::StatusCode;
use oarlock_core::ids::ValidationError;
use oarlock_core::outcome::Rejection;
use oarlock_service::rpc::error::ServiceError;
use oarlock_service::telemetry::labels;
use oarlock_text::escape::escape_line;

use super::document::LockDocument;
use crate::net::http::BodyError;

/// The gRPC status code of an error in the Tracker-compatible lock API, and the corresponding HTTP
/// status for REST clients.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Code(pub(super) u8, pub(super) StatusCode);

impl Code {
    pub(super) const UNKNOWN: Self = Self(2, StatusCode::INTERNAL_SERVER_ERROR);
    pub(super) const INVALID_ARGUMENT: Self = Self(3, StatusCode::BAD_REQUEST);
    pub(super) const DEADLINE_EXCEEDED: Self = Self(4, StatusCode::GATEWAY_TIMEOUT);
    pub(super) const NOT_FOUND: Self = Self(5, StatusCode::NOT_FOUND);
    pub(super) const PERMISSION_DENIED: Self = Self(7, StatusCode::FORBIDDEN);
    pub(super) const RESOURCE_EXHAUSTED: Self = Self(8, StatusCode::TOO_MANY_REQUESTS);
    pub(super) const UNIMPLEMENTED: Self = Self(12, StatusCode::NOT_IMPLEMENTED);
    pub(super) const UNAVAILABLE: Self = Self(14, StatusCode::SERVICE_UNAVAILABLE);
    pub(super) const UNAUTHENTICATED: Self = Self(16, StatusCode::UNAUTHORIZED);
}

/// A failed Tracker request, which can be rendered for REST or gRPC.
#[derive(Debug)]
pub(super) struct TrackerError {
    pub(super) code: Code,
    pub(super) message: String,
    /// The conflicting lock, if the request failed because the lock is held.
    pub(super) existing: Option<Box<LockDocument>>,
}

impl TrackerError {
    pub(super) fn new(code: Code, message: impl Into<String>) -> Self {
        Self { code, message: escape_line(&message.into()), existing: None }
    }

    /// No lock has this id. The message says "event" because Tracker's does.
    pub(super) fn unknown_id(id: &str) -> Self {
        Self::new(Code::UNKNOWN, format!("no event found in tracker for id {id}"))
    }

    pub(super) fn already_locked(existing: LockDocument) -> Self {
        let LockDocument { id, service, who, environment, resource, event_id, .. } = &existing;
        let message = format!(
            "service {service} is already locked for {resource} in {environment} by {who} (lock_id: {id}, \
             event_id: {event_id})"
        );
        Self { existing: Some(Box::new(existing)), ..Self::new(Code::UNKNOWN, message) }
    }
}

impl From<BodyError> for TrackerError {
    fn from(body_error: BodyError) -> Self {
        Self::new(Code::INVALID_ARGUMENT, body_error.to_string())
    }
}

impl From<ValidationError> for TrackerError {
    fn from(invalid: ValidationError) -> Self {
        Self::new(Code::INVALID_ARGUMENT, invalid.0)
    }
}

impl From<ServiceError> for TrackerError {
    fn from(error: ServiceError) -> Self {
        let code = match error {
            ServiceError::NoLeader
            | ServiceError::NotLeader(_)
            | ServiceError::Unverified
            | ServiceError::JwtUndecided(_)
            | ServiceError::Overloaded(_)
            | ServiceError::ShuttingDown
            | ServiceError::NotUpgraded => Code::UNAVAILABLE,
            ServiceError::Unknown(_) | ServiceError::Leaving => Code::DEADLINE_EXCEEDED,
            ServiceError::Unauthenticated(_) | ServiceError::Revoked => Code::UNAUTHENTICATED,
            ServiceError::Forbidden(_) => Code::PERMISSION_DENIED,
            ServiceError::OverQuota { .. } => Code::RESOURCE_EXHAUSTED,
        };
        Self::new(code, error.to_string())
    }
}

impl From<Rejection> for TrackerError {
    fn from(rejection: Rejection) -> Self {
        if let Rejection::Unexpected { .. } = rejection {
            return Self::new(
                Code::UNAVAILABLE,
                "this lock is being changed by other clients; retry",
            );
        }
        let message = format!("the cluster has reached a limit: {}", labels::rejection(&rejection));
        Self::new(Code::RESOURCE_EXHAUSTED, message)
    }
}
