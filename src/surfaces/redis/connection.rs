//! Serves a connection: reads what has arrived, answers all of it, and writes the replies at once.

use std::convert::Infallible;
use std::future::{Future, poll_fn};
use std::io;
use std::mem::MaybeUninit;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf as _, BytesMut};
use oarlock_service::Service;
use oarlock_service::called::keys::OneOrMany;
use oarlock_service::replicator::Replicator;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, ReadBuf};
use tokio::time::{Instant, timeout, timeout_at};

use super::arguments::is;
use super::clients::registry::Listed;
use super::parse::{Parser, RawCommand};
use super::reply::{Reply, Version};
use super::session::{ListenerState, Session};
use crate::net::disconnect::WatchedStream;
use crate::net::protocol::{ClientStream, CloseReason, Peer, Protocol, close};

/// How long a client may take to send the rest of a command.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a client may leave replies unread.
const WRITE_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a client may go on sending behind bytes that are no command. It reads the error afterwards; a connection that
/// closed at once would be reset, and the error lost.
const REST_TIMEOUT: Duration = Duration::from_secs(5);
/// Space for one read.
const READ_BYTES: usize = 16 * 1024;
/// Space for replies that a connection keeps.
const USUAL_REPLY_BYTES: usize = 64;
/// Commands that are answered together; the next ones wait in the buffer.
const BATCH_MAX: usize = 1_024;
/// How much a client may send while it leaves replies unread. Beyond that the rest stays in the socket.
const AHEAD_BYTES_MAX: usize = 1024 * 1024;
/// The limit of unread input, and of a command, for a client that still has to authenticate.
const STRANGER_BYTES_MAX: usize = 16 * 1024;

/// The Redis protocol of one node.
pub struct Redis<R: Replicator>(Arc<ListenerState<R>>);

impl<R: Replicator> Clone for Redis<R> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<R: Replicator> Redis<R> {
    /// `wall_ms` is the wall clock in milliseconds since 1970: clients may give the end of a key by it.
    pub fn new(service: Arc<Service<R>>, wall_ms: fn() -> u64) -> Self {
        Self(Arc::new(ListenerState::new(service, wall_ms)))
    }
}

impl<R: Replicator> Protocol for Redis<R> {
    async fn connection(
        self,
        stream: ClientStream,
        peer: Peer,
        end: impl Future<Output = CloseReason> + Send,
    ) {
        let address = peer.address;
        if peer.is_over_limit {
            return refuse(stream, "ERR max number of clients reached").await;
        }
        let mut session = Session::new(self.0, peer);
        let mut stream = WatchedStream::new(stream, session.client.clone());
        let mut parser = Parser::default();
        let mut input = Input::default();
        let listed = Arc::clone(session.listed());
        let mut end = pin!(end_or_kill(end, &listed));
        let mut out = Vec::new();
        loop {
            out.clear();
            // Idle connections keep no memory of long replies.
            out.shrink_to(USUAL_REPLY_BYTES);
            input.is_of_stranger = session.lacks_credential();
            let batch = tokio::select! {
                biased;
                batch = next_batch(&mut stream, &mut parser, &mut input) => Some(batch),
                received = session.messages(&mut out) => match received {
                    Ok(()) => None,
                    Err(why) => {
                        return tracing::debug!(peer = %address, why, "end a subscription");
                    }
                },
                _why = end.as_mut() => return,
            };
            let Some(batch) = batch else {
                match write(&mut stream, &mut input, &out).await {
                    Ok(()) => continue,
                    Err(_client_is_gone) => return,
                }
            };
            let (requests, problem) = match batch {
                Ok(batch) => batch,
                Err(error) => {
                    tracing::debug!(peer = %address, %error, "read Redis commands");
                    // Fails if the client had not read its last replies.
                    if !matches!(timeout(WRITE_TIMEOUT, close(&mut stream)).await, Ok(Ok(()))) {
                        session.miss_replies();
                    }
                    return;
                }
            };
            let reading = read_ahead(&mut stream, &mut input);
            let ending = answer(&mut session, requests, &mut out, reading, end.as_mut()).await;
            if let Some(problem) = &problem {
                problem.write(session.facts.version, &mut out);
            }
            let written = write(&mut stream, &mut input, &out).await;
            if let Err(error) = written {
                session.miss_replies();
                return tracing::debug!(peer = %address, %error, "write Redis replies");
            }
            if ending || session.is_over || problem.is_some() {
                return hang_up(&mut stream, input.bytes, problem.is_some()).await;
            }
        }
    }

    fn is_plaintext(first: u8) -> bool {
        first == b'*' || first.is_ascii_alphabetic()
    }

    async fn reject_plaintext(self, stream: ClientStream) {
        refuse(stream, "ERR this port needs TLS: connect with rediss:// or --tls").await;
    }
}

/// Returns when the listener ends the connection, or another client kills it.
async fn end_or_kill(end: impl Future<Output = CloseReason>, listed: &Listed) -> CloseReason {
    tokio::select! {
        why = end => why,
        () = listed.killed.notified() => CloseReason::Extra,
    }
}

/// What has arrived from a client, and is no part of a command that was read.
#[derive(Default)]
struct Input {
    bytes: BytesMut,
    /// Whether the client still has to authenticate.
    is_of_stranger: bool,
}

