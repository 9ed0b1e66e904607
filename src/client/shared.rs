//! One connection to a node for the calls of many tasks. Requests do not wait for each other, and answers come in
//! their order.
//!
//! ```text
//!  task A ─┐                 ┌─ one write ─> node
//!  task B ─┼─> what to send ─┘
//!  task C ─┘   who waits     <── answers ── node
//! ```
//! The node serves them side by side (`docs/api/README.md`, Many calls on one connection). Only a request with a number, which
//! is answered out of turn, waits for a lock there, and only briefly; it then goes on over a connection of its own. A node that
//! does not know such connections, or a proxy in between, refuses the upgrade, and each call takes a connection of its own.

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

use crate::connection::{ANSWER_BYTES_MAX, Answer, Lost, Sent};
use crate::identity::Identity;
use crate::socket::Socket;
use crate::time::since_boot;

/// Longest request that a node reads on such a connection.
const REQUEST_BYTES_MAX: usize = 4 * 1024;
/// How long a node may take to agree.
const AGREE_DEADLINE: Duration = Duration::from_secs(2);
const HEADERS_MAX: usize = 16;
/// How long an unused connection is kept. A node closes it after 75 s, and a call at that moment would be lost.
const UNUSED_MAX: Duration = Duration::from_mins(1);
/// The header with the number of a request and of its answer. A node that knows it also sends it when it agrees.
const NUMBER: &str = "oarlock-call";
/// Numbers begin again here, because a node reads at most eight digits. No call lasts until then.
const NUMBERS: usize = 100_000_000;
/// Space for one read.
const READ_BYTES: usize = 16 * 1024;

/// Whether such a connection takes the request: it acquires, inspects, renews or releases.
pub(crate) fn takes(method: &Method, path: &str, body: &Bytes) -> bool {
    let is_frequent = match *method {
        Method::POST => path.starts_with("/v1/locks/") || path.ends_with("/renew"),
        Method::GET => path.starts_with("/v1/locks/"),
        Method::DELETE => path.starts_with("/v1/leases/"),
        _ => false,
    };
    // An empty id, for which there is an answer elsewhere.
    let is_whole = !path.ends_with('/') && !path.contains("//");
    // Method, version and headers need less than 100 bytes.
    is_frequent
        && is_whole
        && !path.contains('?')
        && path.len() + body.len() + 100 <= REQUEST_BYTES_MAX
}

#[derive(Default)]
struct LineState {
    /// Requests that were not written yet.
    unsent: Vec<u8>,
    /// Who waits for the answers, in the order of the requests. As many as the program has calls under way: the node
    /// serves 256 of them at once, which takes a few milliseconds.
    waiting: VecDeque<oneshot::Sender<Answer>>,
    /// The calls that wait for an answer out of turn, by their numbers.
    numbered: HashMap<usize, oneshot::Sender<Answer>>,
    /// The number of the last such request; `None` if the node knows no numbers.
    last_number: Option<usize>,
    /// When the last request was taken, as time since boot.
    used_at: Duration,
    /// No further request is taken.
    is_over: bool,
}

#[derive(Default)]
struct SharedLine {
    // The standard mutex: it is never held across an await.
    state: Mutex<LineState>,
    news: Notify,
}

impl SharedLine {
    fn state(&self) -> MutexGuard<'_, LineState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The connection, as tasks use it. It closes when the last of them drops it.
pub(crate) struct SharedConnection(Arc<SharedLine>);

impl Drop for SharedConnection {
    fn drop(&mut self) {
        self.0.state().is_over = true;
        self.0.news.notify_one();
    }
}

impl SharedConnection {
    /// Asks a node for such a connection. `None` if it offers none, or cannot be reached.
    pub(crate) async fn open(address: &str, turn: usize, identity: &Identity) -> Option<Self> {
        let mut socket = identity.open(address, turn).await.ok()?;
        let agreed = timeout(AGREE_DEADLINE, agree(&mut socket, address, identity)).await;
        let head = agreed.ok()?.ok().filter(|head| head.starts_with("HTTP/1.1 101 "))?;
        let line = Arc::<SharedLine>::default();
        line.state().last_number = head.contains(&format!("\n{NUMBER}:")).then_some(0);
        line.state().used_at = since_boot();
        tokio::spawn(serve(Served(Arc::clone(&line)), socket));
        Some(Self(line))
    }

