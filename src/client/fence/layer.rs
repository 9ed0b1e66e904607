//! The `tower` middleware that checks fencing tokens, and its error responses.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use hyper::header::{CONTENT_TYPE, HeaderValue};
use hyper::{Request, Response, StatusCode};
use serde_json::json;
use tower_layer::Layer;
use tower_service::Service;

use super::{Fences, Flaw, Refused};

/// The request header that carries the fencing token.
pub const TOKEN_HEADER: &str = "oarlock-token";

/// Middleware that rejects requests with a missing, malformed or stale fencing token for one lock.
#[derive(Debug, Clone)]
pub struct FenceLayer {
    lock: Arc<str>,
    fences: Fences,
}

impl FenceLayer {
    /// Creates a layer for requests protected by `lock`. Layers for different locks may share
    /// `fences`.
    pub fn new(lock: &str, fences: Fences) -> Self {
        Self { lock: lock.into(), fences }
    }
}

impl<S> Layer<S> for FenceLayer {
    type Service = FenceService<S>;

    fn layer(&self, inner: S) -> FenceService<S> {
        FenceService { inner, layer: self.clone() }
    }
}

/// The `tower` service that a [`FenceLayer`] creates. It checks the fencing token of each HTTP
/// request, and passes only accepted requests to the inner service.
#[derive(Debug, Clone)]
pub struct FenceService<S> {
    inner: S,
    layer: FenceLayer,
}

impl<S, B, A> Service<Request<B>> for FenceService<S>
where
    S: Service<Request<B>, Response = Response<A>> + Clone + Send + 'static,
    S::Future: Send,
    B: Send + 'static,
    A: From<String>,
{
    type Response = Response<A>;
    type Error = S::Error;
    type Future = Pin<Box<dyn Future<Output = Result<Response<A>, S::Error>> + Send>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        // Use the instance that was polled ready for this request. Its clone is not ready yet.
        let unready = self.inner.clone();
        let mut inner = std::mem::replace(&mut self.inner, unready);
        let FenceLayer { lock, fences } = self.layer.clone();

        Box::pin(async move {
            match fences.admit(&lock, presented_token(&request).as_deref()).await {
                Ok(_) => inner.call(request).await,
                Err(rejection) => Ok(problem_response(&rejection)),
            }
        })
    }
}

/// Returns the token header. Multiple values are joined and thus rejected as malformed, because a
/// proxy may have added one.
fn presented_token<B>(request: &Request<B>) -> Option<String> {
    let headers = request.headers().get_all(TOKEN_HEADER).iter();
    let values: Vec<_> = headers.map(|value| String::from_utf8_lossy(value.as_bytes())).collect();
    if values.is_empty() { None } else { Some(values.join(",")) }
}

/// Converts a rejection to a problem response (RFC 9457).
fn problem_response<A: From<String>>(rejection: &Refused) -> Response<A> {
    let (status, kind, title) = match rejection.flaw {
        Flaw::Missing | Flaw::Malformed => {
            (StatusCode::BAD_REQUEST, "bad-token", "The fencing token is missing or malformed")
        }
        Flaw::Stale(_) => (StatusCode::CONFLICT, "token-stale", "The fencing token is stale"),
        Flaw::NotRemembered(_) => (
            StatusCode::SERVICE_UNAVAILABLE,
            "token-not-kept",
            "The fencing token could not be stored",
        ),
    };
    let problem = json!({
        "type": kind,
        "title": title,
        "status": status.as_u16(),
        "detail": rejection.to_string(),
        "lock": rejection.lock,
        "newest_token": rejection.newest,
    });

    let mut response = Response::new(A::from(problem.to_string()));
    *response.status_mut() = status;
    let content_type = HeaderValue::from_static("application/problem+json");
    response.headers_mut().insert(CONTENT_TYPE, content_type);
    response
}
