//! A minimal HTTP/1.1 client that costs the load generator little CPU. It has one request in flight
//! on one connection, and fails over to the next endpoint after an error.

use std::io::Write as _;
use std::time::Duration;

use oarlock_client::{ClientError, Endpoint, Options, Socket};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;

use crate::plan::BenchPlan;

/// Maximum size of a response. The largest ones are metrics and grants of 64 locks.
const RESPONSE_BYTES_MAX: usize = 1024 * 1024;
/// A gateway adds headers to the few of a node.
const HEADERS_MAX: usize = 64;

/// The id of a lease or a session.
pub(crate) type Id = u128;

/// A failed benchmark request, classified by whether it may have been applied.
#[derive(Debug)]
pub(crate) enum RequestError {
    /// The request was rejected and had no effect.
    Rejected(String),
    /// The outcome is unknown: the request may have been applied.
    Unknown(String),
}

impl RequestError {
    pub(crate) fn reason(&self) -> &str {
        match self {
            Self::Rejected(reason) | Self::Unknown(reason) => reason,
        }
    }
}

/// The minimal HTTP/1.1 connection of one `oarlock bench` client. It has one request in flight, and
/// fails over to the next endpoint after an error.
pub(crate) struct BenchConnection {
    /// `options.deadline` applies to each request, in addition to its wait for a lock.
    options: Options,
    /// The text before each path, and the header lines, for the endpoint of `stream`.
    target_prefix: String,
    headers: String,
    /// Index of the current endpoint, modulo the number of endpoints.
    endpoint_index: usize,
    stream: Option<Socket>,
    buffer: Vec<u8>,
}

impl BenchConnection {
    /// Creates the connection for a client number. Clients are spread over the endpoints
    /// round-robin.
    pub(crate) fn of(plan: &BenchPlan, client: usize) -> Self {
        Self::new(plan.options.clone(), if plan.leader_only { 0 } else { client })
    }

    /// Creates a connection to one of the endpoints. The socket is opened by the first request.
    pub(crate) fn new(options: Options, endpoint_index: usize) -> Self {
        Self {
            options,
            target_prefix: String::new(),
            headers: String::new(),
            endpoint_index,
            stream: None,
            buffer: Vec::with_capacity(4096),
        }
    }

    pub(crate) async fn acquire(
        &mut self,
        name: &str,
        owner: usize,
        ttl: Duration,
        wait: Duration,
    ) -> Result<Id, RequestError> {
        let ttl_ms = ttl.as_millis();
        let wait_ms = wait.as_millis();
        let body =
            format!("{{\"owner\":\"bench-{owner}\",\"ttl_ms\":{ttl_ms},\"wait_ms\":{wait_ms}}}");
        let path = format!("/v1/locks/{name}");

        let response = self.send("POST", &path, &body, wait).await?;
        ids(&response, "lease_id")
            .next()
            .ok_or_else(|| RequestError::Unknown("the response has no lease ID".to_owned()))
    }

    /// Acquires all locks in one request, for a TTL or in a session.
    pub(crate) async fn acquire_many(
        &mut self,
        names: impl Iterator<Item = String>,
        lifetime: Lifetime,
    ) -> Result<Vec<Id>, RequestError> {
        let lifetime_fields = match lifetime {
            Lifetime::Ttl(ttl) => format!("\"owner\":\"bench\",\"ttl_ms\":{}", ttl.as_millis()),
            Lifetime::Session(id) => format!("\"session_id\":\"{id:032x}\""),
        };
        let locks: Vec<_> = names.map(|name| format!("{{\"name\":\"{name}\"}}")).collect();
        let body = format!("{{{lifetime_fields},\"locks\":[{}]}}", locks.join(","));

        let response = self.send("POST", "/v1/locks", &body, Duration::ZERO).await?;
        let leases: Vec<Id> = ids(&response, "lease_id").collect();
        if leases.len() != locks.len() {
            let reason = format!("{} leases for {} locks", leases.len(), locks.len());
            return Err(RequestError::Unknown(reason));
        }
        Ok(leases)
    }

    pub(crate) async fn open_session(&mut self, ttl: Duration) -> Result<Id, RequestError> {
        let body = format!("{{\"owner\":\"bench\",\"ttl_ms\":{}}}", ttl.as_millis());
        let response = self.send("POST", "/v1/sessions", &body, Duration::ZERO).await?;
        ids(&response, "session_id")
            .next()
            .ok_or_else(|| RequestError::Unknown("the response has no session ID".to_owned()))
    }

