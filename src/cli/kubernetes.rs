//! A minimal client for the Kubernetes API, for the commands that run in a pod.
//!
//! These commands need only a few JSON requests, which does not justify the compile time of a
//! generated client. Connections are short-lived, and each one reads the service account's token
//! and CA again, because the kubelet rotates those files.

use std::fmt;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use clap::Args;
use http_body_util::{BodyExt, Full, Limited};
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper::header::{ACCEPT, AUTHORIZATION, CONTENT_TYPE, HOST, USER_AGENT};
use hyper::{Method, Request, StatusCode, Uri};
use hyper_util::rt::TokioIo;
use oarlock_text::text;
use oarlock_tls::cert_store::authority;
use serde_json::Value;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::cli::CliError;
use crate::cli::cluster::probe;
use crate::cli::output::escape::escape_line;

/// Timeout of a connection attempt, and of each request.
const DEADLINE: Duration = Duration::from_secs(5);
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
    #[arg(long = "kube-url", value_name = "URL", value_parser = url)]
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

fn url(given: &str) -> Result<Uri, String> {
    let is_valid = |url: &Uri| {
        matches!(url.scheme_str(), Some("https" | "http"))
            && url.host().is_some_and(|host| !host.is_empty())
    };
    let parsed = text::value(given).parse::<Uri>().ok().filter(is_valid);
    parsed.ok_or_else(|| "expected a URL such as https://10.96.0.1:443".to_owned())
}

/// Returns the URL that the kubelet passes to every pod.
fn in_cluster_url() -> Option<Uri> {
    let host = std::env::var("KUBERNETES_SERVICE_HOST").ok()?;
    let port = std::env::var("KUBERNETES_SERVICE_PORT").ok()?.parse().ok()?;
    url(&format!("https://{}", socket_address(&host, port))).ok()
}

/// Joins a host and a port, with brackets around an IPv6 address.
pub(super) fn socket_address(host: &str, port: u16) -> String {
    host.parse()
        .map_or_else(|_| format!("{host}:{port}"), |ip| SocketAddr::new(ip, port).to_string())
}

/// Parses the name of a namespace, which is a DNS label. It needs no escaping in a URL or a metric.
pub(super) fn namespace(given: &str) -> Result<String, String> {
    let is_allowed = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
    let is_valid = (1..=63).contains(&given.len())
        && given.chars().all(is_allowed)
        && given.trim_matches('-') == given;
    if is_valid {
        return Ok(given.to_owned());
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
            Self::Credentials(why) => f.write_str(why),
            Self::Unreachable(why) => write!(f, "the Kubernetes API is unreachable: {why}"),
            Self::Rejected(StatusCode::UNAUTHORIZED, _) => {
                f.write_str("Kubernetes does not accept the token in --kube-token-file")
            }
            Self::Rejected(status, message) => {
                write!(f, "Kubernetes responded with {}: {message}", status.as_u16())
            }
        }
    }
}

fn unreachable(error: impl fmt::Display) -> KubernetesError {
    KubernetesError::Unreachable(error.to_string())
}

/// The address of a Kubernetes API server, and the files with the credentials for it.
pub(super) struct ApiServer {
    address: String,
    /// The path of the URL, which a proxy may need, without a final slash.
    base_path: String,
    is_tls: bool,
    bearer_file: PathBuf,
    ca_file: PathBuf,
}

impl ApiServer {
    pub(super) fn new(args: KubernetesArgs) -> Result<Self, CliError> {
        let url = args.url.or_else(in_cluster_url).ok_or_else(|| {
            CliError::usage(
                "the address of the Kubernetes API is unknown; run this command in a pod, or pass \
                 --kube-url",
            )
        })?;
        let is_tls = url.scheme_str() == Some("https");
        let port = url.port_u16().unwrap_or(if is_tls { 443 } else { 80 });
        Ok(Self {
            address: socket_address(url.host().unwrap_or_default(), port),
            base_path: url.path().trim_end_matches('/').to_owned(),
            is_tls,
            bearer_file: args.bearer_file,
            ca_file: args.ca_file,
        })
    }

