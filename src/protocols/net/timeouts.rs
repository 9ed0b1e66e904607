//! Read and write timeouts that depend on the state of an HTTP connection.
//! ```text
//!  idle -> first byte -> reading head -> serving -> response sent -> idle
//!  idle timeout          `HEAD_TIMEOUT`  (the request's own deadlines)
//! ```
//!
//! hyper's header timeout cannot be used, because it includes the idle time between requests.
//!
//! Resetting a tokio timer for every request has a cost, so a busy connection only updates
//! `read_deadline`. The timer is reset when it fires before that deadline, or when the deadline
//! moves earlier.

use std::io;
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use oarlock_core::timing::{CONNECTION_IDLE_TIMEOUT, HALF_CLOSE_WINDOW};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep, sleep};

use super::disconnect::{Client, WatchedStream};
use super::protocol::ClientStream;
use super::slow_reader::WriteTimeoutMode;

/// Maximum time from the first byte of a request to the end of its head.
const HEAD_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum time for which a write may block, unless slow readers are allowed.
const WRITE_TIMEOUT: Duration = Duration::from_secs(30);
/// Size of the stack buffer for one read.
pub(crate) const READ_BYTES: usize = 4 * 1024;
/// Maximum amount of pipelined input that is buffered during a request. The rest stays in the
/// socket, which applies backpressure.
const READ_AHEAD_BYTES_MAX: usize = 64 * 1024;

/// A client connection whose reads and writes fail with `TimedOut` when the client is too slow.
pub(crate) struct TimeoutStream {
    stream: WatchedStream,
    /// The [`Client::phase`] in which bytes of a request head were last read.
    head_phase: Option<u64>,
    /// The phase for which `read_deadline` was set, and whether it is the deadline for a partial
    /// head.
    deadline_state: (u64, bool),
    /// The current read deadline. `read_timer` fires at this time or earlier.
    read_deadline: Instant,
    read_timer: Pin<Box<Sleep>>,
    write_timer: Option<Pin<Box<Sleep>>>,
    write_timeout: WriteTimeoutMode,
    /// Input that was read from the socket but has not been consumed yet.
    read_ahead: Vec<u8>,
    /// Since when a request has run without needing more input from the socket.
    waits_since: Option<Instant>,
    /// The latest [`Client::phase`] in which `read_ahead` was full, and when it first was.
    backlog_since: Option<(u64, Instant)>,
    /// Whether a request can start while others are running.
    is_multiplexed: bool,
}

impl TimeoutStream {
    pub(crate) fn new(stream: ClientStream, client: Client) -> Self {
        let read_timer = Box::pin(sleep(CONNECTION_IDLE_TIMEOUT));
        Self {
            stream: WatchedStream::new(stream, client),
            head_phase: None,
            deadline_state: (0, false),
            read_deadline: read_timer.deadline(),
            read_timer,
            write_timer: None,
            write_timeout: WriteTimeoutMode::default(),
            read_ahead: Vec::new(),
            waits_since: None,
            backlog_since: None,
            is_multiplexed: false,
        }
    }

    /// Makes the write timeout follow the connection's [`WriteTimeoutMode`].
    pub(crate) fn with_write_timeout(self, write_timeout: &WriteTimeoutMode) -> Self {
        Self { write_timeout: write_timeout.clone(), ..self }
    }

    pub(crate) fn client(&self) -> &Client {
        self.stream.client()
    }

    /// Marks the connection as one whose requests overlap. Any read can then start a request.
    pub(crate) fn set_multiplexed(&mut self) {
        self.is_multiplexed = true;
    }

    /// Whether nothing has been read since the last response.
    fn is_before_request(&self) -> bool {
        !self.client().has_active_request() && self.head_phase != Some(self.client().phase())
    }

    /// Pushes `bytes` back, so that the next read returns them before any buffered input.
    pub(crate) fn put_back(&mut self, mut bytes: Vec<u8>) {
        self.take_read_ahead(&mut bytes);
        self.read_ahead = bytes;
    }

    /// Moves the buffered input to the end of `bytes`.
    pub(crate) fn take_read_ahead(&mut self, bytes: &mut Vec<u8>) {
        bytes.extend_from_slice(&std::mem::take(&mut self.read_ahead));
    }

    /// Returns true if a read failed because the request head did not arrive in time.
    pub(crate) fn has_head_timed_out(&self) -> bool {
        self.deadline_state == (self.client().phase(), true) && self.read_timer.is_elapsed()
    }

