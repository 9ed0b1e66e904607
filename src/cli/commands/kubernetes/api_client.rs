//! A minimal client for the Kubernetes API, for the commands that run in a pod.
//!
//! These commands need only a few JSON requests, which does not justify the compile time of a
//! generated client. Requests share a pool of connections. Each request reads the service account's
//! token and CA again, because the kubelet rotates those files. If the API server requests a backoff,
//! all requests wait for it. Callers retry failed requests, and bound their own concurrency.

use std::cell::{Cell, RefCell};
use std::error::Error;
use std::fmt;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use clap::Args;
use http_body_util::Full;
use hyper::header::{ACCEPT, AUTHORIZATION, CONTENT_TYPE, USER_AGENT};
use hyper::{HeaderMap, Method, Request, Response, StatusCode, Uri};
use oarlock_node::http_client::{self, HttpClient};
use oarlock_text::text;
use oarlock_tls::pem::certificates;
use serde_json::Value;
use tokio::time::{Instant, sleep_until, timeout};

use crate::cli::CliError;
use crate::cli::output::escape::escape_line;
use crate::cli::retry_after::retry_after;

/// Timeout of each request, including a connection attempt.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Backoff after status 429 without `Retry-After`.
const BACKOFF_DEFAULT: Duration = Duration::from_secs(1);
/// Maximum `Retry-After` that is honoured, so that one faulty response cannot stop a command for
/// hours.
const BACKOFF_MAX: Duration = Duration::from_mins(1);
/// Maximum size of a response. Kubernetes limits an object to 1.5 MiB.
const RESPONSE_BYTES_MAX: usize = 16 << 20;
/// Length to which a response is cut in a message if it is not a Kubernetes `Status`.
const QUOTED_CHARS_MAX: usize = 200;

// The flags that locate the Kubernetes API server. The defaults work inside a pod.
#[derive(Debug, Args)]
#[command(next_help_heading = "Kubernetes")]
pub(super) struct KubernetesArgs {
    /// URL of the API server. An http:// URL, such as that of `kubectl proxy`, is used without
    /// credentials [default: from `KUBERNETES_SERVICE_HOST` and `KUBERNETES_SERVICE_PORT`]
    #[arg(long = "kube-url", value_name = "URL", value_parser = parse_url)]
    url: Option<Uri>,
    /// File with the bearer token for the API server
    #[arg(
        long = "kube-token-file",
        value_name = "FILE",
        default_value = "/var/run/secrets/kubernetes.io/serviceaccount/token"
    )]
    bearer_file: PathBuf,
    /// File with the CA certificate of the API server
    #[arg(
        long = "kube-ca",
        value_name = "FILE",
        default_value = "/var/run/secrets/kubernetes.io/serviceaccount/ca.crt"
    )]
    ca_file: PathBuf,
}

fn parse_url(argument: &str) -> Result<Uri, String> {
    if let Ok(url) = text::value(argument).parse::<Uri>()
        && matches!(url.scheme_str(), Some("https" | "http"))
        && url.host().is_some_and(|host| !host.is_empty())
    {
        return Ok(url);
    }
    Err("expected a URL such as https://10.96.0.1:443".to_owned())
}

/// Returns the URL that the kubelet passes to every pod, or `None` outside of a pod.
fn in_cluster_url() -> Option<Uri> {
    let host = std::env::var("KUBERNETES_SERVICE_HOST").ok()?;
    let port = std::env::var("KUBERNETES_SERVICE_PORT").ok()?.parse().ok()?;
    parse_url(&format!("https://{}", socket_address(&host, port))).ok()
}

/// Joins a host and a port, with brackets around an IPv6 address.
pub(super) fn socket_address(host: &str, port: u16) -> String {
    match host.parse() {
        Ok(ip) => SocketAddr::new(ip, port).to_string(),
        // A host name, or an IPv6 address that has its brackets already.
        Err(_) => format!("{host}:{port}"),
    }
}

