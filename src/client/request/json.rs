//! Encodes request bodies, and decodes responses.

use bytes::Bytes;
use hyper::StatusCode;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::error::{ClientError, response_error};

pub(crate) fn encode<T: Serialize>(value: &T) -> Result<Bytes, ClientError> {
    let encoded = serde_json::to_vec(value);
    encoded.map(Bytes::from).map_err(|error| ClientError::Protocol(error.to_string()))
}

pub(crate) fn decode<T: DeserializeOwned>(
    status: StatusCode,
    body: &[u8],
) -> Result<T, ClientError> {
    if status.is_success() {
        return serde_json::from_slice(body).map_err(|e| ClientError::Protocol(e.to_string()));
    }
    Err(response_error(status, body))
}
