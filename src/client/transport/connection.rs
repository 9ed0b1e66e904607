//! A persistent HTTP/1.1 connection to one node, and the errors of a single attempt.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Incoming;
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper::header::{ACCEPT, CONTENT_TYPE, HeaderMap, HeaderName, HeaderValue};
use hyper::http::request::Builder;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::timeout;

use crate::auth::credentials::AcceptanceReport;
use crate::auth::identity::Identity;
use crate::cause::{Cause, Reason};
use crate::error::{PROXY_LOGIN, response_error};
use crate::net::dial::DialOptions;
use crate::net::endpoint::Endpoint;
use crate::net::tls::rejected_certificate_advice;
use crate::transport::binding::{ClusterBinding, ForeignCluster};
use crate::wire::{CLUSTER_HEADER, Problem};

/// Maximum size of a response body. A page of a listing is far smaller.
pub(crate) const RESPONSE_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Time limit for draining an event stream after its last event, before the connection is reused.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(100);
/// Media type of server-sent events.
pub(crate) const EVENT_STREAM: &str = "text/event-stream";

/// The failure of one attempt to send a client request to one node. The retry logic uses the
/// variant to determine whether the request may have been applied.
#[derive(Debug, Clone)]
pub(crate) enum AttemptError {
    /// The request was not applied: it was never sent, or the node reported so.
    NotApplied(Reason),
    /// The request was sent, at least in part, and may have been applied.
    Ambiguous(Reason),
    /// Sending to this endpoint would expose the access token. Never retried there.
    Insecure(String),
    /// The node rejected the client certificate before it read the request.
    CertRejected(String),
    /// The node responded with status 429. Other copies of the request may still be applied.
    Busy(RawResponse),
    /// A node of another cluster responded.
    Foreign {
        cluster: ForeignCluster,
        /// Whether it has rejected the client's ID. Otherwise it has executed the request, and may
        /// be a restore of the client's cluster behind a proxy that drops a header.
        is_rejection: bool,
    },
}

impl AttemptError {
    /// Whether the request may have been applied.
    pub(crate) fn is_ambiguous(&self) -> bool {
        matches!(self, Self::Ambiguous(_) | Self::Foreign { is_rejection: false, .. })
    }

    pub(crate) fn into_reason(self) -> Reason {
        match self {
            Self::NotApplied(reason) | Self::Ambiguous(reason) => reason,
            Self::Insecure(message) | Self::CertRejected(message) => message.into(),
            Self::Busy((status, body)) => response_error(status, &body).to_reason(),
            Self::Foreign { cluster, .. } => Reason::new(Cause::WrongCluster, cluster.to_string()),
        }
    }
}

/// Tracks whether an attempt has sent its request. It is shared with the caller, which needs this
/// information when it cancels the attempt.
#[derive(Debug, Default)]
pub(crate) struct SendState {
    was_sent: AtomicBool,
    was_lost: AtomicBool,
    has_new_connection: AtomicBool,
}

impl SendState {
    /// Whether the node may have received the request.
    pub(crate) fn was_sent(&self) -> bool {
        self.was_sent.load(Relaxed)
    }

    /// Records that the request is being sent.
    pub(crate) fn record_sent(&self) {
        self.was_sent.store(true, Relaxed);
    }

    /// Records that the attempt opens a connection instead of reusing one.
    pub(crate) fn record_new_connection(&self) {
        self.has_new_connection.store(true, Relaxed);
    }

    pub(crate) fn has_new_connection(&self) -> bool {
        self.has_new_connection.load(Relaxed)
    }

    /// Records that the copy sent so far, if any, has an unknown outcome. The attempt continues
    /// with another copy.
    pub(crate) fn record_lost(&self) {
        self.was_lost.store(self.was_sent(), Relaxed);
    }

    /// Whether an earlier copy may have been applied, regardless of the result of the latest one.
    pub(crate) fn was_lost(&self) -> bool {
        self.was_lost.load(Relaxed)
    }
}