    /// Fails once the client has been idle for too long, or is too slow to send a request head.
    fn poll_read_timeout(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        // A request has its own deadlines, and its client may wait for a lock without sending. The
        // phase counts the starts and ends of requests, so it is odd during one.
        let phase = self.client().phase();
        let is_serving = phase % 2 == 1;
        if is_serving {
            return Poll::Pending;
        }

        // The deadline is set once when the client becomes idle, and once when its head starts.
        // Otherwise a client could extend it forever, by sending its head byte by byte.
        let is_in_head = self.head_phase == Some(phase);
        if self.deadline_state != (phase, is_in_head) {
            self.deadline_state = (phase, is_in_head);
            let timeout = if is_in_head { HEAD_TIMEOUT } else { CONNECTION_IDLE_TIMEOUT };
            self.read_deadline = Instant::now() + timeout;
            if self.read_deadline < self.read_timer.deadline() {
                self.read_timer.as_mut().reset(self.read_deadline);
            }
        }

        // The timer is not reset when the deadline moves later, so it may fire too early.
        while self.read_timer.as_mut().poll(context).is_ready() {
            if self.read_timer.deadline() >= self.read_deadline {
                return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
            }
            self.read_timer.as_mut().reset(self.read_deadline);
        }
        Poll::Pending
    }

    /// Returns the result of polling a write, or `TimedOut` if writes have blocked for too long.
    fn apply_write_timeout<T>(
        &mut self,
        context: &mut Context<'_>,
        result: Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        if result.is_ready() {
            self.write_timer = None;
            return result;
        }

        let timeout = self.write_timeout.slow_reader_timeout().unwrap_or(WRITE_TIMEOUT);
        let timer = self.write_timer.get_or_insert_with(|| Box::pin(sleep(timeout)));
        ready!(timer.as_mut().poll(context));
        Poll::Ready(Err(io::ErrorKind::TimedOut.into()))
    }

    /// Reads ahead while a request is being served, in order to detect EOF. Returns `Ready` if the
    /// request must be dropped (see [`Client::is_abandoned`]).
    pub(crate) fn poll_abandoned(&mut self, context: &mut Context<'_>) -> Poll<()> {
        // EOF shows only after all earlier input, so pipelined requests are buffered. A read error
        // needs no handling here, because the stream records it as EOF.
        while self.client().has_active_request()
            && !self.client().is_eof()
            && self.read_ahead.len() < READ_AHEAD_BYTES_MAX
        {
            let mut stack_buffer = [const { MaybeUninit::uninit() }; READ_BYTES];
            let mut buffer = ReadBuf::uninit(&mut stack_buffer);
            if Pin::new(&mut self.stream).poll_read(context, &mut buffer).is_pending() {
                self.waits_since.get_or_insert_with(Instant::now);
                break;
            }
            self.read_ahead.extend_from_slice(buffer.filled());
            if self.client().is_eof() {
                // EOF right after data looks like a half-close, whose client still reads the
                // response. If a request has been pending for `HALF_CLOSE_WAIT_MAX` (measured from
                // `waits_since`), the client has given up instead, so cancel its requests.
                self.client().cancel_after_long_wait(self.waits_since);
                self.cancel_after_backlog();
            }
        }

        if self.read_ahead.len() >= READ_AHEAD_BYTES_MAX {
            let phase = self.client().phase();
            self.backlog_since.take_if(|(backlog_phase, _)| *backlog_phase != phase);
            self.backlog_since.get_or_insert_with(|| (phase, Instant::now()));
        }

        if self.client().is_abandoned() { Poll::Ready(()) } else { Poll::Pending }
    }

    /// Treats the EOF that has just been read as a disconnect, if the current request has left input
    /// in the socket for long. The EOF then follows the end of the body at once, even if the client
    /// gave up long after it had sent that body.
    fn cancel_after_backlog(&self) {
        if let Some((phase, since)) = self.backlog_since
            && phase == self.client().phase()
            && Instant::now() >= since + HALF_CLOSE_WINDOW
        {
            self.client().cancel();
        }
    }
}

impl AsyncRead for TimeoutStream {
    /// Reads input, and fails with `TimedOut` if the client is idle or sends a request head too
    /// slowly.
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        // Input that was read ahead precedes the input that is still in the socket.
        let filled_before = buffer.filled().len();
        let result = if self.read_ahead.is_empty() {
            // `waits_since` measures how long the client has waited for a response, so that
            // `poll_abandoned` can tell a disconnect from a half-close. Here the node waits for the
            // client instead, for example for the rest of a body. Reading buffered input does not
            // reset the time, because the client has already sent that input and is still waiting.
            self.waits_since = None;
            if self.is_multiplexed || self.is_before_request() {
                self.stream.expect_request();
            }
            Pin::new(&mut self.stream).poll_read(context, buffer)
        } else {
            let length = self.read_ahead.len().min(buffer.remaining());
            let rest = self.read_ahead.split_off(length);
            buffer.put_slice(&self.read_ahead);
            self.read_ahead = rest;
            Poll::Ready(Ok(()))
        };
        if result.is_pending() {
            return self.poll_read_timeout(context);
        }

        // Bytes that arrive between two requests belong to a head, which has the shorter timeout.
        // The phase counts the starts and ends of requests, so it is even between them.
        let phase = self.client().phase();
        let is_between_requests = phase.is_multiple_of(2);
        if is_between_requests && buffer.filled().len() > filled_before {
            self.head_phase = Some(phase);
        }
        result
    }
}

