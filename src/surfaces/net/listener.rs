//! Accepts connections: their limit, keep-alive, TLS, and an orderly stop.
//!
//! ```text
//!  accept -> below the limit -> TLS -> surface
//!        \-> above it -> TLS -> surface, for a second: it answers probes and refuses all others
//! ```

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use oarlock_tls::cert_store::Material;
use oarlock_tls::explain::explain;
use oarlock_tls::name::client_in;
use oarlock_tls::rejection_log::named;
use oarlock_tls::validity::now_s;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::task::{AbortHandle, JoinSet};
use tokio_rustls::TlsAcceptor;

use super::protocol::{CloseReason, EXTRA_TIMEOUT, Peer, Protocol};
use super::slow_reader::{DEAD_PEER_MS, WriteTimeoutMode, WriteTimeoutSocket};

/// Pause after a failed accept, which mostly means that file descriptors ran out.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// Silence after which the kernel sends the first keep-alive probe.
const PROBE_AFTER: Duration = Duration::from_secs(4);
/// Time between two keep-alive probes.
const PROBE_EVERY: Duration = Duration::from_secs(2);
/// Probes without an answer that end a connection.
const PROBES_LOST: u32 = 3;
/// A TLS handshake takes a few round trips.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Connections above the limit that are served at once, for probes. With more, the oldest one is closed: a
/// probe is answered within milliseconds, so that a flood of silent connections does not keep it out.
const EXTRA_MAX: usize = 64;

/// Bounds of one listener.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    /// Connections open at once; each costs a task, a file descriptor and about 20 KiB.
    pub connections_max: usize,
    /// How long requests may run on after the stop.
    pub stop_grace: Duration,
}

