//! The client connections of a real node: TCP with keep-alive, and TLS.

use std::io;
use std::net::SocketAddr;
use std::os::fd::AsFd as _;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use oarlock_platform::platform;
use oarlock_tls::cert_store::CertStore;
use oarlock_tls::explain::explain;
use oarlock_tls::name::client_in;
use oarlock_tls::validity::now_s;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;

use super::connections::ConnectionSlot;
use super::handshakes::{CLIENT_TIMEOUT, HandshakeThreads};
use super::listener::{Acceptor, NewConnection, OpenStream};
use super::protocol::{CloseReason, Peer, Protocol};
use super::slow_reader::{DEAD_PEER_MS, WriteTimeoutSocket};

/// Maximum number of connections that the kernel has established but the node has not yet accepted.
pub const BACKLOG_MAX: u32 = 128;
/// Idle time after which the kernel sends the first keep-alive probe.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(4);
/// Interval between keep-alive probes.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(2);
/// Number of unacknowledged keep-alive probes after which the connection is closed.
const KEEPALIVE_PROBES: u32 = 3;

// A dead peer is detected after the same time, whether the kernel counts probes or time.
const _: () = assert!(
    KEEPALIVE_IDLE.saturating_add(KEEPALIVE_INTERVAL.saturating_mul(KEEPALIVE_PROBES)).as_millis()
        == DEAD_PEER_MS as u128
);

/// Returns the acceptor for a listening socket. With `certs`, it accepts only TLS.
pub fn acceptor(listener: TcpListener, certs: Option<Arc<CertStore>>) -> Box<dyn Acceptor> {
    let tls =
        certs.map(|certs| Arc::new(ListenerTls { certs, threads: HandshakeThreads::start() }));
    Box::new(TcpAcceptor { listener, tls })
}

struct TcpAcceptor {
    listener: TcpListener,
    tls: Option<Arc<ListenerTls>>,
}

struct ListenerTls {
    certs: Arc<CertStore>,
    threads: HandshakeThreads,
}

impl Acceptor for TcpAcceptor {
    fn local_address(&self) -> Option<SocketAddr> {
        self.listener.local_addr().ok()
    }

    fn has_tls(&self) -> bool {
        self.tls.is_some()
    }

    fn poll_accept(
        &mut self,
        context: &mut Context<'_>,
    ) -> Poll<io::Result<Box<dyn NewConnection>>> {
        let accepted = self.listener.poll_accept(context);
        accepted.map_ok(|(stream, address)| TcpConnection::boxed(stream, address, self.tls.clone()))
    }

    fn close(self: Box<Self>) -> Vec<Box<dyn NewConnection>> {
        // tokio's `accept` misses connections of which its event loop has not been notified yet.
        let Ok(listener) = self.listener.into_std() else { return Vec::new() };

        // The socket does not block, so `accept` fails when the backlog is empty. The bound applies
        // if new connections keep arriving.
        let backlog: Vec<_> = (0..=BACKLOG_MAX).map_while(|_| listener.accept().ok()).collect();
        drop(listener);

        let mut connections = Vec::new();
        for (stream, address) in backlog {
            if stream.set_nonblocking(true).is_ok()
                && let Ok(stream) = TcpStream::from_std(stream)
            {
                connections.push(TcpConnection::boxed(stream, address, self.tls.clone()));
            }
        }
        connections
    }
}

struct TcpConnection {
    stream: TcpStream,
    address: SocketAddr,
    tls: Option<Arc<ListenerTls>>,
}

impl TcpConnection {
    fn boxed(
        stream: TcpStream,
        address: SocketAddr,
        tls: Option<Arc<ListenerTls>>,
    ) -> Box<dyn NewConnection> {
        Box::new(Self { stream, address, tls })
    }
}

impl NewConnection for TcpConnection {
    fn address(&self) -> SocketAddr {
        self.address
    }

    fn local_address(&self) -> Option<SocketAddr> {
        self.stream.local_addr().ok()
    }

    /// Sets the socket options and, on a TLS listener, performs the handshake. Returns `None` if
    /// the handshake fails or times out, and the connection is then dropped.
    fn open<'a>(
        self: Box<Self>,
        protocol: &'a dyn Protocol,
        peer: &'a mut Peer,
    ) -> BoxFuture<'a, Option<OpenStream>> {
        let Self { stream, address, tls } = *self;

        // The connection works without these options, so a failure is only logged.
        if let Err(error) = stream.set_nodelay(true) {
            tracing::debug!(peer = %address, %error, "failed to set TCP_NODELAY");
        }
        if let Err(error) = keep_alive(&stream) {
            tracing::debug!(peer = %address, %error, "failed to enable TCP keepalive");
        }

        let stream = WriteTimeoutSocket::new(stream, peer.write_timeout.clone());

        let Some(tls) = tls else {
            let open_stream = OpenStream { stream: Box::new(stream), certificate_end: None };
            return Box::pin(std::future::ready(Some(open_stream)));
        };
        Box::pin(async move { accept_tls(stream, &tls, protocol, peer).await })
    }
}