    pub(crate) async fn renew(&mut self, lease: Id) -> Result<(), RequestError> {
        self.send_without_body("POST", &format!("/v1/leases/{lease:032x}/renew")).await
    }

    pub(crate) async fn renew_session(&mut self, session: Id) -> Result<(), RequestError> {
        self.send_without_body("POST", &format!("/v1/sessions/{session:032x}/renew")).await
    }

    pub(crate) async fn release(&mut self, lease: Id) -> Result<(), RequestError> {
        self.send_without_body("DELETE", &format!("/v1/leases/{lease:032x}")).await
    }

    pub(crate) async fn close_session(&mut self, session: Id) -> Result<(), RequestError> {
        self.send_without_body("DELETE", &format!("/v1/sessions/{session:032x}")).await
    }

    pub(crate) async fn read(&mut self, name: &str) -> Result<(), RequestError> {
        self.send_without_body("GET", &format!("/v1/locks/{name}")).await
    }

    pub(crate) async fn metrics(&mut self) -> Result<String, RequestError> {
        self.send("GET", "/metrics", "", Duration::ZERO).await
    }

    async fn send_without_body(&mut self, method: &str, path: &str) -> Result<(), RequestError> {
        self.send(method, path, "", Duration::ZERO).await.map(drop)
    }

    /// Sends a request, and returns the body of a successful response. `wait` is how long the
    /// request may wait for a lock, which extends its deadline.
    async fn send(
        &mut self,
        method: &str,
        path: &str,
        body: &str,
        wait: Duration,
    ) -> Result<String, RequestError> {
        let time_limit = self.options.deadline + wait;

        // Only an unknown outcome, which includes an unreachable node, fails over.
        let reason = match timeout(time_limit, self.exchange(method, path, body)).await {
            Ok(Err(RequestError::Unknown(reason))) => reason,
            Ok(result) => return result,
            Err(_) => "the request timed out".to_owned(),
        };

        // Fail over to the next endpoint. The socket is closed, because a late response would be
        // mistaken for that of the next request.
        let error = RequestError::Unknown(format!("{}: {reason}", self.endpoint()));
        self.endpoint_index += 1;
        self.stream = None;
        Err(error)
    }

    fn endpoint(&self) -> &str {
        &self.options.endpoints[self.endpoint_index % self.options.endpoints.len()]
    }

    /// Writes one request and reads its response, after connecting if necessary.
    async fn exchange(
        &mut self,
        method: &str,
        path: &str,
        body: &str,
    ) -> Result<String, RequestError> {
        if self.stream.is_none() {
            self.connect().await?;
        }
        let Self { stream: Some(stream), target_prefix, headers, buffer, .. } = self else {
            return Err(RequestError::Unknown("no connection".to_owned()));
        };

        // Writing to a `Vec` cannot fail.
        let length = body.len();
        buffer.clear();
        let _ = write!(
            buffer,
            "{method} {target_prefix}{path} HTTP/1.1\r\n{headers}content-length: {length}\r\n\r\n{body}"
        );
        stream.write_all(buffer).await.map_err(|error| unknown(&error))?;
        // TLS buffers written data until a flush.
        stream.flush().await.map_err(|error| unknown(&error))?;

        // Reuse the buffer for the response, which may arrive in several parts.
        buffer.clear();
        loop {
            let bytes_read = stream.read_buf(buffer).await.map_err(|error| unknown(&error))?;
            if bytes_read == 0 {
                return Err(RequestError::Unknown("the connection was closed".to_owned()));
            }
            if buffer.len() > RESPONSE_BYTES_MAX {
                return Err(RequestError::Unknown("the response is too large".to_owned()));
            }
            if let Some((status, body)) = parse_response(buffer)? {
                return check_status(status, body);
            }
        }
    }

    /// Connects to the current endpoint, and formats the text that all requests to it share.
    async fn connect(&mut self) -> Result<(), RequestError> {
        let Some(endpoint) = Endpoint::parse(self.endpoint()) else {
            return Err(RequestError::Rejected("invalid endpoint".to_owned()));
        };

        let identity = &self.options.identity;
        self.target_prefix = identity.target_prefix(&endpoint);
        self.headers.clear();
        for (name, value) in identity.headers(&endpoint) {
            self.headers.extend([name, ": ", &value, "\r\n"]);
        }

        // `send` fails over only after `Unknown`, so an unreachable node is reported as that.
        match identity.connect(self.endpoint()).await {
            Ok(stream) => self.stream = Some(stream),
            Err(error @ ClientError::Insecure(_)) => {
                return Err(RequestError::Rejected(error.to_string()));
            }
            Err(error) => return Err(unknown(&error)),
        }
        Ok(())
    }
}

