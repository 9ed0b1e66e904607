//! What protocols over HTTP share: the listener of the native API, credentials, bodies and answers.
//!
//! ```text
//!  native API ─> path of another protocol ─> caller ─> HttpProtocol, such as `lockgate`
//! ```

use std::fmt;
use std::time::{Duration, UNIX_EPOCH};

use axum::body::Body;
use axum::http::header::{CONNECTION, CONTENT_TYPE, HeaderValue};
use axum::http::{HeaderMap, StatusCode};
use axum::response::Response;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use http_body_util::BodyExt as _;
use oarlock_core::ids::Token;
use oarlock_service::Service;
use oarlock_service::access::ShownCredential;
use oarlock_service::caller::Caller;
use oarlock_service::error::ServiceError;
use oarlock_service::replicator::Replicator;
use oarlock_service::request::Request;
use serde::Serialize;
use tokio::time::timeout;

use super::credentials::{credentials_of, password_of};
use super::protocol::Peer;

pub type HttpRequest = axum::http::Request<Body>;

pub(crate) const JSON: &str = "application/json";
pub(crate) const TEXT: &str = "text/plain; charset=utf-8";

/// The request of a known caller, or why the caller is refused.
pub type AuthResult = Result<Request, ServiceError>;

/// A protocol over HTTP, below paths of its own.
pub trait HttpProtocol: Send + Sync {
    /// The paths at which it begins. They name its requests in metrics and traces.
    fn prefixes(&self) -> &'static [&'static str];

    /// Whether some of its clients speak HTTP/2 alone.
    fn needs_http2(&self) -> bool {
        false
    }

    /// Answers a request. A refused caller gets an error in the form of the protocol.
    fn handle(&self, request: AuthResult, http: HttpRequest) -> BoxFuture<'_, Response>;
}

/// Identifies the caller of a request, which `asked` names for the audit log: by a token after
/// `Bearer`, by a token as the password of `Basic`, or by the certificate of the connection.
pub(crate) fn identify<R: Replicator>(
    service: &Service<R>,
    request: &HttpRequest,
    asked: fmt::Arguments<'_>,
) -> Result<Caller, ServiceError> {
    if let Some(token) = password_of(request.headers()) {
        return service.identify(ShownCredential::Key(&token), asked);
    }
    let peer = request.extensions().get::<Peer>();
    service.identify(credentials_of(request.headers(), peer)?, asked)
}

/// Bounds of a request body.
#[derive(Debug, Clone, Copy)]
pub(crate) struct BodyLimits {
    pub(crate) bytes_max: usize,
    /// So much of a body that is too large is read and thrown away, so that its sender reads the answer
    /// instead of a broken pipe. Beyond it the connection is closed.
    pub(crate) drained_bytes_max: u64,
    /// How long a body may take to arrive.
    pub(crate) timeout: Duration,
}

impl BodyLimits {
    /// For calls about locks: the longest texts fit well, escaped.
    pub(crate) const SMALL: Self = Self {
        bytes_max: 64 * 1024,
        drained_bytes_max: 1024 * 1024,
        timeout: Duration::from_secs(10),
    };
}

/// Why a body was not read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum BodyError {
    /// It has more bytes than it may, and was drained.
    TooLarge(usize),
    /// The body is too large, and the client may still be sending it.
    FarTooLarge(usize),
    TooSlow,
    /// The client closed its side before the end, or sent a malformed chunk.
    Broken,
}

impl BodyError {
    pub(crate) fn status(self) -> StatusCode {
        match self {
            Self::TooLarge(_) | Self::FarTooLarge(_) => StatusCode::PAYLOAD_TOO_LARGE,
            Self::TooSlow => StatusCode::REQUEST_TIMEOUT,
            Self::Broken => StatusCode::BAD_REQUEST,
        }
    }

    /// Whether the rest of the input cannot be read as another request.
    pub(crate) fn closes_connection(self) -> bool {
        !matches!(self, Self::TooLarge(_))
    }

    /// The answer, which closes the connection if it has to end.
    pub(crate) fn close_if_needed(self, mut answer: Response) -> Response {
        if self.closes_connection() {
            answer.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
        }
        answer
    }
}

