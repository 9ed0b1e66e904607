//! Mutual TLS for peer connections.
//!
//! Both sides present a certificate from the configured CA that names one node of one cluster. A
//! peer without such a certificate is rejected before any of its messages is read.
//!
//! - The dialer requires the certificate of the node that it wants to reach.
//! - The listener accepts any node of this cluster, and `server` compares the id with the hello.
//!
//! A connection is closed when the peer's certificate expires or is revoked. A node that has a new
//! certificate by then reconnects.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use oarlock_client::dial;
use oarlock_service::rpc::messages::NodeId;
use oarlock_storage::codec::invalid;
use oarlock_tls::cert_store::{CertStore, Changes};
use oarlock_tls::crl::CertInvalid;
use oarlock_tls::explain::explain;
use oarlock_tls::name;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};

use crate::transport::rejection_log::RejectionLog;
use crate::transport::stream::{Acceptor, Connector, Stream};

/// Timeout of a TLS handshake. It takes a few round trips, and the dialer has timed out by then.
const HANDSHAKE_DEADLINE: Duration = Duration::from_secs(2);
/// Maximum number of concurrent handshakes; further connections wait in the backlog. The limit is
/// high, because each idle unauthenticated connection occupies a slot.
const HANDSHAKES_MAX: usize = 1_024;

/// The mutual TLS configuration for inbound and outbound connections between the nodes of a
/// cluster.
#[derive(Clone)]
pub struct PeerTls {
    pub cert_store: Arc<CertStore>,
    /// The cluster name that certificates must contain, as in `node-2.<name>.oarlock`.
    pub cluster_name: Arc<str>,
}

/// Splits a connection into halves. The reader fails when the peer's certificate becomes invalid.
fn split_tls(
    stream: TlsStream<TcpStream>,
    changes: Changes,
    certified_id: NodeId,
) -> io::Result<Stream> {
    let (_, session) = stream.get_ref();
    let chain = session.peer_certificates();
    let Some(invalidation) = chain.and_then(|chain| changes.over(chain.to_vec())) else {
        return Err(invalid("cannot read the validity period of the peer's certificate"));
    };

    let (reader, writer) = tokio::io::split(stream);
    let reader = ExpiringReader { reader, invalidation, invalid_reason: None };
    Ok(Stream { reader: Box::new(reader), writer: Box::new(writer), certified: Some(certified_id) })
}

/// A reader that fails when the peer's certificate expires or is revoked, even if no data arrives.
struct ExpiringReader<R> {
    reader: R,
    /// Completes when the certificate becomes invalid.
    invalidation: BoxFuture<'static, CertInvalid>,
    /// The output of `invalidation`, which must not be polled again once it has completed.
    invalid_reason: Option<CertInvalid>,
}

/// The error kind of a connection whose peer certificate expired or was revoked.
pub(super) const CERTIFICATE_ENDED: io::ErrorKind = io::ErrorKind::PermissionDenied;

impl<R: AsyncRead + Unpin> AsyncRead for ExpiringReader<R> {
    /// Reads from a peer's TLS connection, and fails once the peer's certificate has expired or was
    /// revoked.
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        // This poll also makes an invalidation wake a task that waits for data. The reason is
        // stored, because a completed future must not be polled again.
        if self.invalid_reason.is_none()
            && let Poll::Ready(reason) = self.invalidation.as_mut().poll(context)
        {
            self.invalid_reason = Some(reason);
        }
        if let Some(reason) = self.invalid_reason {
            let message = match reason {
                CertInvalid::Expired => "the peer's certificate expired during the connection",
                CertInvalid::Revoked => "the peer's certificate was revoked",
            };
            return Poll::Ready(Err(io::Error::new(CERTIFICATE_ENDED, message)));
        }

        // In TLS 1.3, the peer's rejection of our certificate arrives after our handshake has
        // completed, so read errors need an explanation for the operator too.
        Pin::new(&mut self.reader).poll_read(context, buffer).map_err(explained)
    }
}

/// Replaces a TLS error with a message that includes the operator's next step.
fn explained(error: io::Error) -> io::Error {
    match error.kind() {
        io::ErrorKind::InvalidData => invalid(explain(&error)),
        _ => error,
    }
}

