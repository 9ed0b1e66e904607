//! The peer listener: accepts connections, and passes each to a `session`.

use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::BoxFuture;
use oarlock_service::rpc::messages::NodeId;
use oarlock_storage::mutex::lock;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::transport::frame::{self, FrameReader, FramedStream};
use crate::transport::handlers::Handlers;
use crate::transport::handshake::{self, InboundPeer};
use crate::transport::local_node::{LocalNode, STARTING, is_transient};
use crate::transport::rejection::is_removal;
use crate::transport::rejection_log::RejectionLog;
use crate::transport::reverse;
use crate::transport::session::{self, ConnectionEnd};
use crate::transport::stream::{Acceptor, Stream};
use crate::transport::tls::CERTIFICATE_ENDED;
use crate::transport::wire::{
    self, ACCEPTS_REVERSE, Hello, HelloReply, KIND_HELLO, KIND_WELCOME, Purpose, QUERIES_CLUSTER,
};

/// Timeout for the hello of a new connection.
const HELLO_DEADLINE: Duration = Duration::from_secs(5);

/// Maximum size of a hello. It is small, because the sender is not accepted yet.
const HELLO_BYTES_MAX: usize = 1024;

/// Maximum number of concurrent connections. Each peer needs four, plus some for reconnects.
const CONNECTIONS_MAX: usize = 256;

/// Serves peers until the future is dropped, which closes all their connections.
pub fn listen(
    listener: Box<dyn Acceptor>,
    local: Arc<LocalNode>,
    handlers: Arc<Handlers>,
) -> BoxFuture<'static, ()> {
    // The future is boxed, so that it is compiled only in this crate.
    Box::pin(accept_connections(listener, local, handlers))
}

/// Accepts connections from peers, and serves each in its own task. Runs until the future is
/// dropped, which closes them all.
async fn accept_connections(
    mut listener: Box<dyn Acceptor>,
    local: Arc<LocalNode>,
    handlers: Arc<Handlers>,
) {
    let permits = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    let rejections = Arc::new(Mutex::new(RejectionLog::default()));
    let mut connections = JoinSet::new();
    loop {
        // At the limit, new connections wait to be accepted. The semaphore is never closed.
        let Ok(permit) = Arc::clone(&permits).acquire_owned().await else { return };
        let (stream, remote_address) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                // The error may persist, for example if the process has no file descriptors left.
                tracing::warn!(%error, "cannot accept a peer connection");
                tokio::time::sleep(Duration::from_millis(100)).await;
                continue;
            }
        };

        // The set keeps each finished task until it is joined.
        while connections.try_join_next().is_some() {}

        let local = Arc::clone(&local);
        let handlers = Arc::clone(&handlers);
        let rejections = Arc::clone(&rejections);
        connections.spawn(async move {
            if let Err(end) = serve(stream, local, handlers).await {
                log_connection_end(end, &remote_address, &rejections);
            }
            drop(permit);
        });
    }
}

/// Logs why the connection from the address `from` has ended. It is a warning only if the operator
/// may have to act.
fn log_connection_end(end: ConnectionEnd, from: &str, rejections: &Mutex<RejectionLog>) {
    match end {
        // One of the two nodes is still starting, which is expected.
        ConnectionEnd::Rejected(reason) if is_transient(&reason) => {
            tracing::debug!(from, why = reason, "peer connection rejected temporarily");
        }
        ConnectionEnd::Rejected(reason) => {
            // A rejected peer retries continually, so a repeated reason is not logged again.
            if !lock(rejections).is_new(from, &reason) {
                return;
            }
            if is_removal(&reason) {
                tracing::info!(from, why = reason, "rejected a connection from a removed member");
            } else {
                tracing::warn!(from, why = reason, "rejected a peer connection");
            }
        }
        ConnectionEnd::Broken(error) => match error.kind() {
            // The peer has closed the connection between two frames.
            io::ErrorKind::UnexpectedEof => {}
            CERTIFICATE_ENDED => tracing::warn!(%from, why = %error, "closed a peer connection"),
            _ => tracing::debug!(%from, %error, "peer connection ended"),
        },
    }
}

