//! Parses and validates the lock names and ids in paths and bodies.

use oarlock_core::ids::{LeaseId, LockName, RequestId, SessionId, ValidationError};
use oarlock_text::{name_validation, text};

use super::error::ApiError;
use super::problems;
use crate::net::names;

/// Percent-decodes and validates the lock name at the end of a path.
pub(crate) fn from_path(raw: &str) -> Result<LockName, ApiError> {
    names::from_path(raw).map_err(|invalid| bad_name(&invalid))
}

/// Validates a lock name from a body or query string.
pub(crate) fn checked(name: &str) -> Result<LockName, ApiError> {
    names::checked(name).map_err(|invalid| bad_name(&invalid))
}

/// Rejects a name that users could confuse with another one, e.g. because of an invisible
/// character. This applies to new acquires and freezes only, so existing locks stay usable.
pub(crate) fn check_new(name: &str) -> Result<(), ApiError> {
    name_validation::check(name).map_err(|reason| bad_name(&ValidationError(reason)))
}

fn bad_name(invalid: &ValidationError) -> ApiError {
    problems::BAD_NAME.error(invalid.0.as_str())
}

pub(crate) fn lease_id(text: &str) -> Result<LeaseId, ApiError> {
    text.parse().map_err(|_| not_an_id("lease"))
}

pub(crate) fn session_id(text: &str) -> Result<SessionId, ApiError> {
    text.parse().map_err(|_| not_an_id("session"))
}

fn not_an_id(kind: &str) -> ApiError {
    ApiError::bad_request(format!("a {kind} ID must be 32 lowercase hexadecimal digits"))
}

/// Parses a request id, which must be a UUID. All common spellings yield the same id, including the
/// quoted form of the `Idempotency-Key` draft.
///
/// Constants such as `1` or the nil UUID are rejected, because they would collide with the ids of
/// other clients.
pub(crate) fn request_id(text: &str) -> Result<RequestId, ApiError> {
    match uuid::Uuid::parse_str(text::value(text)) {
        Ok(uuid) if !uuid.is_nil() && !uuid.is_max() => Ok(RequestId(uuid.as_u128())),
        Ok(_) | Err(_) => Err(ApiError::bad_request(
            "a request ID must be a UUID, such as the output of `uuidgen`; use a new ID for each \
             request, and reuse it only for retries",
        )),
    }
}
