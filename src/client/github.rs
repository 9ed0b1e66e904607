//! Requests an ID token from GitHub Actions.
//!
//! A job with `permissions: id-token: write` has the URL of GitHub's token service and a request
//! token in its environment. Errors quote neither of them, nor the response.

use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use http_body_util::{BodyExt as _, Limited};
use hyper::header::{ACCEPT, USER_AGENT};
use hyper::{Method, StatusCode, Uri};
use oarlock_text::text;
use percent_encoding::utf8_percent_encode;
use serde_json::Value;
use tokio::time::timeout;

use crate::client::QUERY;
use crate::connection::{HttpConnection, Purpose, SendState, request};
use crate::endpoint::Endpoint;
use crate::error::{BadIdentity, IdTokenError};
use crate::id_token::{IdToken, RefreshedIdToken};
use crate::identity::{Identity, bearer_header};
use crate::proxy::Proxy;
use crate::tls;

const URL_VARIABLE: &str = "ACTIONS_ID_TOKEN_REQUEST_URL";
const TOKEN_VARIABLE: &str = "ACTIONS_ID_TOKEN_REQUEST_TOKEN";
/// Time limit of one request, from connecting to the end of the response.
const FETCH_TIMEOUT: Duration = Duration::from_secs(5);
const RESPONSE_BYTES_MAX: usize = 64 * 1024;
/// The lifetime that is assumed for a token without `exp` or `iat`.
const DEFAULT_LIFETIME: Duration = Duration::from_mins(1);

impl Identity {
    /// Authenticates with the ID token (a JWT) that GitHub Actions issues to this job for
    /// `audience`, instead of a stored access token. The job needs `permissions: id-token: write`.
    /// An empty string means no audience.
    ///
    /// This call blocks until it has the first token, for at most 17 s. A thread then refreshes the
    /// token for as long as a clone of the identity or a client with it exists. If GitHub is
    /// unavailable, clients continue with the last token. The requests to GitHub use the system's
    /// trust store, `HTTPS_PROXY` and `NO_PROXY`.
    pub fn with_audience(self, audience: &str) -> Result<Self, IdTokenError> {
        self.with_audience_in(audience, |name| std::env::var(name).ok())
    }

    /// Like [`Identity::with_audience`], with `environment` in place of the process's variables.
    pub(crate) fn with_audience_in(
        mut self,
        audience: &str,
        environment: impl Fn(&str) -> Option<String>,
    ) -> Result<Self, IdTokenError> {
        let audience = text::value(audience);
        if audience.is_empty() {
            return Ok(self);
        }
        if self.authorization.is_some() {
            return Err(IdTokenError::permanent("set an audience or an access token, not both"));
        }
        let variable = |name: &str| {
            environment(name).map(|it| text::value(&it).to_owned()).filter(|it| !it.is_empty())
        };
        let request = TokenRequest::new(audience, &variable)?;
        let id_token = RefreshedIdToken::start(async move || request.send().await)?;
        self.authorization = id_token.newer_than(None);
        self.id_token = Some(Arc::new(id_token));
        Ok(self)
    }
}

/// The request for an ID token with one audience.
struct TokenRequest {
    endpoint: Endpoint,
    /// The path and the query.
    target: String,
    /// The request token, the TLS settings and the proxy.
    identity: Identity,
}

impl TokenRequest {
    fn new(
        audience: &str,
        variable: &dyn Fn(&str) -> Option<String>,
    ) -> Result<Self, IdTokenError> {
        if text::is_secret(audience) {
            return Err(IdTokenError::permanent(
                "the audience is a token; expected the name from `oarlock tokens create --audience`",
            ));
        }
        let (Some(url), Some(token)) = (variable(URL_VARIABLE), variable(TOKEN_VARIABLE)) else {
            return Err(unavailable(variable("GITHUB_ACTIONS").is_some()));
        };
        let invalid = |name| IdTokenError::permanent(format!("{name} has an invalid value"));
        let (endpoint, target) = split_url(&url).ok_or_else(|| invalid(URL_VARIABLE))?;
        let separator = if target.contains('?') { '&' } else { '?' };
        let target =
            format!("{target}{separator}audience={}", utf8_percent_encode(audience, QUERY));
        // The runner chooses the scheme.
        let mut identity = Identity::default().insecure();
        identity.authorization =
            Some(bearer_header(&token).ok_or_else(|| invalid(TOKEN_VARIABLE))?);
        if endpoint.is_https() {
            let unusable = |error: BadIdentity| IdTokenError::permanent(failure(&error.0));
            identity.tls = Some(tls::public_config().map_err(unusable)?);
            identity.proxy = Proxy::for_https(endpoint.address(), variable).map_err(unusable)?;
        }
        Ok(Self { endpoint, target, identity })
    }

