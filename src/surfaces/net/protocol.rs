//! What a listener and the protocol that it serves know of each other.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, OptionFuture};
use oarlock_tls::crl::Over;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _};
use tokio::sync::watch;

use super::slow_reader::WriteTimeoutMode;

/// Time to finish the current answer after the client's certificate has expired or was revoked.
const CERTIFICATE_GRACE: Duration = Duration::from_secs(1);

/// How long a connection above the limit may take to send its request, and again to be answered.
pub(super) const EXTRA_TIMEOUT: Duration = Duration::from_secs(1);

/// The client of a connection.
#[derive(Debug, Clone)]
pub struct Peer {
    pub address: SocketAddr,
    /// The address of this node.
    pub local_address: Option<SocketAddr>,
    /// The name in the client certificate.
    pub certificate: Option<Arc<str>>,
    /// The listener has more connections than its limit: the surface answers probes
    /// and refuses all other requests.
    pub is_over_limit: bool,
    pub write_timeout: WriteTimeoutMode,
}

/// What a client and a surface talk over: TCP, with TLS or without.
pub type ClientStream = Box<dyn ReadWrite>;

pub trait ReadWrite: AsyncRead + AsyncWrite + Send + Sync + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Sync + Unpin> ReadWrite for S {}

/// Closes the sending side. Fails if the connection was reset before: the client had not read everything.
pub(crate) async fn close<S: AsyncWrite + Unpin>(stream: &mut S) -> io::Result<()> {
    // A shutdown hides that. A write without bytes only reports it.
    let _ = stream.write(&[]).await?;
    stream.shutdown().await
}

/// One protocol, as a listener serves it.
pub trait Protocol: Clone + Send + Sync + 'static {
    /// Serves a connection. Once `end` is ready, it finishes the current answer and closes.
    fn connection(
        self,
        stream: ClientStream,
        peer: Peer,
        end: impl Future<Output = CloseReason> + Send,
    ) -> impl Future<Output = ()> + Send;

    /// Whether a request without TLS may begin with this byte. A TLS handshake begins with 22.
    fn is_plaintext(first: u8) -> bool;

    /// Answers a client that sends clear text to a listener with TLS.
    fn reject_plaintext(self, stream: ClientStream) -> impl Future<Output = ()> + Send;
}

/// Why the listener closes a connection.
pub enum CloseReason {
    Stop,
    /// The client's certificate has expired or was revoked.
    Certificate(Over),
    /// The connection is above the limit, and had its time.
    Extra,
}

impl CloseReason {
    /// Returns when the connection has to end: at the stop of the listener, or when `over` is ready.
    pub(super) async fn wait_for(
        over: Option<BoxFuture<'static, Self>>,
        mut stopping: watch::Receiver<bool>,
    ) -> Self {
        tokio::select! {
            Some(why) = OptionFuture::from(over) => why,
            _ = stopping.wait_for(|stopping| *stopping) => Self::Stop,
        }
    }

    /// Finishes the current answer, within the time that is left.
    pub(crate) async fn finish_response<T>(
        self,
        peer: SocketAddr,
        answering: impl Future<Output = T>,
    ) -> Option<T> {
        let why = match self {
            Self::Stop => return Some(answering.await),
            Self::Extra => return tokio::time::timeout(EXTRA_TIMEOUT, answering).await.ok(),
            Self::Certificate(Over::RanOut) => "ran out",
            Self::Certificate(Over::Revoked) => "was revoked",
        };
        tracing::info!(%peer, "a client's certificate {why}: its connection ends");
        // What streams or waits does not end by itself.
        tokio::time::timeout(CERTIFICATE_GRACE, answering).await.ok()
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt as _;
    use tokio::net::{TcpListener, TcpStream};

    use super::*;

    #[tokio::test]
    async fn a_close_tells_of_a_client_that_left_before_its_answer() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("an address");
        for has_answer in [false, true] {
            let client = TcpStream::connect(address).await.expect("connected");
            let (mut stream, _) = listener.accept().await.expect("accepted");
            drop(client);
            assert_eq!(stream.read(&mut [0]).await.expect("the end"), 0);
            if has_answer {
                stream.write_all(b"+OK\r\n").await.expect("the kernel takes it");
            }
            assert_eq!(close(&mut stream).await.is_err(), has_answer);
        }
    }
}
