//! Opens a TCP connection to a host. Nodes use it for their peers too.
//!
//! One address of a name may be unreachable, so the others are tried concurrently after a short
//! delay.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::net::dns::resolve;

/// Delay between the connection attempts to successive addresses of a name.
const ATTEMPT_DELAY: Duration = Duration::from_millis(100);

/// A connection on which HTTP can run.
pub trait ByteStream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> ByteStream for S {}

/// Connects to an address in a network that exists only in memory: that of a fake cluster, or of
/// the simulation.
pub type Connector = Arc<dyn Fn(SocketAddr) -> Connecting + Send + Sync>;

type Connecting = Pin<Box<dyn Future<Output = io::Result<Box<dyn ByteStream>>> + Send>>;

/// How a connection is opened.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct DialOptions {
    /// Selects which address of a host name is tried first.
    pub(crate) address_offset: usize,
    /// Whether only the caller limits the time of the TLS handshake.
    ///
    /// A handshake that is merely slow must not be discarded, because the next one would be as slow.
    /// Further attempts beside it do time out: behind a load balancer, they look for a backend that
    /// does not hang.
    pub(crate) awaits_handshake: bool,
}

/// Connects to `host:port`. The caller limits the time, and a DNS lookup continues after that.
pub async fn dial(address: &str) -> io::Result<TcpStream> {
    let addresses = resolve(address, Duration::MAX).await.map_err(io::Error::other)?;
    connect_any(&addresses, TcpStream::connect).await
}

/// Tries the addresses in order, and returns the first connection or the last error.
pub(crate) async fn connect_any<Stream, Attempt>(
    addresses: &[SocketAddr],
    connect: impl Fn(SocketAddr) -> Attempt,
) -> io::Result<Stream>
where
    Stream: Send + 'static,
    Attempt: Future<Output = io::Result<Stream>> + Send + 'static,
{
    // Most hosts have one address, which needs no further task.
    if let [address] = addresses {
        return connect(*address).await;
    }

    let mut untried = addresses.iter().copied();
    let mut attempts = JoinSet::new();
    let mut last_error = io::ErrorKind::AddrNotAvailable.into();
    loop {
        if let Some(address) = untried.next() {
            attempts.spawn(connect(address));
        }

        // The next attempt starts after the delay, or as soon as another one has failed.
        let Ok(finished) = timeout(ATTEMPT_DELAY, attempts.join_next()).await else { continue };
        // No attempt is in flight and none was started, so every address has failed.
        let Some(joined) = finished else { return Err(last_error) };
        match joined? {
            Ok(stream) => return Ok(stream),
            Err(error) => last_error = error,
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::{TcpListener, TcpSocket};

    use super::*;

    #[tokio::test]
    async fn host_name_is_dialed_repeatedly() {
        let listener = TcpListener::bind("localhost:0").await.expect("a port is free");
        let name = format!("localhost:{}", listener.local_addr().expect("a bound socket").port());
        for _ in 0..2 {
            dial(&name).await.expect("the connection opens");
        }
    }

    #[tokio::test]
    async fn refusing_address_is_skipped() {
        // The port is bound, but does not listen.
        let socket = TcpSocket::new_v4().expect("a socket is created");
        socket.bind(([127, 0, 0, 1], 0).into()).expect("a port is free");
        let refusing = socket.local_addr().expect("the socket is bound");
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port is free");
        let listening = listener.local_addr().expect("the socket is bound");

        let stream =
            connect_any(&[refusing, listening], TcpStream::connect).await.expect("a connection");
        assert_eq!(stream.peer_addr().expect("the socket is connected"), listening);
    }
}