/// Parses the name of a namespace, which is a DNS label. It needs no escaping in a URL or a metric.
pub(super) fn parse_namespace(name: &str) -> Result<String, String> {
    let is_dns_label = (1..=63).contains(&name.len())
        && name.chars().all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-')
        && !name.starts_with('-')
        && !name.ends_with('-');
    if is_dns_label {
        return Ok(name.to_owned());
    }
    Err("the name of a namespace has 1 to 63 lower-case letters, digits and inner hyphens".into())
}

/// A failed request to the Kubernetes API.
#[derive(Debug)]
pub(super) enum KubernetesError {
    /// The token or the CA is unusable.
    Credentials(String),
    /// No complete response arrived.
    Unreachable(String),
    /// The API server responded with this error status and message.
    Rejected(StatusCode, String),
}

impl KubernetesError {
    pub(super) fn status(&self) -> Option<StatusCode> {
        match self {
            Self::Rejected(status, _) => Some(*status),
            Self::Credentials(_) | Self::Unreachable(_) => None,
        }
    }

    /// Whether the credentials or their permissions have to change before a retry can succeed.
    pub(super) fn is_permanent(&self) -> bool {
        matches!(
            self,
            Self::Credentials(_)
                | Self::Rejected(StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN, _)
        )
    }
}

impl fmt::Display for KubernetesError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Credentials(reason) => f.write_str(reason),
            Self::Unreachable(reason) => write!(f, "the Kubernetes API is unreachable: {reason}"),
            Self::Rejected(StatusCode::UNAUTHORIZED, _) => {
                f.write_str("Kubernetes does not accept the token in --kube-token-file")
            }
            Self::Rejected(status, message) => {
                write!(f, "Kubernetes responded with {}: {message}", status.as_u16())
            }
        }
    }
}

/// The client of a Kubernetes API server.
pub(super) struct ApiServer {
    address: String,
    /// The URL without a final slash. It can have a path, which a proxy may need.
    base_url: String,
    uses_tls: bool,
    token_file: PathBuf,
    ca_file: PathBuf,
    /// `None` before the first request, and after a request that got no response.
    pool: RefCell<Option<ConnectionPool>>,
    /// The end of the backoff that the API server has requested.
    resume_at: Cell<Instant>,
}

/// Connections to the API server that were verified with the same CAs.
struct ConnectionPool {
    /// The content of the CA file, or `None` without TLS.
    ca_pem: Option<Vec<u8>>,
    client: HttpClient,
}

impl ApiServer {
    /// Creates a client for `--kube-url`, or else for the cluster of this pod. It does not connect
    /// yet.
    pub(super) fn new(args: KubernetesArgs) -> Result<Self, CliError> {
        let Some(url) = args.url.or_else(in_cluster_url) else {
            return Err(CliError::usage(
                "the address of the Kubernetes API is unknown; run this command in a pod, or pass \
                 --kube-url",
            ));
        };

        let uses_tls = url.scheme_str() == Some("https");
        let (scheme, default_port) = if uses_tls { ("https", 443) } else { ("http", 80) };
        let port = url.port_u16().unwrap_or(default_port);
        let address = socket_address(url.host().unwrap_or_default(), port);
        Ok(Self {
            base_url: format!("{scheme}://{address}{}", url.path().trim_end_matches('/')),
            address,
            uses_tls,
            token_file: args.bearer_file,
            ca_file: args.ca_file,
            pool: RefCell::default(),
            resume_at: Cell::new(Instant::now()),
        })
    }

    pub(super) async fn get(&self, path: &str) -> Result<Value, KubernetesError> {
        self.send(Method::GET, path, String::new()).await
    }

    pub(super) async fn post(&self, path: &str, body: &Value) -> Result<(), KubernetesError> {
        self.send(Method::POST, path, body.to_string()).await.map(drop)
    }

    /// Applies a JSON merge patch, in which `null` removes a field.
    pub(super) async fn patch(&self, path: &str, body: &Value) -> Result<(), KubernetesError> {
        self.send(Method::PATCH, path, body.to_string()).await.map(drop)
    }

