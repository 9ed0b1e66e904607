//! The connection loop. It parses all commands that have arrived, executes them as one batch, and
//! sends their replies in one write, unless they are large.
//!
//! The protocol cannot announce a shutdown, and clients do not retry an error reply. Most of them
//! do reconnect and resend a command that got no reply. A stopping node therefore replies to every
//! command that it has executed, and closes the connection when it is *at rest*: not within a
//! command, a pipeline or a transaction. It waits for that for up to `LAST_REQUEST_WAIT`.

use std::future::{Future, poll_fn};
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;
use std::time::Duration;

use bytes::Buf as _;
use futures_util::future::BoxFuture;
use oarlock_service::Service;
use oarlock_service::access::caller::Caller;
use oarlock_service::gateway::kv::OneOrMany;
use oarlock_service::pause_detector::ProcessPauseDetector;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::arguments::is;
use super::clients::registry::RegisteredClient;
use super::output::Output;
use super::parse::{Parser, RawCommand};
use super::read_ahead::{InputBuffer, UNAUTHENTICATED_BYTES_MAX, poll_read_ahead, read_ahead};
use super::reply::{Reply, RespVersion};
use super::session::{ListenerState, Session};
use crate::net::disconnect::WatchedStream;
use crate::net::protocol::{ClientStream, CloseReason, LAST_REQUEST_WAIT, Peer, Protocol, close};

/// Time limit for receiving the rest of a partially received command.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum time for which a write of replies may block.
const WRITE_TIMEOUT: Duration = Duration::from_secs(30);
/// Time for which input is drained after a protocol error. Closing a socket with unread input
/// resets the connection, and the client would not receive the error.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
/// The same at shutdown, when the client may be sending its next command.
const STOP_DRAIN_TIMEOUT: Duration = Duration::from_millis(500);
/// Size of the buffer through which replies with long values are sent.
const WRITE_BYTES: usize = 64 * 1024;
/// Maximum number of commands per batch. Further commands stay in the input buffer.
const BATCH_MAX: usize = 1_024;

/// Serves the Redis protocol. Clones share the state of the listener.
#[derive(Clone)]
pub struct Redis(Arc<ListenerState>);

impl Redis {
    /// Creates the protocol, and starts the task that deletes the chunks of deleted values.
    pub fn new(service: Arc<Service>) -> Self {
        tokio::spawn(super::orphans::sweep(Arc::downgrade(&service)));
        Self(Arc::new(ListenerState::new(service)))
    }

    /// Serves one connection until the client leaves or `end` asks for it to be closed.
    async fn serve_connection(
        self,
        stream: ClientStream,
        peer: Peer,
        end: BoxFuture<'static, CloseReason>,
    ) {
        if peer.slot.is_over_limit() {
            return reject(stream, "ERR max number of clients reached").await;
        }

        let mut session = Box::pin(Session::new(self.0, peer)).await;
        let mut stream = WatchedStream::new(stream, session.client.clone());
        let registration = Arc::clone(session.registration());

        let is_stopping = AtomicBool::new(false);
        let end = pin!(end_or_kill(end, &registration, &is_stopping));

        // After a protocol error and at shutdown, the client may still be sending, so its input is
        // drained. Closing a socket with unread input resets the connection, and the client would
        // lose its last replies.
        let drain_timeout = match serve(&mut session, &mut stream, end, &is_stopping).await {
            Ending::Disconnected => return,
            Ending::ProtocolError => DRAIN_TIMEOUT,
            Ending::Closing if session.shared.service.is_stopping() => STOP_DRAIN_TIMEOUT,
            Ending::Closing => Duration::ZERO,
        };

        // During the drain, the client no longer counts as a subscriber or appears in CLIENT LIST.
        drop(session);
        Box::pin(shut_down(stream, drain_timeout)).await;
    }
}

impl Protocol for Redis {
    fn connection(
        &self,
        stream: ClientStream,
        peer: Peer,
        end: BoxFuture<'static, CloseReason>,
    ) -> BoxFuture<'static, ()> {
        Box::pin(self.clone().serve_connection(stream, peer, end))
    }

    fn is_valid(&self, caller: &Caller) -> bool {
        self.0.service.is_valid(caller)
    }

    fn pauses(&self) -> &Arc<ProcessPauseDetector> {
        &self.0.service.pauses
    }

    fn is_plaintext(&self, first: u8) -> bool {
        first == b'*' || first.is_ascii_alphabetic()
    }

    fn reject_plaintext(&self, stream: ClientStream) -> BoxFuture<'_, ()> {
        Box::pin(reject(stream, "ERR this port requires TLS; connect with rediss:// or --tls"))
    }
}

