//! One connection for many tasks of a program. Its requests do not wait for each other, and are answered in
//! their order.
//!
//! ```text
//!  GET /v1/calls, Upgrade: oarlock-calls -> 101
//!  frequent requests -> served at once, commands that arrive together as one call (`together`)
//!                    -> answers in order, as many in one write as are ready
//! ```
//! A request in that order does not wait for a lock, because all answers behind would wait as well: `wait_ms` counts as 0. One
//! with a number (`Oarlock-Call`) is answered out of turn, under that number, and may wait briefly. So a release and the grant
//! that follows it share one write. For a longer wait the client repeats the request on a connection of its own, which has
//! events and signs of life.
//!
//! A program asks for such a connection. Requests that arrive one behind the other on an ordinary connection are served one after
//! the other, as HTTP has it.

use std::future::poll_fn;
use std::io;
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_util::StreamExt as _;
use futures_util::future::BoxFuture;
use futures_util::stream::{FuturesOrdered, FuturesUnordered};
use oarlock_service::Service;
use oarlock_service::replicator::Replicator;
use tokio::io::{AsyncRead as _, AsyncReadExt as _, AsyncWriteExt as _, ReadBuf};
use tokio::time::timeout;

use super::fast_path::{answer_to, send, write_refusal};
use super::fast_parser::{FastRequest, NotPlain};
use crate::http::app::App;
use crate::http::batch::{Together, propose_all};
use crate::http::wire::error::Refusal;
use crate::http::wire::json;
use crate::http::wire::json::JsonAnswer;
use crate::net::protocol::Peer;
use crate::net::timeouts::TimeoutStream;

const SWITCHED: &[u8] =
    b"HTTP/1.1 101 Switching Protocols\r\nconnection: upgrade\r\nupgrade: oarlock-calls\r\n\
    oarlock-call: numbered\r\n\r\n";
/// Requests without a number that are served at once. Further ones stay in the socket.
const AT_ONCE_MAX: usize = 256;
/// Requests with a number that are served at once. They wait for releases that arrive behind them, so the limit is higher.
const NUMBERED_MAX: usize = 4_096;
/// Space for one read, on the stack.
const READ_BYTES: usize = 16 * 1024;
/// How long a client may go on sending after the node has closed its side. A connection that closed at once would be
/// reset, and its last answers lost.
const REST_TIMEOUT: Duration = Duration::from_secs(1);

