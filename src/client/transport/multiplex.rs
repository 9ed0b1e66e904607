//! A multiplexed connection, which carries the requests of many tasks to one node. Requests are
//! pipelined, and responses arrive in request order.
//!
//! ```text
//!  task A ─┐                 ┌─ one write ─> node
//!  task B ─┼─> send buffer ──┘
//!  task C ─┘   waiters     <── responses ── node
//! ```
//!
//! The node serves the requests concurrently; see `/v1/calls` in `docs/api/writing-a-client.md`.
//! Only a numbered request, whose response may arrive out of order, can wait for a lock here, and
//! only briefly. It then continues on a dedicated connection. If a proxy rejects the upgrade,
//! every request uses a dedicated connection.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::{Buf as _, Bytes, BytesMut};
use hyper::{HeaderMap, Method, StatusCode};
use oarlock_core::timing::MULTIPLEXED_IDLE_MAX;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, ReadHalf, WriteHalf, split};
use tokio::sync::{Notify, oneshot};
use tokio::task::yield_now;
use tokio::time::timeout;

use crate::auth::identity::Identity;
use crate::clock::since_boot;
use crate::net::dial::{ByteStream, DialOptions};
use crate::net::endpoint::Endpoint;
use crate::net::proxy::read_response_head;
use crate::transport::binding::ClusterBinding;
use crate::transport::connection::{AttemptError, RESPONSE_BYTES_MAX, RawResponse, SendState};
use crate::wire::{CLUSTER_HEADER, ClusterId};

type Socket = Box<dyn ByteStream>;

/// Maximum request size that a node accepts on a multiplexed connection.
const REQUEST_BYTES_MAX: usize = 4 * 1024;
/// Time limit for the protocol upgrade.
const UPGRADE_TIMEOUT: Duration = Duration::from_secs(2);
const HEADERS_MAX: usize = 16;
/// Header with the number of a request and its response. A node advertises support by including it
/// in the upgrade response.
const CALL_NUMBER_HEADER: &str = "oarlock-call";
/// Request numbers wrap here, because a node reads at most eight digits. No request is in flight
/// for a full cycle.
const CALL_NUMBER_MODULUS: usize = 100_000_000;
/// Buffer space reserved for each read.
const READ_BYTES: usize = 16 * 1024;

/// Whether the request can be multiplexed: a small acquire, inspect, renew or release.
pub(crate) fn can_multiplex(method: &Method, path: &str, body: &Bytes) -> bool {
    // A node closes a multiplexed connection on any other request.
    let is_supported = match *method {
        Method::POST => path.starts_with("/v1/locks/") || path.ends_with("/renew"),
        Method::GET => path.starts_with("/v1/locks/"),
        Method::DELETE => path.starts_with("/v1/leases/"),
        _ => false,
    };
    if !is_supported || path.contains('?') {
        return false;
    }

    // A path with an empty name or id gets its response on a regular connection.
    if path.ends_with('/') || path.contains("//") {
        return false;
    }

    // Method, version and headers need less than 100 bytes.
    path.len() + body.len() + 100 <= REQUEST_BYTES_MAX
}

/// The send buffer and the in-flight requests of a multiplexed client connection. The connection's
/// task uses it to deliver each response to the caller that waits for it.
#[derive(Default)]
struct PipelineState {
    /// Requests that were not written yet.
    unsent: Vec<u8>,
    /// Response channels in request order, one per in-flight request. The node serves 256 at a
    /// time, which takes a few milliseconds.
    ordered: VecDeque<oneshot::Sender<RawResponse>>,
    /// Response channels of numbered requests, whose responses may arrive out of order.
    numbered: BTreeMap<usize, oneshot::Sender<RawResponse>>,
    /// The last number used, or `None` if the node does not support numbered requests.
    last_number: Option<usize>,
    /// Time of the last request, since boot.
    used_at: Duration,
    /// The client's cluster after the upgrade. Later requests and responses carry no ID.
    cluster_id: Option<ClusterId>,
    /// Set when the connection accepts no more requests.
    is_closed: bool,
}

impl PipelineState {
    /// Appends text to the send buffer, without the overhead of `write!`.
    fn append(&mut self, parts: &[&str]) {
        for part in parts {
            self.unsent.extend_from_slice(part.as_bytes());
        }
    }
}

/// The state that callers share with the I/O task of a multiplexed client connection, and the
/// signal that wakes the task when there is new work.
#[derive(Default)]
struct MultiplexInner {
    // The standard mutex: it is never held across an await.
    state: Mutex<PipelineState>,
    wake_writer: Notify,
}