/// Answers commands. Returns whether the connection ends, because `end` became ready meanwhile.
async fn answer<R: Replicator>(
    session: &mut Session<R>,
    requests: OneOrMany<RawCommand>,
    out: &mut Vec<u8>,
    reading: impl Future<Output = Infallible>,
    end: Pin<&mut (impl Future<Output = CloseReason> + Send)>,
) -> bool {
    let address = session.peer.address;
    let mut answering = pin!(async {
        session.client.start_request();
        tokio::select! {
            biased;
            () = session.answer(requests, out) => {}
            never = reading => match never {},
        }
        session.client.end_request();
    });
    tokio::select! {
        biased;
        () = answering.as_mut() => false,
        why = end => {
            let _ = why.finish_response(address, answering).await;
            true
        }
    }
}

/// Reads on while commands are answered, so that the end of the input is noticed.
async fn read_ahead(stream: &mut WatchedStream, input: &mut Input) -> Infallible {
    while let Ok(1..) = poll_fn(|context| poll_ahead(stream, input, context)).await {}
    std::future::pending().await
}

/// Reads what a client sends before it has read its replies; 0 bytes at the end of the input.
fn poll_ahead<S: AsyncRead + Unpin>(
    stream: &mut S,
    input: &mut Input,
    context: &mut Context<'_>,
) -> Poll<io::Result<usize>> {
    let bytes_max = if input.is_of_stranger { STRANGER_BYTES_MAX } else { AHEAD_BYTES_MAX };
    if input.bytes.len() >= bytes_max {
        return Poll::Pending;
    }
    // Most clients send nothing, so no space is kept for it.
    let mut space = [const { MaybeUninit::uninit() }; READ_BYTES];
    let mut read = ReadBuf::uninit(&mut space);
    ready!(Pin::new(stream).poll_read(context, &mut read))?;
    input.bytes.extend_from_slice(read.filled());
    Poll::Ready(Ok(read.filled().len()))
}

/// Closes the sending side. Behind bytes that are no command, it then reads what the client still sends.
async fn hang_up<S: AsyncRead + AsyncWrite + Unpin>(
    stream: &mut S,
    mut space: BytesMut,
    reads_rest: bool,
) {
    let _ = timeout(WRITE_TIMEOUT, stream.shutdown()).await;
    if !reads_rest {
        return;
    }
    let rest = async {
        while matches!(stream.read_buf(&mut space).await, Ok(1..)) {
            space.clear();
            space.reserve(READ_BYTES);
        }
    };
    let _ = timeout(REST_TIMEOUT, rest).await;
}

async fn refuse<S: AsyncWrite + Unpin>(mut stream: S, why: &str) {
    let mut out = Vec::new();
    Reply::error(why).write(Version::Two, &mut out);
    let sending = async {
        stream.write_all(&out).await?;
        stream.shutdown().await
    };
    let _ = timeout(Duration::from_secs(1), sending).await;
}

/// Waits for commands and takes all that have arrived, with the error if the bytes behind them are no command.
/// Fails at the end of the input.
async fn next_batch<S: AsyncRead + Unpin>(
    stream: &mut S,
    parser: &mut Parser,
    input: &mut Input,
) -> io::Result<(OneOrMany<RawCommand>, Option<Reply>)> {
    let mut requests = OneOrMany::new();
    let mut gives_up_at: Option<Instant> = None;
    loop {
        while requests.len() < BATCH_MAX {
            match parser.next(&mut input.bytes) {
                // A web page can make a browser send these lines. None of what came with them is done.
                Ok(Some(request)) if is(&request[0], "POST") || is(&request[0], "Host:") => {
                    return Err(io::Error::other("a browser sent it"));
                }
                Ok(Some(request)) => requests.push(request),
                Ok(None) => break,
                Err(problem) => return Ok((requests, Some(problem))),
            }
        }
        if !requests.is_empty() {
            return Ok((requests, None));
        }
        if input.is_of_stranger && input.bytes.len() > STRANGER_BYTES_MAX {
            let problem = Reply::error("ERR Protocol error: too long a command before AUTH");
            return Ok((requests, Some(problem)));
        }
        input.bytes.reserve(READ_BYTES);
        // Clients keep idle connections for hours, so only a command that has begun has a deadline.
        let read = if parser.is_inside() || !input.bytes.is_empty() {
            let until = *gives_up_at.get_or_insert_with(|| Instant::now() + COMMAND_TIMEOUT);
            timeout_at(until, stream.read_buf(&mut input.bytes)).await?
        } else {
            stream.read_buf(&mut input.bytes).await
        };
        if read? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
}

/// Writes the replies. A client may send many commands before it reads the first reply, so this also reads
/// what the client sends.
async fn write<S: AsyncRead + AsyncWrite + Unpin>(
    stream: &mut S,
    input: &mut Input,
    mut out: &[u8],
) -> io::Result<()> {
    while !out.is_empty() {
        let step = poll_fn(|context| {
            if let Poll::Ready(written) = Pin::new(&mut *stream).poll_write(context, out) {
                return Poll::Ready(written);
            }
            // The next read reports the end or the error.
            while matches!(poll_ahead(stream, input, context), Poll::Ready(Ok(1..))) {}
            Poll::Pending
        });
        match timeout(WRITE_TIMEOUT, step).await? {
            Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
            Ok(written) => out.advance(written),
            Err(error) => return Err(error),
        }
    }
    stream.flush().await
}