/// The reason why a connection serves no more commands.
enum Ending {
    Disconnected,
    ProtocolError,
    /// The node closes the connection, or the client has sent QUIT.
    Closing,
}

/// The complete commands that have arrived on a connection.
struct ParsedBatch {
    requests: OneOrMany<RawCommand>,
    /// The reply to malformed input that follows these commands.
    protocol_error: Option<Reply>,
}

/// Executes the commands of a connection until it ends. At shutdown, `end` first sets
/// `is_stopping`, and completes only after a delay in which the connection can finish its work.
async fn serve(
    session: &mut Session,
    stream: &mut WatchedStream,
    mut end: Pin<&mut (impl Future<Output = CloseReason> + Send)>,
    is_stopping: &AtomicBool,
) -> Ending {
    let address = session.peer.address;
    let mut parser = Parser::default();
    let mut input = InputBuffer::default();
    let mut out = Output::default();
    Box::pin(wait_for_clocks(session, stream, &mut input)).await;
    loop {
        // A stopping node closes the connection as soon as it is at rest, which means that closing
        // interrupts no command, transaction or handshake.
        let was_stopping = is_stopping.load(Ordering::Acquire);
        let is_between_commands = input.bytes.is_empty() && !parser.is_mid_command();
        if was_stopping && is_between_commands && session.is_at_rest() {
            return Ending::Closing;
        }

        out.clear();
        // Until the client has authenticated, the node buffers only a little of its input.
        input.is_unauthenticated = session.must_authenticate();

        let read_result = tokio::select! {
            biased;
            read_result = next_batch(stream, &mut parser, &mut input) => read_result,
            received = session.messages(&mut out) => {
                // The subscriber may miss messages from here on, and only a disconnect shows that.
                if let Err(reason) = received {
                    tracing::debug!(peer = %address, why = reason, "closing a Redis subscription");
                    return Ending::Closing;
                }
                if write(stream, &mut input, &out).await.is_err() {
                    return Ending::Disconnected;
                }
                continue;
            }
            _reason = end.as_mut() => return Ending::Closing,
            // The shutdown has just started, and the connection may be at rest already.
            () = until_set(is_stopping), if !was_stopping => continue,
        };

        let batch = match read_result {
            Ok(batch) => batch,
            Err(error) => {
                tracing::debug!(peer = %address, %error, "failed to read Redis commands");
                // Closing fails if the client did not read its last replies.
                if !matches!(timeout(WRITE_TIMEOUT, close(stream)).await, Ok(Ok(()))) {
                    session.report_unread_replies();
                }
                return Ending::Disconnected;
            }
        };

        if input.bytes.is_empty() && !parser.is_mid_command() {
            stream.expect_request();
        }

        let responding = respond(session, stream, &mut input, &mut out, batch, end.as_mut());
        if let Some(ending) = responding.await {
            return ending;
        }
    }
}

/// Polls the clocks if the node has just started, because it would otherwise reject TIME until its
/// next periodic poll.
///
/// A silent peer delays the poll by a second, in which the client may give up. Its input is read
/// meanwhile. If a command and the close were read together, that would count as a half-close, and
/// the command would be executed late.
async fn wait_for_clocks(session: &Session, stream: &mut WatchedStream, input: &mut InputBuffer) {
    input.is_unauthenticated = session.must_authenticate();
    tokio::select! {
        biased;
        () = session.shared.service.poll_clocks_if_unknown() => {}
        never = read_ahead(stream, input) => never,
    }
}

