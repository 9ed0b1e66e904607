//! The socket wrapper through which hyper reads and writes.
//!
//! The connection task needs the socket as well: to detect a disconnect while hyper runs, to send a
//! final error response, and to close the connection. The wrapper therefore shares the socket, and
//! suppresses hyper's own error responses and its shutdown.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::net::timeouts::TimeoutStream;

/// A socket that hyper and the connection task share. Both run in the same task and never hold the
/// mutex across an await, so a standard mutex is enough.
#[derive(Clone)]
pub(crate) struct HyperStream(Arc<Mutex<TimeoutStream>>);

impl HyperStream {
    pub(crate) fn new(stream: TimeoutStream) -> Self {
        Self(Arc::new(Mutex::new(stream)))
    }

    /// Returns the socket, or `None` if hyper still has its handle.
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

/// Whether these bytes are hyper's built-in response to a request head that it cannot parse: a 4xx
/// without a body or content type. Every error of this API has a content type. hyper writes its own
/// response only between two requests, which the callers check.
fn is_builtin_response(bytes: &[u8]) -> bool {
    let has_content_type = || bytes.windows(12).any(|name| name == b"content-type");
    bytes.starts_with(b"HTTP/1.1 4") && bytes.ends_with(b"\r\n\r\n") && !has_content_type()
}

impl AsyncRead for HyperStream {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.stream()).poll_read(context, buffer)
    }
}

impl AsyncWrite for HyperStream {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let mut stream = self.stream();
        if !stream.client().has_active_request() && is_builtin_response(bytes) {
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
            && is_builtin_response(only)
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

    /// Only flushes. The connection task closes the socket after its final response.
    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_flush(context)
    }
}
