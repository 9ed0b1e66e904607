//! Sends traces of requests to an OpenTelemetry collector. Does nothing in a build without the
//! feature `otel`.
//!
//! ```text
//!  surfaces: a request arrives -> Entrance::request -> Span, the parent from its `traceparent`
//!       what works on it runs inside `Span::around`
//!         service: traces::step(Forward | Propose | Wait | Confirm) -> Span, a child of the one around it
//!  node: a peer's call arrives -> Traces::forwarded -> a trace of its own
//!  Span dropped -> queue of the SDK, bounded -> its thread -> collector (plain HTTP)
//! ```
//!
//! There are no globals: the tracer is part of the span that a task runs in, so nodes in tests and
//! in the simulation have none and create no spans. A span accepts only a [`SpanAttribute`]. That has no
//! room for ids of leases, sessions and requests, or for tokens, owners and texts, so readers of
//! traces get no rights and no data. *Absent:* decisions; anything that waits for the collector.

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

use oarlock_core::ids::LockName;
use oarlock_text::text;

/// Whether this build can trace.
pub const IS_BUILT_IN: bool = cfg!(feature = "otel");

/// The trace settings of the configuration.
#[derive(Debug, Clone, Copy)]
pub struct Settings<'a> {
    /// URL of the collector. If it is empty, traces are sent only if a variable names a collector.
    pub endpoint: &'a str,
    /// The share of the traces that begin at this node and are kept.
    pub sample_ratio: f64,
    pub service_name: &'a str,
    pub node_id: u64,
}

/// A part of the work on a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TraceStep {
    /// A follower asks the leader.
    Forward,
    /// A command on its way through the log: queued, replicated, committed, applied.
    Propose,
    /// A place in the queue of a lock.
    Wait,
    /// A majority confirms that the leader leads, for a read.
    Confirm,
}

/// A fact that a span may record. Texts are constants, or the name of a lock.
#[derive(Debug, Clone, Copy)]
pub enum SpanAttribute<'a> {
    Lock(&'a LockName),
    /// How many locks one command names.
    Locks(usize),
    Command(&'static str),
    Outcome(&'static str),
    /// The node that receives the forwarded request.
    Leader(u64),
    Term(u64),
    /// The position in the queue; 1 is next.
    Position(u64),
}

/// What is wrong with the endpoint of a collector, as a sentence.
pub fn problem(endpoint: &str) -> Option<String> {
    let shown = text::quotable(endpoint);
    if !IS_BUILT_IN {
        return Some(format!(
            "traces_endpoint {shown:?} asks for traces, and this build has none: build with \
             `--features otel`, or leave traces_endpoint empty."
        ));
    }
    authority(endpoint).is_none().then(|| {
        format!(
            "the endpoint of traces (traces_endpoint, OTEL_EXPORTER_OTLP_ENDPOINT) is http://host:port, not \
             {shown:?}: a collector on this machine or on a \
             private network takes the traces in clear, and encrypts what it passes on."
        )
    })
}

/// `host:port` of a plain URL.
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

    #[test]
    fn a_build_without_traces_refuses_an_endpoint_and_one_with_them_a_bad_one() {
        let good = problem("http://127.0.0.1:4318");
        if !IS_BUILT_IN {
            assert!(good.expect("it has none").contains("--features otel"));
            return;
        }
        assert_eq!(good, None);
        for bad in ["https://otel:4318", "otel:4318", "127.0.0.1:4318", "http://", "http://a@b:1"] {
            assert!(problem(bad).is_some_and(|why| why.contains("http://host:port")), "{bad}");
        }
        let told = problem("https://me:secret@otel:4318?key=secret").expect("it is refused");
        assert!(!told.contains("secret"), "{told}");
    }

    #[test]
    fn the_collector_is_found_in_its_url() {
        assert_eq!(authority("http://otel:4318/v1/traces").as_deref(), Some("otel:4318"));
        assert_eq!(authority("http://[::1]:4318").as_deref(), Some("[::1]:4318"));
        assert_eq!(authority("http://otel").as_deref(), Some("otel:80"));
    }
}
