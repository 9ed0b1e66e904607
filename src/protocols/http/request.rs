//! The axum extractor from which handlers read their request.

use axum::body::Body;
use axum::extract::{FromRequest, Request as HttpRequest};
use axum::http::HeaderMap;
use axum::http::request::Parts;
use bytes::Bytes;
use oarlock_core::ids::LockName;
use serde::de::DeserializeOwned;

use super::app::App;
use super::route::Route;
use super::wire::error::{ApiError, unexpected};
use super::wire::query::Parameters;
use super::wire::{body, name};
use crate::net::http::BodyLimits;
use crate::net::protocol::Peer;

/// An authorized HTTP request, with the [`App`] of its caller and the route that it matched.
pub(super) struct ApiRequest {
    pub(super) app: App,
    route: Route,
    parts: Parts,
    body: Body,
}

/// The request extension in which the authorization middleware passes its result to the handler.
pub(super) type AuthorizedContext = (App, Route);

impl<S: Sync> FromRequest<S> for ApiRequest {
    type Rejection = ApiError;

    async fn from_request(mut request: HttpRequest, _state: &S) -> Result<Self, ApiError> {
        let authorized = request.extensions_mut().remove::<AuthorizedContext>();
        let (app, route) = authorized.ok_or_else(unexpected)?;
        let (parts, body) = request.into_parts();
        Ok(Self { app, route, parts, body })
    }
}

impl ApiRequest {
    /// Returns the lock name or id in the path, still percent-encoded.
    pub(super) fn argument(&self) -> &str {
        self.route.argument(self.parts.uri.path()).unwrap_or_default()
    }

    pub(super) fn lock(&self) -> Result<LockName, ApiError> {
        name::from_path(self.argument())
    }

    pub(super) fn headers(&self) -> &HeaderMap {
        &self.parts.headers
    }

    /// Returns the addresses and client certificate of the request's connection.
    pub(super) fn peer(&self) -> Option<&Peer> {
        self.parts.extensions.get()
    }

    /// Parses the query string. Parameters that are not in `allowed` are rejected.
    pub(super) fn query(&self, allowed: &[&str]) -> Result<Parameters, ApiError> {
        Parameters::read(self.parts.uri.query(), allowed)
    }

    pub(super) fn expect_no_query(&self) -> Result<(), ApiError> {
        self.query(&[])?;
        Ok(())
    }

    /// Returns the `Idempotency-Key` header. A request with more than one is rejected.
    pub(super) fn idempotency_key(&self) -> Result<Option<&str>, ApiError> {
        let mut values = self.headers().get_all("idempotency-key").iter();
        let Some(value) = values.next() else { return Ok(None) };
        if values.next().is_some() {
            let detail = "the request has multiple Idempotency-Key headers; send only one";
            return Err(ApiError::bad_request(detail));
        }

        let key =
            value.to_str().map_err(|_| ApiError::bad_request("Idempotency-Key must be a UUID"))?;
        Ok(Some(key))
    }

    /// Reads the whole body, subject to the size and time limits.
    pub(super) async fn bytes(&mut self) -> Result<Bytes, ApiError> {
        body::read(std::mem::take(&mut self.body), BodyLimits::SMALL).await
    }

    /// Parses the body as a JSON object, and rejects any query parameter.
    pub(super) async fn json<T: DeserializeOwned>(&mut self) -> Result<T, ApiError> {
        self.json_within(BodyLimits::SMALL).await
    }

    /// Like [`Self::json`], for a route with limits of its own.
    pub(super) async fn json_within<T: DeserializeOwned>(
        &mut self,
        limits: BodyLimits,
    ) -> Result<T, ApiError> {
        self.expect_no_query()?;
        body::parse(&body::read(std::mem::take(&mut self.body), limits).await?)
    }

    /// Checks that the request has no query parameter, and that its body is empty or `{}`.
    pub(super) async fn expect_empty(&mut self) -> Result<(), ApiError> {
        self.expect_no_query()?;
        body::expect_nothing(&self.bytes().await?)
    }
}