/// The client's persistent HTTP/1.1 connection to one node. It is pooled between requests.
pub(crate) struct HttpConnection {
    sender: SendRequest<Full<Bytes>>,
    /// The text before each request path; see [`Identity::target_prefix`].
    target_prefix: String,
    /// The headers of every request.
    headers: HeaderMap,
    /// The cluster whose responses this connection accepts.
    pub(crate) binding: Arc<ClusterBinding>,
    /// Generation of the identity that opened the connection.
    pub(crate) identity_generation: u64,
    /// Tells the credentials that a node accepts this connection's token. It is used up by the
    /// first successful response to a request that needs authentication.
    pub(crate) acceptance: Option<AcceptanceReport>,
    /// Body of an event stream whose last event was read, but not its end.
    unread_body: Option<Incoming>,
    /// Reference that counts this connection towards its endpoint.
    _connection_count: Arc<()>,
}

pub(crate) fn not_applied(error: impl std::fmt::Display) -> AttemptError {
    AttemptError::NotApplied(error.to_string().into())
}

fn ambiguous(error: impl std::fmt::Display) -> AttemptError {
    AttemptError::Ambiguous(error.to_string().into())
}

async fn start_http(
    stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
) -> Result<SendRequest<Full<Bytes>>, AttemptError> {
    let (sender, connection) = handshake(TokioIo::new(stream)).await.map_err(not_applied)?;
    // The task ends with the sender, or when the node closes the connection.
    tokio::spawn(connection);
    Ok(sender)
}

impl HttpConnection {
    /// Connects to the endpoint, or to the in-memory fake of tests. All requests on the connection
    /// present this identity. The connection holds `connection_count`, so that its reference count
    /// tells how many are open.
    pub(crate) async fn open(
        endpoint: &Endpoint,
        options: DialOptions,
        identity: &Identity,
        connection_count: Arc<()>,
    ) -> Result<Self, AttemptError> {
        let mut headers = HeaderMap::new();
        for (name, value) in identity.headers(endpoint) {
            let mut value = HeaderValue::try_from(value).map_err(not_applied)?;
            // All other headers are credentials.
            value.set_sensitive(name != "host");
            headers.insert(HeaderName::from_static(name), value);
        }

        let stream = identity.open_stream(endpoint, options).await?;
        let sender = start_http(stream).await?;

        Ok(Self {
            sender,
            target_prefix: identity.target_prefix(endpoint),
            headers,
            identity_generation: identity.generation,
            // `Nodes` sets these two for a connection to a node.
            binding: Arc::default(),
            acceptance: None,
            unread_body: None,
            _connection_count: connection_count,
        })
    }

    pub(crate) fn is_open(&self) -> bool {
        !self.sender.is_closed()
    }

    /// Stores the unread rest of a response, which is drained before the next request.
    pub(crate) fn drain_before_next_request(&mut self, unread_body: Incoming) {
        self.unread_body = Some(unread_body);
    }

    /// Sends a request and reads the response head. Fails if the head is from another cluster.
    pub(crate) async fn send(
        &mut self,
        head: Builder,
        body: &Bytes,
        send_state: &SendState,
    ) -> Result<Response<Incoming>, AttemptError> {
        let mut request = head
            .header(CONTENT_TYPE, HeaderValue::from_static("application/json"))
            .body(Full::new(body.clone()))
            .map_err(not_applied)?;
        request.headers_mut().extend(self.headers.clone());
        if let Some(id) = self.binding.id() {
            let id = HeaderValue::from_bytes(id.digits()).map_err(not_applied)?;
            request.headers_mut().insert(CLUSTER_HEADER, id);
        }

        // Only a success under `/v1/` proves that the token is accepted: `/livez` succeeds with
        // any. Check before adding the prefix, which routes through a gateway or proxy.
        let needs_authentication = request.uri().path().starts_with("/v1/");
        if !self.target_prefix.is_empty() {
            let target = format!("{}{}", self.target_prefix, request.uri());
            *request.uri_mut() = target.parse().map_err(not_applied)?;
        }

        // HTTP/1.1 allows the next request only after the end of the previous response. If draining
        // times out, the connection closes and `ready` fails.
        if let Some(unread_body) = self.unread_body.take() {
            let _ = timeout(DRAIN_TIMEOUT, unread_body.collect()).await;
        }
        self.sender.ready().await.map_err(not_applied)?;

        // From here on, the node may receive the request even if this future fails or is dropped.
        send_state.record_sent();
        let response = self.sender.send_request(request).await.map_err(|error| {
            match rejected_certificate_advice(&error) {
                Some(advice) => AttemptError::CertRejected(advice.to_owned()),
                None if error.is_parse() => {
                    AttemptError::Ambiguous(Reason::new(Cause::NotHttp, error.to_string()))
                }
                None => ambiguous(&error),
            }
        })?;

        if let Err(cluster) = self.binding.check(response.headers()) {
            let is_rejection = response.status() == StatusCode::MISDIRECTED_REQUEST;
            return Err(AttemptError::Foreign { cluster, is_rejection });
        }
        if is_event_stream(&response) {
            self.binding.record_node_response();
        }

        if needs_authentication
            && response.status().is_success()
            && let Some(report) = self.acceptance.take()
        {
            report.send();
        }
        Ok(response)
    }

