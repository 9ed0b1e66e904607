//! Connections between peers over mutual TLS. Both ends show a certificate of the configured
//! authority that names one node of one cluster. A peer without one is refused before any of its
//! messages is read.
//!
//! ```text
//!  connect: the certificate must be that of the wanted node
//!  accept:  it must name a node of this cluster; `inbound` compares it with the hello
//! ```
//! A connection ends when the certificate of its other end does. A node with a new certificate then
//! connects again.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use oarlock_service::call::NodeId;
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

use crate::transport::dial::dial;
use crate::transport::refusals::Refusals;
use crate::transport::stream::{Acceptor, Connector, Stream};

/// Longest handshake. It takes a few round trips, and the connecting node gives up by then.
const HANDSHAKE_DEADLINE: Duration = Duration::from_secs(2);
/// Maximum number of handshakes at once; further connections wait in the backlog. There is room for
/// many, because each stranger that sends nothing takes one.
const HANDSHAKES_MAX: usize = 1_024;

/// Settings for both directions.
#[derive(Clone)]
pub struct Secured {
    pub material: Arc<CertStore>,
    /// Part of the names in the certificates.
    pub cluster_name: Arc<str>,
}

/// Splits a connection, and ends it with the certificate of the other end.
fn halves(stream: TlsStream<TcpStream>, changes: Changes, certified: NodeId) -> io::Result<Stream> {
    let chain = stream.get_ref().1.peer_certificates().map(<[_]>::to_vec);
    let over = chain
        .and_then(|chain| changes.over(chain))
        .ok_or_else(|| invalid("its certificate does not say how long it is good"))?;
    let (reader, writer) = tokio::io::split(stream);
    let reader = Bounded { reader, over, ended: None };
    Ok(Stream { reader: Box::new(reader), writer: Box::new(writer), certified: Some(certified) })
}

/// A reader that fails once `over` is done, also while no data arrives. The connection ends with
/// it.
struct Bounded<R> {
    reader: R,
    over: BoxFuture<'static, CertInvalid>,
    ended: Option<CertInvalid>,
}

/// The error of a connection whose certificate ran out or was revoked.
pub(super) const CERTIFICATE_ENDED: io::ErrorKind = io::ErrorKind::PermissionDenied;

impl<R: AsyncRead + Unpin> AsyncRead for Bounded<R> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.ended.is_none()
            && let Poll::Ready(over) = self.over.as_mut().poll(context)
        {
            self.ended = Some(over);
        }
        if let Some(over) = self.ended {
            let why = match over {
                CertInvalid::Expired => {
                    "the certificate of the other end ran out while it was connected"
                }
                CertInvalid::Revoked => "the certificate of the other end was revoked",
            };
            return Poll::Ready(Err(io::Error::new(CERTIFICATE_ENDED, why)));
        }
        // In TLS 1.3 the other end refuses a certificate after this end has finished its handshake.
        Pin::new(&mut self.reader).poll_read(context, buffer).map_err(explained)
    }
}

/// An error of TLS as a sentence with what to do.
fn explained(error: io::Error) -> io::Error {
    match error.kind() {
        io::ErrorKind::InvalidData => invalid(explain(&error)),
        _ => error,
    }
}

impl Connector for Secured {
    fn connect(&self, to: NodeId, address: String) -> BoxFuture<'static, io::Result<Stream>> {
        let Self { material, cluster_name } = self.clone();
        async move {
            let stream = dial(&address).await?;
            stream.set_nodelay(true)?;
            let name = name::of_node(to, &cluster_name);
            let server = ServerName::try_from(name).map_err(io::Error::other)?;
            let changes = material.changes();
            let client = material.client().ok_or(io::ErrorKind::NotFound)?;
            let shaken = TlsConnector::from(client).connect(server, stream).await;
            let stream = shaken.map_err(explained)?;
            halves(stream.into(), changes, to)
        }
        .boxed()
    }
}

/// A peer listener over TLS. Handshakes run side by side, so that a slow one does not delay the
/// others.
pub struct SecuredListener {
    listener: TcpListener,
    secured: Secured,
    shaking: JoinSet<(String, io::Result<Stream>)>,
    refused: Refusals,
}

impl SecuredListener {
    /// Accepts the connections of that listener.
    pub fn new(listener: TcpListener, secured: Secured) -> Self {
        Self { listener, secured, shaking: JoinSet::new(), refused: Refusals::default() }
    }

    async fn next(&mut self) -> io::Result<(Stream, String)> {
        loop {
            tokio::select! {
                Some(shaken) = self.shaking.join_next(), if !self.shaking.is_empty() => {
                    match shaken {
                        Ok((from, Ok(stream))) => return Ok((stream, from)),
                        Ok((from, Err(error))) => self.note(&from, &error),
                        Err(error) => tracing::error!(%error, "a TLS handshake panicked"),
                    }
                }
                accepted = self.listener.accept(), if self.shaking.len() < HANDSHAKES_MAX => {
                    let (stream, from) = accepted?;
                    let secured = self.secured.clone();
                    self.shaking.spawn(async move {
                        let shaken = timeout(HANDSHAKE_DEADLINE, shake(stream, &secured)).await;
                        (from.to_string(), shaken.unwrap_or_else(|late| Err(late.into())))
                    });
                }
            }
        }
    }

    fn note(&mut self, from: &str, error: &io::Error) {
        // A check that a port is open ends like this, and so does a node that stops.
        if error.kind() != io::ErrorKind::InvalidData {
            return tracing::debug!(from, %error, "a TLS handshake with a peer broke off");
        }
        let why = explain(error);
        if self.refused.is_news(from, &why) {
            tracing::warn!(from, why, "a peer was refused at the TLS handshake");
        }
    }
}

async fn shake(stream: TcpStream, secured: &Secured) -> io::Result<Stream> {
    stream.set_nodelay(true)?;
    let changes = secured.material.changes();
    let stream = TlsAcceptor::from(secured.material.server()).accept(stream).await?;
    let certificate = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
    let named = certificate.and_then(|it| name::node_in(it, &secured.cluster_name));
    let node = named.ok_or_else(|| {
        invalid(format!(
            "its certificate names no node of this cluster (node-<id>.{}.oarlock): is it of another \
             cluster, or of a client? `oarlock pki node` makes the right one",
            secured.cluster_name
        ))
    })?;
    halves(stream.into(), changes, node)
}

impl Acceptor for SecuredListener {
    fn accept(&mut self) -> BoxFuture<'_, io::Result<(Stream, String)>> {
        self.next().boxed()
    }
}