    pub(super) async fn connect(&self) -> Result<ApiConnection<'_>, KubernetesError> {
        let connected = timeout(DEADLINE, self.open()).await;
        connected.map_err(|_| unreachable(format!("connecting to {} timed out", self.address)))?
    }

    async fn open(&self) -> Result<ApiConnection<'_>, KubernetesError> {
        if !self.is_tls {
            return self.start_http(self.open_tcp().await?, None).await;
        }
        let token = self.read_token().await?;
        let roots = authority(&self.ca_file, &read("--kube-ca", &self.ca_file).await?)
            .map_err(|error| KubernetesError::Credentials(format!("--kube-ca {error}")))?;
        match probe::handshake(self.open_tcp().await?, &self.address, Some(roots)).await {
            Ok(stream) => self.start_http(stream, Some(token)).await,
            Err(error) if error.kind() == std::io::ErrorKind::InvalidData => {
                Err(KubernetesError::Credentials(format!(
                    "the TLS handshake with {} failed: {error}; check --kube-url and --kube-ca",
                    self.address
                )))
            }
            Err(error) => Err(unreachable(error)),
        }
    }

    async fn read_token(&self) -> Result<String, KubernetesError> {
        let bytes = read("--kube-token-file", &self.bearer_file).await?;
        let token = text::value(text::decode(&bytes).unwrap_or_default());
        if token.is_empty() || !token.chars().all(|c| c.is_ascii_graphic()) {
            let file = self.bearer_file.display();
            let why = format!("--kube-token-file {file} must contain only the token");
            return Err(KubernetesError::Credentials(why));
        }
        Ok(token.to_owned())
    }

    async fn open_tcp(&self) -> Result<TcpStream, KubernetesError> {
        let connected = TcpStream::connect(&self.address).await;
        let stream =
            connected.map_err(|error| unreachable(format!("{}: {error}", self.address)))?;
        stream.set_nodelay(true).map_err(unreachable)?;
        Ok(stream)
    }

    async fn start_http(
        &self,
        stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
        token: Option<String>,
    ) -> Result<ApiConnection<'_>, KubernetesError> {
        let (sender, connection) = handshake(TokioIo::new(stream)).await.map_err(unreachable)?;
        let mut driver = JoinSet::new();
        driver.spawn(connection);
        Ok(ApiConnection { server: self, token, sender, _driver: driver })
    }
}

async fn read(flag: &str, path: &Path) -> Result<Vec<u8>, KubernetesError> {
    tokio::fs::read(path).await.map_err(|error| {
        KubernetesError::Credentials(format!("cannot read {flag} {}: {error}", path.display()))
    })
}

/// One HTTP connection to the Kubernetes API server. Dropping it closes the connection.
pub(super) struct ApiConnection<'a> {
    server: &'a ApiServer,
    token: Option<String>,
    sender: SendRequest<Full<Bytes>>,
    _driver: JoinSet<hyper::Result<()>>,
}

impl ApiConnection<'_> {
    pub(super) async fn get(&mut self, path: &str) -> Result<Value, KubernetesError> {
        self.send(Method::GET, path, String::new()).await
    }

    pub(super) async fn post(&mut self, path: &str, body: &Value) -> Result<(), KubernetesError> {
        self.send(Method::POST, path, body.to_string()).await.map(drop)
    }

    /// Applies a JSON merge patch, in which `null` removes a field.
    pub(super) async fn patch(&mut self, path: &str, body: &Value) -> Result<(), KubernetesError> {
        self.send(Method::PATCH, path, body.to_string()).await.map(drop)
    }

    async fn send(
        &mut self,
        method: Method,
        path: &str,
        body: String,
    ) -> Result<Value, KubernetesError> {
        // A proxy may close the connection after each response.
        if self.sender.ready().await.is_err() {
            *self = self.server.connect().await?;
        }
        let content_type = if method == Method::PATCH {
            "application/merge-patch+json"
        } else {
            "application/json"
        };
        let mut head = Request::builder()
            .method(method)
            .uri(format!("{}{path}", self.server.base_path))
            .header(HOST, &self.server.address)
            .header(ACCEPT, "application/json")
            .header(CONTENT_TYPE, content_type)
            .header(USER_AGENT, concat!("oarlock/", env!("CARGO_PKG_VERSION")));
        if let Some(token) = &self.token {
            head = head.header(AUTHORIZATION, format!("Bearer {token}"));
        }
        let request = head.body(Full::from(body)).map_err(unreachable)?;
        let exchange = async {
            let response = self.sender.send_request(request).await.map_err(unreachable)?;
            let status = response.status();
            let collected = Limited::new(response.into_body(), RESPONSE_BYTES_MAX).collect().await;
            parse_response(status, &collected.map_err(unreachable)?.to_bytes())
        };
        timeout(DEADLINE, exchange).await.map_err(|_| unreachable("the request timed out"))?
    }
}

fn parse_response(status: StatusCode, body: &[u8]) -> Result<Value, KubernetesError> {
    let json: Value = serde_json::from_slice(body).unwrap_or_default();
    if status.is_success() && json["kind"].is_string() {
        return Ok(json);
    }
    let message = json["message"].as_str().map_or_else(
        || String::from_utf8_lossy(body).chars().take(QUOTED_CHARS_MAX).collect(),
        str::to_owned,
    );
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
    fn kubernetes_success_without_an_object_is_an_error() {
        assert!(parse_response(StatusCode::OK, br#"{"kind": "Namespace"}"#).is_ok());
        let error = parse_response(StatusCode::OK, b"<html>\nlogin").expect_err("no object");
        assert_eq!(error.to_string(), r"Kubernetes responded with 200: <html>\nlogin");
    }
}