/// Executes a batch and writes its replies. Returns the reason if the connection must end.
///
/// Large replies are written before the next command starts. Otherwise, a pipeline of a few
/// kilobytes could make the node buffer gigabytes.
async fn respond(
    session: &mut Session,
    stream: &mut WatchedStream,
    input: &mut InputBuffer,
    out: &mut Output,
    ParsedBatch { requests, protocol_error }: ParsedBatch,
    mut end: Pin<&mut (impl Future<Output = CloseReason> + Send)>,
) -> Option<Ending> {
    let mut requests = requests.into_iter();
    input.start_batch();
    // The client awaits these replies together. Once one call has timed out, the later ones fail
    // immediately, instead of each taking another timeout.
    session.request.begin_series();

    // Each round executes commands until their replies must be sent. Most batches need one round.
    let must_close = loop {
        let reading = read_ahead(stream, input);
        let has_ended = execute_batch(session, &mut requests, out, reading, end.as_mut()).await;
        let has_executed_all = requests.as_slice().is_empty();

        // Clients match replies to commands by their order. The protocol error is therefore sent
        // only after a reply to every command, or the client would take it for a missing one. A
        // session is interrupted if a reply was withheld, so that one is missing too.
        if let Some(protocol_error) = &protocol_error
            && has_executed_all
            && !session.is_interrupted()
        {
            protocol_error.write(session.info.version, out);
        }

        if let Err(error) = write(stream, input, out).await {
            session.report_unread_replies();
            tracing::debug!(peer = %session.peer.address, %error, "failed to write Redis replies");
            return Some(Ending::Disconnected);
        }

        // No further command runs after `end` has completed, the client has sent QUIT, or the
        // shutdown has rejected a command.
        let must_close = has_ended || session.is_closing || session.is_interrupted();
        if must_close || has_executed_all {
            break must_close;
        }
        out.clear();
    };

    // After malformed input, the start of the next command is unknown.
    if protocol_error.is_some() {
        return Some(Ending::ProtocolError);
    }
    must_close.then_some(Ending::Closing)
}

/// Completes when the listener closes the connection, or another client runs CLIENT KILL on it. At
/// shutdown, it first sets `is_stopping`, and gives the connection time to come to rest.
async fn end_or_kill(
    end: impl Future<Output = CloseReason>,
    registration: &RegisteredClient,
    is_stopping: &AtomicBool,
) -> CloseReason {
    let reason = tokio::select! {
        reason = end => reason,
        () = registration.killed() => CloseReason::Killed,
    };

    if matches!(reason, CloseReason::Stop) {
        is_stopping.store(true, Ordering::Release);
        Box::pin(sleep(LAST_REQUEST_WAIT)).await;
    }
    reason
}

/// Completes if the flag is set. It registers no waker, so it must be polled after the future of
/// the same task that sets the flag.
fn until_set(flag: &AtomicBool) -> impl Future<Output = ()> {
    poll_fn(move |_| if flag.load(Ordering::Acquire) { Poll::Ready(()) } else { Poll::Pending })
}

/// Executes a batch of commands. Returns true if `end` completed meanwhile, in which case the
/// connection must be closed.
/// `reading` never completes. It reads input meanwhile, so that a disconnect is noticed.
async fn execute_batch(
    session: &mut Session,
    requests: &mut smallvec::IntoIter<RawCommand, 1>,
    out: &mut Output,
    reading: impl Future<Output = !>,
    end: Pin<&mut (impl Future<Output = CloseReason> + Send)>,
) -> bool {
    let address = session.peer.address;
    let mut executing = pin!(async {
        session.client.start_request();
        tokio::select! {
            biased;
            () = session.execute(requests, out) => {}
            never = reading => never,
        }
        session.client.end_request();
    });

    tokio::select! {
        biased;
        () = executing.as_mut() => false,
        reason = end => {
            // The commands may have taken effect already, so they get time to finish and reply.
            let _ = reason.finish_response(address, executing).await;
            true
        }
    }
}

/// Shuts down the write half, and then discards the client's input for up to `drain_timeout`.
async fn shut_down(mut stream: WatchedStream, drain_timeout: Duration) {
    let _ = timeout(WRITE_TIMEOUT, stream.shutdown()).await;
    if !drain_timeout.is_zero() {
        let _ = timeout(drain_timeout, tokio::io::copy(&mut stream, &mut tokio::io::sink())).await;
    }
}

/// Sends an error to a client that is not served, and closes its connection.
pub(super) async fn reject<S: AsyncWrite + Unpin>(mut stream: S, message: &str) {
    let mut out = Output::default();
    Reply::error(message).write(RespVersion::Resp2, &mut out);
    let sending = async {
        stream.write_all(out.text()).await?;
        stream.shutdown().await
    };
    let _ = timeout(Duration::from_secs(1), sending).await;
}

