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
use oarlock_core::timing::ID_TOKEN_FETCH_TIMEOUT;
use oarlock_text::text;
use percent_encoding::utf8_percent_encode;
use serde_json::Value;
use tokio::time::timeout;

use crate::auth::id_token::{IdToken, RefreshedIdToken};
use crate::auth::identity::{Identity, bearer_header};
use crate::error::{BadIdentity, IdTokenError};
use crate::net::dial::DialOptions;
use crate::net::endpoint::Endpoint;
use crate::net::proxy::Proxy;
use crate::net::tls;
use crate::net::url::QUERY;
use crate::transport::connection::{HttpConnection, SendState, request_head};

const URL_VARIABLE: &str = "ACTIONS_ID_TOKEN_REQUEST_URL";
const TOKEN_VARIABLE: &str = "ACTIONS_ID_TOKEN_REQUEST_TOKEN";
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

    /// Authenticates with the ID tokens (JWTs) that GitHub Actions issues for `audience`, and
    /// blocks until it has the first. This is [`Identity::with_audience`] with `environment` in
    /// place of the process's variables.
    pub(crate) fn with_audience_in(
        mut self,
        audience: &str,
        environment: impl Fn(&str) -> Option<String>,
    ) -> Result<Self, IdTokenError> {
        let audience = text::value(audience);
        if audience.is_empty() {
            return Ok(self);
        }

        // Both would need the one `Authorization` header.
        if self.authorization.is_some() {
            return Err(IdTokenError::permanent("set an audience or an access token, not both"));
        }

        // An empty variable counts as unset.
        let request = TokenRequest::new(audience, &|name| {
            let value = text::value(&environment(name)?).to_owned();
            if value.is_empty() { None } else { Some(value) }
        })?;

        let id_token = RefreshedIdToken::start(async move || request.send().await)?;

        // Every token is newer than `None`, so this takes the first one.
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
    /// Prepares the request for an ID token (a JWT) to GitHub Actions. `variable` looks up an
    /// environment variable.
    fn new(
        audience: &str,
        variable: &dyn Fn(&str) -> Option<String>,
    ) -> Result<Self, IdTokenError> {
        // The audience becomes part of a URL, where a secret must not appear.
        if text::is_secret(audience) {
            return Err(IdTokenError::permanent(
                "the audience is a token; expected the name from `oarlock tokens create --audience`",
            ));
        }

        // The runner provides the URL of its token service, and a token to call it with. The advice
        // in the error depends on whether this is a GitHub Actions job at all.
        let (Some(url), Some(token)) = (variable(URL_VARIABLE), variable(TOKEN_VARIABLE)) else {
            return Err(missing_variables(variable("GITHUB_ACTIONS").is_some()));
        };

        let (endpoint, target) = split_url(&url).ok_or_else(|| invalid_variable(URL_VARIABLE))?;
        let separator = if target.contains('?') { '&' } else { '?' };
        let audience = utf8_percent_encode(audience, QUERY);
        let target = format!("{target}{separator}audience={audience}");

        // The runner chooses the scheme, so the request token may be sent in plaintext.
        let header = bearer_header(&token).ok_or_else(|| invalid_variable(TOKEN_VARIABLE))?;
        let mut identity = Identity::default().insecure();
        identity.authorization = Some(header);

        // The token service is not a node, so the cluster's CA and proxy settings do not apply.
        if endpoint.is_https() {
            identity.tls = Some(tls::public_config().map_err(invalid_settings)?);
            identity.proxy =
                Proxy::for_https(endpoint.address(), variable).map_err(invalid_settings)?;
        }

        Ok(Self { endpoint, target, identity })
    }

    /// Fetches one token. The error says whether a retry can succeed.
    async fn send(&self) -> Result<IdToken, IdTokenError> {
        let (status, body) = match timeout(ID_TOKEN_FETCH_TIMEOUT, self.exchange()).await {
            Ok(Ok(response)) => response,
            Ok(Err(reason)) => return Err(IdTokenError::transient(failure_message(&reason))),
            Err(_elapsed) => {
                let reason = format!("no response within {} s", ID_TOKEN_FETCH_TIMEOUT.as_secs());
                return Err(IdTokenError::transient(failure_message(&reason)));
            }
        };

        if !status.is_success() {
            return Err(status_error(status));
        }
        parse_response(&body)
            .ok_or_else(|| IdTokenError::transient(failure_message("the response contains no JWT")))
    }

    /// Sends the request on a new connection, and reads the response. `identity` has the bearer
    /// token, TLS settings and proxy for GitHub's token service, not those for the cluster.
    async fn exchange(&self) -> Result<(StatusCode, Bytes), String> {
        let Self { endpoint, target, identity } = self;

        // This is a single request to the token service, outside the client's pool. It needs no
        // shared connection count or send state.
        let options = DialOptions::default();
        let mut connection = HttpConnection::open(endpoint, options, identity, Arc::default())
            .await
            .map_err(|error| error.into_reason().to_string())?;

        let head = request_head(&Method::GET, target)
            .header(ACCEPT, "application/json")
            .header(USER_AGENT, concat!("oarlock/", env!("CARGO_PKG_VERSION")));
        let response = connection
            .send(head, &Bytes::new(), &SendState::default())
            .await
            .map_err(|error| error.into_reason().to_string())?;

        // An error never quotes the response, so its body is not needed.
        let status = response.status();
        if !status.is_success() {
            return Ok((status, Bytes::new()));
        }

        match Limited::new(response.into_body(), RESPONSE_BYTES_MAX).collect().await {
            Ok(body) => Ok((status, body.to_bytes())),
            Err(error) => Err(format!("cannot read the response: {error}")),
        }
    }
}

