//! Exports request traces to an OpenTelemetry collector. Without the `otel` feature, everything
//! here is a no-op.
//!
//! ```text
//!  protocol  RequestTracer::request -> root Span, with the parent from `traceparent`
//!            the handler runs inside `Span::around`
//!  service   traces::step(Forward | Propose | Wait | Confirm) -> child of the current Span
//!  peer RPC  Traces::forwarded -> a new trace
//!  export    dropped Span -> bounded SDK queue -> SDK thread -> collector (plaintext HTTP)
//! ```
//!
//! There is no global tracer. The tracer is stored in the context of the current span, so nodes in
//! tests and in the simulation have none and create no spans.
//!
//! A span accepts only a [`SpanAttribute`], which cannot represent lease, session or request ids,
//! tokens, owners or metadata. Reading traces therefore gives no access to locks or their data. No
//! request depends on tracing or waits for the collector.

#[cfg(feature = "otel")]
mod collector;
#[cfg(feature = "otel")]
mod on;
#[cfg(feature = "otel")]
mod variables;
#[cfg(feature = "otel")]
pub use on::{RequestTracer, Span, Traces, carried, record, step};

#[cfg(not(feature = "otel"))]
mod off;
#[cfg(not(feature = "otel"))]
pub use off::{RequestTracer, Span, Traces, carried, record, step};

use std::error::Error;

use futures_util::future::BoxFuture;
use hyper::body::Bytes;
use hyper::{Request, Response};
use oarlock_core::ids::LockName;
use oarlock_text::text;

/// Whether this binary was built with tracing support.
pub const IS_BUILT_IN: bool = cfg!(feature = "otel");

/// The OpenTelemetry settings from the node's configuration, with which the export of request
/// traces is started.
#[derive(Debug, Clone, Copy)]
pub struct Settings<'a> {
    /// The collector's URL. If it is empty, traces are exported only if an environment variable
    /// specifies a collector.
    pub endpoint: &'a str,
    /// The fraction of the traces started at this node that are sampled.
    pub sample_ratio: f64,
    pub service_name: &'a str,
    pub node_id: u64,
    pub transport: HttpTransport,
}

/// Sends one HTTP request to the collector, and reads a response of at most the given number of
/// bytes. The node supplies it, so that this package needs no HTTP client.
pub type HttpTransport = fn(Request<Bytes>, usize) -> BoxFuture<'static, HttpResult>;

type HttpResult = Result<Response<Bytes>, Box<dyn Error + Send + Sync>>;

/// A stage of a request that gets its own span.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TraceStep {
    /// A follower forwards the request to the leader.
    Forward,
    /// A command is batched, replicated, committed and applied.
    Propose,
    /// A request waits in a lock's queue.
    Wait,
    /// A quorum confirms the leadership for a linearizable read.
    Confirm,
}

/// An attribute that may be recorded in a span. Strings are either constants or lock names.
#[derive(Debug, Clone, Copy)]
pub enum SpanAttribute<'a> {
    Lock(&'a LockName),
    /// The number of locks in a command.
    Locks(usize),
    Command(&'static str),
    Outcome(&'static str),
    /// The node that receives the forwarded request.
    Leader(u64),
    Term(u64),
    /// The position in the queue; 1 is next.
    Position(u64),
}

/// Validates a collector endpoint, and returns the error message if it is unusable.
pub fn problem(endpoint: &str) -> Option<String> {
    let shown = text::quotable(endpoint);
    if !IS_BUILT_IN {
        return Some(format!(
            "traces_endpoint is {shown:?}, but this binary was built without tracing; build with \
             `--features otel`, or leave traces_endpoint empty."
        ));
    }
    authority(endpoint).is_none().then(|| {
        format!(
            "the traces endpoint (traces_endpoint, OTEL_EXPORTER_OTLP_ENDPOINT) must be \
             http://host:port, got {shown:?}; traces are sent in plaintext, so use a collector on \
             this host or a private network, and let it forward them over TLS."
        )
    })
}

/// Extracts `host:port` from an `http` URL without user information or query.
fn authority(endpoint: &str) -> Option<String> {
    let url: hyper::Uri = endpoint.parse().ok()?;
    let host = url.host().filter(|host| !host.is_empty())?;
    let has_user = url.authority()?.as_str().contains('@');
    let is_plain = url.scheme_str() == Some("http") && !has_user && url.query().is_none();
    is_plain.then(|| format!("{host}:{}", url.port_u16().unwrap_or(80)))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// With `otel`, `tests/it/monitoring/traces.rs` tests invalid endpoints.
    #[test]
    #[cfg(not(feature = "otel"))]
    fn endpoint_is_rejected_by_build_without_tracing() {
        let why = problem("http://127.0.0.1:4318").expect("the build cannot export traces");
        assert!(why.contains("--features otel"), "{why}");
    }

    #[test]
    fn rejected_endpoint_is_shown_without_its_secrets() {
        let why = problem("https://me:secret@otel:4318?key=secret").expect("the URL is rejected");
        assert!(!why.contains("secret"), "{why}");
    }

    #[test]
    fn authority_is_extracted_from_endpoint_url() {
        assert_eq!(authority("http://otel:4318/v1/traces").as_deref(), Some("otel:4318"));
        assert_eq!(authority("http://[::1]:4318").as_deref(), Some("[::1]:4318"));
        assert_eq!(authority("http://otel").as_deref(), Some("otel:80"));
    }
}
