//! The accept loop: connection limit, TCP keep-alive, TLS and graceful shutdown.
//!
//! The listener adds each connection to the node's table of [`connections`](super::connections),
//! and closes it when the table says so. A node at its connection limit must still respond to health
//! probes, so connections over the limit are accepted too, but only briefly:
//! ```text
//!  accept -> within the limit, or an idle one is evicted -> TLS -> protocol
//!        \-> over the limit -> TLS -> protocol, for 1 s: serves only urgent requests
//! ```

use std::io;
use std::net::SocketAddr;
use std::os::fd::AsFd as _;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use oarlock_platform::platform;
use oarlock_tls::cert_store::CertStore;
use oarlock_tls::explain::explain;
use oarlock_tls::name::client_in;
use oarlock_tls::rejection_log::with_rejected_name;
use oarlock_tls::validity::now_s;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::MissedTickBehavior;
use tokio_rustls::TlsAcceptor;

use super::connections::{ConnectionLimit, ConnectionSlot, SlotGuard};
use super::protocol::{ClientStream, CloseReason, Peer, Protocol};
use super::slow_reader::{DEAD_PEER_MS, WriteTimeoutMode, WriteTimeoutSocket};

/// Maximum number of connections that the kernel has established but the node has not yet accepted.
pub const BACKLOG_MAX: u32 = 128;
/// Backoff after a failed accept, which usually means that no file descriptors are left.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);
/// Idle time after which the kernel sends the first keep-alive probe.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(4);
/// Interval between keep-alive probes.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(2);
/// Number of unacknowledged keep-alive probes after which the connection is closed.
const KEEPALIVE_PROBES: u32 = 3;
/// Generous, since a TLS handshake takes only a few round trips.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval at which the connections of revoked and expired credentials are closed.
const SWEEP_INTERVAL: Duration = Duration::from_millis(500);

/// The maximum number of client connections of a listener, and the time that their requests get to
/// finish at shutdown.
#[derive(Clone)]
pub struct Limits {
    pub connections: ConnectionLimit,
    /// Time that in-flight requests get to finish during shutdown.
    pub stop_grace: Duration,
}

/// Accepts connections until `stop` completes. Then waits up to `limits.stop_grace` for in-flight
/// requests, and closes the remaining connections.
pub fn serve(
    listener: TcpListener,
    protocol: Arc<dyn Protocol>,
    limits: Limits,
    tls: Option<Arc<CertStore>>,
    stop: BoxFuture<'_, ()>,
) -> BoxFuture<'_, ()> {
    // The future is boxed, so that it is compiled only in this crate.
    Box::pin(accept_connections(listener, protocol, limits, tls, stop))
}

async fn accept_connections(
    listener: TcpListener,
    protocol: Arc<dyn Protocol>,
    limits: Limits,
    tls: Option<Arc<CertStore>>,
    mut stop: BoxFuture<'_, ()>,
) {
    let (stopping, _) = watch::channel(false);
    let mut tasks = JoinSet::new();
    let mut sweeps = tokio::time::interval(SWEEP_INTERVAL);
    sweeps.set_missed_tick_behavior(MissedTickBehavior::Delay);

    let spawn_connection = |tasks: &mut JoinSet<()>, stream: TcpStream, address: SocketAddr| {
        let guard = limits.connections.accept(address.ip());
        let slot = guard.0.clone();
        let peer = Peer {
            address: canonical(address),
            local_address: stream.local_addr().ok().map(canonical),
            certificate: None,
            slot: slot.clone(),
            write_timeout: WriteTimeoutMode::default(),
        };
        let stopping = stopping.subscribe();
        let serving = connection(stream, Arc::clone(&protocol), peer, tls.clone(), stopping, guard);
        slot.set_task(tasks.spawn(serving));
    };

    // Accepting comes last, so that a flood of connections cannot starve the other branches.
    loop {
        let accepted = tokio::select! {
            biased;
            () = &mut stop => break,
            // The set retains a finished task until it is joined.
            Some(_finished) = tasks.join_next(), if !tasks.is_empty() => continue,
            _ = sweeps.tick() => {
                limits.connections.sweep(|caller| protocol.is_valid(caller));
                continue;
            }
            accepted = listener.accept() => accepted,
        };
        match accepted {
            Ok((stream, address)) => spawn_connection(&mut tasks, stream, address),
            Err(error) => {
                tracing::warn!(%error, "failed to accept a connection");
                tokio::time::sleep(ACCEPT_BACKOFF).await;
            }
        }
    }

    // The clients in the backlog are already connected, and would not retry at another node.
    for (stream, address) in close_listener(listener) {
        spawn_connection(&mut tasks, stream, address);
    }

    stopping.send_replace(true);
    let all_finished = async { while tasks.join_next().await.is_some() {} };
    if tokio::time::timeout(limits.stop_grace, all_finished).await.is_err() {
        tracing::warn!(
            open = tasks.len(),
            "closing connections that are still open after the shutdown grace period"
        );
    }
    tasks.shutdown().await;
}

