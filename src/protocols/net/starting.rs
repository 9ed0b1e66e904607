//! Tells clients why a node does not serve yet.
//!
//! At its first start, or with data of an old release, a node can wait for other nodes indefinitely.
//! If it left its clients in the backlog, it would look hung, and their errors would point away from
//! the cause.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use oarlock_service::access::caller::Caller;
use oarlock_service::pause_detector::ProcessPauseDetector;
use tokio::time::timeout;

use super::connections::ConnectionTable;
use super::listener::{self, Acceptor};
use super::protocol::{ClientStream, CloseReason, Peer, Protocol};

/// The limit on connections. Each is short, so few are open at once.
const CONNECTIONS_MAX: usize = 256;
/// Time after which a connection is closed, whether or not its client has sent a request.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(5);

/// Sends the reason to a client, and closes its connection.
pub type RespondFn = fn(ClientStream, Arc<str>) -> BoxFuture<'static, ()>;

/// Responds to every client with `reason` until `started` completes, and then returns the acceptor.
/// Nobody is authenticated, so `reason` must reveal nothing that needs a permission.
pub fn respond_until(
    mut acceptor: Box<dyn Acceptor>,
    respond: RespondFn,
    reason: Arc<str>,
    started: BoxFuture<'static, ()>,
) -> BoxFuture<'static, Box<dyn Acceptor>> {
    let protocol = Arc::new(Starting { respond, reason, pauses: Arc::default() });
    let limit = ConnectionTable::default().add_listener("connections", CONNECTIONS_MAX);
    Box::pin(async move {
        let mut connections = listener::Connections::new(protocol, limit);
        connections.accept_until(&mut *acceptor, started).await;
        connections.detach();
        acceptor
    })
}

struct Starting {
    respond: RespondFn,
    reason: Arc<str>,
    pauses: Arc<ProcessPauseDetector>,
}

impl Starting {
    fn respond(&self, stream: ClientStream) -> BoxFuture<'static, ()> {
        timeout(CONNECTION_TIMEOUT, (self.respond)(stream, Arc::clone(&self.reason)))
            .map(drop)
            .boxed()
    }
}

impl Protocol for Starting {
    fn connection(
        &self,
        stream: ClientStream,
        _peer: Peer,
        _end: BoxFuture<'static, CloseReason>,
    ) -> BoxFuture<'static, ()> {
        self.respond(stream)
    }

    fn is_valid(&self, _caller: &Caller) -> bool {
        true
    }

    fn pauses(&self) -> &Arc<ProcessPauseDetector> {
        &self.pauses
    }

    fn is_plaintext(&self, first: u8) -> bool {
        first.is_ascii_graphic()
    }

    /// The reason is no secret, so a client without TLS gets it too.
    fn reject_plaintext(&self, stream: ClientStream) -> BoxFuture<'_, ()> {
        self.respond(stream)
    }
}
