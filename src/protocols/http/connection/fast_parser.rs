//! Parses fast path requests directly from the read buffer, without allocating. See
//! docs/internals/performance.md.
//!
//! The parser is deliberately narrow. It accepts a request only if it is HTTP/1.1, has arrived
//! completely, specifies a fast path operation, and has at most one `Content-Length`. Everything
//! else is left to hyper, including every malformed request.

use std::mem::MaybeUninit;

use axum::http::Method;
use bytes::{Buf as _, Bytes, BytesMut};
use httparse::{Request, Status};

use crate::http::handlers::fast_dispatch::FastPathOp;
use crate::http::handlers::sse;

/// Maximum size of a fast path request. hyper and the handlers enforce the limits on larger ones.
const BYTES_MAX: usize = crate::net::timeouts::READ_BYTES;

/// Maximum number of headers. Clients and proxies normally send fewer.
const HEADERS_MAX: usize = 32;

/// A fast path request whose fields borrow from the read buffer and have not been validated yet.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct RawRequest<'a> {
    pub(crate) kind: FastPathOp,
    pub(crate) method: Method,
    /// The lock name or id in the path, still percent-encoded.
    pub(crate) argument: &'a str,
    pub(crate) authorization: Option<&'a str>,
    pub(crate) idempotency_key: Option<&'a str>,
    pub(crate) cluster_id: Option<&'a str>,
    /// The `Oarlock-Call` header. On a multiplexed connection, the response to a numbered request
    /// may be sent out of order.
    pub(crate) number: Option<usize>,
    /// Whether this is an acquire whose client accepts server-sent events.
    pub(crate) wants_events: bool,
    pub(crate) body: &'a [u8],
    /// The length of the whole request. The buffer may contain another request after it.
    pub(crate) length: usize,
}

/// The reason why a buffer does not start with a fast path request.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum FastPathMiss {
    /// The request has not arrived completely.
    Incomplete,
    /// The request is of another kind, or malformed.
    Other,
}

impl<'a> RawRequest<'a> {
    /// Parses the first request in the buffer, if it is a complete fast path request.
    pub(crate) fn read(buffer: &'a [u8]) -> Option<Self> {
        Self::parse(buffer).ok()
    }

    pub(crate) fn parse(buffer: &'a [u8]) -> Result<Self, FastPathMiss> {
        let mut headers = [const { MaybeUninit::uninit() }; HEADERS_MAX];
        let mut request = Request::new(&mut []);
        let head_length = match request.parse_with_uninit_headers(buffer, &mut headers) {
            Ok(Status::Complete(head_length)) => head_length,
            Ok(Status::Partial) if buffer.len() < BYTES_MAX => {
                return Err(FastPathMiss::Incomplete);
            }
            Ok(Status::Partial) | Err(_) => return Err(FastPathMiss::Other),
        };

        let request = Self::of(&request, buffer, head_length).ok_or(FastPathMiss::Other)?;
        if request.length > buffer.len() {
            return Err(FastPathMiss::Incomplete);
        }
        Ok(request)
    }

    /// Interprets a parsed request head. The body may not have arrived yet. Returns `None` for
    /// anything that the fast path leaves to hyper.
    fn of(request: &Request<'_, 'a>, buffer: &'a [u8], head_length: usize) -> Option<Self> {
        let path = request.path?;
        // Version 1 is HTTP/1.1. A path must have no query, and no byte that HTTP parsers might
        // treat differently.
        if request.version != Some(1) || !path.bytes().all(|byte| IS_PATH_BYTE[usize::from(byte)]) {
            return None;
        }

        let method = Method::from_bytes(request.method?.as_bytes()).ok()?;
        let (kind, argument) = FastPathOp::of(&method, path)?;

        let mut authorization = None;
        let mut idempotency_key = None;
        let mut cluster_id = None;
        let mut number = None;
        let mut content_length = None;
        let mut wants_events = false;
        // If a header whose value is needed is repeated or malformed, the request is left to hyper.
        for header in request.headers.iter() {
            let is = |name: &str| header.name.eq_ignore_ascii_case(name);
            let value = || text(header.value);
            // Matching on the length first skips the comparison for nearly all other headers.
            match header.name.len() {
                13 if is("authorization") => set_once(&mut authorization, value()?)?,
                15 if is("idempotency-key") => set_once(&mut idempotency_key, value()?)?,
                15 if is("oarlock-cluster") => set_once(&mut cluster_id, value()?)?,
                14 if is("content-length") => {
                    set_once(&mut content_length, parse_decimal(header.value)?)?;
                }
                12 if is("oarlock-call") => set_once(&mut number, parse_decimal(header.value)?)?,
                // The fast path implements only persistent connections.
                10 if is("connection") && !header.value.eq_ignore_ascii_case(b"keep-alive") => {
                    return None;
                }
                6 if is("accept") && value()?.contains(sse::EVENT_STREAM) => {
                    wants_events = kind == FastPathOp::Acquire;
                }
                // On a GET, this header may be the only sign of a browser. Browser requests must go
                // through the checks in `net::csrf`.
                15 if is("accept-language") && kind == FastPathOp::Inspect => return None,
                // The remaining headers change the framing of the body, require an interim
                // response, or come from a browser.
                6 if is("origin") || is("expect") => return None,
                7 if is("upgrade") || is("trailer") => return None,
                14 if is("sec-fetch-site") => return None,
                17 if is("transfer-encoding") => return None,
                _ => {}
            }
        }

        let length = head_length.checked_add(content_length.unwrap_or(0))?;
        if length > BYTES_MAX {
            return None;
        }

        // The body is empty if it is incomplete, which the caller detects by the length.
        let body = buffer.get(head_length..length).unwrap_or_default();
        Some(Self {
            kind,
            method,
            argument,
            authorization,
            idempotency_key,
            cluster_id,
            number,
            wants_events,
            body,
            length,
        })
    }
}

