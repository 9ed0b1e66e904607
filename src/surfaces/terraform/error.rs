//! Answers to requests that fail. Clients wait for a lock only after 423 with the description of its holder,
//! and repeat every request after a 5xx.

use axum::http::StatusCode;
use axum::http::header::{HeaderValue, RETRY_AFTER, WWW_AUTHENTICATE};
use axum::response::Response;
use oarlock_core::ids::Invalid;
use oarlock_core::outcome::Rejection;
use oarlock_service::error::ServiceError;
use oarlock_service::labels;

use super::lock_info::of_refusal;
use crate::net::http::{JSON, TEXT, BodyError, typed_response};

/// The answer to a request that failed.
#[derive(Debug)]
pub(super) struct Failed(pub(super) Box<Response>);

impl Failed {
    pub(super) fn new(status: StatusCode, why: &str) -> Self {
        Self(Box::new(typed_response(status, TEXT, format!("{why}\n"))))
    }

    /// Refuses a lock so that the user reads why: clients show the body of no other refusal.
    pub(super) fn explained(why: &str) -> Self {
        Self(Box::new(typed_response(StatusCode::CONFLICT, JSON, of_refusal(why))))
    }

    /// The lock or the state is held with this description.
    pub(super) fn held(info: Vec<u8>) -> Self {
        Self(Box::new(typed_response(StatusCode::LOCKED, JSON, info)))
    }
}

impl From<Invalid> for Failed {
    fn from(invalid: Invalid) -> Self {
        Self::new(StatusCode::BAD_REQUEST, &invalid.0)
    }
}

impl From<BodyError> for Failed {
    fn from(unread: BodyError) -> Self {
        let Self(answer) = Self::new(unread.status(), &unread.to_string());
        Self(Box::new(unread.close_if_needed(*answer)))
    }
}

impl From<ServiceError> for Failed {
    fn from(error: ServiceError) -> Self {
        let status = match error {
            ServiceError::NoLeader
            | ServiceError::NotLeader(_)
            | ServiceError::Overloaded(_)
            | ServiceError::ShuttingDown
            | ServiceError::NotUpgraded => StatusCode::SERVICE_UNAVAILABLE,
            // All calls may be repeated.
            ServiceError::Unknown(_) | ServiceError::Leaving => StatusCode::GATEWAY_TIMEOUT,
            ServiceError::Unauthenticated(_) | ServiceError::Revoked => StatusCode::UNAUTHORIZED,
            ServiceError::Forbidden(_) => StatusCode::FORBIDDEN,
            ServiceError::OverQuota { .. } => StatusCode::TOO_MANY_REQUESTS,
        };
        let mut failed = Self::new(status, &error.to_string());
        let headers = failed.0.headers_mut();
        if status == StatusCode::UNAUTHORIZED {
            headers.insert(WWW_AUTHENTICATE, HeaderValue::from_static("Basic realm=\"oarlock\""));
        } else if status != StatusCode::FORBIDDEN {
            headers.insert(RETRY_AFTER, HeaderValue::from_static("1"));
        }
        failed
    }
}

impl From<Rejection> for Failed {
    fn from(rejection: Rejection) -> Self {
        if let Rejection::Unexpected { .. } = rejection {
            let why = "other clients use this state; try again";
            return Self::new(StatusCode::SERVICE_UNAVAILABLE, why);
        }
        if rejection == Rejection::HolderUnknown {
            return Self::explained(
                "the holder in `?as=` of the address has no lock: run this under `oarlock run LOCK --as NAME` with the \
                 same name, and with an access token of the same name",
            );
        }
        let why = format!("the cluster is full: {}", labels::rejection(&rejection));
        Self::new(StatusCode::INSUFFICIENT_STORAGE, &why)
    }
}
