//! Reads and buffers a connection's input while its commands run, so that a disconnect is noticed.

use std::future::poll_fn;
use std::io;
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::BytesMut;
use tokio::io::{AsyncRead, ReadBuf};
use tokio::time::Instant;

use crate::net::disconnect::WatchedStream;

/// Buffer size for one read.
const READ_BYTES: usize = 16 * 1024;
/// Maximum input that is buffered while replies are pending. The rest stays in the socket.
const READ_AHEAD_BYTES_MAX: usize = 1024 * 1024;
/// Largest allocation that an empty input buffer retains.
const RETAINED_BYTES_MAX: usize = 128 * 1024;
/// Limit on buffered input, and thus on command size, until the client has authenticated.
pub(super) const UNAUTHENTICATED_BYTES_MAX: usize = 16 * 1024;

/// Input that has been received from a client but not yet consumed by the parser.
#[derive(Default)]
pub(super) struct InputBuffer {
    pub(super) bytes: BytesMut,
    /// True until the client authenticates, if the cluster requires credentials.
    pub(super) is_unauthenticated: bool,
    /// Since when `bytes` have waited for the running batch.
    pub(super) waits_since: Option<Instant>,
    /// Since when the commands of the running batch have waited.
    batch_waits_since: Option<Instant>,
}

impl InputBuffer {
    /// Starts a batch, whose commands may already have waited behind the previous one.
    pub(super) fn start_batch(&mut self) {
        self.batch_waits_since = self.waits_since.take();
    }

    /// Makes room for one read. An empty buffer first gives up a large allocation, or each connection
    /// of a pool would retain 2 MiB once it has stored a large value.
    pub(super) fn prepare_read(&mut self) {
        // `capacity` omits the part of the allocation that earlier commands have occupied.
        if self.bytes.is_empty() && self.bytes.try_reclaim(RETAINED_BYTES_MAX + 1) {
            self.bytes = BytesMut::new();
        }
        self.bytes.reserve(READ_BYTES);
    }

    /// Whether the node reads no further ahead.
    fn is_full(&self) -> bool {
        let bytes_max =
            if self.is_unauthenticated { UNAUTHENTICATED_BYTES_MAX } else { READ_AHEAD_BYTES_MAX };
        self.bytes.len() >= bytes_max
    }
}

/// Keeps reading while a batch executes, so that a disconnect is detected. Never returns.
///
/// The stream takes an EOF right after data for a half-close, after which the client still reads
/// its replies. But threads that share a connection keep sending until one of them times out and
/// closes it. An EOF therefore also cancels the running batch if its commands have waited for
/// `HALF_CLOSE_WAIT_MAX`.
pub(super) async fn read_ahead(stream: &mut WatchedStream, input: &mut InputBuffer) -> ! {
    // The end of the input is judged only once, when it arrives.
    if stream.client().is_eof() {
        std::future::pending::<!>().await;
    }

    poll_fn(|context| {
        while let Poll::Ready(result) = poll_read_ahead(stream, input, context) {
            if !matches!(result, Ok(1..)) {
                return Poll::Ready(());
            }
        }

        let now = Instant::now();
        input.batch_waits_since.get_or_insert(now);
        if input.is_full() {
            // The node has stopped reading, so the time of an EOF says nothing about the client.
            input.waits_since = None;
        } else if !input.bytes.is_empty() {
            input.waits_since.get_or_insert(now);
        }
        Poll::Pending
    })
    .await;

    // The input has ended.
    stream.client().cancel_after_long_wait(input.batch_waits_since);
    std::future::pending().await
}

/// Buffers pipelined input, up to a limit. Returns the number of bytes read, which is 0 at EOF.
pub(super) fn poll_read_ahead<S: AsyncRead + Unpin>(
    stream: &mut S,
    input: &mut InputBuffer,
    context: &mut Context<'_>,
) -> Poll<io::Result<usize>> {
    // No waker is needed. Only this task consumes the input, and it then reads again.
    if input.is_full() {
        return Poll::Pending;
    }

    // Most clients send nothing while they wait, so read onto the stack instead of reserving heap.
    let mut buffer = [const { MaybeUninit::uninit() }; READ_BYTES];
    let mut read = ReadBuf::uninit(&mut buffer);
    ready!(Pin::new(stream).poll_read(context, &mut read))?;
    input.bytes.extend_from_slice(read.filled());
    Poll::Ready(Ok(read.filled().len()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn input_buffer_shrinks_after_large_command() {
        let mut input = InputBuffer::default();
        input.bytes.resize(1024 * 1024, 0);
        drop(input.bytes.split_to(1024 * 1024).freeze());

        input.prepare_read();
        assert_eq!(input.bytes.capacity(), READ_BYTES);
    }
}