/// Converts `[::ffff:10.0.0.1]`, which a listener on `[::]` reports for an IPv4 connection, to
/// `10.0.0.1`. A client then has the same address in owners and logs with either kind of listener.
fn canonical(mut address: SocketAddr) -> SocketAddr {
    address.set_ip(address.ip().to_canonical());
    address
}

/// Closes a listener, and returns the connections in its backlog.
///
/// The kernel would reset them. A load balancer retries a refused connection at another node, but
/// not one that was established.
fn close_listener(listener: TcpListener) -> Vec<(TcpStream, SocketAddr)> {
    // tokio's `accept` misses connections of which its event loop has not been notified yet.
    let Ok(listener) = listener.into_std() else { return Vec::new() };

    // The socket does not block, so `accept` fails when the backlog is empty. The bound applies if
    // new connections keep arriving.
    let backlog: Vec<_> = (0..=BACKLOG_MAX).map_while(|_| listener.accept().ok()).collect();
    drop(listener);

    let mut connections = Vec::new();
    for (stream, address) in backlog {
        if stream.set_nonblocking(true).is_ok()
            && let Ok(stream) = TcpStream::from_std(stream)
        {
            connections.push((stream, address));
        }
    }
    connections
}

/// Configures TCP keep-alive, so that the kernel closes the connection to a dead peer.
///
/// No data flows while a request waits for a lock, so only keep-alive probes reveal that the
/// client's host is down. Multiple probes are sent, because one lost packet must not close a
/// healthy connection.
fn keep_alive(stream: &TcpStream) -> io::Result<()> {
    use rustix::net::sockopt;
    platform().set_tcp_user_timeout(stream.as_fd(), DEAD_PEER_MS)?;
    sockopt::set_socket_keepalive(stream, true)?;
    sockopt::set_tcp_keepidle(stream, KEEPALIVE_IDLE)?;
    sockopt::set_tcp_keepintvl(stream, KEEPALIVE_INTERVAL)?;
    Ok(sockopt::set_tcp_keepcnt(stream, KEEPALIVE_PROBES)?)
}

/// Sets up one accepted connection, and runs the protocol on it until it closes.
async fn connection(
    stream: TcpStream,
    protocol: Arc<dyn Protocol>,
    mut peer: Peer,
    tls: Option<Arc<CertStore>>,
    stopping: watch::Receiver<bool>,
    guard: SlotGuard,
) {
    let address = peer.address;
    if let Err(error) = stream.set_nodelay(true) {
        tracing::debug!(peer = %address, %error, "failed to set TCP_NODELAY");
    }
    if let Err(error) = keep_alive(&stream) {
        tracing::debug!(peer = %address, %error, "failed to enable TCP keepalive");
    }
    let stream = WriteTimeoutSocket::new(stream, peer.write_timeout.clone());

    let (stream, certificate_end): (ClientStream, _) = match tls {
        None => (Box::new(stream), None),
        Some(tls) => {
            // Boxed, because the task would otherwise keep the handshake's memory until it ends.
            let handshake = Box::pin(accept_tls(stream, &tls, &*protocol, &mut peer));
            let Some(accepted) = handshake.await else { return };
            accepted
        }
    };

    let end = CloseReason::wait_for(guard.0.clone(), certificate_end, stopping).boxed();
    protocol.connection(stream, peer, end).await;
}

