//! Converts between the reasons for rejecting a JWT and the errors of the service.

use crate::identity::workload::jwt::{JwtError, JwtRestriction};
use crate::identity::workload::rejection::{JWT_EXPIRED, KEY_PENDING, Recovery};
use crate::rpc::error::ServiceError;

/// A failed authentication with a JWT.
#[derive(Debug)]
pub struct RejectedJwt {
    /// Names the failed check, and never contains the JWT.
    pub error: ServiceError,
    /// The `sub` claim, if the signature has proven that the issuer wrote it.
    pub subject: Option<String>,
}

impl From<ServiceError> for RejectedJwt {
    fn from(error: ServiceError) -> Self {
        Self { error, subject: None }
    }
}

impl JwtError {
    /// Describes the rejection of the JWT `text`, whose verification has failed with this error.
    pub(crate) fn into_rejection(self, text: &str) -> RejectedJwt {
        RejectedJwt { subject: self.proven_subject(text), error: self.into() }
    }
}

/// Returns the error for a JWT whose key the next fetch may bring.
pub(crate) fn key_pending() -> ServiceError {
    ServiceError::JwtUndecided(format!(
        "{KEY_PENDING}; retry, and if this persists, check `oarlock issuers list`"
    ))
}

impl From<JwtError> for ServiceError {
    fn from(error: JwtError) -> Self {
        Self::Unauthenticated(error.to_string())
    }
}

impl From<JwtRestriction> for ServiceError {
    fn from(restriction: JwtRestriction) -> Self {
        match restriction {
            // Another node may be able to decide, so the client must not treat this as final.
            JwtRestriction::ClocksDisagree => Self::JwtUndecided(restriction.to_string()),
            _ => Self::Unauthenticated(restriction.to_string()),
        }
    }
}

impl Recovery {
    /// Classifies an error of this node by the start of its message, which is never a user's text.
    pub fn of(error: &ServiceError) -> Option<Self> {
        match error {
            ServiceError::Unauthenticated(message) if message.starts_with(JWT_EXPIRED) => {
                Some(Self::NewJwt)
            }
            ServiceError::JwtUndecided(message) if message.starts_with(KEY_PENDING) => {
                Some(Self::AwaitKey)
            }
            _ => None,
        }
    }
}
