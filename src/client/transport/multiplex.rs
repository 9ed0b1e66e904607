//! A multiplexed connection, which carries the requests of many tasks to one node. Requests are
//! pipelined, and responses arrive in request order.
//!
//! ```text
//!  task A ─┐                 ┌─ one write ─> node
//!  task B ─┼─> send buffer ──┘
//!  task C ─┘   waiters     <── responses ── node
//! ```
//!
//! The node serves the requests concurrently; see `/v1/calls` in `docs/api/README.md`. Only a
//! numbered request, whose response may arrive out of order, can wait for a lock here, and only
//! briefly. It then continues on a dedicated connection. If an old node or a proxy rejects the
//! upgrade, every request uses a dedicated connection.

use std::collections::{HashMap, VecDeque};
use std::convert::Infallible;
use std::io::{self, Write as _};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::{Buf as _, Bytes, BytesMut};
use hyper::{Method, StatusCode};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, split};
use tokio::sync::{Notify, oneshot};
use tokio::task::yield_now;
use tokio::time::timeout;

use crate::auth::identity::Identity;
use crate::clock::since_boot;
use crate::net::endpoint::Endpoint;
use crate::net::proxy::read_head;
use crate::transport::connection::{AttemptError, RESPONSE_BYTES_MAX, RawResponse, SendState};
use crate::transport::socket::Socket;

/// Maximum request size that a node accepts on a multiplexed connection.
const REQUEST_BYTES_MAX: usize = 4 * 1024;
/// Time limit for the protocol upgrade.
const UPGRADE_TIMEOUT: Duration = Duration::from_secs(2);
const HEADERS_MAX: usize = 16;
/// Idle time after which the connection is no longer used. A node closes it after 75 s, which would
/// fail a request sent at that moment.
const UNUSED_MAX: Duration = Duration::from_mins(1);
/// Header with the number of a request and its response. A node advertises support by including it
/// in the upgrade response.
const NUMBER: &str = "oarlock-call";
/// Request numbers wrap here, because a node reads at most eight digits. No request is in flight
/// for a full cycle.
const NUMBERS: usize = 100_000_000;
/// Buffer space reserved for each read.
const READ_BYTES: usize = 16 * 1024;

/// Whether the request can be multiplexed: a small acquire, inspect, renew or release.
pub(crate) fn can_multiplex(method: &Method, path: &str, body: &Bytes) -> bool {
    let is_frequent = match *method {
        Method::POST => path.starts_with("/v1/locks/") || path.ends_with("/renew"),
        Method::GET => path.starts_with("/v1/locks/"),
        Method::DELETE => path.starts_with("/v1/leases/"),
        _ => false,
    };
    // A path with an empty name or id gets its response on a regular connection.
    let is_whole = !path.ends_with('/') && !path.contains("//");
    // Method, version and headers need less than 100 bytes.
    is_frequent
        && is_whole
        && !path.contains('?')
        && path.len() + body.len() + 100 <= REQUEST_BYTES_MAX
}

/// The send buffer and the in-flight requests of a multiplexed client connection. The connection's
/// task uses it to deliver each response to the caller that waits for it.
#[derive(Default)]
struct PipelineState {
    /// Requests that were not written yet.
    unsent: Vec<u8>,
    /// Response channels in request order, one per in-flight request. The node serves 256 at a
    /// time, which takes a few milliseconds.
    waiting: VecDeque<oneshot::Sender<RawResponse>>,
    /// Response channels of numbered requests, whose responses may arrive out of order.
    numbered: HashMap<usize, oneshot::Sender<RawResponse>>,
    /// The last number used, or `None` if the node does not support numbered requests.
    last_number: Option<usize>,
    /// Time of the last request, since boot.
    used_at: Duration,
    /// Set when the connection accepts no more requests.
    is_over: bool,
}

/// The state that callers share with the I/O task of a multiplexed client connection, and the
/// signal that wakes the task when there is new work.
#[derive(Default)]
struct MultiplexInner {
    // The standard mutex: it is never held across an await.
    state: Mutex<PipelineState>,
    news: Notify,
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
        self.0.state().is_over = true;
        self.0.news.notify_one();
    }
}

impl MultiplexedConnection {
    /// Connects and upgrades. Returns `None` if the node is unreachable or rejects the upgrade.
    pub(crate) async fn open(
        endpoint: &Endpoint,
        address_offset: usize,
        identity: &Identity,
    ) -> Option<Self> {
        // Requests on this connection have plain paths, which a gateway or proxy could not route.
        if identity.in_memory.is_some() || !identity.target_prefix(endpoint).is_empty() {
            return None;
        }
        let mut socket = identity.open(endpoint, address_offset).await.ok()?;
        let upgrading = upgrade(&mut socket, endpoint.address(), identity);
        let agreed = timeout(UPGRADE_TIMEOUT, upgrading).await;
        let head = agreed.ok()?.ok().filter(|head| head.starts_with("HTTP/1.1 101 "))?;
        let line = Arc::<MultiplexInner>::default();
        line.state().last_number = head.contains(&format!("\n{NUMBER}:")).then_some(0);
        line.state().used_at = since_boot();
        tokio::spawn(serve(CloseGuard(Arc::clone(&line)), socket));
        Some(Self(line))
    }

