//! Tracing through the OpenTelemetry SDK. An unsampled request has no span, so each of its steps
//! costs a single check.

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, Either};
use hyper::{HeaderMap, Method};
use opentelemetry::context::{FutureExt, WithContext};
use opentelemetry::propagation::TextMapPropagator;
use opentelemetry::trace::{
    Span as _, SpanBuilder, SpanKind, Status, TraceContextExt, Tracer, TracerProvider,
};
use opentelemetry::{Context, KeyValue};
use opentelemetry_http::HeaderExtractor;
use opentelemetry_otlp::{Protocol, SpanExporter, WithExportConfig, WithHttpConfig};
use opentelemetry_sdk::propagation::TraceContextPropagator;
use opentelemetry_sdk::trace::{SdkTracer, SdkTracerProvider};

use super::collector::Collector;
use super::{Settings, SpanAttribute, TraceStep, problem, variables};

/// Maximum time to flush queued spans at shutdown.
const FLUSH_DEADLINE: Duration = Duration::from_secs(2);

/// A node's handle to the trace exporter. Empty if tracing is disabled.
#[derive(Clone, Default)]
pub struct Traces(Option<(SdkTracerProvider, NodeTracer)>);

impl fmt::Debug for Traces {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Traces({})", if self.0.is_some() { "on" } else { "off" })
    }
}

/// Creates the spans of one node. Each span's context holds a clone, for creating child spans.
#[derive(Clone)]
struct NodeTracer(Arc<(SdkTracer, u64)>);

impl NodeTracer {
    /// Opens a span with the node's id, or none if the trace is not sampled.
    fn open(&self, name: &'static str, kind: SpanKind, parent: &Context) -> Span {
        let (tracer, node_id) = &*self.0;
        let builder = SpanBuilder::from_name(name).with_kind(kind);
        let mut span = tracer.build_with_context(builder, parent);
        if !span.is_recording() {
            return Span(None);
        }
        span.set_attribute(KeyValue::new("oarlock.node_id", number(*node_id)));
        Span(Some(Context::new().with_value(self.clone()).with_span(span)))
    }
}

impl Traces {
    /// Starts the exporter if the settings or the environment specify a collector. Must be called
    /// inside the node's runtime.
    pub fn start(settings: &Settings<'_>) -> Result<Self, String> {
        let Some(endpoint) = variables::endpoint(settings) else { return Ok(Self(None)) };
        // Only a plain `http://host:port` URL is supported. `problem` words the error for any
        // other.
        let Some(authority) = super::authority(&endpoint) else {
            return Err(problem(&endpoint).unwrap_or_default());
        };
        // Reject the `OTEL_` environment variables that ask for something unsupported.
        variables::check()?;
        let deadline = variables::deadline()?;
        let client = Collector::new(authority.clone(), deadline, settings.transport);
        let exporter = SpanExporter::builder()
            .with_http()
            .with_protocol(Protocol::HttpBinary)
            .with_endpoint(endpoint)
            .with_timeout(deadline)
            .with_http_client(client)
            .build()
            .map_err(|error| format!("traces: {error}"))?;
        let mut provider =
            SdkTracerProvider::builder().with_resource(variables::resource(settings));
        // Without a sampler here, the SDK reads the one in `OTEL_TRACES_SAMPLER`.
        if let Some(sampler) = variables::sampler(settings)? {
            provider = provider.with_sampler(sampler);
        }
        let provider = provider.with_batch_exporter(exporter).build();
        let node_tracer = NodeTracer(Arc::new((provider.tracer("oarlock"), settings.node_id)));
        tracing::info!(collector = authority, "exporting traces");
        Ok(Self(Some((provider, node_tracer))))
    }

    /// Returns the request tracer for one listener.
    pub fn entrance(&self, is_encrypted: bool, at: Option<SocketAddr>) -> RequestTracer {
        let node_tracer = self.0.as_ref().map(|(_, node_tracer)| node_tracer.clone());
        RequestTracer { node_tracer, scheme: if is_encrypted { "https" } else { "http" }, at }
    }

    /// Runs a forwarded request in a span. The span starts a new trace, because the peer protocol
    /// does not propagate trace context.
    pub fn forwarded<T: Send + 'static>(
        &self,
        work: BoxFuture<'static, T>,
    ) -> BoxFuture<'static, T> {
        let Some((_, node_tracer)) = &self.0 else { return work };
        let span = node_tracer.open("answer a follower", SpanKind::Server, &Context::new());
        if span.0.is_none() {
            return work;
        }
        Box::pin(async move { span.around(work).await })
    }

    /// Flushes queued spans, waiting at most `FLUSH_DEADLINE`.
    pub async fn finish(self) {
        let Some((provider, _)) = self.0 else { return };
        let ended =
            tokio::task::spawn_blocking(move || provider.shutdown_with_timeout(FLUSH_DEADLINE));
        match ended.await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => tracing::debug!(%error, "the last traces may be lost"),
            Err(error) => tracing::debug!(%error, "flushing the last traces panicked"),
        }
    }
}

/// Creates the root spans of the client requests on one listener.
#[derive(Clone, Default)]
pub struct RequestTracer {
    node_tracer: Option<NodeTracer>,
    scheme: &'static str,
    at: Option<SocketAddr>,
}

impl RequestTracer {
    /// Whether requests are traced.
    pub fn is_open(&self) -> bool {
        self.node_tracer.is_some()
    }