fn failure_message(reason: &str) -> String {
    format!("cannot get an ID token from GitHub Actions: {reason}")
}

/// The error for an unsuccessful response. Only timeouts, rate limits and server errors are
/// transient.
fn status_error(status: StatusCode) -> IdTokenError {
    let status = status.as_u16();
    let advice = match status {
        300..=399 => "; redirects are not followed",
        401 | 403 => {
            "; check that the job is still running, and has `permissions: id-token: write`"
        }
        _ => "",
    };

    let message = failure_message(&format!("status {status}{advice}"));
    match status {
        408 | 429 | 500.. => IdTokenError::transient(message),
        _ => IdTokenError::permanent(message),
    }
}

/// The error for an unusable trust store or proxy.
fn invalid_settings(BadIdentity(reason): BadIdentity) -> IdTokenError {
    IdTokenError::permanent(failure_message(&reason))
}

fn invalid_variable(name: &str) -> IdTokenError {
    IdTokenError::permanent(format!("{name} has an invalid value"))
}

/// The error for a process that lacks GitHub's variables.
fn missing_variables(is_on_github: bool) -> IdTokenError {
    IdTokenError::permanent(if is_on_github {
        failure_message(&format!(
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

/// Splits a URL into its origin, and its path with the query. Returns `None` unless it is an
/// absolute HTTP or HTTPS URL.
fn split_url(url: &str) -> Option<(Endpoint, String)> {
    let url: Uri = url.parse().ok()?;
    let endpoint = Endpoint::parse(&format!("{}://{}", url.scheme()?, url.authority()?))?;
    let target = match url.query() {
        Some(query) => format!("{}?{query}", url.path()),
        None => url.path().to_owned(),
    };
    Some((endpoint, target))
}

/// Reads the token from `{"value": "…"}`. Returns `None` if the body has another form, or if the
/// value is not a JWT.
fn parse_response(body: &[u8]) -> Option<IdToken> {
    let response: Value = serde_json::from_str(text::decode(body).ok()?).ok()?;
    let jwt = response["value"].as_str()?.trim();

    // The cluster verifies the signature. The client reads the claims only to plan the refresh.
    let parts: Vec<&str> = jwt.split('.').collect();
    let [_header, payload, _signature] = parts[..] else { return None };
    let claims: Value = serde_json::from_slice(&URL_SAFE_NO_PAD.decode(payload).ok()?).ok()?;

    Some(IdToken { authorization: bearer_header(jwt)?, lifetime: lifetime_of(&claims) })
}

/// Returns the lifetime of a JWT. It is `exp - iat`, so that the local wall clock does not matter.
fn lifetime_of(claims: &Value) -> Duration {
    if let Some(expires_at) = claims["exp"].as_f64()
        && let Some(issued_at) = claims["iat"].as_f64()
        && let Ok(lifetime) = Duration::try_from_secs_f64(expires_at - issued_at)
    {
        return lifetime;
    }
    DEFAULT_LIFETIME
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

    use serde_json::json;
    use tokio::io::AsyncWriteExt as _;
    use tokio::net::TcpListener;
    use tokio::sync::watch;
    use tokio::task::spawn_blocking;

    use super::*;
    use crate::client::Client;
    use crate::config::options::Options;
    use crate::error::ClientError;
    use crate::net::proxy::read_head;

    /// Generous time limit, even for a slow host.
    const TIMEOUT: Duration = Duration::from_mins(1);

    /// A status and a body, or `None` to hang.
    type Response = Option<(u16, String)>;

    /// A fake of GitHub's token service or of a node, which records the head of each request.
    struct Server {
        address: String,
        requests: watch::Receiver<Vec<String>>,
    }

    impl Server {
        /// `respond` gets the number of earlier requests, and the head of this one.
        async fn start(respond: impl Fn(usize, &str) -> Response + Send + 'static) -> Self {
            let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port is free");
            let address = listener.local_addr().expect("the socket is bound").to_string();
            let (record, requests) = watch::channel(Vec::new());
            tokio::spawn(async move {
                let mut open = Vec::new();
                while let Ok((mut stream, _)) = listener.accept().await {
                    let Ok(head) = read_head(&mut stream).await else { continue };
                    let head = String::from_utf8(head).expect("the request is UTF-8");
                    let response = respond(record.borrow().len(), &head);
                    record.send_modify(|requests| requests.push(head));
                    if let Some((status, body)) = response {
                        let headers =
                            format!("connection: close\r\ncontent-length: {}", body.len());
                        let text = format!("HTTP/1.1 {status} x\r\n{headers}\r\n\r\n{body}");
                        let _ = stream.write_all(text.as_bytes()).await;
                    }
                    open.push(stream);
                }
            });
            Self { address, requests }
        }

        async fn wait_for(&mut self, count: usize) {
            let arrived = self.requests.wait_for(|requests| requests.len() >= count);
            timeout(TIMEOUT, arrived).await.expect("no timeout").expect("the server runs");
        }

        async fn identity(&self) -> Result<Identity, IdTokenError> {
            let url = format!("http://{}/token?api-version=2.0", self.address);
            let environment = move |name: &str| match name {
                URL_VARIABLE => Some(url.clone()),
                TOKEN_VARIABLE => Some("request-secret".to_owned()),
                _ => None,
            };
            let fetch = || Identity::default().with_audience_in("oarlock:a/b &c", environment);
            spawn_blocking(fetch).await.expect("the task succeeds")
        }

        fn client(&self, identity: Identity, deadline: Duration) -> Client {
            Client::new(Options { endpoints: vec![self.address.clone()], deadline, identity })
        }
    }

    /// A JWT that lasts one second, at a time that is unrelated to the local clock.
    fn jwt(number: usize) -> String {
        let claims = URL_SAFE_NO_PAD.encode(json!({"iat": 1000, "exp": 1001}).to_string());
        format!("eyJhbGciOiJSUzI1NiJ9.{claims}.signature-{number}")
    }

    fn issued(number: usize) -> (u16, String) {
        (200, json!({"value": jwt(number)}).to_string())
    }

    fn unauthenticated(detail: &str) -> (u16, String) {
        let problem = json!({
            "type": "unauthenticated", "title": "t", "status": 401, "detail": detail,
            "outcome": "not_done",
        });
        (401, problem.to_string())
    }

    async fn get(client: &Client) -> Result<Value, ClientError> {
        client.get("/v1/whoami").await
    }

    #[tokio::test]
    async fn first_id_token_is_retried() {
        let respond =
            |count, _: &str| Some(if count == 0 { (503, String::new()) } else { issued(1) });
        let github = Server::start(respond).await;
        let identity = github.identity().await.expect("the identity has a token");
        assert_eq!(identity.bearer(), Some(&*format!("Bearer {}", jwt(1))));
        let request = github.requests.borrow()[1].clone();
        assert!(request.starts_with("GET /token?api-version=2.0&audience=oarlock%3Aa%2Fb%20%26c "));
        assert!(request.contains("authorization: Bearer request-secret\r\n"), "{request}");
    }

    #[tokio::test]
    async fn rejected_id_token_request_is_not_retried() {
        for (status, advice) in [(403, "id-token: write"), (302, "redirects are not followed")] {
            let github = Server::start(move |_, _| Some((status, "request-secret".into()))).await;
            let error = github.identity().await.expect_err("the token request fails");
            assert!(!error.is_transient() && error.to_string().contains(advice), "{error}");
            assert!(!error.to_string().contains("request-secret"), "{error}");
            assert_eq!(github.requests.borrow().len(), 1);
        }
    }

    #[tokio::test]
    async fn hung_id_token_refresh_does_not_block_requests() {
        let mut github = Server::start(|count, _| (count < 2).then(|| issued(count))).await;
        let node = Server::start(|_, _| Some((200, "{}".into()))).await;
        let client =
            node.client(github.identity().await.expect("the identity has a token"), TIMEOUT);
        github.wait_for(3).await;
        get(&client).await.expect("the request is answered");
        assert!(node.requests.borrow()[0].contains(&jwt(1)));
    }

    #[tokio::test]
    async fn request_with_expired_id_token_outlasts_issuer_outage() {
        let outage = Arc::new(AtomicBool::new(true));
        let is_down = Arc::clone(&outage);
        let respond = move |count, _: &str| {
            Some(if count > 0 && is_down.load(Relaxed) {
                (500, String::new())
            } else {
                issued(count)
            })
        };
        let mut github = Server::start(respond).await;
        let mut problem: Value = unauthenticated("d").1.parse().expect("the body is JSON");
        problem["auth_error"] = json!("jwt-expired");
        let expired = (401, problem.to_string());
        let node = Server::start(move |_, head| {
            Some(if head.contains(&jwt(0)) { expired.clone() } else { (200, "{}".into()) })
        })
        .await;
        let identity = github.identity().await.expect("the identity has a token");
        github.wait_for(3).await;
        let client = node.client(identity, TIMEOUT);
        let recover = async {
            let mut requests = node.requests.clone();
            requests.wait_for(|requests| requests.len() >= 2).await.expect("the node runs");
            outage.store(false, Relaxed);
        };
        tokio::join!(get(&client), recover).0.expect("the request is answered");
    }

    #[tokio::test]
    async fn id_token_counts_as_accepted_only_after_successful_response() {
        let mut github = Server::start(|count, _| (count < 2).then(|| issued(count))).await;
        let node = Server::start(|_, _| Some((200, "{}".into()))).await;
        let identity =
            github.identity().await.expect("the identity has a token").with_former_jwt(&jwt(9));
        github.wait_for(3).await;
        let client = node.client(identity, TIMEOUT);
        assert_eq!(client.last_accepted_jwt(), Some(jwt(9)));
        let _: Value = client.get("/v1/locks/a").await.expect("the request is answered");
        assert_eq!(client.last_accepted_jwt(), Some(jwt(1)));
    }

    #[tokio::test]
    async fn revoked_id_token_is_rejected_without_retries() {
        let github = Server::start(|_, _| Some(issued(0))).await;
        let node =
            Server::start(|_, _| Some(unauthenticated(&format!("{} is revoked", jwt(0))))).await;
        let client =
            node.client(github.identity().await.expect("the identity has a token"), TIMEOUT);
        let error = get(&client).await.expect_err("the request is rejected");
        assert_eq!(error.to_string(), "[JWT] is revoked");
    }

    #[tokio::test]
    async fn only_auth_error_marks_expired_jwt() {
        let github = Server::start(|_, _| Some(issued(0))).await;
        let client =
            github.client(github.identity().await.expect("the identity has a token"), TIMEOUT);
        for (detail, auth_error, is_final) in
            [("the JWT has expired", "other", true), ("in other words", "jwt-expired", false)]
        {
            let mut problem: Value = unauthenticated(detail).1.parse().expect("the body is JSON");
            problem["auth_error"] = json!(auth_error);
            let reply = (StatusCode::UNAUTHORIZED, problem.to_string().into());
            assert_eq!(client.classify(reply).is_ok(), is_final, "{auth_error}");
        }
    }

    #[test]
    fn response_without_jwt_is_not_an_id_token() {
        let with_newline = json!({"value": format!("{}\r\nx: y", jwt(0))}).to_string();
        for body in ["", "<html>", "[]", r#"{"value": 1}"#, r#"{"value": "a.b.c"}"#, &with_newline]
        {
            assert!(parse_response(body.as_bytes()).is_none(), "{body}");
        }
    }
}
