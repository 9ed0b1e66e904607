//! Sends span batches to the collector, through the node's HTTP client.
//!
//! The SDK's export thread calls it, and is the only thread that waits for the result. Each batch
//! is one plaintext HTTP request on the node's runtime. Batches are seconds apart, so each has a
//! new connection.
//!
//! If the collector is unreachable or rejects a batch, the batch is dropped. Only the start and the
//! end of an outage are logged. Request headers may contain an API key and are never logged.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::BoxFuture;
use hyper::header::{HOST, HeaderValue};
use opentelemetry_http::{Bytes, HttpClient, HttpError, Request, Response};
use tokio::runtime::Handle;

use super::HttpTransport;

/// Maximum size of a response body. It only holds the number of rejected spans and a short reason.
const RESPONSE_BYTES_MAX: usize = 64 * 1024;

/// The HTTP client through which a node exports batches of trace spans to an OpenTelemetry
/// collector when tracing is configured. A batch that cannot be delivered is dropped.
#[derive(Debug)]
pub(super) struct Collector {
    /// `host:port`.
    authority: String,
    deadline: Duration,
    transport: HttpTransport,
    runtime: Handle,
    is_unreachable: AtomicBool,
}

impl Collector {
    /// Must be called inside the runtime that will send the requests.
    pub(super) fn new(authority: String, deadline: Duration, transport: HttpTransport) -> Self {
        Self {
            authority,
            deadline,
            transport,
            runtime: Handle::current(),
            is_unreachable: AtomicBool::new(false),
        }
    }

    async fn send(&self, mut request: Request<Bytes>) -> Result<Response<Bytes>, HttpError> {
        request.headers_mut().insert(HOST, HeaderValue::from_str(&self.authority)?);

        // Sockets and timers need the runtime, but this runs on the SDK's thread.
        let (transport, deadline) = (self.transport, self.deadline);
        let sending = async move {
            tokio::time::timeout(deadline, transport(request, RESPONSE_BYTES_MAX)).await
        };
        match self.runtime.spawn(sending).await? {
            Ok(response) => response,
            Err(_) => Err(io::Error::from(io::ErrorKind::TimedOut).into()),
        }
    }

    /// Logs when exports start to fail and when they recover.
    fn log_outage(&self, result: &Result<Response<Bytes>, HttpError>) {
        let failure = match result {
            Ok(response) if response.status().is_success() => None,
            Ok(response) => Some(format!("the collector responded with {}", response.status())),
            Err(error) => Some(error.to_string()),
        };
        let was_unreachable = self.is_unreachable.swap(failure.is_some(), Ordering::Relaxed);
        match failure {
            Some(reason) if !was_unreachable => tracing::warn!(
                collector = self.authority,
                why = reason,
                "cannot send traces to the collector; dropping them until it recovers"
            ),
            None if was_unreachable => {
                tracing::info!(collector = self.authority, "the collector accepts traces again");
            }
            Some(_) | None => {}
        }
    }
}

impl HttpClient for Collector {
    fn send_bytes<'a, 'b>(
        &'a self,
        request: Request<Bytes>,
    ) -> BoxFuture<'b, Result<Response<Bytes>, HttpError>>
    where
        'a: 'b,
        Self: 'b,
    {
        Box::pin(async move {
            let result = self.send(request).await;
            self.log_outage(&result);
            result
        })
    }
}
