//! Why a call fails, with the codes of gRPC and their status in HTTP. Clients tell errors of this system by
//! their text, and a taken lock is an error of the unknown kind.

use axum::http::StatusCode;
use oarlock_core::ids::Invalid;
use oarlock_core::outcome::Rejection;
use oarlock_service::error::ServiceError;
use oarlock_service::labels;

use super::document::Document;
use crate::net::http::BodyError;

/// A code of gRPC, and its status in HTTP.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Code(pub(super) u8, pub(super) StatusCode);

/// Those that occur here.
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

#[derive(Debug)]
pub(super) struct Failed {
    pub(super) code: Code,
    pub(super) message: String,
    /// The lock that is in the way.
    pub(super) existing: Option<Box<Document>>,
    /// Why the body was not read.
    pub(super) unread: Option<BodyError>,
}

impl Failed {
    pub(super) fn new(code: Code, message: impl Into<String>) -> Self {
        Self { code, message: message.into(), existing: None, unread: None }
    }

    /// No lock has this id. Tracker speaks of events here, too.
    pub(super) fn unknown_id(id: &str) -> Self {
        Self::new(Code::UNKNOWN, format!("no event found in tracker for id {id}"))
    }

    pub(super) fn taken(by: Document) -> Self {
        let Document { id, service, who, environment, resource, event_id, .. } = &by;
        let message = format!(
            "service {service} is already locked for {resource} in {environment} by {who} (lock_id: {id}, \
             event_id: {event_id})"
        );
        Self { existing: Some(Box::new(by)), ..Self::new(Code::UNKNOWN, message) }
    }
}

impl From<BodyError> for Failed {
    fn from(unread: BodyError) -> Self {
        Self { unread: Some(unread), ..Self::new(Code::INVALID_ARGUMENT, unread.to_string()) }
    }
}

impl From<Invalid> for Failed {
    fn from(invalid: Invalid) -> Self {
        Self::new(Code::INVALID_ARGUMENT, invalid.0)
    }
}

impl From<ServiceError> for Failed {
    fn from(error: ServiceError) -> Self {
        let code = match error {
            ServiceError::NoLeader
            | ServiceError::NotLeader(_)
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

impl From<Rejection> for Failed {
    fn from(rejection: Rejection) -> Self {
        if let Rejection::Unexpected { .. } = rejection {
            return Self::new(Code::UNAVAILABLE, "other clients change this lock; try again");
        }
        let why = format!("the cluster is full: {}", labels::rejection(&rejection));
        Self::new(Code::RESOURCE_EXHAUSTED, why)
    }
}
