//! One end of a stream, as the transport, the protocols and the clients use it.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use oarlock_raft::transport::stream::Stream;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::{Delivery, Net};
use crate::trace::lock;

/// Bytes that one direction of a stream holds before its writer has to wait.
const WINDOW_BYTES: usize = 256 * 1024;

/// One end of a stream. Dropping it closes the stream.
pub(crate) struct Socket {
    reader: Reader,
    writer: Writer,
    pub(crate) remote_host: u64,
}

impl Socket {
    /// Creates the end that reads and writes these pipes.
    pub(super) fn new(net: &Net, read: u64, write: u64, remote_host: u64) -> Self {
        let end = |id| PipeEnd { net: net.clone(), id };
        Self { reader: Reader(end(read)), writer: Writer(end(write)), remote_host }
    }

    pub(super) fn into_peer_stream(self) -> Stream {
        Stream { reader: Box::new(self.reader), writer: Box::new(self.writer), certified: None }
    }

    /// Returns the record of what this end writes, unless the stream has ended.
    pub(crate) fn delivery(&self) -> Option<Delivery> {
        let PipeEnd { net, id } = &self.writer.0;
        lock(&net.state).pipes.get(id).map(|pipe| pipe.delivery.clone())
    }

    /// Closes the stream with a reset, as a process does that exits with unread data.
    pub(crate) fn reset(self) {
        let PipeEnd { net, id } = &self.writer.0;
        if let Some(pipe) = lock(&net.state).pipes.get_mut(id) {
            pipe.closes_with_reset = true;
        }
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.reader).poll_read(context, buffer)
    }
}

impl AsyncWrite for Socket {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.writer).poll_write(context, bytes)
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.writer.close();
        Poll::Ready(Ok(()))
    }
}

struct PipeEnd {
    net: Net,
    id: u64,
}

struct Reader(PipeEnd);

impl AsyncRead for Reader {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let mut state = lock(&self.0.net.state);
        let Some(pipe) = state.pipes.get_mut(&self.0.id) else { return Poll::Ready(Ok(())) };
        if let Some(error) = pipe.read_error() {
            return Poll::Ready(Err(error.into()));
        }
        let taken = buffer.remaining().min(pipe.arrived.len());
        if taken == 0 && !pipe.ended {
            pipe.reader = Some(context.waker().clone());
            return Poll::Pending;
        }
        let bytes: Vec<u8> = pipe.arrived.drain(..taken).collect();
        buffer.put_slice(&bytes);
        Poll::Ready(Ok(()))
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        if let Some(pipe) = lock(&self.0.net.state).pipes.get_mut(&self.0.id) {
            pipe.reader_gone = true;
            pipe.arrived.clear();
        }
    }
}

struct Writer(PipeEnd);

impl Writer {
    fn close(&self) {
        let now = self.0.net.now.ms();
        lock(&self.0.net.state).send(self.0.id, now, Vec::new());
    }
}

impl AsyncWrite for Writer {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let (net, id) = (&self.0.net, self.0.id);
        let mut state = lock(&net.state);
        let Some(pipe) = state.pipes.get_mut(&id).filter(|pipe| !pipe.broken) else {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        };
        // An empty packet would close the stream.
        if bytes.is_empty() {
            return Poll::Ready(Ok(0));
        }
        if pipe.flying_bytes + pipe.arrived.len() >= WINDOW_BYTES {
            pipe.writer = Some(context.waker().clone());
            return Poll::Pending;
        }
        let (from, to) = (pipe.from, pipe.to);
        net.trace.note("send", &[id, from, to], pipe.trace_hash(bytes));
        state.send(id, net.now.ms(), bytes.to_vec());
        Poll::Ready(Ok(bytes.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.close();
    }
}