    /// Whether the connection accepts requests.
    pub(crate) fn is_open(&self) -> bool {
        let state = self.0.state();
        !state.is_over && since_boot().saturating_sub(state.used_at) < UNUSED_MAX
    }

    /// Queues a request and returns a future for its response, or `None` if the connection is
    /// closed.
    pub(crate) fn send(
        &self,
        method: &Method,
        path: &str,
        body: &Bytes,
        is_out_of_turn: bool,
        send_state: &SendState,
    ) -> Option<impl Future<Output = Result<RawResponse, AttemptError>> + use<>> {
        let (reply, answered) = oneshot::channel();
        let mut state = self.0.state();
        if state.is_over {
            return None;
        }
        let length = body.len();
        let head = format_args!("{method} {path} HTTP/1.1\r\ncontent-length: {length}\r\n");
        let _ = state.unsent.write_fmt(head);
        if is_out_of_turn && let Some(last) = state.last_number {
            let number = (last + 1) % NUMBERS;
            let _ = write!(state.unsent, "{NUMBER}: {number}\r\n");
            state.last_number = Some(number);
            state.numbered.insert(number, reply);
        } else {
            state.waiting.push_back(reply);
        }
        state.unsent.extend_from_slice(b"\r\n");
        state.unsent.extend_from_slice(body);
        state.used_at = since_boot();
        drop(state);
        send_state.record_sent();
        self.0.news.notify_one();
        let lost =
            |_| AttemptError::Ambiguous("the connection closed before the response".to_owned());
        Some(async move { answered.await.map_err(lost) })
    }
}

/// Sends the upgrade request, and returns the response head.
async fn upgrade(socket: &mut Socket, address: &str, identity: &Identity) -> io::Result<String> {
    let token = identity.bearer().map(|it| format!("authorization: {it}\r\n")).unwrap_or_default();
    let request = format!(
        "GET /v1/calls HTTP/1.1\r\nhost: {address}\r\nconnection: upgrade\r\nupgrade: oarlock-calls\r\n{token}\r\n"
    );
    socket.write_all(request.as_bytes()).await?;
    socket.flush().await?;
    read_head(socket).await
}

/// Closes the connection when its task is dropped, even if the runtime shuts down before the first
/// poll.
struct CloseGuard(Arc<MultiplexInner>);

impl Drop for CloseGuard {
    /// Fails all in-flight requests.
    fn drop(&mut self) {
        let mut state = self.0.state();
        state.is_over = true;
        state.waiting.clear();
        state.numbered.clear();
    }
}

async fn serve(served: CloseGuard, socket: Socket) {
    let (mut reader, mut writer) = split(socket);
    let sending = async {
        loop {
            served.0.news.notified().await;
            // Let other ready tasks add their requests to this write.
            yield_now().await;
            let (unsent, is_over) = {
                let mut state = served.0.state();
                (std::mem::take(&mut state.unsent), state.is_over)
            };
            writer.write_all(&unsent).await?;
            writer.flush().await?;
            if is_over {
                return Ok::<_, io::Error>(());
            }
        }
    };
    let reading = async {
        let mut input = BytesMut::new();
        loop {
            input.reserve(READ_BYTES);
            if reader.read_buf(&mut input).await? == 0 {
                return Err::<Infallible, io::Error>(io::ErrorKind::UnexpectedEof.into());
            }
            while let Some((number, reply)) = parse_response(&mut input)? {
                let waiting = match number {
                    Some(number) => served.0.state().numbered.remove(&number),
                    None => served.0.state().waiting.pop_front(),
                };
                // The request may have been cancelled.
                let _ = waiting.ok_or(io::ErrorKind::InvalidData)?.send(reply);
            }
        }
    };
    tokio::select! {
        _over = sending => {}
        _broken = reading => {}
    }
}

/// Removes the next complete response from `input`, and returns it with its number, if any.
fn parse_response(input: &mut BytesMut) -> io::Result<Option<(Option<usize>, RawResponse)>> {
    let nonsense = || io::Error::from(io::ErrorKind::InvalidData);
    let mut headers = [httparse::EMPTY_HEADER; HEADERS_MAX];
    let mut response = httparse::Response::new(&mut headers);
    let Ok(parsed) = response.parse(input) else { return Err(nonsense()) };
    let httparse::Status::Complete(head) = parsed else { return Ok(None) };
    let number_in = |name| {
        let header = response.headers.iter().find(|it| it.name.eq_ignore_ascii_case(name))?;
        let number = std::str::from_utf8(header.value).ok().and_then(|it| it.parse::<usize>().ok());
        Some(number.ok_or_else(nonsense))
    };
    let number = number_in(NUMBER).transpose()?;
    let length = number_in("content-length").transpose()?;
    let status = response.code.and_then(|code| StatusCode::from_u16(code).ok());
    let length = length.filter(|length| *length <= RESPONSE_BYTES_MAX);
    let (length, status) = length.zip(status).ok_or_else(nonsense)?;
    if input.len().saturating_sub(head) < length {
        return Ok(None);
    }
    input.advance(head);
    Ok(Some((number, (status, input.split_to(length).freeze()))))
}
