//! Extends the write timeout for responses that a client may read slowly.
//!
//! The kernel closes a connection whose peer accepts no data for some time, whether the peer is
//! dead or only slow. That timeout is normally short, because a lock may be tied to the connection.
//! No lock is tied to a backup or a watch, so these responses switch the connection to a longer
//! timeout.

use std::io;
use std::os::fd::AsFd as _;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use oarlock_platform::platform;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

/// Time for which a peer may leave data or keep-alive probes unacknowledged.
///
/// This is `TCP_USER_TIMEOUT` (see tcp(7)). When it is set, Linux closes an unresponsive connection
/// by this time instead of the probe count. It must therefore match the keep-alive settings in
/// `tcp`, whose total guarantee P3 states.
pub(super) const DEAD_PEER_MS: u32 = 10_000;
/// Time for which the reader of a backup or a watch may stall. A dead reader occupies its stream
/// for just as long.
const SLOW_READER_MS: u32 = 300_000;

/// Marks an HTTP response that the client may read slowly, so that the connection gets a longer
/// write timeout. It is set as a response extension.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SlowReaderAllowed;

/// Selects the short or the long write timeout for a connection. Clones share the state.
#[derive(Debug, Clone, Default)]
pub struct WriteTimeoutMode(Arc<AtomicBool>);

impl WriteTimeoutMode {
    pub(crate) fn allow_slow_reader(&self, is_allowed: bool) {
        self.0.store(is_allowed, Ordering::Release);
    }

    fn allows_slow_reader(&self) -> bool {
        self.0.load(Ordering::Acquire)
    }

    /// Returns the long timeout if it is enabled.
    pub(super) fn slow_reader_timeout(&self) -> Option<Duration> {
        self.allows_slow_reader().then(|| Duration::from_millis(SLOW_READER_MS.into()))
    }
}

/// A socket whose `TCP_USER_TIMEOUT` follows a [`WriteTimeoutMode`]. A change takes effect at the
/// next read or write.
pub(super) struct WriteTimeoutSocket {
    socket: TcpStream,
    write_timeout: WriteTimeoutMode,
    /// True if the long timeout is currently set on the socket.
    is_long: bool,
}

impl WriteTimeoutSocket {
    /// Wraps a socket on which the short timeout is already set.
    pub(super) fn new(socket: TcpStream, write_timeout: WriteTimeoutMode) -> Self {
        Self { socket, write_timeout, is_long: false }
    }

    pub(super) fn socket(&self) -> &TcpStream {
        &self.socket
    }

    fn sync_timeout(&mut self) -> io::Result<Pin<&mut TcpStream>> {
        let is_long = self.write_timeout.allows_slow_reader();
        if is_long != self.is_long {
            let timeout_ms = if is_long { SLOW_READER_MS } else { DEAD_PEER_MS };
            platform().set_tcp_user_timeout(self.socket.as_fd(), timeout_ms)?;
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
        self.sync_timeout()?.poll_read(context, buffer)
    }
}

impl AsyncWrite for WriteTimeoutSocket {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.sync_timeout()?.poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.sync_timeout()?.poll_write_vectored(context, slices)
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
    async fn socket_timeout_follows_write_timeout_mode() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port is free");
        let address = listener.local_addr().expect("the socket is bound");
        let mut client = TcpStream::connect(address).await.expect("the connection opens");
        let write_timeout = WriteTimeoutMode::default();
        let (socket, _) = listener.accept().await.expect("a client connects");
        let mut socket = WriteTimeoutSocket::new(socket, write_timeout.clone());
        write_timeout.allow_slow_reader(true);
        socket.write_all(b"a backup").await.expect("the write succeeds");
        assert_eq!(tcp_user_timeout(socket.socket()), Ok(SLOW_READER_MS));
        // A request that waits for a lock writes nothing, so a read must apply the change too.
        write_timeout.allow_slow_reader(false);
        client.write_all(b"x").await.expect("the write succeeds");
        socket.read_u8().await.expect("a byte arrives");
        assert_eq!(tcp_user_timeout(socket.socket()), Ok(DEAD_PEER_MS));
    }
}