/// A parsed request that has been taken out of the read buffer, which can then receive further
/// requests while this one runs.
#[derive(Debug)]
pub(crate) struct OwnedRequest {
    kind: FastPathOp,
    method: Method,
    argument: String,
    authorization: Option<String>,
    idempotency_key: Option<String>,
    cluster_id: Option<String>,
    pub(crate) number: Option<usize>,
    body: Bytes,
    length: usize,
}

impl OwnedRequest {
    /// Removes the first request from the buffer, if it is a complete fast path request.
    pub(crate) fn take(buffer: &mut BytesMut) -> Result<Self, FastPathMiss> {
        let raw = RawRequest::parse(buffer)?;
        // An event stream would block all other responses of a multiplexed connection.
        if raw.wants_events {
            return Err(FastPathMiss::Other);
        }

        let RawRequest { kind, number, length, .. } = raw;
        let argument = raw.argument.to_owned();
        let authorization = raw.authorization.map(str::to_owned);
        let idempotency_key = raw.idempotency_key.map(str::to_owned);
        let cluster_id = raw.cluster_id.map(str::to_owned);
        let (method, body_length) = (raw.method, raw.body.len());

        buffer.advance(length - body_length);
        let body = buffer.split_to(body_length).freeze();
        Ok(Self {
            kind,
            method,
            argument,
            authorization,
            idempotency_key,
            cluster_id,
            number,
            body,
            length,
        })
    }

    pub(crate) fn is_renewal(&self) -> bool {
        matches!(self.kind, FastPathOp::Renew | FastPathOp::RenewSession)
    }

    pub(crate) fn as_raw(&self) -> RawRequest<'_> {
        RawRequest {
            kind: self.kind,
            method: self.method.clone(),
            argument: &self.argument,
            authorization: self.authorization.as_deref(),
            idempotency_key: self.idempotency_key.as_deref(),
            cluster_id: self.cluster_id.as_deref(),
            number: self.number,
            wants_events: false,
            body: &self.body,
            length: self.length,
        }
    }
}

/// Whether each byte is allowed in a fast path URL. This excludes `?` and every byte that HTTP
/// parsers might treat differently.
const IS_PATH_BYTE: [bool; 256] = {
    let mut table = [false; 256];
    let mut byte = b'!';
    while byte <= b'~' {
        table[byte as usize] =
            !matches!(byte, b'"' | b'#' | b'<' | b'>' | b'?' | b'['..=b'^' | b'`' | b'{'..=b'}');
        byte += 1;
    }
    table
};

/// Returns a header value as a string if it is ASCII. httparse has rejected control characters.
fn text(value: &[u8]) -> Option<&str> {
    std::str::from_utf8(value).ok().filter(|text| text.is_ascii())
}

/// Stores a header value. Returns `None` for a duplicate header, which hyper and the handlers
/// reject.
fn set_once<T>(slot: &mut Option<T>, value: T) -> Option<()> {
    slot.replace(value).is_none().then_some(())
}

