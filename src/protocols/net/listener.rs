//! The accept loop, with the connection limit and graceful shutdown.
//!
//! The listener adds each connection to the node's table of [`connections`](super::connections),
//! and closes it when the table says so. A node at its connection limit must still respond to health
//! probes, so connections over the limit are accepted too, but only briefly:
//! ```text
//!  accept -> within the limit, or an idle one is evicted -> TLS -> protocol
//!        \-> over the limit -> TLS -> protocol, for 1 s: serves only urgent requests
//! ```

use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use oarlock_service::pause_detector::{Checkpoint, wait_for_socket_poll};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::MissedTickBehavior;

use super::arrivals::ArrivalTracker;
use super::connections::{ConnectionLimit, SlotGuard};
use super::protocol::{ClientStream, CloseReason, Peer, Protocol};
use super::slow_reader::WriteTimeoutMode;

/// Backoff after a failed accept, which usually means that no file descriptors are left.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);
/// Interval at which the connections of revoked and expired credentials are closed.
const SWEEP_INTERVAL: Duration = Duration::from_millis(500);

/// A source of client connections: a [TCP socket](super::tcp), or the simulation's network.
pub trait Acceptor: Send {
    fn local_address(&self) -> Option<SocketAddr>;

    fn has_tls(&self) -> bool;

    fn poll_accept(
        &mut self,
        context: &mut Context<'_>,
    ) -> Poll<io::Result<Box<dyn NewConnection>>>;

    /// Stops listening, and returns the connections in the backlog.
    ///
    /// The kernel would reset them. A load balancer retries a refused connection at another node,
    /// but not one that was established.
    fn close(self: Box<Self>) -> Vec<Box<dyn NewConnection>>;
}

/// An accepted connection from which nothing has been read yet.
pub trait NewConnection: Send {
    /// The address of the client.
    fn address(&self) -> SocketAddr;

    fn local_address(&self) -> Option<SocketAddr>;

    /// Prepares the connection for `protocol`, and stores the name of the client's certificate in
    /// `peer`. Returns `None` if the client was rejected.
    fn open<'a>(
        self: Box<Self>,
        protocol: &'a dyn Protocol,
        peer: &'a mut Peer,
    ) -> BoxFuture<'a, Option<OpenStream>>;
}

/// A connection that is ready for its protocol.
pub struct OpenStream {
    pub stream: ClientStream,
    /// Completes when the client's certificate expires or is revoked.
    pub certificate_end: Option<BoxFuture<'static, CloseReason>>,
}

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
    acceptor: Box<dyn Acceptor>,
    protocol: Arc<dyn Protocol>,
    limits: Limits,
    stop: BoxFuture<'_, ()>,
) -> BoxFuture<'_, ()> {
    // The future is boxed, so that it is compiled only in this crate.
    Box::pin(accept_connections(acceptor, protocol, limits, stop))
}

async fn accept_connections(
    mut acceptor: Box<dyn Acceptor>,
    protocol: Arc<dyn Protocol>,
    limits: Limits,
    stop: BoxFuture<'_, ()>,
) {
    let mut connections = Connections::new(protocol, limits.connections);
    connections.accept_until(&mut *acceptor, stop).await;

    // The clients in the backlog are already connected, and would not retry at another node.
    for accepted in acceptor.close() {
        connections.spawn(accepted);
    }
    connections.close(limits.stop_grace).await;
}

/// The connections of one listener, each in its own task.
pub(super) struct Connections {
    protocol: Arc<dyn Protocol>,
    limit: ConnectionLimit,
    backlog: ArrivalTracker,
    stopping: watch::Sender<bool>,
    tasks: JoinSet<()>,
}

impl Connections {
    pub(super) fn new(protocol: Arc<dyn Protocol>, limit: ConnectionLimit) -> Self {
        // The listener may have queued connections throughout the startup.
        let backlog = ArrivalTracker::new(protocol.pauses(), Checkpoint::default());
        let stopping = watch::Sender::new(false);
        Self { protocol, limit, backlog, stopping, tasks: JoinSet::new() }
    }