/// Answers requests until the client hangs up or the connection has to end. `closing` is set when it has to end after
/// the answers to what was read; the setter polls afterwards.
pub(crate) async fn serve<R: Replicator>(
    app: &App<R>,
    peer: &Peer,
    stream: &mut TimeoutStream,
    closing: &AtomicBool,
    authorization: Option<&str>,
) -> io::Result<()> {
    send(stream, SWITCHED).await?;
    let mut input = Input::default();
    let mut answers = Vec::new();
    let together = Arc::<Together>::default();
    let apps = Apps::new(app, &together);
    let mut calls = Calls::new(&app.service, &together);
    loop {
        poll_fn(|context| {
            let was_idle = calls.is_empty();
            loop {
                while calls.has_room()
                    && let Some((number, request)) = input.next()
                {
                    let is_alone = calls.requests.is_empty() && input.bytes.is_empty();
                    let app = apps.for_request(is_alone);
                    calls.push(number, Box::pin(answer(app, peer, authorization, request)));
                }
                let has_room = calls.has_room() && !input.has_ended;
                if !has_room || input.poll_more(stream, context).is_pending() {
                    break;
                }
            }
            if was_idle && !calls.is_empty() {
                app.client.start_request();
            }
            if input.client_is_gone {
                app.client.cancel();
            }
            let is_busy = !calls.is_empty();
            calls.poll(context, &mut answers);
            if is_busy && calls.is_empty() {
                app.client.end_request();
            }
            // What the client has sent by now is read above, so that it is answered.
            input.has_ended |= closing.load(Ordering::Acquire);
            let is_over = calls.is_empty() && input.has_ended;
            if is_over || !answers.is_empty() { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
        if answers.is_empty() {
            // All requests are answered, and no more come.
            break;
        }
        if !input.client_is_gone
            && let Err(error) = send(stream, &answers).await
        {
            // The calls that have begun go on, and give back what the client does not hear of.
            input.end(Some(error));
        }
        answers.clear();
        answers.shrink_to(READ_BYTES);
    }
    match input.error {
        Some(error) => Err(error),
        None => close(stream).await,
    }
}

/// The ways in which a request of the connection is served.
struct Apps<R: Replicator> {
    alone: App<R>,
    gathering: App<R>,
    cancelled: App<R>,
}

impl<R: Replicator> Apps<R> {
    fn new(app: &App<R>, together: &Arc<Together>) -> Self {
        let alone = app.shared();
        Self { gathering: alone.gathering(together), cancelled: alone.cancelled(), alone }
    }

    fn for_request(&self, is_alone: bool) -> &App<R> {
        if self.alone.client.may_have_timed_out() {
            // A task that gives up leaves the connection open, so nothing shows which tasks are still there.
            return &self.cancelled;
        }
        // The audit log has a line for each call.
        if is_alone || self.alone.service.is_audited() { &self.alone } else { &self.gathering }
    }
}

/// The requests that are served, and the calls with the commands that they left together.
struct Calls<'a, R: Replicator> {
    service: &'a Service<R>,
    together: &'a Together,
    requests: FuturesOrdered<BoxFuture<'a, Answer>>,
    numbered: FuturesUnordered<BoxFuture<'a, (usize, Answer)>>,
    proposals: FuturesUnordered<BoxFuture<'a, ()>>,
}

impl<'a, R: Replicator> Calls<'a, R> {
    fn new(service: &'a Service<R>, together: &'a Together) -> Self {
        let requests = FuturesOrdered::new();
        let numbered = FuturesUnordered::new();
        let proposals = FuturesUnordered::new();
        Self { service, together, requests, numbered, proposals }
    }

    fn is_empty(&self) -> bool {
        self.requests.is_empty() && self.numbered.is_empty()
    }

    fn has_room(&self) -> bool {
        self.requests.len() < AT_ONCE_MAX && self.numbered.len() < NUMBERED_MAX
    }

    fn push(&mut self, number: Option<usize>, answer: BoxFuture<'a, Answer>) {
        match number {
            Some(number) => self.numbered.push(Box::pin(async move { (number, answer.await) })),
            None => self.requests.push_back(answer),
        }
    }

    /// Serves all requests as far as they get now, and writes the answers whose turn it is.
    fn poll(&mut self, context: &mut Context<'_>, answers: &mut Vec<u8>) {
        loop {
            while let Poll::Ready(Some(answer)) = self.requests.poll_next_unpin(context) {
                write(&answer, answers);
            }
            while let Poll::Ready(Some((number, answer))) = self.numbered.poll_next_unpin(context) {
                write_numbered(number, &answer, answers);
            }
            loop {
                let gathered = self.together.take();
                if gathered.is_empty() {
                    break;
                }
                self.proposals.push(Box::pin(propose_all(self.service, gathered)));
            }
            // Outcomes wake their requests.
            if !matches!(self.proposals.poll_next_unpin(context), Poll::Ready(Some(()))) {
                return;
            }
        }
    }
}

/// Closes the connection, and gives the client time to read the last answers.
async fn close(stream: &mut TimeoutStream) -> io::Result<()> {
    stream.shutdown().await?;
    let rest = async { while stream.read(&mut [0; 1024]).await.is_ok_and(|read| read > 0) {} };
    let _ = timeout(REST_TIMEOUT, rest).await;
    Ok(())
}

/// What the client has sent.
#[derive(Default)]
struct Input {
    bytes: BytesMut,
    /// No further request is read.
    has_ended: bool,
    /// The client reads no more answers.
    client_is_gone: bool,
    error: Option<io::Error>,
}

impl Input {
    /// The next request that has arrived whole, behind its number. After one that is not for such a connection there is no other.
    fn next(&mut self) -> Option<(Option<usize>, Bytes)> {
        if self.bytes.is_empty() {
            return None;
        }
        match FastRequest::parse(&self.bytes) {
            Ok(FastRequest { number, bytes, .. }) => {
                Some((number, self.bytes.split_to(bytes).freeze()))
            }
            Err(NotPlain::Incomplete) => None,
            Err(NotPlain::Other) => {
                self.has_ended = true;
                Some((None, std::mem::take(&mut self.bytes).freeze()))
            }
        }
    }

    /// Reads what has arrived. Ready if there was anything, or the end.
    fn poll_more(&mut self, stream: &mut TimeoutStream, context: &mut Context<'_>) -> Poll<()> {
        let mut space = [const { MaybeUninit::uninit() }; READ_BYTES];
        let mut buffer = ReadBuf::uninit(&mut space);
        let read = ready!(Pin::new(stream).poll_read(context, &mut buffer));
        self.bytes.extend_from_slice(buffer.filled());
        if buffer.filled().is_empty() || read.is_err() {
            self.end(read.err());
        }
        Poll::Ready(())
    }

    /// The client is gone.
    fn end(&mut self, error: Option<io::Error>) {
        self.has_ended = true;
        self.client_is_gone = true;
        self.error = error;
        self.bytes.clear();
    }
}

/// The answer of a handler, or the whole response of a refusal.
type Answer = Result<JsonAnswer, Vec<u8>>;

async fn answer<R: Replicator>(
    app: &App<R>,
    peer: &Peer,
    authorization: Option<&str>,
    bytes: Bytes,
) -> Answer {
    let answered = match FastRequest::read(&bytes) {
        Some(mut request) => {
            request.authorization = request.authorization.or(authorization);
            answer_to(app, peer, &request, request.number.is_some()).await
        }
        None => Err(Refusal::bad_request(
            "this connection takes only requests to acquire, inspect, renew and release, of at most 4 KiB",
        )),
    };
    match answered {
        Ok(answer) => Ok(answer),
        Err(refusal) => {
            let mut text = Vec::new();
            write_refusal(app, refusal, false, &mut text).await;
            Err(text)
        }
    }
}

fn write(answer: &Answer, text: &mut Vec<u8>) {
    match answer {
        Ok(answer) => {
            text.extend_from_slice(answer.status_line());
            text.extend_from_slice(b"content-length: ");
            json::number(answer.json.len() as u64, text);
            text.extend_from_slice(b"\r\n\r\n");
            text.extend_from_slice(&answer.json);
        }
        Err(response) => text.extend_from_slice(response),
    }
}

/// Writes an answer with its number behind the status line.
fn write_numbered(number: usize, answer: &Answer, text: &mut Vec<u8>) {
    let mut plain = Vec::new();
    write(answer, &mut plain);
    let mut parts = plain.splitn(2, |byte| *byte == b'\n');
    text.extend_from_slice(parts.next().unwrap_or_default());
    text.extend_from_slice(b"\noarlock-call: ");
    json::number(number as u64, text);
    text.extend_from_slice(b"\r\n");
    text.extend_from_slice(parts.next().unwrap_or_default());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_are_taken_whole_and_none_follows_one_of_another_kind() {
        let release = "DELETE /v1/leases/0123456789abcdef0123456789abcdef HTTP/1.1\r\n\r\n";
        let mut input = Input::default();
        input.bytes.extend_from_slice(format!("{release}{release}DELETE /v1").as_bytes());
        assert_eq!(input.next(), Some((None, Bytes::from(release))));
        assert_eq!(input.next(), Some((None, Bytes::from(release))));
        assert_eq!((input.next(), input.has_ended), (None, false));
        input.bytes.extend_from_slice(b"/watch HTTP/1.1\r\n\r\n");
        assert!(input.next().is_some() && input.has_ended && input.next().is_none());
    }
}