    /// Reads a response to its end, and fails if it is not from a node of the client's cluster.
    /// `is_success_body` recognizes a node's successful response where the headers do not.
    ///
    /// A gateway can briefly respond with any page of its own, even after it has forwarded the
    /// request. But if no node has ever responded, the endpoint is probably wrong, so the caller
    /// gets the page and fails at once. A server error is always left to `classify`.
    pub(crate) async fn read(
        &self,
        response: Response<Incoming>,
        is_success_body: BodyCheck,
    ) -> Result<RawResponse, AttemptError> {
        let has_node_headers = has_node_headers(&response);
        let (status, body) = read_response(response).await?;
        let problem = || serde_json::from_slice::<Problem>(&body).ok();

        if status == StatusCode::MISDIRECTED_REQUEST
            && problem().is_some_and(|problem| problem.kind == "wrong-cluster")
            && let Some(cluster) = self.binding.record_anonymous_rejection()
        {
            return Err(AttemptError::Foreign { cluster, is_rejection: true });
        }

        let is_from_node = if status.is_success() {
            has_node_headers || is_success_body(&body)
        } else {
            problem().is_some()
        };
        if is_from_node {
            self.binding.record_node_response();
        } else if self.binding.has_reached_node() && !status.is_server_error() {
            return Err(gateway_error(status));
        }
        Ok((status, body))
    }
}

/// Recognizes the body of a node's successful response to one kind of request.
pub(crate) type BodyCheck = fn(&[u8]) -> bool;

/// Whether a response has a header that only nodes send. A node without a cluster ID sends none
/// while it knows no leader, and a proxy may drop them.
fn has_node_headers(response: &Response<Incoming>) -> bool {
    let headers = response.headers();
    headers.contains_key(CLUSTER_HEADER) || headers.contains_key("oarlock-leader")
}

/// The failure of an attempt whose response is not from a node.
pub(crate) fn gateway_error(status: StatusCode) -> AttemptError {
    // A proxy that asks for a login has not forwarded the request.
    if status == StatusCode::PROXY_AUTHENTICATION_REQUIRED {
        return not_applied(PROXY_LOGIN);
    }
    ambiguous(format!("a proxy or gateway returned status {status}"))
}

/// Status and body of a complete response.
pub(crate) type RawResponse = (StatusCode, Bytes);

/// Reads a response body to its end. A failure is ambiguous, because the node has the request.
pub(crate) async fn read_response(
    response: Response<Incoming>,
) -> Result<RawResponse, AttemptError> {
    let status = response.status();
    let body = Limited::new(response.into_body(), RESPONSE_BYTES_MAX);
    let collected = body.collect().await.map_err(ambiguous)?;
    Ok((status, collected.to_bytes()))
}

/// Whether a response is a node's success, whose body of this media type is read as it arrives. A
/// gateway may have rewritten either the media type or the node's headers.
pub(crate) fn is_streamed_success(response: &Response<Incoming>, media_type: &str) -> bool {
    is_success_of_type(response, media_type)
        || (response.status().is_success() && has_node_headers(response))
}

/// Whether the response is a successful event stream.
pub(crate) fn is_event_stream(response: &Response<Incoming>) -> bool {
    is_success_of_type(response, EVENT_STREAM)
}

fn is_success_of_type(response: &Response<Incoming>, media_type: &str) -> bool {
    let Some(content_type) = response.headers().get(CONTENT_TYPE) else { return false };
    response.status().is_success()
        && content_type.to_str().is_ok_and(|actual| actual.starts_with(media_type))
}

/// Makes a request ask for server-sent events.
pub(crate) fn accepting_events(head: Builder) -> Builder {
    head.header(ACCEPT, HeaderValue::from_static(EVENT_STREAM))
}

/// Creates a request builder.
pub(crate) fn request_head(method: &hyper::Method, path: &str) -> Builder {
    Request::builder().method(method).uri(path)
}
