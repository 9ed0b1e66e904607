//! A stream that fails when its client takes too long, by what the connection is doing.
//!
//! ```text
//!  idle  -> bytes -> head -> request complete -> serving -> answered -> idle
//!  `IDLE_TIMEOUT`    `HEAD_TIMEOUT`              (its own deadlines)
//! ```
//!
//! hyper's own header timeout would count the idle time between two requests, too. Resetting a tokio
//! timer is not free. A busy connection only moves `gives_up_at`; the timer is reset when it fires early or
//! has to fire sooner.

use std::io;
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep, sleep};

use super::disconnect::{Client, WatchedStream};
use super::slow_reader::WriteTimeoutMode;
use super::protocol::ClientStream;

/// How long a client may take between two requests.
const IDLE_TIMEOUT: Duration = Duration::from_secs(75);
/// How long it may take from the first byte of a request to the end of its head.
const HEAD_TIMEOUT: Duration = Duration::from_secs(5);
/// How long it may take to read more of an answer, unless it may pause.
const WRITE_TIMEOUT: Duration = Duration::from_secs(30);
/// Space for one read, on the stack.
pub(crate) const READ_BYTES: usize = 4 * 1024;
/// How much a client may send ahead of its answer. The rest stays in the socket, which fills up.
const AHEAD_BYTES_MAX: usize = 64 * 1024;

/// A stream whose reads and writes fail when they take too long.
pub(crate) struct TimeoutStream {
    stream: WatchedStream,
    /// The request phase in which bytes of a head were read.
    head_began: Option<u64>,
    /// The request phase in which the read timer runs, and whether it waits for the rest of a head.
    awaits: (u64, bool),
    /// When patience ends; the timer rings then or earlier.
    gives_up_at: Instant,
    read_timer: Pin<Box<Sleep>>,
    write_timer: Option<Pin<Box<Sleep>>>,
    write_timeout: WriteTimeoutMode,
    /// Bytes that were read ahead of their reader.
    ahead: Vec<u8>,
}

impl TimeoutStream {
    pub(crate) fn new(stream: ClientStream, client: Client) -> Self {
        let read_timer = Box::pin(sleep(IDLE_TIMEOUT));
        Self {
            stream: WatchedStream::new(stream, client),
            head_began: None,
            awaits: (0, false),
            gives_up_at: read_timer.deadline(),
            read_timer,
            write_timer: None,
            write_timeout: WriteTimeoutMode::default(),
            ahead: Vec::new(),
        }
    }

    /// Waits longer for a client while it may pause.
    pub(crate) fn with_write_timeout(self, write_timeout: &WriteTimeoutMode) -> Self {
        Self { write_timeout: write_timeout.clone(), ..self }
    }

    pub(crate) fn client(&self) -> &Client {
        self.stream.client()
    }

    /// Has the next reader begin with these bytes, before those that were read ahead.
    pub(crate) fn put_back(&mut self, mut bytes: Vec<u8>) {
        self.take_read_ahead(&mut bytes);
        self.ahead = bytes;
    }

    /// Appends what was read ahead.
    pub(crate) fn take_read_ahead(&mut self, bytes: &mut Vec<u8>) {
        bytes.extend_from_slice(&std::mem::take(&mut self.ahead));
    }

    /// Whether a read has failed because the head of a request did not end in time.
    pub(crate) fn has_head_timed_out(&self) -> bool {
        self.awaits == (self.client().phase(), true) && self.read_timer.is_elapsed()
    }

    fn wait_for_more(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let phase = self.client().phase();
        if phase % 2 == 1 {
            return Poll::Pending;
        }
        let in_head = self.head_began == Some(phase);
        if self.awaits != (phase, in_head) {
            self.awaits = (phase, in_head);
            let timeout = if in_head { HEAD_TIMEOUT } else { IDLE_TIMEOUT };
            self.gives_up_at = Instant::now() + timeout;
            if self.gives_up_at < self.read_timer.deadline() {
                self.read_timer.as_mut().reset(self.gives_up_at);
            }
        }
        while self.read_timer.as_mut().poll(context).is_ready() {
            if self.read_timer.deadline() >= self.gives_up_at {
                return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
            }
            self.read_timer.as_mut().reset(self.gives_up_at);
        }
        Poll::Pending
    }

    fn bound_write<T>(
        &mut self,
        context: &mut Context<'_>,
        wrote: Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        if wrote.is_ready() {
            self.write_timer = None;
            return wrote;
        }
        let timeout = self.write_timeout.pause_max().unwrap_or(WRITE_TIMEOUT);
        let timer = self.write_timer.get_or_insert_with(|| Box::pin(sleep(timeout)));
        timer.as_mut().poll(context).map(|()| Err(io::ErrorKind::TimedOut.into()))
    }