/// Performs the TLS handshake, and stores the name of the client's certificate in `peer`. Returns
/// the stream, and a future that completes when that certificate ends. Returns `None` if the client
/// was rejected.
async fn accept_tls(
    stream: WriteTimeoutSocket,
    tls: &Arc<CertStore>,
    protocol: &dyn Protocol,
    peer: &mut Peer,
) -> Option<(ClientStream, Option<BoxFuture<'static, CloseReason>>)> {
    let address = peer.address;
    let slot = &peer.slot;

    // A client that does not use TLS could not read a TLS alert, so it gets an error in its own
    // protocol.
    let sends_plaintext = during_handshake(slot, is_plaintext(protocol, stream.socket())).await;
    match sends_plaintext {
        Some(true) => {
            protocol.reject_plaintext(Box::new(stream)).await;
            return None;
        }
        Some(false) => {}
        None => {
            tracing::debug!(peer = %address, "TLS handshake timed out");
            return None;
        }
    }

    // Subscribe first, so that a revocation during the handshake is not missed.
    let tls_changes = tls.changes();
    let handshake = TlsAcceptor::from(tls.server()).accept(stream);
    let (handshake_result, rejected_name) =
        with_rejected_name(during_handshake(slot, handshake)).await;
    let stream = match handshake_result {
        Some(Ok(stream)) => stream,
        Some(Err(error)) => {
            log_failed_handshake(tls, address, &error, rejected_name);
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
        tls.clients.note(chain);
        // Without a known expiry, the connection could not be closed in time, so it is rejected.
        let Some(expired_or_revoked) = tls_changes.over(chain.to_vec()) else {
            tracing::warn!(peer = %address, "cannot read the validity period of a client \
                                             certificate");
            return None;
        };
        certificate_end = Some(expired_or_revoked.map(CloseReason::Certificate).boxed());
    }

    Some((Box::new(stream), certificate_end))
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

/// Runs a step of the TLS handshake. Returns `None` if it times out, or the connection must close.
async fn during_handshake<T>(slot: &ConnectionSlot, step: impl Future<Output = T>) -> Option<T> {
    tokio::select! {
        biased;
        result = tokio::time::timeout(HANDSHAKE_TIMEOUT, step) => result.ok(),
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

    #[test]
    fn connection_task_has_no_room_for_tls_handshake() {
        fn future_bytes<A, B, C, D, E, F, Task>(_: fn(A, B, C, D, E, F) -> Task) -> usize {
            size_of::<Task>()
        }
        let task_bytes = future_bytes(connection);
        assert!(task_bytes < 1_024, "every idle connection has a task of {task_bytes} bytes");
    }

    #[tokio::test]
    async fn keep_alive_closes_connection_after_three_lost_probes() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("an address");
        let (client, accepted) = tokio::join!(TcpStream::connect(address), listener.accept());
        let (_client, (stream, _)) = (client.expect("connected"), accepted.expect("accepted"));
        keep_alive(&stream).expect("options of a socket");
        assert!(sockopt::socket_keepalive(&stream).expect("an option"));
        let first = sockopt::tcp_keepidle(&stream).expect("an option");
        let interval = sockopt::tcp_keepintvl(&stream).expect("an option");
        let user_timeout = sockopt::tcp_user_timeout(&stream).expect("an option");
        let user_timeout = Duration::from_millis(user_timeout.into());
        // Linux ignores the probe count here. It checks the user timeout whenever a probe is due.
        assert!(first + interval * 2 < user_timeout, "two lost probes end the connection");
        assert_eq!(
            first + interval * sockopt::tcp_keepcnt(&stream).expect("a count"),
            user_timeout
        );
        assert_eq!(user_timeout, Duration::from_secs(10), "as P3 promises");
    }
}
