//! The stream of a connection, shared by hyper and the connection task.
//!
//! The task notices that a client is gone, gives the last answer, and closes the stream. So this type withholds
//! the answers and the shutdown of hyper.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::net::timeouts::TimeoutStream;

/// One stream with two owners in one task. The mutex is the standard one: never held across an await.
#[derive(Clone)]
pub(crate) struct SharedStream(Arc<Mutex<TimeoutStream>>);

impl SharedStream {
    pub(crate) fn new(stream: TimeoutStream) -> Self {
        Self(Arc::new(Mutex::new(stream)))
    }

    /// The stream, once hyper has dropped its own handle.
    pub(crate) fn into_inner(self) -> Option<TimeoutStream> {
        let stream = Arc::into_inner(self.0)?;
        Some(stream.into_inner().unwrap_or_else(PoisonError::into_inner))
    }

    fn stream(&self) -> MutexGuard<'_, TimeoutStream> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// See [`TimeoutStream::poll_abandoned`].
    pub(crate) fn poll_abandoned(&self, context: &mut Context<'_>) -> Poll<()> {
        self.stream().poll_abandoned(context)
    }
}

/// Whether hyper writes an answer of its own: to a head that it cannot parse, without a body. Our refusals
/// all have a content type, and hyper writes its own answer only between two requests.
fn is_own_answer(bytes: &[u8]) -> bool {
    let names_type = || bytes.windows(12).any(|name| name == b"content-type");
    bytes.starts_with(b"HTTP/1.1 4") && bytes.ends_with(b"\r\n\r\n") && !names_type()
}

impl AsyncRead for SharedStream {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.stream()).poll_read(context, buffer)
    }
}

impl AsyncWrite for SharedStream {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let mut stream = self.stream();
        if !stream.client().has_active_request() && is_own_answer(bytes) {
            return Poll::Ready(Ok(bytes.len()));
        }
        Pin::new(&mut *stream).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let mut stream = self.stream();
        if !stream.client().has_active_request()
            && let [only] = slices
            && is_own_answer(only)
        {
            return Poll::Ready(Ok(only.len()));
        }
        Pin::new(&mut *stream).poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream().is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.stream()).poll_flush(context)
    }

    /// Only flushes: the connection task closes the stream after its last answer.
    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_flush(context)
    }
}