    async fn send(&self) -> Result<IdToken, IdTokenError> {
        let timed_out = |_| Err(format!("no response within {} s", FETCH_TIMEOUT.as_secs()));
        let response = timeout(FETCH_TIMEOUT, self.exchange()).await.unwrap_or_else(timed_out);
        let (status, body) = response.map_err(|why| IdTokenError::transient(failure(&why)))?;
        let status_is = |advice: &str| failure(&format!("status {}{advice}", status.as_u16()));
        match status.as_u16() {
            200..=299 => parse_response(&body)
                .ok_or_else(|| IdTokenError::transient(failure("the response contains no JWT"))),
            300..=399 => Err(IdTokenError::permanent(status_is("; redirects are not followed"))),
            401 | 403 => Err(IdTokenError::permanent(status_is(
                "; check that the job is still running, and has `permissions: id-token: write`",
            ))),
            408 | 429 | 500.. => Err(IdTokenError::transient(status_is(""))),
            _ => Err(IdTokenError::permanent(status_is(""))),
        }
    }

    async fn exchange(&self) -> Result<(StatusCode, Bytes), String> {
        let Self { endpoint, target, identity } = self;
        let opened =
            HttpConnection::open(endpoint, 0, identity, Purpose::Responses, Arc::default());
        let mut connection = opened.await.map_err(|error| error.to_string())?;
        let head = request(&Method::GET, target)
            .header(ACCEPT, "application/json")
            .header(USER_AGENT, concat!("oarlock/", env!("CARGO_PKG_VERSION")));
        let sent = connection.send(head, &Bytes::new(), &SendState::default()).await;
        let response = sent.map_err(|error| error.to_string())?;
        let status = response.status();
        if !status.is_success() {
            return Ok((status, Bytes::new()));
        }
        let body = Limited::new(response.into_body(), RESPONSE_BYTES_MAX).collect().await;
        Ok((status, body.map_err(|error| format!("cannot read the response: {error}"))?.to_bytes()))
    }
}

fn failure(why: &str) -> String {
    format!("cannot get an ID token from GitHub Actions: {why}")
}

/// The error for a process that lacks GitHub's variables.
fn unavailable(is_on_github: bool) -> IdTokenError {
    IdTokenError::permanent(if is_on_github {
        failure(&format!(
            "{URL_VARIABLE} or {TOKEN_VARIABLE} is not set; add `permissions: id-token: write` to \
             the job (pull requests from forks never get it)"
        ))
    } else {
        format!(
            "an audience (OARLOCK_AUDIENCE) works only in a GitHub Actions job with `permissions: \
             id-token: write`, which sets {URL_VARIABLE} and {TOKEN_VARIABLE}; elsewhere, pass the \
             JWT in OARLOCK_ACCESS_TOKEN or OARLOCK_TOKEN_FILE"
        )
    })
}

/// Splits a URL into its origin, and its path with the query.
fn split_url(url: &str) -> Option<(Endpoint, String)> {
    let url: Uri = url.parse().ok()?;
    let endpoint = Endpoint::parse(&format!("{}://{}", url.scheme()?, url.authority()?))?;
    let query = url.query().map(|query| format!("?{query}")).unwrap_or_default();
    Some((endpoint, format!("{}{query}", url.path())))
}

/// Reads the token from `{"value": "…"}`. Its lifetime is `exp - iat`, so that the local wall clock
/// does not matter.
fn parse_response(body: &[u8]) -> Option<IdToken> {
    let response: Value = serde_json::from_str(text::decode(body).ok()?).ok()?;
    let jwt = response["value"].as_str()?.trim();
    let [_, payload, _] = jwt.split('.').collect::<Vec<_>>()[..] else { return None };
    let claims: Value = serde_json::from_slice(&URL_SAFE_NO_PAD.decode(payload).ok()?).ok()?;
    let seconds = claims["exp"].as_f64().zip(claims["iat"].as_f64()).map(|(exp, iat)| exp - iat);
    let lifetime = seconds.and_then(|seconds| Duration::try_from_secs_f64(seconds).ok());
    Some(IdToken {
        authorization: bearer_header(jwt)?,
        lifetime: lifetime.unwrap_or(DEFAULT_LIFETIME),
    })
}