    /// Sends a request once, after any backoff, and returns the object in its response.
    async fn send(
        &self,
        method: Method,
        path: &str,
        body: String,
    ) -> Result<Value, KubernetesError> {
        // Responses to other requests can extend the backoff meanwhile.
        while self.resume_at.get() > Instant::now() {
            sleep_until(self.resume_at.get()).await;
        }

        let request = self.build_request(method, path, body).await?;
        let result = timeout(REQUEST_TIMEOUT, self.exchange(request)).await;
        let result = result.unwrap_or_else(|_| Err(self.unreachable("the request timed out")));

        // If a load balancer has silently dropped one connection, it has probably dropped the idle
        // ones too. Each would cost another timeout.
        if result.is_err() {
            self.pool.replace(None);
        }
        let (head, body) = result?.into_parts();

        // A short backoff must not cancel a longer one that another response has requested.
        if let Some(backoff) = requested_backoff(head.status, &head.headers) {
            self.resume_at.set(self.resume_at.get().max(Instant::now() + backoff));
        }
        parse_response(head.status, &body)
    }

    /// Builds a request to the Kubernetes API, with the bearer token if the URL uses TLS.
    async fn build_request(
        &self,
        method: Method,
        path: &str,
        body: String,
    ) -> Result<Request<Full<Bytes>>, KubernetesError> {
        // Kubernetes takes the kind of a patch from its content type.
        let content_type = if method == Method::PATCH {
            "application/merge-patch+json"
        } else {
            "application/json"
        };
        let mut builder = Request::builder()
            .method(method)
            .uri(format!("{}{path}", self.base_url))
            .header(ACCEPT, "application/json")
            .header(CONTENT_TYPE, content_type)
            .header(USER_AGENT, http_client::AGENT);

        // The token is never sent in plaintext. `kubectl proxy` adds its own credentials.
        if self.uses_tls {
            builder = builder.header(AUTHORIZATION, format!("Bearer {}", self.read_token().await?));
        }
        builder.body(Full::from(body)).map_err(|error| self.unreachable(error))
    }

    /// Sends the request on a pooled connection, and reads the complete response.
    async fn exchange(
        &self,
        request: Request<Full<Bytes>>,
    ) -> Result<Response<Bytes>, KubernetesError> {
        // A pool trusts the CAs with which it was created, so a rotation needs a new pool.
        let ca_pem =
            if self.uses_tls { Some(read_file("--kube-ca", &self.ca_file).await?) } else { None };
        let pool = match self.pool.take() {
            Some(pool) if pool.ca_pem == ca_pem => pool,
            _ => self.new_pool(ca_pem)?,
        };

        // The pool is put back before the wait, so that concurrent requests share it.
        let pending_response = pool.client.send(request);
        self.pool.replace(Some(pool));

        let response = pending_response.await.map_err(|error| self.classify_error(&error))?;
        let result = http_client::read_body(response, RESPONSE_BYTES_MAX).await;
        result.map_err(|error| self.unreachable(error))
    }

    fn new_pool(&self, ca_pem: Option<Vec<u8>>) -> Result<ConnectionPool, KubernetesError> {
        let mut authorities = Vec::new();
        if let Some(pem) = &ca_pem {
            let parsed = certificates(&self.ca_file, pem)
                .map_err(|error| KubernetesError::Credentials(format!("--kube-ca {error}")))?;
            authorities.extend(parsed.iter().map(|der| der.to_vec()));
        }

        let client = HttpClient::pooled(authorities).map_err(|error| {
            KubernetesError::Credentials(format!("--kube-ca {}: {error}", self.ca_file.display()))
        })?;
        Ok(ConnectionPool { ca_pem, client })
    }