/// Determines how long a lease lives: for a fixed TTL, or as long as a session.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Lifetime {
    Ttl(Duration),
    Session(Id),
}

fn unknown(error: &dyn std::fmt::Display) -> RequestError {
    RequestError::Unknown(error.to_string())
}

/// Parses the status and body of a response. Returns `None` if more bytes are needed.
fn parse_response(bytes: &[u8]) -> Result<Option<(u16, String)>, RequestError> {
    let mut headers = [httparse::EMPTY_HEADER; HEADERS_MAX];
    let mut head = httparse::Response::new(&mut headers);
    let parsed = head.parse(bytes).map_err(|_| invalid_response())?;
    let httparse::Status::Complete(head_length) = parsed else { return Ok(None) };

    let length = content_length(head.headers).ok_or_else(invalid_response)?;
    let Some(body) = bytes[head_length..].get(..length) else { return Ok(None) };
    Ok(head.code.map(|status| (status, String::from_utf8_lossy(body).into_owned())))
}

/// Returns `None` if the header is missing or is not a number.
fn content_length(headers: &[httparse::Header<'_>]) -> Option<usize> {
    let header =
        headers.iter().find(|header| header.name.eq_ignore_ascii_case("content-length"))?;
    str::from_utf8(header.value).ok()?.parse().ok()
}

fn invalid_response() -> RequestError {
    RequestError::Unknown("invalid HTTP response".to_owned())
}

fn check_status(status: u16, body: String) -> Result<String, RequestError> {
    match status {
        200 => Ok(body),
        // The node has no leader or does not know the outcome. A retry may succeed.
        503 | 504 => Err(RequestError::Unknown(format!("{status} {body}"))),
        _ => Err(RequestError::Rejected(format!("{status} {body}"))),
    }
}

/// Extracts all ids under the JSON key `field`, in order, without parsing the whole body.
fn ids<'a>(response: &'a str, field: &str) -> impl Iterator<Item = Id> + 'a {
    let key = format!("\"{field}\":\"");
    let offsets: Vec<usize> = response.match_indices(&key).map(|(at, _)| at + key.len()).collect();
    offsets.into_iter().filter_map(|at| Id::from_str_radix(response.get(at..at + 32)?, 16).ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn response_is_parsed_only_when_complete() {
        let whole = b"HTTP/1.1 409 Conflict\r\nContent-Length: 4\r\n\r\nheld".as_slice();
        for length in 0..whole.len() {
            assert!(
                parse_response(&whole[..length])
                    .expect("a prefix of the response is valid")
                    .is_none(),
                "{length}"
            );
        }
        let (status, body) = parse_response(whole)
            .expect("the response is valid")
            .expect("the response is complete");
        assert_eq!((status, body.as_str()), (409, "held"));
        assert!(
            matches!(check_status(status, body), Err(RequestError::Rejected(why)) if why == "409 held")
        );
        assert!(parse_response(b"HTTP/1.1 200 OK\r\n\r\n").is_err(), "no length");
        assert!(parse_response(b"SSH-2.0\r\ncontent-length: 0\r\n\r\n").is_err(), "no status");
    }

    #[test]
    fn only_status_503_and_504_have_unknown_outcome() {
        for (status, is_unknown) in
            [(400, false), (409, false), (410, false), (503, true), (504, true)]
        {
            let failure = check_status(status, String::new()).expect_err("the status is an error");
            assert_eq!(matches!(failure, RequestError::Unknown(_)), is_unknown, "{status}");
        }
    }

    #[test]
    fn ids_are_extracted_in_order() {
        let both: [Id; 2] = [7, 1 << 100];
        let response = both.map(|id| format!(r#"{{"lease_id":"{id:032x}"}}"#)).join(",");
        assert_eq!(ids(&response, "lease_id").collect::<Vec<_>>(), both);
        assert_eq!(ids(r#"{"lease_id":"12"}"#, "lease_id").count(), 0);
    }
}
