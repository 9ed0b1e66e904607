//! Encodes request bodies, and decodes responses.

use bytes::Bytes;
use hyper::StatusCode;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::error::{ClientError, response_error};
use crate::wire::{Lease, Leases, Queued};

pub(crate) fn encode<T: Serialize>(value: &T) -> Result<Bytes, ClientError> {
    match serde_json::to_vec(value) {
        Ok(json) => Ok(Bytes::from(json)),
        Err(error) => Err(ClientError::Protocol(error.to_string())),
    }
}

/// Whether a body is the JSON of this type.
pub(crate) fn is_body_of<T: DeserializeOwned>(body: &[u8]) -> bool {
    serde_json::from_slice::<T>(body).is_ok()
}

/// Whether a body is one of the successful responses to an acquire.
pub(crate) fn is_acquire_body(body: &[u8]) -> bool {
    is_body_of::<Lease>(body) || is_body_of::<Leases>(body) || is_body_of::<Queued>(body)
}

/// Decodes the body of a successful response, and converts any other response to its error.
pub(crate) fn decode<T: DeserializeOwned>(
    status: StatusCode,
    body: &[u8],
) -> Result<T, ClientError> {
    if !status.is_success() {
        return Err(response_error(status, body));
    }

    // `serde_json::from_slice` would validate each key and each string separately.
    let json = str::from_utf8(body).map_err(|error| ClientError::Protocol(error.to_string()))?;
    serde_json::from_str(json).map_err(|error| ClientError::Protocol(error.to_string()))
}
