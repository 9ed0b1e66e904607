//! What a handler gets from axum: the request, and the `App` with its caller.

use axum::body::Body;
use axum::extract::{FromRequest, Request as HttpRequest};
use axum::http::HeaderMap;
use axum::http::request::Parts;
use bytes::Bytes;
use oarlock_core::ids::LockName;
use oarlock_service::replicator::Replicator;
use serde::de::DeserializeOwned;

use super::app::App;
use super::route::Route;
use super::wire::error::{Refusal, unexpected};
use super::wire::query::Parameters;
use super::wire::{body, name};
use crate::net::protocol::Peer;

/// A request whose caller may make it.
pub(super) struct ApiRequest<R: Replicator> {
    pub(super) app: App<R>,
    route: Route,
    parts: Parts,
    body: Body,
}

/// What a request carries to its handler: the `App` of its caller, and the path.
pub(super) type Admitted<R> = (App<R>, Route);

impl<R: Replicator, S: Sync> FromRequest<S> for ApiRequest<R> {
    type Rejection = Refusal;

    async fn from_request(mut request: HttpRequest, _state: &S) -> Result<Self, Refusal> {
        let admitted = request.extensions_mut().remove::<Admitted<R>>();
        let (app, route) = admitted.ok_or_else(unexpected)?;
        let (parts, body) = request.into_parts();
        Ok(Self { app, route, parts, body })
    }
}

impl<R: Replicator> ApiRequest<R> {
    /// The name or id in the path, as it was sent.
    pub(super) fn argument(&self) -> &str {
        self.route.argument(self.parts.uri.path()).unwrap_or_default()
    }

    pub(super) fn lock(&self) -> Result<LockName, Refusal> {
        name::from_path(self.argument())
    }

    pub(super) fn headers(&self) -> &HeaderMap {
        &self.parts.headers
    }

    /// The connection that the request came over.
    pub(super) fn peer(&self) -> Option<&Peer> {
        self.parts.extensions.get()
    }

    /// The query, which may have these parameters and no others.
    pub(super) fn query(&self, known: &[&str]) -> Result<Parameters, Refusal> {
        Parameters::read(self.parts.uri.query(), known)
    }

    /// The value of the `Idempotency-Key` header.
    pub(super) fn idempotency_key(&self) -> Result<Option<&str>, Refusal> {
        let mut values = self.headers().get_all("idempotency-key").iter();
        let Some(value) = values.next() else { return Ok(None) };
        if values.next().is_some() {
            let detail = "the request has two Idempotency-Key headers; send one";
            return Err(Refusal::bad_request(detail));
        }
        let text = value.to_str().map(Some);
        text.map_err(|_| Refusal::bad_request("Idempotency-Key has to be a UUID"))
    }

    /// Reads the body.
    pub(super) async fn bytes(&mut self) -> Result<Bytes, Refusal> {
        body::read(std::mem::take(&mut self.body)).await
    }

    /// Reads the JSON object of a call that takes no parameters.
    pub(super) async fn json<T: DeserializeOwned>(&mut self) -> Result<T, Refusal> {
        self.query(&[])?;
        body::parse(&self.bytes().await?)
    }

    /// Reads a call that takes neither parameters nor a body: nothing, or `{}`.
    pub(super) async fn nothing(&mut self) -> Result<(), Refusal> {
        self.query(&[])?;
        body::expect_nothing(&self.bytes().await?)
    }
}
