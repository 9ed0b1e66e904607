//! How long a client may read nothing of an answer.
//!
//! The kernel ends a connection whose peer takes no data for some time, whether that peer is lost or only reads slowly. A lock
//! may hang on a connection, so that time is short. No lock hangs on a backup or a watch, whose readers get a longer one.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use rustix::net::sockopt::set_tcp_user_timeout;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

/// How long a peer may leave data or probes unacknowledged, in milliseconds. Linux ends a silent
/// connection by this time and not by the number of probes (`TCP_USER_TIMEOUT` in tcp(7)), so that both
/// have to agree; P3 promises the sum.
pub(super) const DEAD_PEER_MS: u32 = 10_000;
/// How long the reader of a backup or a watch may pause, in milliseconds. A lost one keeps its stream for as long.
const SLOW_READER_MS: u32 = 300_000;

/// Marks a response whose reader may pause.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SlowReaderAllowed;

/// Whether the client of a connection may pause now. Clones share the state.
#[derive(Debug, Clone, Default)]
pub struct WriteTimeoutMode(Arc<AtomicBool>);

impl WriteTimeoutMode {
    pub(crate) fn allow_slow_reader(&self, are_allowed: bool) {
        self.0.store(are_allowed, Ordering::Release);
    }

    fn allows_pauses(&self) -> bool {
        self.0.load(Ordering::Acquire)
    }

    /// How long the client may pause, if it may.
    pub(super) fn pause_max(&self) -> Option<Duration> {
        self.allows_pauses().then(|| Duration::from_millis(SLOW_READER_MS.into()))
    }
}

/// A socket whose timeout follows a [`Patience`], from its next read or write on.
pub(super) struct WriteTimeoutSocket {
    socket: TcpStream,
    write_timeout: WriteTimeoutMode,
    /// Whether the socket has the long timeout.
    is_long: bool,
}

impl WriteTimeoutSocket {
    /// Takes a socket with the short timeout.
    pub(super) fn new(socket: TcpStream, write_timeout: WriteTimeoutMode) -> Self {
        Self { socket, write_timeout, is_long: false }
    }

    pub(super) fn socket(&self) -> &TcpStream {
        &self.socket
    }

    fn adjusted(&mut self) -> io::Result<Pin<&mut TcpStream>> {
        let is_long = self.write_timeout.allows_pauses();
        if is_long != self.is_long {
            set_tcp_user_timeout(
                &self.socket,
                if is_long { SLOW_READER_MS } else { DEAD_PEER_MS },
            )?;
            self.is_long = is_long;
        }
        Ok(Pin::new(&mut self.socket))
    }
}

impl AsyncRead for WriteTimeoutSocket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.adjusted()?.poll_read(context, buffer)
    }
}

impl AsyncWrite for WriteTimeoutSocket {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.adjusted()?.poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.adjusted()?.poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use rustix::net::sockopt::tcp_user_timeout;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn the_kernel_waits_long_only_while_pauses_are_allowed() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("an address");
        let mut client = TcpStream::connect(address).await.expect("connected");
        let write_timeout = WriteTimeoutMode::default();
        let (socket, _) = listener.accept().await.expect("accepted");
        let mut socket = WriteTimeoutSocket::new(socket, write_timeout.clone());
        write_timeout.allow_slow_reader(true);
        socket.write_all(b"a backup").await.expect("a write");
        assert_eq!(tcp_user_timeout(socket.socket()), Ok(SLOW_READER_MS));
        // A request that waits for a lock writes nothing.
        write_timeout.allow_slow_reader(false);
        client.write_all(b"x").await.expect("a write");
        socket.read_u8().await.expect("a byte");
        assert_eq!(tcp_user_timeout(socket.socket()), Ok(DEAD_PEER_MS));
    }
}