/// Accepts an inbound connection, and handles its requests until it ends.
async fn serve(
    stream: Stream,
    local: Arc<LocalNode>,
    handlers: Arc<Handlers>,
) -> Result<(), ConnectionEnd> {
    let certified_id = stream.certified;
    let mut stream = FramedStream::new(stream, HELLO_BYTES_MAX, HELLO_DEADLINE);
    let FramedStream { reader, writer } = &mut stream;

    // The reader's own timeout restarts with each byte, so it does not bound the whole hello.
    let (flags, hello) = match timeout(HELLO_DEADLINE, reader.next::<Hello>(KIND_HELLO)).await {
        Ok(Ok(frame)) => frame,
        // Only a sender of invalid data is told why. The other errors are connection failures.
        Ok(Err(error)) if error.kind() == io::ErrorKind::InvalidData => {
            let reason = format!("invalid peer handshake ({error})");
            return Err(reject_hello(writer, reason).await);
        }
        Ok(Err(error)) => return Err(error.into()),
        Err(elapsed) => return Err(io::Error::from(elapsed).into()),
    };

    // A restored node looks for its source cluster. It is no member, and sends no request.
    if flags & QUERIES_CLUSTER != 0 {
        return Ok(send_hello_reply(writer, &Ok(local.welcome())).await?);
    }

    // Check which member the peer is, and then whether its process may act as that member. `peer`
    // is `None` if the peer did not identify its process.
    if let Err(reason) = check_hello(&hello, certified_id, &local, &handlers) {
        return Err(reject_hello(writer, reason).await);
    }
    let peer = verify_peer(&hello, &local, &handlers, reader, writer).await?;

    let Hello { purpose, from: peer_id, .. } = hello;
    // On a reverse connection the roles are swapped: this node sends the requests. It can thus
    // forward to a leader that a firewall keeps it from dialing.
    if purpose == Purpose::Reverse {
        // The guard keeps the peer's process registered as that member until the connection ends.
        // The rest of `peer` is used only when a ping request arrives, and none does here.
        reverse::adopt(local, peer_id, stream, peer.map(|peer| peer.guard)).await;
        return Ok(());
    }
    session::run(local, handlers, purpose, peer_id, peer, stream).await
}

/// Returns the reason for rejecting a hello, if there is one. `certified_id` is the node id in the
/// peer's certificate.
fn check_hello(
    hello: &Hello,
    certified_id: Option<NodeId>,
    local: &LocalNode,
    handlers: &Handlers,
) -> Result<(), String> {
    // TLS accepts the certificate of any node of this cluster.
    if let Some(id) = certified_id
        && id != hello.from
    {
        return Err(format!(
            "the peer claims to be node {}, but its certificate was issued for node {id}",
            hello.from
        ));
    }

    local.check_hello(hello, handlers.member(hello.from).as_ref())
}

/// Responds to a valid hello, and applies the verification rule to the peer's process. Returns
/// `None` if the peer did not identify its process.
///
/// The rule accepts one process per member, and rejects copied or reverted data directories.
/// Members check this by exchanging reports on their disks.
async fn verify_peer(
    hello: &Hello,
    local: &LocalNode,
    handlers: &Handlers,
    reader: &mut FrameReader<impl AsyncRead + Unpin>,
    writer: &mut (impl AsyncWrite + Unpin),
) -> Result<Option<InboundPeer>, ConnectionEnd> {
    // A starting node has not loaded what it needs to check a member. It still accepts bootstrap
    // connections, which form the cluster before Raft runs. This is read first, because the welcome
    // of such a node may lack the state of its disk.
    let is_starting = handlers.raft.get().is_none() && hello.purpose != Purpose::Bootstrap;
    let welcome = local.welcome();

    // The reports follow the welcome, and carry the verdict.
    if handshake::has_reports(hello, &welcome) {
        send_hello_reply(writer, &Ok(welcome)).await?;
        let verdict = handshake::accept(local, hello.from, is_starting, reader, writer).await?;
        return verdict.map(Some).map_err(ConnectionEnd::Rejected);
    }

    // Without reports, the response to the hello is the only place for a rejection.
    if is_starting {
        return Err(reject_hello(writer, STARTING.to_owned()).await);
    }
    // A node that is not a member yet sends no `mark`.
    match handshake::accept_without_reports(local, hello.from, hello.mark).await {
        Ok(guard) => {
            send_hello_reply(writer, &Ok(welcome)).await?;
            Ok(guard.map(InboundPeer::without_report))
        }
        Err(reason) => Err(reject_hello(writer, reason).await),
    }
}

/// Sends the reason for rejecting a hello, and returns how the connection has ended.
async fn reject_hello(writer: &mut (impl AsyncWrite + Unpin), reason: String) -> ConnectionEnd {
    match send_hello_reply(writer, &Err(reason.clone())).await {
        Ok(()) => ConnectionEnd::Rejected(reason),
        Err(error) => ConnectionEnd::Broken(error),
    }
}

async fn send_hello_reply(
    writer: &mut (impl AsyncWrite + Unpin),
    reply: &HelloReply,
) -> io::Result<()> {
    frame::write_all(writer, &wire::frame(KIND_WELCOME, ACCEPTS_REVERSE, reply)).await
}
