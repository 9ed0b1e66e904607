//! An acquire as it is sent, and the waits with which it is sent again.

use std::time::Duration;

use bytes::Bytes;
use hyper::StatusCode;
use serde_json::Value;
use tokio::time::Instant;

use crate::acquire::id_source::IdSource;
use crate::clock::{deadline_after, ms};
use crate::error::ClientError;
use crate::request::api_request::ApiRequest;
use crate::request::json::{decode, encode};

/// The wait with which a request does not queue, but the cluster records its rejection.
pub(crate) const SHORTEST_WAIT_MS: u64 = 1;

/// An acquire with its HTTP path and JSON body, which the client may send repeatedly while it waits
/// for the lock.
pub(crate) struct EncodedAcquire<'a> {
    pub(crate) path: &'a str,
    pub(crate) body: Bytes,
    pub(crate) wait: Duration,
    pub(crate) id_source: IdSource,
}

impl<'a> EncodedAcquire<'a> {
    pub(crate) fn to_request(&self) -> ApiRequest<'a> {
        ApiRequest::acquire(self.path, self.body.clone())
    }

    /// The end of a wait that starts now. The shortest wait only makes a rejection final, so it
    /// counts as none.
    pub(crate) fn end_of_wait(&self) -> Option<Instant> {
        (ms(self.wait) > SHORTEST_WAIT_MS).then(|| deadline_after(self.wait))
    }

    /// The same acquire with another wait.
    pub(crate) fn with_wait(&self, wait_ms: u64) -> Result<Self, ClientError> {
        let body = with_wait(&self.body, wait_ms)?;
        Ok(Self { body, wait: Duration::from_millis(wait_ms), ..*self })
    }
}

/// The `wait_ms` for a wait of the application. A wait of 1 ms would not queue, and would end with
/// `lock-held` instead of `wait-timeout`.
pub(crate) fn queuing_wait_ms(wait_ms: u64) -> u64 {
    if wait_ms == SHORTEST_WAIT_MS { wait_ms + 1 } else { wait_ms }
}

/// The `wait_ms` for the rest of a wait, which queues even if no time is left.
pub(crate) fn remaining_wait_ms(wait_ends_at: Instant) -> u64 {
    queuing_wait_ms(ms(wait_ends_at.saturating_duration_since(Instant::now())).max(1))
}

/// The body of an acquire with another `wait_ms`.
pub(crate) fn with_wait(body: &[u8], wait_ms: u64) -> Result<Bytes, ClientError> {
    let mut request: Value = decode(StatusCode::OK, body)?;
    request["wait_ms"] = wait_ms.into();
    encode(&request)
}