    /// Accepts connections until `stop` completes. A periodic sweep closes the idle connections
    /// whose credential has ended, or that exceed a quota.
    pub(super) async fn accept_until(
        &mut self,
        acceptor: &mut dyn Acceptor,
        mut stop: BoxFuture<'_, ()>,
    ) {
        let mut sweeps = tokio::time::interval(SWEEP_INTERVAL);
        sweeps.set_missed_tick_behavior(MissedTickBehavior::Delay);

        // Accepting comes last, so that a flood of connections cannot starve the other branches.
        loop {
            let accepting =
                poll_fn(|context| self.backlog.poll(context, |it| acceptor.poll_accept(it)));
            let accepted = tokio::select! {
                biased;
                () = &mut stop => return,
                // The set retains a finished task until it is joined.
                Some(_finished) = self.tasks.join_next(), if !self.tasks.is_empty() => continue,
                _ = sweeps.tick() => {
                    self.limit.sweep(|caller| self.protocol.is_valid(caller));
                    continue;
                }
                accepted = accepting => accepted,
            };
            match accepted {
                Ok(accepted) => self.spawn(accepted),
                Err(error) => {
                    tracing::warn!(%error, "failed to accept a connection");
                    tokio::time::sleep(ACCEPT_BACKOFF).await;
                }
            }
        }
    }

    /// Adds a connection to the node's table, and starts the task that serves it.
    fn spawn(&mut self, accepted: Box<dyn NewConnection>) {
        let address = accepted.address();
        let guard = self.limit.accept(address.ip());
        let slot = guard.0.clone();
        let peer = Peer {
            address: canonical(address),
            local_address: accepted.local_address().map(canonical),
            certificate: None,
            slot: slot.clone(),
            write_timeout: WriteTimeoutMode::default(),
            connected_after: self.backlog.empty_at(),
        };

        let protocol = Arc::clone(&self.protocol);
        let serving = connection(accepted, protocol, peer, self.stopping.subscribe(), guard);
        slot.set_task(self.tasks.spawn(serving));
    }

    /// Asks every connection to finish its current response, and closes it after at most `grace`.
    async fn close(mut self, grace: Duration) {
        self.stopping.send_replace(true);
        let all_finished = async { while self.tasks.join_next().await.is_some() {} };
        if tokio::time::timeout(grace, all_finished).await.is_err() {
            tracing::warn!(
                open = self.tasks.len(),
                "closing connections that are still open after the shutdown grace period"
            );
        }
        self.tasks.shutdown().await;
    }

    /// Lets the connections continue, for a protocol that ends them by itself.
    pub(super) fn detach(mut self) {
        self.tasks.detach_all();
    }
}

/// Converts `[::ffff:10.0.0.1]`, which a listener on `[::]` reports for an IPv4 connection, to
/// `10.0.0.1`. A client then has the same address in owners and logs with either kind of listener.
fn canonical(mut address: SocketAddr) -> SocketAddr {
    address.set_ip(address.ip().to_canonical());
    address
}

/// Sets up one accepted connection, and runs the protocol on it until it closes.
async fn connection(
    accepted: Box<dyn NewConnection>,
    protocol: Arc<dyn Protocol>,
    mut peer: Peer,
    stopping: watch::Receiver<bool>,
    guard: SlotGuard,
) {
    // tokio takes a new socket for empty until it has polled it. That would hide that its input may
    // have waited during a pause.
    if protocol.pauses().has_paused_since(peer.connected_after) {
        Box::pin(wait_for_socket_poll()).await;
    }

    let Some(opened) = accepted.open(&*protocol, &mut peer).await else { return };
    let end = CloseReason::wait_for(guard.0.clone(), opened.certificate_end, stopping).boxed();
    protocol.connection(opened.stream, peer, end).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connection_task_has_no_room_for_tls_handshake() {
        fn future_bytes<A, B, C, D, E, Task>(_: fn(A, B, C, D, E) -> Task) -> usize {
            size_of::<Task>()
        }
        let task_bytes = future_bytes(connection);
        assert!(task_bytes < 1_024, "every idle connection has a task of {task_bytes} bytes");
    }
}
