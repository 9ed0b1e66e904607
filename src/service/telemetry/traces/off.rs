//! Replaces `on` in builds without the feature `otel`: creates no spans and runs the work as it is.

use std::net::SocketAddr;

use futures_util::future::BoxFuture;
use hyper::{HeaderMap, Method};

use super::{Settings, SpanAttribute, TraceStep};

/// No traces.
#[derive(Debug, Clone, Default)]
pub struct Traces(());

/// The entrance of requests, without traces.
#[derive(Debug, Clone, Default)]
pub struct RequestTracer(());

/// No span.
#[derive(Debug, Default)]
pub struct Span(());

impl Traces {
    /// Starts nothing. Rejects no variable that asks for traces, because other programs use it too,
    /// and logs a warning instead. The configuration check has already rejected the setting.
    pub fn start(settings: &Settings<'_>) -> Result<Self, String> {
        debug_assert!(settings.endpoint.is_empty(), "the configuration was checked");
        let asks = ["OTEL_EXPORTER_OTLP_ENDPOINT", "OTEL_EXPORTER_OTLP_TRACES_ENDPOINT"];
        if let Some(asks) = asks.into_iter().find(|name| std::env::var_os(name).is_some()) {
            tracing::warn!("{asks} asks for traces, and this build has none (`--features otel`)");
        }
        Ok(Self(()))
    }

    /// The entrance for the requests of one listener.
    pub fn entrance(&self, _is_encrypted: bool, _at: Option<SocketAddr>) -> RequestTracer {
        RequestTracer(())
    }

    /// Returns the work unchanged.
    pub fn forwarded<T>(&self, work: BoxFuture<'static, T>) -> BoxFuture<'static, T> {
        work
    }

    /// There is nothing to send.
    pub fn finish(self) -> impl Future<Output = ()> {
        std::future::ready(())
    }
}

impl RequestTracer {
    /// Whether requests are traced.
    pub fn is_open(&self) -> bool {
        false
    }

    /// No span.
    pub fn request(&self, _method: &Method, _route: Option<&'static str>, _: &HeaderMap) -> Span {
        Span(())
    }
}

impl Span {
    pub fn is_open(&self) -> bool {
        false
    }

    pub fn record(&self, _fact: SpanAttribute<'_>) {}

    pub fn answered(&self, _status: u16) {}

    /// Returns the work unchanged.
    pub fn around<F: Future>(&self, work: F) -> F {
        work
    }
}

/// No span.
pub fn step(_step: TraceStep) -> Span {
    Span(())
}

pub fn record(_fact: SpanAttribute<'_>) {}

/// Returns the work unchanged.
pub fn carried<F: Future>(work: F) -> F {
    work
}