    /// Converts the error of a request that got no response. A TLS error counts as permanent,
    /// because it points to a wrong URL or CA and not to an outage.
    fn classify_error(&self, error: &(dyn Error + 'static)) -> KubernetesError {
        let cause = http_client::root_cause(error);
        if !cause.is::<rustls::Error>() {
            return self.unreachable(cause);
        }
        KubernetesError::Credentials(format!(
            "the TLS handshake with {} failed: {cause}; check --kube-url and --kube-ca",
            self.address
        ))
    }

    fn unreachable(&self, reason: impl fmt::Display) -> KubernetesError {
        KubernetesError::Unreachable(format!("{}: {reason}", self.address))
    }

    async fn read_token(&self) -> Result<String, KubernetesError> {
        let bytes = read_file("--kube-token-file", &self.token_file).await?;
        let token = text::value(text::decode(&bytes).unwrap_or_default());

        // The token becomes part of a header, so it must be one printable word.
        if token.is_empty() || !token.chars().all(|c| c.is_ascii_graphic()) {
            let file = self.token_file.display();
            let reason = format!("--kube-token-file {file} must contain only the token");
            return Err(KubernetesError::Credentials(reason));
        }
        Ok(token.to_owned())
    }
}

/// Reads the file of the token or the CA. `flag` names it in the error.
async fn read_file(flag: &str, path: &Path) -> Result<Vec<u8>, KubernetesError> {
    tokio::fs::read(path).await.map_err(|error| {
        KubernetesError::Credentials(format!("cannot read {flag} {}: {error}", path.display()))
    })
}

/// Returns the time for which an overloaded or stopping API server wants no requests.
fn requested_backoff(status: StatusCode, headers: &HeaderMap) -> Option<Duration> {
    let backoff = match status.as_u16() {
        429 => retry_after(headers).unwrap_or(BACKOFF_DEFAULT),
        // Without the header, a server error is no reason to delay the other requests.
        500.. => retry_after(headers)?,
        _ => return None,
    };
    Some(backoff.min(BACKOFF_MAX))
}

fn parse_response(status: StatusCode, body: &[u8]) -> Result<Value, KubernetesError> {
    // Every Kubernetes object has a `kind`. A proxy's login page can have status 200, but has none.
    let object: Value = serde_json::from_slice(body).unwrap_or_default();
    if status.is_success() && object["kind"].is_string() {
        return Ok(object);
    }

    // Kubernetes explains an error in a `Status` object. Any other body is quoted.
    let message: String = match object["message"].as_str() {
        Some(message) => message.to_owned(),
        None => String::from_utf8_lossy(body).chars().take(QUOTED_CHARS_MAX).collect(),
    };
    Err(KubernetesError::Rejected(status, escape_line(message.trim())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kubernetes_address_has_brackets_around_ipv6() {
        assert_eq!(socket_address("fd00::1", 443), "[fd00::1]:443");
        assert_eq!(socket_address("[fd00::1]", 443), "[fd00::1]:443");
        assert_eq!(socket_address("api.example", 6443), "api.example:6443");
    }

    #[test]
    fn kubernetes_backoff_follows_retry_after_within_a_limit() {
        let backoff_s = |status: u16, value: &str| {
            let headers = [(hyper::header::RETRY_AFTER, value.parse().expect("the header parses"))];
            let status = StatusCode::from_u16(status).expect("the status is valid");
            requested_backoff(status, &headers.into_iter().collect()).map(|time| time.as_secs())
        };
        assert_eq!(backoff_s(429, "7"), Some(7));
        assert_eq!(backoff_s(503, "7"), Some(7));
        assert_eq!(backoff_s(429, "18446744073709551615"), Some(60));
        assert_eq!(backoff_s(429, "soon"), Some(1));
        assert_eq!(backoff_s(500, "soon"), None);
        assert_eq!(backoff_s(404, "7"), None);
    }

    #[test]
    fn kubernetes_success_without_an_object_is_an_error() {
        assert!(parse_response(StatusCode::OK, br#"{"kind": "Namespace"}"#).is_ok());
        let error = parse_response(StatusCode::OK, b"<html>\nlogin").expect_err("HTML is rejected");
        assert_eq!(error.to_string(), r"Kubernetes responded with 200: <html>\nlogin");
    }
}