impl MultiplexInner {
    fn state(&self) -> MutexGuard<'_, PipelineState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Handle to a multiplexed connection. Dropping it closes the connection.
pub(crate) struct MultiplexedConnection(Arc<MultiplexInner>);

impl Drop for MultiplexedConnection {
    fn drop(&mut self) {
        self.0.state().is_closed = true;
        self.0.wake_writer.notify_one();
    }
}

impl MultiplexedConnection {
    /// Connects, and upgrades the connection so that it carries many requests at once. Returns
    /// `None` if the node is unreachable, rejects the upgrade or belongs to another cluster.
    /// `address_offset` selects among the addresses of the endpoint's host name.
    pub(crate) async fn open(
        endpoint: &Endpoint,
        address_offset: usize,
        identity: &Identity,
        binding: &ClusterBinding,
    ) -> Option<Self> {
        // Requests on this connection have plain paths, which a gateway or proxy could not route.
        if !identity.target_prefix(endpoint).is_empty() {
            return None;
        }

        // The cause of a failure does not matter: requests continue on dedicated connections.
        let options = DialOptions { address_offset, ..DialOptions::default() };
        let mut socket = identity.open_stream(endpoint, options).await.ok()?;
        let sent_id = binding.id();
        let upgrading = upgrade(&mut socket, endpoint.address(), identity, sent_id);
        // Only 101 Switching Protocols accepts the upgrade.
        let Ok(Ok((101, headers))) = timeout(UPGRADE_TIMEOUT, upgrading).await else { return None };
        binding.check(&headers).ok()?;

        // With this header, the node offers to answer numbered requests out of order. Without it,
        // `last_number` stays `None`, and all responses arrive in the order of the requests.
        let supports_numbers = headers.contains_key(CALL_NUMBER_HEADER);
        let inner = Arc::<MultiplexInner>::default();
        inner.state().last_number = supports_numbers.then_some(0);
        inner.state().used_at = since_boot();
        inner.state().cluster_id = ClusterId::of_response(&headers).or(sent_id);

        tokio::spawn(serve(CloseGuard(Arc::clone(&inner)), socket));
        Some(Self(inner))
    }

    /// Whether the connection accepts requests, and was opened for this cluster.
    pub(crate) fn is_usable_for(&self, binding: &ClusterBinding) -> bool {
        let cluster_id = binding.id();
        let state = self.0.state();
        !state.is_closed
            && state.cluster_id == cluster_id
            && since_boot().saturating_sub(state.used_at) < MULTIPLEXED_IDLE_MAX
    }

