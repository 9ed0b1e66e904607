//! The interface between a listener and the protocol that it serves.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, OptionFuture};
use oarlock_service::REQUEST_DEADLINE;
use oarlock_service::access::caller::Caller;
use oarlock_service::pause_detector::{Checkpoint, ProcessPauseDetector};
use oarlock_tls::crl::CertInvalid;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _};
use tokio::sync::watch;

use super::connections::ConnectionSlot;
use super::slow_reader::WriteTimeoutMode;

/// Time to finish the current response after the client's certificate expires or is revoked.
const CERTIFICATE_GRACE: Duration = Duration::from_secs(1);

/// Time to finish the current response after another client has killed the connection.
const KILL_GRACE: Duration = Duration::from_secs(1);

/// Time that a stopping node waits for the last request of a client with only one address. Such a
/// client fails if it sends a request while the node closes the connection.
pub const LAST_REQUEST_WAIT: Duration = Duration::from_secs(1);

/// The address and TLS identity of a connected client, which the listener passes to the protocol
/// that serves the connection. It is not a Raft peer.
#[derive(Debug, Clone)]
pub struct Peer {
    pub address: SocketAddr,
    /// The local address on which this node accepted the connection.
    pub local_address: Option<SocketAddr>,
    /// The client name in the TLS client certificate, if one was presented.
    pub certificate: Option<Arc<str>>,
    /// The connection's entry in the node's table. The protocol must call
    /// `ConnectionSlot::charge_to` for each caller.
    pub slot: ConnectionSlot,
    pub write_timeout: WriteTimeoutMode,
    /// A moment before the client connected.
    pub connected_after: Checkpoint,
}

/// A client connection: TCP, with or without TLS.
pub type ClientStream = Box<dyn ReadWrite>;

/// A bidirectional byte stream. As a trait object, it lets the client protocols serve plain TCP and
/// TLS connections with the same code.
pub trait ReadWrite: AsyncRead + AsyncWrite + Send + Sync + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Sync + Unpin> ReadWrite for S {}

/// Shuts down the write half. Fails if the peer has reset the connection, which means that it did
/// not read everything that was sent.
pub(crate) async fn close<S: AsyncWrite + Unpin>(stream: &mut S) -> io::Result<()> {
    // `shutdown` does not report a reset. An empty write does, without sending anything.
    let _ = stream.write(&[]).await?;
    stream.shutdown().await
}

/// A client protocol that a listener can serve, such as HTTP or Redis.
pub trait Protocol: Send + Sync + 'static {
    /// Serves one connection. When `end` completes, the implementation must finish the current
    /// response and close the connection.
    fn connection(
        &self,
        stream: ClientStream,
        peer: Peer,
        end: BoxFuture<'static, CloseReason>,
    ) -> BoxFuture<'static, ()>;

    /// Whether a caller's credential has neither expired nor been revoked.
    fn is_valid(&self, caller: &Caller) -> bool;

    /// Returns the pause detector of this node.
    fn pauses(&self) -> &Arc<ProcessPauseDetector>;

    /// Returns true if a plaintext request can start with this byte. A TLS handshake starts with
    /// 22.
    fn is_plaintext(&self, first: u8) -> bool;

    /// Sends an error to a client that sent plaintext to a TLS listener.
    fn reject_plaintext(&self, stream: ClientStream) -> BoxFuture<'_, ()>;
}

/// The reason for which a listener tells the protocol handler to close a client connection.
pub enum CloseReason {
    /// The listener is shutting down.
    Stop,
    /// The client's certificate expired or was revoked.
    Certificate(CertInvalid),
    /// The connection was evicted or exceeded the limit, and its time is up.
    OverLimit,
    /// Another client ran `CLIENT KILL`.
    Killed,
}

impl CloseReason {
    /// Waits until the connection must be closed: when its slot expires, `expiry` completes, or the
    /// listener shuts down.
    pub(super) async fn wait_for(
        slot: ConnectionSlot,
        expiry: Option<BoxFuture<'static, Self>>,
        mut stopping: watch::Receiver<bool>,
    ) -> Self {
        tokio::select! {
            () = slot.expired() => Self::OverLimit,
            Some(reason) = OptionFuture::from(expiry) => reason,
            _ = stopping.wait_for(|stopping| *stopping) => Self::Stop,
        }
    }

    /// Runs `responding` within the grace period for this close reason, and returns `None` on
    /// timeout. There is no limit here for `Stop`, because the listener enforces its own.
    pub(crate) async fn finish_response<T>(
        self,
        peer: SocketAddr,
        responding: impl Future<Output = T>,
    ) -> Option<T> {
        let grace = match self {
            Self::Stop => return Some(responding.await),
            Self::OverLimit => REQUEST_DEADLINE,
            Self::Killed => KILL_GRACE,
            Self::Certificate(invalid) => {
                let reason = match invalid {
                    CertInvalid::Expired => "expired",
                    CertInvalid::Revoked => "was revoked",
                };
                tracing::info!(
                    %peer,
                    "closing a connection because its client certificate {reason}"
                );
                CERTIFICATE_GRACE
            }
        };

        // A stream or a queue wait would otherwise continue indefinitely.
        tokio::time::timeout(grace, responding).await.ok()
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt as _;
    use tokio::net::{TcpListener, TcpStream};

    use super::*;

    #[tokio::test]
    async fn close_fails_if_client_left_response_unread() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port is free");
        let address = listener.local_addr().expect("the socket is bound");
        for has_response in [false, true] {
            let client = TcpStream::connect(address).await.expect("the connection opens");
            let (mut stream, _) = listener.accept().await.expect("a client connects");
            drop(client);
            assert_eq!(stream.read(&mut [0]).await.expect("the end"), 0);
            if has_response {
                stream.write_all(b"+OK\r\n").await.expect("the kernel takes it");
            }
            assert_eq!(close(&mut stream).await.is_err(), has_response);
        }
    }
}