    /// Whether it takes requests.
    pub(crate) fn is_open(&self) -> bool {
        let state = self.0.state();
        !state.is_over && since_boot().saturating_sub(state.used_at) < UNUSED_MAX
    }

    /// Takes a request, and returns what becomes of it. `None` if the connection takes no more requests now.
    pub(crate) fn send(
        &self,
        method: &Method,
        path: &str,
        body: &Bytes,
        is_out_of_turn: bool,
        sent: &Sent,
    ) -> Option<impl Future<Output = Result<Answer, Lost>> + use<>> {
        let (answer, answered) = oneshot::channel();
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
            state.numbered.insert(number, answer);
        } else {
            state.waiting.push_back(answer);
        }
        state.unsent.extend_from_slice(b"\r\n");
        state.unsent.extend_from_slice(body);
        state.used_at = since_boot();
        drop(state);
        sent.note();
        self.0.news.notify_one();
        let lost = |_| Lost::InDoubt("the connection closed before the answer".to_owned());
        Some(async move { answered.await.map_err(lost) })
    }
}

/// Asks the node to serve requests side by side. Returns the head of its answer.
async fn agree(socket: &mut Socket, address: &str, identity: &Identity) -> io::Result<String> {
    let token = identity.bearer().map(|it| format!("authorization: {it}\r\n")).unwrap_or_default();
    let request = format!(
        "GET /v1/calls HTTP/1.1\r\nhost: {address}\r\nconnection: upgrade\r\nupgrade: oarlock-calls\r\n{token}\r\n"
    );
    socket.write_all(request.as_bytes()).await?;
    socket.flush().await?;
    let mut answer = Vec::new();
    while !answer.ends_with(b"\r\n\r\n") && answer.len() < REQUEST_BYTES_MAX {
        // A byte at a time: the answers to calls come next. Nothing else is that rare.
        answer.push(socket.read_u8().await?);
    }
    Ok(String::from_utf8_lossy(&answer).into_owned())
}

/// Ends the line also if its runtime ends, before or after the first poll.
struct Served(Arc<SharedLine>);

impl Drop for Served {
    /// Fails all calls that wait for an answer.
    fn drop(&mut self) {
        let mut state = self.0.state();
        state.is_over = true;
        state.waiting.clear();
        state.numbered.clear();
    }
}

async fn serve(served: Served, socket: Socket) {
    let (mut reader, mut writer) = split(socket);
    let sending = async {
        loop {
            served.0.news.notified().await;
            // Tasks that are ready now send with the same write.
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
            while let Some((number, answer)) = next_answer(&mut input)? {
                let waiting = match number {
                    Some(number) => served.0.state().numbered.remove(&number),
                    None => served.0.state().waiting.pop_front(),
                };
                // A task may have given up.
                let _ = waiting.ok_or(io::ErrorKind::InvalidData)?.send(answer);
            }
        }
    };
    tokio::select! {
        _over = sending => {}
        _broken = reading => {}
    }
}

/// Takes the next answer, behind its number, if it has arrived whole.
fn next_answer(input: &mut BytesMut) -> io::Result<Option<(Option<usize>, Answer)>> {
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
    let length = length.filter(|length| *length <= ANSWER_BYTES_MAX);
    let (length, status) = length.zip(status).ok_or_else(nonsense)?;
    if input.len().saturating_sub(head) < length {
        return Ok(None);
    }
    input.advance(head);
    Ok(Some((number, (status, input.split_to(length).freeze()))))
}
