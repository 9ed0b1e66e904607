//! The successful response that the fast path and axum share.

use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};

use crate::net::http::{JSON, typed_response};

/// The successful response to a fast path request: a status and an encoded JSON body.
pub(crate) struct JsonResponse {
    /// 200, or 202 for a request that was queued in the background.
    pub(crate) status: StatusCode,
    pub(crate) json: Vec<u8>,
}

impl JsonResponse {
    pub(crate) fn ok(json: Vec<u8>) -> Self {
        Self { status: StatusCode::OK, json }
    }

    /// Returns the HTTP/1.1 status line.
    pub(crate) fn status_line(&self) -> &'static [u8] {
        if self.status == StatusCode::OK {
            b"HTTP/1.1 200 OK\r\n"
        } else {
            b"HTTP/1.1 202 Accepted\r\n"
        }
    }
}

impl IntoResponse for JsonResponse {
    fn into_response(self) -> Response {
        typed_response(self.status, JSON, self.json)
    }
}
