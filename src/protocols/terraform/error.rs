//! Error responses.
//!
//! The status code controls what a client does next. It waits for a lock only after a 423 with the
//! holder's lock info, and it retries any request after a 5xx.

use axum::http::StatusCode;
use axum::http::header::{HeaderValue, RETRY_AFTER, WWW_AUTHENTICATE};
use axum::response::Response;
use oarlock_core::ids::ValidationError;
use oarlock_core::outcome::Rejection;
use oarlock_service::rpc::error::ServiceError;
use oarlock_service::telemetry::labels;

use super::lock_info::error_info;
use crate::net::http::{BodyError, JSON, TEXT, typed_response};

/// A failed Terraform request, as the HTTP response to send.
#[derive(Debug)]
pub(super) struct TerraformError(pub(super) Box<Response>);

impl TerraformError {
    pub(super) fn new(status: StatusCode, message: &str) -> Self {
        Self(Box::new(typed_response(status, TEXT, format!("{message}\n"))))
    }

    /// Rejects a lock request with a reason that the user will see. The reason is formatted as lock
    /// info, because clients display the body of no other error.
    pub(super) fn with_visible_reason(message: &str) -> Self {
        Self(Box::new(typed_response(StatusCode::CONFLICT, JSON, error_info(message))))
    }

    /// Reports that another client has replaced the state during this request.
    pub(super) fn being_written() -> Self {
        let message = "this state is being written by other clients; retry";
        Self::new(StatusCode::SERVICE_UNAVAILABLE, message)
    }

    /// Whether the request may have been applied despite this error.
    pub(super) fn may_be_applied(&self) -> bool {
        self.0.status() == StatusCode::GATEWAY_TIMEOUT
    }

    /// Returns the error of a request whose earlier attempt has failed too. If that attempt may have
    /// been applied, this error must not deny it.
    pub(super) fn after(self, earlier: Self) -> Self {
        if earlier.may_be_applied() { earlier } else { self }
    }

    /// Reports that the lock or the state is held. `info` is the holder's lock info.
    pub(super) fn held(info: Vec<u8>) -> Self {
        Self(Box::new(typed_response(StatusCode::LOCKED, JSON, info)))
    }
}

impl From<ValidationError> for TerraformError {
    fn from(invalid: ValidationError) -> Self {
        Self::new(StatusCode::BAD_REQUEST, &invalid.0)
    }
}

impl From<BodyError> for TerraformError {
    fn from(body_error: BodyError) -> Self {
        Self::new(body_error.status(), &body_error.to_string())
    }
}

impl From<ServiceError> for TerraformError {
    /// Maps a service error to an HTTP status, with a header that tells the client whether to
    /// authenticate or to retry.
    fn from(error: ServiceError) -> Self {
        // 503 means that the request was not applied.
        let status = match error {
            ServiceError::NoLeader
            | ServiceError::NotLeader(_)
            | ServiceError::Unverified
            | ServiceError::JwtUndecided(_)
            | ServiceError::Overloaded(_)
            | ServiceError::ShuttingDown
            | ServiceError::NotUpgraded => StatusCode::SERVICE_UNAVAILABLE,
            // The outcome is unknown, but every request of this protocol is safe to retry.
            ServiceError::Unknown(_) | ServiceError::Leaving => StatusCode::GATEWAY_TIMEOUT,
            ServiceError::Unauthenticated(_) | ServiceError::Revoked => StatusCode::UNAUTHORIZED,
            ServiceError::Forbidden(_) => StatusCode::FORBIDDEN,
            ServiceError::OverQuota { .. } => StatusCode::TOO_MANY_REQUESTS,
        };

        let mut failure = Self::new(status, &error.to_string());
        let headers = failure.0.headers_mut();
        // Clients send their token as a Basic password. Any failure but a denial may be transient.
        if status == StatusCode::UNAUTHORIZED {
            headers.insert(WWW_AUTHENTICATE, HeaderValue::from_static("Basic realm=\"oarlock\""));
        } else if status != StatusCode::FORBIDDEN {
            headers.insert(RETRY_AFTER, HeaderValue::from_static("1"));
        }
        failure
    }
}

impl From<Rejection> for TerraformError {
    fn from(rejection: Rejection) -> Self {
        if let Rejection::Unexpected { .. } = rejection {
            let message = "this state is being changed by other clients; retry";
            return Self::new(StatusCode::SERVICE_UNAVAILABLE, message);
        }
        if rejection == Rejection::HolderUnknown {
            return Self::with_visible_reason(
                "the named holder in the address's `?as=` holds no lock; run this under `oarlock \
                 run LOCK --as NAME` with the same holder name and an access token of the same \
                 identity",
            );
        }
        let message = format!("the cluster has reached a limit: {}", labels::rejection(&rejection));
        Self::new(StatusCode::INSUFFICIENT_STORAGE, &message)
    }
}