/// Waits for at least one command or a protocol error, and returns the complete commands that have
/// arrived. Fails at EOF.
async fn next_batch<S: AsyncRead + Unpin>(
    stream: &mut S,
    parser: &mut Parser,
    input: &mut InputBuffer,
) -> io::Result<ParsedBatch> {
    let mut requests = OneOrMany::new();
    let mut command_deadline: Option<Instant> = None;
    loop {
        // Parse the input that has arrived, and read more only if it has no complete command.
        while requests.len() < BATCH_MAX {
            match parser.next(&mut input.bytes) {
                // A web page can make a browser send an HTTP request to this port, whose body would
                // parse as inline commands. Drop the whole batch.
                Ok(Some(request)) if is(&request[0], "POST") || is(&request[0], "Host:") => {
                    return Err(io::Error::other("the request came from a browser"));
                }
                Ok(Some(request)) => requests.push(request),
                Ok(None) => break,
                Err(error) => return Ok(ParsedBatch { requests, protocol_error: Some(error) }),
            }
        }
        if !requests.is_empty() {
            return Ok(ParsedBatch { requests, protocol_error: None });
        }

        // A client without a credential must not make the node buffer a command of a megabyte.
        if input.is_unauthenticated && input.bytes.len() > UNAUTHENTICATED_BYTES_MAX {
            let error = Reply::error("ERR Protocol error: command too long before AUTH");
            return Ok(ParsedBatch { requests, protocol_error: Some(error) });
        }

        // `read_ahead` uses the time that commands have waited to decide whether an EOF comes from
        // a client that has given up. The buffer has no complete command, so it is the node that
        // waits for the client, and this time must not count.
        input.waits_since = None;

        // Clients keep idle connections open for hours, so only a partial command has a deadline.
        input.prepare_read();
        let has_partial_command = parser.is_mid_command() || !input.bytes.is_empty();
        let bytes_read = if has_partial_command {
            let deadline =
                *command_deadline.get_or_insert_with(|| Instant::now() + COMMAND_TIMEOUT);
            timeout_at(deadline, stream.read_buf(&mut input.bytes)).await??
        } else {
            stream.read_buf(&mut input.bytes).await?
        };
        if bytes_read == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
}

/// Writes the replies.
async fn write(
    stream: &mut WatchedStream,
    input: &mut InputBuffer,
    out: &Output,
) -> io::Result<()> {
    match out.as_contiguous() {
        Some(bytes) => write_bytes(stream, input, bytes).await,
        None => Box::pin(write_parts(stream, input, out)).await,
    }
}

/// Writes replies that have long values. Their parts are coalesced, because each write costs a
/// system call and a packet.
async fn write_parts(
    stream: &mut WatchedStream,
    input: &mut InputBuffer,
    out: &Output,
) -> io::Result<()> {
    let mut buffer = Vec::with_capacity(WRITE_BYTES.min(out.len()));
    for mut part in out.parts() {
        while let Some(fitting) = part.split_off(..WRITE_BYTES - buffer.len()) {
            buffer.extend_from_slice(fitting);
            write_bytes(stream, input, &buffer).await?;
            buffer.clear();
        }
        buffer.extend_from_slice(part);
    }
    write_bytes(stream, input, &buffer).await
}

/// Writes bytes, and keeps reading while the write is blocked. A pipelining client may send all its
/// commands before it reads a reply, and both sides would otherwise deadlock.
async fn write_bytes<S: AsyncRead + AsyncWrite + Unpin>(
    stream: &mut S,
    input: &mut InputBuffer,
    mut out: &[u8],
) -> io::Result<()> {
    while !out.is_empty() {
        let writing = poll_fn(|context| {
            if let Poll::Ready(written) = Pin::new(&mut *stream).poll_write(context, out) {
                return Poll::Ready(written);
            }
            // EOF or a read error is ignored here. The next read reports it.
            while matches!(poll_read_ahead(stream, input, context), Poll::Ready(Ok(1..))) {}
            Poll::Pending
        });

        let bytes_written = timeout(WRITE_TIMEOUT, writing).await??;
        if bytes_written == 0 {
            return Err(io::ErrorKind::WriteZero.into());
        }
        out.advance(bytes_written);
    }
    stream.flush().await
}