/// Configures TCP keep-alive, so that the kernel closes the connection to a dead peer.
///
/// No data flows while a request waits for a lock, so only keep-alive probes reveal that the
/// client's host is down. Multiple probes are sent, because one lost packet must not close a
/// healthy connection.
fn keep_alive(stream: &TcpStream) -> io::Result<()> {
    use rustix::net::sockopt;
    sockopt::set_socket_keepalive(stream, true)?;
    sockopt::set_tcp_keepidle(stream, KEEPALIVE_IDLE)?;
    sockopt::set_tcp_keepintvl(stream, KEEPALIVE_INTERVAL)?;
    sockopt::set_tcp_keepcnt(stream, KEEPALIVE_PROBES)?;
    // This is last, because some kernels reject it. They count the probes instead.
    platform().set_tcp_user_timeout(stream.as_fd(), DEAD_PEER_MS)
}

/// Performs the TLS handshake, and stores the name of the client's certificate in `peer`. Returns
/// `None` if the client was rejected.
async fn accept_tls(
    stream: WriteTimeoutSocket,
    ListenerTls { certs, threads }: &ListenerTls,
    protocol: &dyn Protocol,
    peer: &mut Peer,
) -> Option<OpenStream> {
    let address = peer.address;
    let slot = &peer.slot;

    // A client that does not use TLS could not read a TLS alert, so it gets an error in its own
    // protocol.
    let sends_plaintext = timeout(CLIENT_TIMEOUT, is_plaintext(protocol, stream.socket()));
    match during_handshake(slot, sends_plaintext).await {
        Some(Ok(true)) => {
            protocol.reject_plaintext(Box::new(stream)).await;
            return None;
        }
        Some(Ok(false)) => {}
        Some(Err(_)) | None => {
            tracing::debug!(peer = %address, "TLS handshake timed out");
            return None;
        }
    }

    let tls_changes = certs.changes();
    let stream = match during_handshake(slot, threads.accept(stream, certs.server())).await {
        Some((Ok(stream), _)) => stream,
        Some((Err(error), rejected_name)) => {
            log_failed_handshake(certs, address, &error, rejected_name);
            return None;
        }
        None => {
            tracing::debug!(peer = %address, "TLS handshake timed out");
            return None;
        }
    };

    // TLS checks a client certificate only in the handshake, but a connection can outlive it.
    let mut certificate_end = None;
    if let Some(chain) = stream.get_ref().1.peer_certificates() {
        peer.certificate = chain.first().and_then(client_in).map(Into::into);
        // Record the certificate's expiry for the metrics.
        certs.clients.note(chain);
        // Without a known expiry, the connection could not be closed in time, so it is rejected.
        let Some(expired_or_revoked) = tls_changes.over(chain.to_vec()) else {
            tracing::warn!(peer = %address, "cannot read the validity period of a client \
                                             certificate");
            return None;
        };
        certificate_end = Some(expired_or_revoked.map(CloseReason::Certificate).boxed());
    }

    Some(OpenStream { stream: Box::new(stream), certificate_end })
}

/// Logs a TLS handshake that failed. `rejected_name` is the name in the client's certificate, if
/// that certificate was rejected.
fn log_failed_handshake(
    tls: &CertStore,
    address: SocketAddr,
    error: &io::Error,
    rejected_name: Option<String>,
) {
    // rustls reports its own errors as `InvalidData`. Any other error comes from the socket.
    if error.kind() != io::ErrorKind::InvalidData {
        tracing::debug!(peer = %address, %error, "TLS handshake aborted");
        return;
    }

    // A rejected client keeps reconnecting, so repetitions of the warning are only counted.
    let reason = explain(error);
    let name = rejected_name.unwrap_or_default();
    if let Some(suppressed) = tls.rejections.note(&name, &reason, now_s()) {
        tracing::warn!(
            peer = %address, name, why = reason, unlogged = suppressed,
            "rejected a client during the TLS handshake"
        );
    }
}

/// Runs a step of the TLS handshake. Returns `None` if the connection must close first.
async fn during_handshake<T>(slot: &ConnectionSlot, step: impl Future<Output = T>) -> Option<T> {
    tokio::select! {
        biased;
        result = step => Some(result),
        () = slot.expired() => None,
    }
}

/// Peeks at the first byte to detect a client that sends plaintext to a TLS listener.
async fn is_plaintext(protocol: &dyn Protocol, stream: &TcpStream) -> bool {
    let mut first = [0];
    stream.peek(&mut first).await.is_ok_and(|read| read == 1 && protocol.is_plaintext(first[0]))
}

#[cfg(test)]
mod tests {
    use rustix::net::sockopt;

    use super::*;

    #[tokio::test]
    async fn keep_alive_closes_connection_after_three_lost_probes() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port is free");
        let address = listener.local_addr().expect("the socket is bound");
        let (client, accepted) = tokio::join!(TcpStream::connect(address), listener.accept());
        let (_client, (stream, _)) =
            (client.expect("the connection opens"), accepted.expect("a client connects"));
        keep_alive(&stream).expect("options of a socket");
        assert!(sockopt::socket_keepalive(&stream).expect("the option is read"));
        let first = sockopt::tcp_keepidle(&stream).expect("the option is read");
        let interval = sockopt::tcp_keepintvl(&stream).expect("the option is read");
        let user_timeout = sockopt::tcp_user_timeout(&stream).expect("the option is read");
        let user_timeout = Duration::from_millis(user_timeout.into());
        // Linux ignores the probe count here. It checks the user timeout whenever a probe is due.
        assert!(first + interval * 2 < user_timeout, "two lost probes end the connection");
        assert_eq!(
            first + interval * sockopt::tcp_keepcnt(&stream).expect("the option is read"),
            user_timeout
        );
        assert_eq!(user_timeout, Duration::from_secs(10), "as P3 promises");
    }
}