    /// Queues a request and returns a future for its response, or `None` if the connection is
    /// closed. `waits_briefly` is for an acquire that may wait for its lock.
    pub(crate) fn send(
        &self,
        method: &Method,
        path: &str,
        body: &Bytes,
        waits_briefly: bool,
        send_state: &SendState,
    ) -> Option<impl Future<Output = Result<RawResponse, AttemptError>> + use<>> {
        let (response_sender, response) = oneshot::channel();
        let mut state = self.0.state();
        if state.is_closed {
            return None;
        }

        state.append(&[method.as_str(), " ", path, " HTTP/1.1\r\n"]);
        state.append(&["content-length: ", itoa::Buffer::new().format(body.len()), "\r\n"]);

        // A node responds in order, except to requests with a number. It lets only those wait,
        // because any other wait would delay all later responses.
        if waits_briefly && let Some(last_number) = state.last_number {
            let number = (last_number + 1) % CALL_NUMBER_MODULUS;
            state.append(&[CALL_NUMBER_HEADER, ": ", itoa::Buffer::new().format(number), "\r\n"]);
            state.last_number = Some(number);
            state.numbered.insert(number, response_sender);
        } else {
            state.ordered.push_back(response_sender);
        }

        state.unsent.extend_from_slice(b"\r\n");
        state.unsent.extend_from_slice(body);
        state.used_at = since_boot();
        drop(state);

        // The request counts as sent from now on, because cancelling it leaves it in the buffer.
        send_state.record_sent();
        self.0.wake_writer.notify_one();

        Some(async move {
            response.await.map_err(|_| {
                AttemptError::Ambiguous("the connection closed before the response".into())
            })
        })
    }
}

/// Sends the upgrade request, and returns the status and the headers of the response.
async fn upgrade(
    socket: &mut Socket,
    address: &str,
    identity: &Identity,
    cluster_id: Option<ClusterId>,
) -> io::Result<(u16, HeaderMap)> {
    let cluster = cluster_id.map_or_default(|id| format!("{CLUSTER_HEADER}: {id}\r\n"));
    let authorization = match identity.bearer() {
        Some(bearer) => format!("authorization: {bearer}\r\n"),
        None => String::new(),
    };
    let request = format!(
        "GET /v1/calls HTTP/1.1\r\nhost: {address}\r\nconnection: upgrade\r\n\
         upgrade: oarlock-calls\r\n{cluster}{authorization}\r\n"
    );

    socket.write_all(request.as_bytes()).await?;
    socket.flush().await?;
    read_response_head(socket).await
}

/// Closes the connection when its task is dropped, even if the runtime shuts down before the first
/// poll.
struct CloseGuard(Arc<MultiplexInner>);

impl Drop for CloseGuard {
    /// Fails all in-flight requests.
    fn drop(&mut self) {
        let mut state = self.0.state();
        state.is_closed = true;
        state.ordered.clear();
        state.numbered.clear();
    }
}

/// The I/O task of a connection. It ends when the handle is dropped or the socket fails, and its
/// guard then fails the requests that have no response.
async fn serve(close_guard: CloseGuard, socket: Socket) {
    let (mut reader, mut writer) = split(socket);
    tokio::select! {
        _closed = write_requests(&close_guard.0, &mut writer) => {}
        _broken = read_responses(&close_guard.0, &mut reader) => {}
    }
}

/// Writes the send buffer whenever it has requests, until the connection is closed.
async fn write_requests(inner: &MultiplexInner, writer: &mut WriteHalf<Socket>) -> io::Result<()> {
    loop {
        inner.wake_writer.notified().await;
        // Let other ready tasks add their requests to this write.
        yield_now().await;

        let (unsent, is_closed) = {
            let mut state = inner.state();
            (std::mem::take(&mut state.unsent), state.is_closed)
        };
        writer.write_all(&unsent).await?;
        writer.flush().await?;

        if is_closed {
            return Ok(());
        }
    }
}

/// Delivers each response to the caller that waits for it, until the connection fails.
async fn read_responses(inner: &MultiplexInner, reader: &mut ReadHalf<Socket>) -> io::Result<!> {
    let mut input = BytesMut::new();
    loop {
        input.reserve(READ_BYTES);
        if reader.read_buf(&mut input).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }

        while let Some((number, response)) = parse_response(&mut input)? {
            // A numbered request may be answered out of order. All others are answered in order.
            let response_sender = match number {
                Some(number) => inner.state().numbered.remove(&number),
                None => inner.state().ordered.pop_front(),
            };
            // After a response without a request, later responses could reach the wrong callers.
            let Some(response_sender) = response_sender else { return Err(malformed()) };

            // The request may have been cancelled.
            let _ = response_sender.send(response);
        }
    }
}

/// Removes the next response from `input`, and returns it with the number of its request, if it has
/// that header. Returns `None` and leaves `input` unchanged if the response is incomplete.
fn parse_response(input: &mut BytesMut) -> io::Result<Option<(Option<usize>, RawResponse)>> {
    let mut headers = [httparse::EMPTY_HEADER; HEADERS_MAX];
    let mut head = httparse::Response::new(&mut headers);
    let head_length = match head.parse(input) {
        Ok(httparse::Status::Complete(head_length)) => head_length,
        Ok(httparse::Status::Partial) => return Ok(None),
        Err(_) => return Err(malformed()),
    };

    let code = head.code.ok_or_else(malformed)?;
    let status = StatusCode::from_u16(code).map_err(|_| malformed())?;
    let number = numeric_header(head.headers, CALL_NUMBER_HEADER)?;

    // Only the length tells where the next response starts.
    let body_length = numeric_header(head.headers, "content-length")?.ok_or_else(malformed)?;

    // No valid response is this large, and the buffer must not grow without bound.
    if body_length > RESPONSE_BYTES_MAX {
        return Err(malformed());
    }
    if input.len().saturating_sub(head_length) < body_length {
        return Ok(None);
    }

    input.advance(head_length);
    let body = input.split_to(body_length).freeze();
    Ok(Some((number, (status, body))))
}

/// Returns the value of a header, or `None` if it is absent. Fails if the value is not a number.
fn numeric_header(headers: &[httparse::Header<'_>], name: &str) -> io::Result<Option<usize>> {
    let Some(header) = headers.iter().find(|header| header.name.eq_ignore_ascii_case(name)) else {
        return Ok(None);
    };
    let text = std::str::from_utf8(header.value).map_err(|_| malformed())?;
    let number = text.parse().map_err(|_| malformed())?;
    Ok(Some(number))
}

fn malformed() -> io::Error {
    io::ErrorKind::InvalidData.into()
}