impl fmt::Display for BodyError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::TooLarge(bytes_max) | Self::FarTooLarge(bytes_max) => {
                write!(f, "the request body has more than {bytes_max} bytes; send a smaller one")
            }
            Self::TooSlow => {
                f.write_str("the request body did not arrive in time; send the request again")
            }
            Self::Broken => f.write_str(
                "the client closed its side of the connection before the end of the body, or sent a \
                 malformed chunk",
            ),
        }
    }
}

/// Reads a whole body.
pub(crate) async fn read(body: Body, limits: BodyLimits) -> Result<Bytes, BodyError> {
    use axum::body::HttpBody;
    if body.is_end_stream() {
        return Ok(Bytes::new());
    }
    if body.size_hint().lower() > limits.drained_bytes_max {
        return Err(BodyError::FarTooLarge(limits.bytes_max));
    }
    timeout(limits.timeout, gather(body, limits)).await.unwrap_or(Err(BodyError::TooSlow))
}

async fn gather(mut body: Body, limits: BodyLimits) -> Result<Bytes, BodyError> {
    let mut whole = Bytes::new();
    let mut gathered: Vec<u8> = Vec::new();
    let mut seen: u64 = 0;
    let bytes_max = u64::try_from(limits.bytes_max).unwrap_or(u64::MAX);
    while let Some(frame) = body.frame().await {
        let Ok(data) = frame.map_err(|_| BodyError::Broken)?.into_data() else { continue };
        seen = seen.saturating_add(u64::try_from(data.len()).unwrap_or(u64::MAX));
        if seen > limits.drained_bytes_max {
            return Err(BodyError::FarTooLarge(limits.bytes_max));
        }
        if seen > bytes_max {
            gathered.clear();
        } else if whole.is_empty() && gathered.is_empty() {
            // Nearly every body comes in one piece, which then is not copied.
            whole = data;
        } else {
            if gathered.is_empty() {
                gathered.extend_from_slice(&whole);
            }
            gathered.extend_from_slice(&data);
        }
    }
    if seen > bytes_max {
        return Err(BodyError::TooLarge(limits.bytes_max));
    }
    Ok(if gathered.is_empty() { whole } else { gathered.into() })
}

/// Encodes a type of ours, which has string keys only and so cannot fail.
pub(crate) fn encode<T: Serialize>(value: &T) -> Vec<u8> {
    // A lease fits, so that most answers are not moved while they are written.
    let mut text = Vec::with_capacity(512);
    let _ = serde_json::to_writer(&mut text, value);
    text
}

/// A successful answer in JSON.
pub(crate) fn json_response<T: Serialize>(value: &T) -> Response {
    typed_response(StatusCode::OK, JSON, encode(value))
}

/// An answer of one content type; hyper adds its length.
pub(crate) fn typed_response(
    status: StatusCode,
    content_type: &'static str,
    body: impl Into<Body>,
) -> Response {
    let mut response = Response::new(body.into());
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}

/// A wall clock for people.
pub(crate) fn rfc3339(wall_ms: u64) -> String {
    let at = UNIX_EPOCH + Duration::from_millis(wall_ms.min(WALL_MS_MAX));
    humantime::format_rfc3339_millis(at).to_string()
}

/// The end of the year 9999: the formatter refuses later years, and a wall clock may lie.
const WALL_MS_MAX: u64 = 253_402_300_799_999;

/// Adds the fencing token of a grant. Clients of other protocols ignore the header; scripts can use it.
pub(crate) fn add_fencing_token(headers: &mut HeaderMap, token: Token) {
    headers.insert("oarlock-token", token.0.into());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_body_is_read_up_to_its_limit_and_drained_beyond_it() {
        let limits = BodyLimits { bytes_max: 4, drained_bytes_max: 8, ..BodyLimits::SMALL };
        let pieces = |count: usize| {
            let pieces = (0..count).map(|_| Ok::<_, std::io::Error>("ab"));
            Body::from_stream(futures_util::stream::iter(pieces))
        };
        assert_eq!(read(pieces(2), limits).await.as_deref(), Ok(&b"abab"[..]));
        assert_eq!(read(pieces(3), limits).await, Err(BodyError::TooLarge(4)));
        assert_eq!(read(pieces(5), limits).await, Err(BodyError::FarTooLarge(4)));
        assert_eq!(read(Body::from("123456789"), limits).await, Err(BodyError::FarTooLarge(4)));
    }
}