    /// Reads ahead while a request is served, so that the end of the input is noticed. Ready when the request has to be
    /// dropped.
    pub(crate) fn poll_abandoned(&mut self, context: &mut Context<'_>) -> Poll<()> {
        while self.client().has_active_request()
            && !self.client().is_eof()
            && self.ahead.len() < AHEAD_BYTES_MAX
        {
            let mut space = [const { MaybeUninit::uninit() }; READ_BYTES];
            let mut buffer = ReadBuf::uninit(&mut space);
            if Pin::new(&mut self.stream).poll_read(context, &mut buffer).is_pending() {
                break;
            }
            self.ahead.extend_from_slice(buffer.filled());
        }
        if self.client().is_abandoned() { Poll::Ready(()) } else { Poll::Pending }
    }
}

impl AsyncRead for TimeoutStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        let read = if self.ahead.is_empty() {
            Pin::new(&mut self.stream).poll_read(context, buffer)
        } else {
            let length = self.ahead.len().min(buffer.remaining());
            let rest = self.ahead.split_off(length);
            buffer.put_slice(&std::mem::replace(&mut self.ahead, rest));
            Poll::Ready(Ok(()))
        };
        if read.is_pending() {
            return self.wait_for_more(context);
        }
        let phase = self.client().phase();
        if phase.is_multiple_of(2) && buffer.filled().len() > before {
            self.head_began = Some(phase);
        }
        read
    }
}

impl AsyncWrite for TimeoutStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let wrote = Pin::new(&mut self.stream).poll_write(context, bytes);
        self.bound_write(context, wrote)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let wrote = Pin::new(&mut self.stream).poll_write_vectored(context, slices);
        self.bound_write(context, wrote)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let flushed = Pin::new(&mut self.stream).poll_flush(context);
        self.bound_write(context, flushed)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let closed = Pin::new(&mut self.stream).poll_shutdown(context);
        self.bound_write(context, closed)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex};
    use tokio::time::advance;

    use super::*;

    /// A request at 0, 40 and 80 s, silence for 74 s more, and one byte of a head.
    #[tokio::test(start_paused = true)]
    async fn a_busy_connection_outlives_its_timer_and_a_silent_one_does_not() {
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
        let began = Instant::now();
        for pause_s in [0, 40, 40, 74] {
            advance(Duration::from_secs(pause_s)).await;
            client.write_all(b"x").await.expect("somebody listens");
            tokio::task::yield_now().await;
        }
        let (read, kind, at) = reading.await.expect("a reader");
        assert_eq!((read, kind), (4, io::ErrorKind::TimedOut));
        let (head_began, patient) = (Duration::from_secs(154), HEAD_TIMEOUT);
        let gave_up = at - began;
        assert!(
            (head_began + patient..head_began + patient + IDLE_TIMEOUT / 10).contains(&gave_up)
        );
    }

    #[tokio::test(start_paused = true)]
    async fn a_reader_that_may_pause_has_five_minutes() {
        for (may_pause, expected_s) in [(false, 30), (true, 300)] {
            let (_client, server) = duplex(1);
            let write_timeout = WriteTimeoutMode::default();
            let mut server =
                TimeoutStream::new(Box::new(server), Client::default()).with_write_timeout(&write_timeout);
            write_timeout.allow_slow_reader(may_pause);
            let began = Instant::now();
            server.write_all(b"too much").await.expect_err("the client reads nothing");
            assert_eq!(began.elapsed().as_secs(), expected_s);
        }
    }

    #[tokio::test]
    async fn reads_ahead_at_most_64_kib() {
        let (mut client, server) = duplex(1 << 20);
        client.write_all(&vec![b'x'; 1 << 20]).await.expect("a write");
        let mut server = TimeoutStream::new(Box::new(server), Client::default());
        let mut context = Context::from_waker(std::task::Waker::noop());
        server.client().start_request();
        assert!(server.poll_abandoned(&mut context).is_pending(), "the client is there");
        let mut ahead = b"y".to_vec();
        server.take_read_ahead(&mut ahead);
        let bounds = AHEAD_BYTES_MAX..AHEAD_BYTES_MAX + READ_BYTES;
        assert!(bounds.contains(&(ahead.len() - 1)), "{} bytes", ahead.len());
    }

    #[tokio::test]
    async fn what_is_put_back_comes_before_what_was_read_ahead() {
        let (mut client, mut context) = (duplex(64), Context::from_waker(std::task::Waker::noop()));
        client.0.write_all(b"cd").await.expect("a write");
        let mut server = TimeoutStream::new(Box::new(client.1), Client::default());
        server.client().start_request();
        assert!(server.poll_abandoned(&mut context).is_pending(), "the client is there");
        server.put_back(b"ab".to_vec());
        client.0.write_all(b"ef").await.expect("a write");
        drop(client.0);
        let mut read = Vec::new();
        server.read_to_end(&mut read).await.expect("the end");
        assert_eq!(read, b"abcdef");
    }
}