impl Connector for PeerTls {
    fn connect(&self, to: NodeId, address: String) -> BoxFuture<'static, io::Result<Stream>> {
        let Self { cert_store, cluster_name } = self.clone();
        async move {
            let stream = dial(&address).await?;
            stream.set_nodelay(true)?;

            // The certificate must name the node, and not the host in its address.
            let name = name::of_node(to, &cluster_name);
            let server_name = ServerName::try_from(name).map_err(io::Error::other)?;

            // Subscribe first, so that a revocation during the handshake is not missed.
            let changes = cert_store.changes();
            let config = cert_store.client().ok_or(io::ErrorKind::NotFound)?;
            let handshake = TlsConnector::from(config).connect(server_name, stream).await;
            let stream = handshake.map_err(explained)?;
            split_tls(stream.into(), changes, to)
        }
        .boxed()
    }
}

/// A TLS listener for peers. Handshakes run concurrently, so a slow one does not delay the others.
pub struct PeerTlsListener {
    listener: TcpListener,
    tls: PeerTls,
    handshakes: JoinSet<(String, io::Result<Stream>)>,
    rejections: RejectionLog,
}

impl PeerTlsListener {
    /// Wraps a bound TCP listener.
    pub fn new(listener: TcpListener, tls: PeerTls) -> Self {
        Self { listener, tls, handshakes: JoinSet::new(), rejections: RejectionLog::default() }
    }

    /// Accepts connections until one of them has completed its TLS handshake.
    async fn next(&mut self) -> io::Result<(Stream, String)> {
        // Handshakes run in their own tasks, so that a slow one does not delay the others. At the
        // limit, new connections wait in the listener's backlog.
        loop {
            tokio::select! {
                Some(handshake) = self.handshakes.join_next(), if !self.handshakes.is_empty() => {
                    match handshake {
                        Ok((address, Ok(stream))) => return Ok((stream, address)),
                        Ok((address, Err(error))) => self.log_failure(&address, &error),
                        Err(error) => tracing::error!(%error, "a TLS handshake panicked"),
                    }
                }
                accepted = self.listener.accept(), if self.handshakes.len() < HANDSHAKES_MAX => {
                    let (stream, address) = accepted?;
                    let tls = self.tls.clone();
                    self.handshakes.spawn(async move {
                        let result = timeout(HANDSHAKE_DEADLINE, accept_tls(stream, &tls)).await;
                        (address.to_string(), result.unwrap_or_else(|elapsed| Err(elapsed.into())))
                    });
                }
            }
        }
    }

    /// Logs a failed handshake with the peer at the address `from`.
    fn log_failure(&mut self, from: &str, error: &io::Error) {
        // A port health check or a stopping node also aborts the handshake, so this is no warning.
        if error.kind() != io::ErrorKind::InvalidData {
            tracing::debug!(from, %error, "TLS handshake with a peer was interrupted");
            return;
        }

        let reason = explain(error);
        if self.rejections.is_new(from, &reason) {
            tracing::warn!(from, why = reason, "rejected a peer in the TLS handshake");
        }
    }
}

async fn accept_tls(stream: TcpStream, tls: &PeerTls) -> io::Result<Stream> {
    stream.set_nodelay(true)?;

    // Subscribe first, so that a revocation during the handshake is not missed.
    let changes = tls.cert_store.changes();
    let stream = TlsAcceptor::from(tls.cert_store.server()).accept(stream).await?;

    // The same CA may also sign the certificates of clients and of other clusters.
    let (_, session) = stream.get_ref();
    let leaf = session.peer_certificates().and_then(<[_]>::first);
    let Some(node_id) = leaf.and_then(|leaf| name::node_in(leaf, &tls.cluster_name)) else {
        return Err(invalid(format!(
            "the certificate was not issued for a node of this cluster (node-<id>.{}.oarlock); it \
             may belong to a client or another cluster. Issue a node certificate with `oarlock pki \
             node`",
            tls.cluster_name
        )));
    };
    split_tls(stream.into(), changes, node_id)
}

impl Acceptor for PeerTlsListener {
    fn accept(&mut self) -> BoxFuture<'_, io::Result<(Stream, String)>> {
        self.next().boxed()
    }
}