impl AsyncWrite for TimeoutStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let result = Pin::new(&mut self.stream).poll_write(context, bytes);
        self.apply_write_timeout(context, result)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let result = Pin::new(&mut self.stream).poll_write_vectored(context, slices);
        self.apply_write_timeout(context, result)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let flushed = Pin::new(&mut self.stream).poll_flush(context);
        self.apply_write_timeout(context, flushed)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let closed = Pin::new(&mut self.stream).poll_shutdown(context);
        self.apply_write_timeout(context, closed)
    }
}

#[cfg(test)]
mod tests {
    use oarlock_service::access::caller::Caller;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex};
    use tokio::time::advance;

    use super::*;

    /// Sends requests at 0, 40 and 80 s. After 74 s of idle time, it sends one byte of a head.
    #[tokio::test(start_paused = true)]
    async fn requests_reset_idle_timeout_and_partial_head_times_out() {
        let (mut client, server) = duplex(64);
        let client_state = Client::default();
        let mut server = TimeoutStream::new(Box::new(server), client_state.clone());
        let reading = tokio::spawn(async move {
            let mut byte = [0];
            let mut read = 0;
            loop {
                match server.read(&mut byte).await {
                    Ok(_) => read += 1,
                    Err(error) => return (read, error.kind(), Instant::now()),
                }
                if read <= 3 {
                    client_state.start_request();
                    client_state.end_request();
                }
            }
        });
        let started = Instant::now();
        for pause_s in [0, 40, 40, 74] {
            advance(Duration::from_secs(pause_s)).await;
            client.write_all(b"x").await.expect("somebody listens");
            tokio::task::yield_now().await;
        }
        let (read, kind, at) = reading.await.expect("the reader succeeds");
        assert_eq!((read, kind), (4, io::ErrorKind::TimedOut));
        let (head_start, head_timeout) = (Duration::from_secs(154), HEAD_TIMEOUT);
        let elapsed = at - started;
        assert!(
            (head_start + head_timeout..head_start + head_timeout + CONNECTION_IDLE_TIMEOUT / 10)
                .contains(&elapsed)
        );
    }

    #[tokio::test(start_paused = true)]
    async fn slow_reader_gets_five_minute_write_timeout() {
        for (is_slow_reader, expected_s) in [(false, 30), (true, 300)] {
            let (_client, server) = duplex(1);
            let write_timeout = WriteTimeoutMode::default();
            let mut server = TimeoutStream::new(Box::new(server), Client::default())
                .with_write_timeout(&write_timeout);
            write_timeout.allow_slow_reader(is_slow_reader);
            let started = Instant::now();
            server.write_all(b"too much").await.expect_err("the client reads nothing");
            assert_eq!(started.elapsed().as_secs(), expected_s);
        }
    }

    #[tokio::test]
    async fn reads_ahead_at_most_64_kib() {
        let (mut client, server) = duplex(1 << 20);
        client.write_all(&vec![b'x'; 1 << 20]).await.expect("the write succeeds");
        let mut server = TimeoutStream::new(Box::new(server), Client::default());
        let mut context = Context::from_waker(std::task::Waker::noop());
        server.client().start_request();
        assert!(server.poll_abandoned(&mut context).is_pending(), "the client is there");
        let mut read_ahead = b"y".to_vec();
        server.take_read_ahead(&mut read_ahead);
        let bounds = READ_AHEAD_BYTES_MAX..READ_AHEAD_BYTES_MAX + READ_BYTES;
        assert!(bounds.contains(&(read_ahead.len() - 1)), "{} bytes", read_ahead.len());
    }

    #[tokio::test(start_paused = true)]
    async fn close_behind_unread_body_is_disconnect_after_half_close_window() {
        for (unread_for, is_disconnect) in [(Duration::ZERO, false), (HALF_CLOSE_WINDOW, true)] {
            let (mut client, server) = duplex(1 << 20);
            let mut body = vec![b'x'; 4 * READ_AHEAD_BYTES_MAX];
            client.write_all(&body).await.expect("the write succeeds");
            let mut server = TimeoutStream::new(Box::new(server), Client::default());
            let request = server.client().request(Caller::default());
            let mut context = Context::from_waker(std::task::Waker::noop());
            server.client().start_request();
            assert!(server.poll_abandoned(&mut context).is_pending());

            advance(unread_for).await;
            drop(client);
            server.read_exact(&mut body).await.expect("the body is complete");
            assert!(server.poll_abandoned(&mut context).is_pending());
            assert!(server.client().is_eof());
            assert_eq!(request.is_cancelled(), is_disconnect, "after {unread_for:?}");
        }
    }

    #[tokio::test]
    async fn put_back_bytes_precede_read_ahead_bytes() {
        let (mut client, mut context) = (duplex(64), Context::from_waker(std::task::Waker::noop()));
        client.0.write_all(b"cd").await.expect("the write succeeds");
        let mut server = TimeoutStream::new(Box::new(client.1), Client::default());
        server.client().start_request();
        assert!(server.poll_abandoned(&mut context).is_pending(), "the client is there");
        server.put_back(b"ab".to_vec());
        client.0.write_all(b"ef").await.expect("the write succeeds");
        drop(client.0);
        let mut read = Vec::new();
        server.read_to_end(&mut read).await.expect("the end");
        assert_eq!(read, b"abcdef");
    }
}