/// Parses up to eight decimal digits, which cannot overflow. Signs and spaces are not accepted.
fn parse_decimal(value: &[u8]) -> Option<usize> {
    let is_number = !value.is_empty() && value.len() < 9 && value.iter().all(u8::is_ascii_digit);
    if !is_number {
        return None;
    }
    Some(value.iter().fold(0, |number, digit| number * 10 + usize::from(digit - b'0')))
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEASE: &str = "/v1/leases/0123456789abcdef0123456789abcdef";

    fn request(method: &str, path: &str, headers: &str, body: &str) -> String {
        format!("{method} {path} HTTP/1.1\r\nhost: x\r\n{headers}\r\n{body}")
    }

    #[test]
    fn fast_parser_reads_common_requests_and_leaves_following_bytes() {
        let headers = "User-Agent: it\r\nAccept: */*\r\nContent-Length: 2\r\nconnection: Keep-Alive\r\n\
                       Idempotency-Key: k\r\nauthorization: Bearer word\r\n";
        let sent = request("POST", "/v1/locks/deploy/prod%20x", headers, "{}DELETE");
        let read = RawRequest::read(sent.as_bytes()).expect("a plain request");
        assert_eq!((read.kind, read.argument), (FastPathOp::Acquire, "deploy/prod%20x"));
        assert_eq!((read.idempotency_key, read.authorization), (Some("k"), Some("Bearer word")));
        assert_eq!((read.body, &sent[read.length..]), (&b"{}"[..], "DELETE"));
        let sent = request("DELETE", LEASE, "", "");
        let read = RawRequest::read(sent.as_bytes()).expect("a plain request");
        assert_eq!(
            (read.kind, read.body, read.length),
            (FastPathOp::Release, &b""[..], sent.len())
        );
    }

    #[test]
    fn fast_parser_leaves_lease_inspection_to_hyper() {
        assert_eq!(RawRequest::read(request("GET", LEASE, "", "").as_bytes()), None);
    }

    #[test]
    fn fast_parser_leaves_browser_get_to_hyper() {
        let get = |headers| request("GET", "/v1/locks/a", headers, "");
        assert!(RawRequest::read(get("").as_bytes()).is_some());
        assert_eq!(RawRequest::read(get("Accept-Language: de\r\n").as_bytes()), None);
        let sent = request("POST", "/v1/locks/a", "accept-language: *\r\n", "");
        assert!(RawRequest::read(sent.as_bytes()).is_some(), "browsers send an origin with it");
    }

    #[test]
    fn fast_parser_leaves_unusual_or_incomplete_requests_to_hyper() {
        for headers in [
            "content-length: 2\r\ncontent-length: 2\r\n",
            "content-length: 2\r\ntransfer-encoding: chunked\r\n",
            "transfer-encoding: chunked\r\n",
            "content-length: +2\r\n",
            "content-length: 2, 2\r\n",
            "content-length: \r\n",
            "content-length: 3\r\n",
            "content-length: 18446744073709551615\r\n",
            "content-length: 2\r\nexpect: 100-continue\r\n",
            "content-length: 2\r\nconnection: close\r\n",
            "content-length: 2\r\nconnection: upgrade\r\nupgrade: h2c\r\n",
            "content-length: 2\r\nauthorization: a\r\nauthorization: b\r\n",
            "content-length: 2\r\nidempotency-key: a\r\nidempotency-key: a\r\n",
            "content-length: 2\r\nidempotency-key: \u{e9}\r\n",
            "content-length: 2\r\nauthorization: Bearer \u{e9}\r\n",
            "content-length: 2\r\nauthorization: Bearer \x7f\r\n",
            "content-length: 2\r\nidempotency-key: a\x01b\r\n",
            "content-length: 2\r\nbad name: x\r\n",
            "content-length: 2\r\norigin: http://x\r\n",
            "content-length: 2\r\nsec-fetch-site: cross-site\r\n",
        ] {
            let sent = request("POST", "/v1/locks/a", headers, "{}");
            assert_eq!(RawRequest::read(sent.as_bytes()), None, "{headers}");
        }
        let length = "content-length: 2\r\n";
        for path in
            ["/v1/locks/a?x=1", "/v1/locks", "/", "http://x/v1/locks/a", "/v1/locks/\u{e9}", "*"]
        {
            assert_eq!(
                RawRequest::read(request("POST", path, length, "{}").as_bytes()),
                None,
                "{path}"
            );
        }
        for method in ["HEAD", "PUT", "post", "DELETE"] {
            let sent = request(method, "/v1/locks/a", length, "{}");
            assert_eq!(RawRequest::read(sent.as_bytes()), None, "{method}");
        }
        let large = "x".repeat(BYTES_MAX);
        let sent =
            request("POST", "/v1/locks/a", &format!("content-length: {BYTES_MAX}\r\n"), &large);
        assert_eq!(RawRequest::read(sent.as_bytes()), None, "a large one");
        let whole = request("POST", "/v1/locks/a", length, "{}");
        assert!(RawRequest::read(whole.as_bytes()).is_some());
        for cut in 0..whole.len() {
            assert_eq!(RawRequest::read(&whole.as_bytes()[..cut]), None, "{cut} bytes");
        }
        let old = whole.replace("HTTP/1.1", "HTTP/1.0");
        assert_eq!(RawRequest::read(old.as_bytes()), None);
    }
}