/// Serves until `stop` is ready, then lets requests end within the grace.
pub async fn serve<S: Protocol>(
    listener: TcpListener,
    protocol: S,
    limits: Limits,
    tls: Option<Arc<Material>>,
    stop: impl Future<Output = ()>,
) {
    let slots = Arc::new(Semaphore::new(limits.connections_max));
    let (stopping, _) = watch::channel(false);
    let mut connections = JoinSet::new();
    let mut extra = VecDeque::new();
    tokio::pin!(stop);
    loop {
        let accepted = tokio::select! {
            biased;
            () = &mut stop => break,
            Some(_ended) = connections.join_next(), if !connections.is_empty() => continue,
            accepted = listener.accept() => accepted,
        };
        match accepted {
            Ok((stream, address)) => {
                let slot = Arc::clone(&slots).try_acquire_owned().ok();
                let is_over_limit = slot.is_none();
                let local_address = stream.local_addr().ok();
                let write_timeout = WriteTimeoutMode::default();
                let peer = Peer {
                    address,
                    local_address,
                    certificate: None,
                    is_over_limit,
                    write_timeout,
                };
                let protocol = protocol.clone();
                let stopping = stopping.subscribe();
                let serving = connection(stream, protocol, peer, tls.clone(), stopping, slot);
                let task = connections.spawn(serving);
                if is_over_limit {
                    add_extra(&mut extra, task);
                }
            }
            Err(error) => {
                tracing::warn!(%error, "accept a connection");
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }
    drop(listener);
    stopping.send_replace(true);
    let all_ended = async { while connections.join_next().await.is_some() {} };
    if tokio::time::timeout(limits.stop_grace, all_ended).await.is_err() {
        tracing::warn!(open = connections.len(), "close connections that outlived the grace");
    }
    connections.shutdown().await;
}

/// Adds a connection to those above the limit, the oldest of which may have to end for it.
fn add_extra(extra: &mut VecDeque<AbortHandle>, connection: AbortHandle) {
    extra.retain(|task| !task.is_finished());
    if extra.len() >= EXTRA_MAX
        && let Some(oldest) = extra.pop_front()
    {
        oldest.abort();
    }
    extra.push_back(connection);
}

/// Has the kernel end a connection whose peer is lost. While a call waits nothing is sent, so that only
/// probes show that the client's machine is gone; one lost probe must not end a healthy connection.
fn keep_alive(stream: &TcpStream) -> rustix::io::Result<()> {
    use rustix::net::sockopt;
    sockopt::set_tcp_user_timeout(stream, DEAD_PEER_MS)?;
    sockopt::set_socket_keepalive(stream, true)?;
    sockopt::set_tcp_keepidle(stream, PROBE_AFTER)?;
    sockopt::set_tcp_keepintvl(stream, PROBE_EVERY)?;
    sockopt::set_tcp_keepcnt(stream, PROBES_LOST)
}

async fn connection<S: Protocol>(
    stream: TcpStream,
    protocol: S,
    mut peer: Peer,
    tls: Option<Arc<Material>>,
    stopping: watch::Receiver<bool>,
    _slot: Option<OwnedSemaphorePermit>,
) {
    let address = peer.address;
    if let Err(error) = stream.set_nodelay(true) {
        tracing::debug!(peer = %address, %error, "set TCP_NODELAY");
    }
    if let Err(error) = keep_alive(&stream) {
        tracing::debug!(peer = %address, %error, "probe a silent connection");
    }
    let stream = WriteTimeoutSocket::new(stream, peer.write_timeout.clone());
    let expire = || tokio::time::sleep(EXTRA_TIMEOUT).map(|()| CloseReason::Extra).boxed();
    let extra = peer.is_over_limit.then(expire);
    let Some(tls) = tls else {
        let end = CloseReason::wait_for(extra, stopping);
        return protocol.connection(Box::new(stream), peer, end).await;
    };
    let handshake_max = if peer.is_over_limit { EXTRA_TIMEOUT } else { HANDSHAKE_TIMEOUT };
    if let Ok(true) = tokio::time::timeout(handshake_max, is_plaintext::<S>(stream.socket())).await
    {
        return Box::pin(protocol.reject_plaintext(Box::new(stream))).await;
    }
    let changes = tls.changes();
    let shaking = TlsAcceptor::from(tls.server()).accept(stream);
    let (shaken, refused) = named(tokio::time::timeout(handshake_max, shaking)).await;
    match shaken {
        Ok(Ok(stream)) => {
            let chain = stream.get_ref().1.peer_certificates();
            let name = chain.and_then(|chain| client_in(chain.first()?));
            peer.certificate = name.map(Into::into);
            tls.clients.note(chain.unwrap_or_default());
            let shown = chain.map(|chain| changes.over(chain.to_vec()));
            let Some(over) = shown.map_or(Some(None), |over| over.map(Some)) else {
                tracing::warn!(peer = %address, "a client's certificate does not say how long it is good");
                return;
            };
            let over = over.map(|over| over.map(CloseReason::Certificate).boxed());
            let end = CloseReason::wait_for(extra.or(over), stopping);
            Box::pin(protocol.connection(Box::new(stream), peer, end)).await;
        }
        Ok(Err(error)) if error.kind() == io::ErrorKind::InvalidData => {
            let why = explain(&error);
            let name = refused.unwrap_or_default();
            if let Some(unlogged) = tls.refusals.note(&name, &why, now_s()) {
                tracing::warn!(
                    peer = %address, name, why, unlogged,
                    "a client was refused at the TLS handshake"
                );
            }
        }
        Ok(Err(error)) => tracing::debug!(peer = %address, %error, "a TLS handshake broke off"),
        Err(_) => tracing::debug!(peer = %address, "a TLS handshake took too long"),
    }
}

/// Whether a client of a listener with TLS begins in clear text.
async fn is_plaintext<S: Protocol>(stream: &TcpStream) -> bool {
    let mut first = [0];
    stream.peek(&mut first).await.is_ok_and(|read| read == 1 && S::is_plaintext(first[0]))
}

#[cfg(test)]
mod tests {
    use rustix::net::sockopt;

    use super::*;

    #[tokio::test]
    async fn a_silent_peer_is_lost_after_three_probes_and_not_after_one() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("an address");
        let (client, accepted) = tokio::join!(TcpStream::connect(address), listener.accept());
        let (_client, (stream, _)) = (client.expect("connected"), accepted.expect("accepted"));
        keep_alive(&stream).expect("options of a socket");
        assert!(sockopt::socket_keepalive(&stream).expect("an option"));
        let first = sockopt::tcp_keepidle(&stream).expect("an option");
        let between = sockopt::tcp_keepintvl(&stream).expect("an option");
        let given_up = sockopt::tcp_user_timeout(&stream).expect("an option");
        let given_up = Duration::from_millis(given_up.into());
        // Linux looks at this time alone, at each probe that is due.
        assert!(first + between * 2 < given_up, "two lost probes end the connection");
        assert_eq!(first + between * sockopt::tcp_keepcnt(&stream).expect("a count"), given_up);
        assert_eq!(given_up, Duration::from_secs(10), "as P3 promises");
    }
}
