//! The handlers of one route, by method.
//!
//! axum generates a stack of services for each type of handler, which takes longer to compile than
//! the handlers themselves. Each handler is therefore passed to axum as an `Arc<dyn Handler>`.

use std::sync::Arc;

use axum::response::{IntoResponse, Response};
use axum::routing::{MethodFilter, MethodRouter};
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;

use super::request::ApiRequest;

/// The methods that a route supports, each with its handler. A `GET` handler also serves `HEAD`.
#[derive(Default)]
pub(super) struct Methods(pub(super) MethodRouter);

impl Methods {
    pub(super) fn post(self, handler: impl Handler) -> Self {
        self.on(MethodFilter::POST, Arc::new(handler))
    }

    pub(super) fn put(self, handler: impl Handler) -> Self {
        self.on(MethodFilter::PUT, Arc::new(handler))
    }

    pub(super) fn patch(self, handler: impl Handler) -> Self {
        self.on(MethodFilter::PATCH, Arc::new(handler))
    }

    pub(super) fn delete(self, handler: impl Handler) -> Self {
        self.on(MethodFilter::DELETE, Arc::new(handler))
    }

    fn on(self, method: MethodFilter, handler: Arc<dyn Handler>) -> Self {
        Self(self.0.on(method, move |request: ApiRequest| handler.call(request)))
    }
}

pub(super) fn get(handler: impl Handler) -> Methods {
    Methods::default().on(MethodFilter::GET, Arc::new(handler))
}

pub(super) fn post(handler: impl Handler) -> Methods {
    Methods::default().post(handler)
}

pub(super) fn delete(handler: impl Handler) -> Methods {
    Methods::default().delete(handler)
}

/// An asynchronous function from a request to a response.
pub(super) trait Handler: Send + Sync + 'static {
    fn call(&self, request: ApiRequest) -> BoxFuture<'static, Response>;
}

impl<F, R> Handler for F
where
    F: Fn(ApiRequest) -> R + Send + Sync + 'static,
    R: Future<Output: IntoResponse> + Send + 'static,
{
    fn call(&self, request: ApiRequest) -> BoxFuture<'static, Response> {
        Box::pin(self(request).map(IntoResponse::into_response))
    }
}