    /// Opens a span for a request, as a child of the trace context in its headers. The path is not
    /// recorded, because it may contain a lease id.
    pub fn request(
        &self,
        method: &Method,
        route: Option<&'static str>,
        headers: &HeaderMap,
    ) -> Span {
        // There is no tracer if tracing is disabled.
        let Some(node_tracer) = &self.node_tracer else { return Span(None) };
        let parent = TraceContextPropagator::new()
            .extract_with_context(&Context::new(), &HeaderExtractor(headers));
        let span = node_tracer.open("HTTP", SpanKind::Server, &parent);
        // A trace that is not sampled has no span to describe.
        let Some(inner) = span.inner() else { return span };
        // Clients can send arbitrary methods, and the set of span names must stay bounded. `HTTP`
        // and `_OTHER` are OpenTelemetry's placeholders for a method that is not standard.
        let known = known(method);
        let name = known.unwrap_or("HTTP");
        inner.update_name(route.map_or_else(|| name.to_owned(), |route| format!("{name} {route}")));
        inner.set_attribute(KeyValue::new("http.request.method", known.unwrap_or("_OTHER")));
        inner.set_attribute(KeyValue::new("url.scheme", self.scheme));
        if let Some(route) = route {
            inner.set_attribute(KeyValue::new("http.route", route));
        }
        if let Some(listen_address) = self.at {
            inner.set_attribute(KeyValue::new("server.address", listen_address.ip().to_string()));
            inner.set_attribute(KeyValue::new("server.port", i64::from(listen_address.port())));
        }
        span
    }
}

/// Returns the method's name if it is a standard method. Clients can send arbitrary methods, and
/// the set of span names must stay bounded.
fn known(method: &Method) -> Option<&'static str> {
    let all = ["GET", "HEAD", "POST", "PUT", "DELETE", "OPTIONS", "PATCH", "CONNECT", "TRACE"];
    all.into_iter().find(|known| method.as_str() == *known)
}

/// An open span, or none. Dropping it ends the span.
#[derive(Default)]
pub struct Span(Option<Context>);

impl Drop for Span {
    fn drop(&mut self) {
        if let Some(span) = self.inner() {
            span.end();
        }
    }
}

impl Span {
    fn inner(&self) -> Option<opentelemetry::trace::SpanRef<'_>> {
        self.0.as_ref().map(TraceContextExt::span)
    }

    pub fn is_open(&self) -> bool {
        self.0.is_some()
    }

    pub fn record(&self, value: SpanAttribute<'_>) {
        if let Some(span) = self.inner() {
            span.set_attribute(attribute(value));
        }
    }

    /// Records the HTTP status of the response.
    pub fn answered(&self, status: u16) {
        let Some(span) = self.inner() else { return };
        span.set_attribute(KeyValue::new("http.response.status_code", i64::from(status)));
        if status >= 500 {
            span.set_attribute(KeyValue::new("error.type", status.to_string()));
            span.set_status(Status::error(""));
        }
    }

    /// Runs `work` with this span as the current span.
    pub fn around<F: Future>(&self, work: F) -> Either<F, WithContext<F>> {
        match &self.0 {
            None => Either::Left(work),
            Some(context) => Either::Right(work.with_context(context.clone())),
        }
    }
}

/// Opens a child of the current span, or an empty span if there is no current span.
pub fn step(step: TraceStep) -> Span {
    let (name, kind) = match step {
        TraceStep::Forward => ("forward to leader", SpanKind::Client),
        TraceStep::Propose => ("propose", SpanKind::Internal),
        TraceStep::Wait => ("wait in queue", SpanKind::Internal),
        TraceStep::Confirm => ("confirm leadership", SpanKind::Internal),
    };
    let open = |context: &Context| Some(context.get::<NodeTracer>()?.open(name, kind, context));
    Context::map_current(open).unwrap_or_default()
}

/// Records an attribute in the current span, if there is one.
pub fn record(value: SpanAttribute<'_>) {
    Context::map_current(|context| {
        if context.get::<NodeTracer>().is_some() {
            context.span().set_attribute(attribute(value));
        }
    });
}

/// Propagates the current span to work that may outlive it.
pub fn carried<F: Future>(work: F) -> Either<F, WithContext<F>> {
    let here = Context::map_current(|context| context.get::<NodeTracer>().map(|_| context.clone()));
    match here {
        None => Either::Left(work),
        Some(context) => Either::Right(work.with_context(context)),
    }
}

fn attribute(value: SpanAttribute<'_>) -> KeyValue {
    match value {
        SpanAttribute::Lock(name) => KeyValue::new("oarlock.lock", name.as_str().to_owned()),
        SpanAttribute::Locks(count) => {
            KeyValue::new("oarlock.locks", i64::try_from(count).unwrap_or(i64::MAX))
        }
        SpanAttribute::Command(kind) => KeyValue::new("oarlock.command", kind),
        SpanAttribute::Outcome(kind) => KeyValue::new("oarlock.outcome", kind),
        SpanAttribute::Leader(id) => KeyValue::new("oarlock.leader_id", number(id)),
        SpanAttribute::Term(term) => KeyValue::new("oarlock.term", number(term)),
        SpanAttribute::Position(position) => KeyValue::new("oarlock.position", number(position)),
    }
}

/// OpenTelemetry attributes support only signed integers.
fn number(number: u64) -> i64 {
    i64::try_from(number).unwrap_or(i64::MAX)
}
