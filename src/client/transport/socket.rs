//! Opens TCP and TLS connections to nodes. This is the only place that decides whether an access
//! token may be sent to an address.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsFd as _;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use oarlock_platform::platform;
use oarlock_text::text;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::client::TlsStream;

use crate::auth::identity::Identity;
use crate::cause::Reason;
use crate::error::ClientError;
use crate::net::dial::{ByteStream, DialOptions, connect_any};
use crate::net::dns;
use crate::net::endpoint::Endpoint;
use crate::net::tls::{self, tls_handshake};
use crate::transport::connection::{AttemptError, not_applied};

/// Time for which an attempt waits for the first DNS lookup of a name. The lookup then continues.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(15);
/// Time limit for connecting, and separately for a proxy's tunnel and for the TLS handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Idle time before the first TCP keepalive probe.
const PROBE_AFTER: Duration = Duration::from_secs(10);
/// Time between two probes.
const PROBE_EVERY: Duration = Duration::from_secs(5);
/// TCP user timeout: the connection fails if neither data nor probes are acknowledged for this
/// long. Linux then ignores the probe count, so one lost probe is harmless. Other systems count
/// probes.
const DEAD_PEER_MS: u32 = 20_000;

/// The client's byte stream to a node, either plain TCP or TLS, on which HTTP runs.
#[derive(Debug)]
pub enum Socket {
    /// Plaintext TCP.
    Plain(TcpStream),
    /// Over TLS.
    Secured(Box<TlsStream<TcpStream>>),
}

/// Builds the error for a token that would be sent in plaintext.
fn insecure_error(address: &str) -> AttemptError {
    AttemptError::Insecure(format!(
        "the access token was not sent, because the connection to the remote host {address} is not \
         encrypted"
    ))
}

/// Resolves `host:port`. A name may resolve to multiple nodes, so `address_offset` rotates the
/// address that is tried first.
async fn addresses_of(address: &str, address_offset: usize) -> Result<Vec<SocketAddr>, Reason> {
    let mut addresses = dns::resolve(address, LOOKUP_TIMEOUT).await?;
    let first_index = address_offset % addresses.len();
    addresses.rotate_left(first_index);
    Ok(addresses)
}

async fn dial(address: &str, address_offset: usize) -> Result<TcpStream, Reason> {
    let addresses = addresses_of(address, address_offset).await?;
    connect_step("connecting", connect_any(&addresses, TcpStream::connect)).await
}

/// Disables Nagle's algorithm and enables dead peer detection, as far as the system allows. Some
/// kernels, such as WSL 1, and some sandboxes reject an option. The connection works without it.
fn tune(stream: &TcpStream) {
    use rustix::net::sockopt;
    let _ = stream.set_nodelay(true);
    let _ = sockopt::set_socket_keepalive(stream, true);
    let _ = sockopt::set_tcp_keepidle(stream, PROBE_AFTER);
    let _ = sockopt::set_tcp_keepintvl(stream, PROBE_EVERY);
    let _ = platform().set_tcp_user_timeout(stream.as_fd(), DEAD_PEER_MS);
}

/// Whether the host is a literal non-loopback IP address. Does not resolve names.
fn is_remote_ip(address: &str) -> bool {
    text::host(address).parse::<IpAddr>().is_ok_and(|ip| !ip.to_canonical().is_loopback())
}

/// Whether the host is `localhost` or a loopback address. A proxy resolves other names itself, so
/// they may refer to any host.
fn is_loopback_host(address: &str) -> bool {
    let host = text::host(address);
    host.eq_ignore_ascii_case("localhost")
        || host.parse::<IpAddr>().is_ok_and(|ip| ip.to_canonical().is_loopback())
}

/// Runs one step of connecting under [`CONNECT_TIMEOUT`], and describes its failure.
async fn connect_step<T>(
    name: &str,
    step: impl Future<Output = io::Result<T>>,
) -> Result<T, Reason> {
    let Ok(result) = timeout(CONNECT_TIMEOUT, step).await else {
        return Err(format!("{name} timed out after {} s", CONNECT_TIMEOUT.as_secs()).into());
    };
    result.map_err(|error| Reason::of_io_error(&error))
}

impl Identity {
    /// Connects to an [endpoint](Endpoint), through the proxy if there is one. Fails with
    /// [`ClientError::Insecure`] if the access token would be sent to a remote host in plaintext.
    pub async fn connect(&self, address: &str) -> Result<Socket, ClientError> {
        let Some(endpoint) = Endpoint::unchecked(address) else {
            return Err(ClientError::Unreachable("the endpoint is empty".into()));
        };

        match self.open(&endpoint, DialOptions::default()).await {
            Ok(socket) => Ok(socket),
            Err(AttemptError::Insecure(reason)) => Err(ClientError::Insecure(reason)),
            Err(error) => {
                let reason = error.into_reason().reword(|why| format!("{address}: {why}"));
                Err(ClientError::Unreachable(reason))
            }
        }
    }

    /// The `host:port` to which a TCP connection for this endpoint is opened: that of the proxy if
    /// there is one.
    #[doc(hidden)]
    pub fn first_hop<'a>(&'a self, endpoint: &'a Endpoint) -> &'a str {
        match &self.proxy {
            Some(proxy) => &proxy.address,
            None => endpoint.address(),
        }
    }

    /// Connects to the node.
    pub(crate) async fn open_stream(
        &self,
        endpoint: &Endpoint,
        options: DialOptions,
    ) -> Result<Box<dyn ByteStream>, AttemptError> {
        let Some(connector) = &self.in_memory else {
            return Ok(Box::new(self.open(endpoint, options).await?));
        };
        let addresses = addresses_of(endpoint.address(), options.address_offset)
            .await
            .map_err(AttemptError::NotApplied)?;
        let connect = |address: SocketAddr| connector(address);
        connect_step("connecting", connect_any(&addresses, connect))
            .await
            .map_err(AttemptError::NotApplied)
    }

    /// Connects to the node with TCP, through the proxy and with TLS if they are configured.
    async fn open(
        &self,
        endpoint: &Endpoint,
        options: DialOptions,
    ) -> Result<Socket, AttemptError> {
        let address = endpoint.address();
        let first_hop = self.first_hop(endpoint);

        // Without TLS or the user's consent, the access token must not leave this host. With a
        // proxy, both the proxy and the node behind it must be local. A literal remote address is
        // rejected before connecting.
        let must_stay_local = self.would_leak() && !endpoint.is_https();
        if must_stay_local && self.proxy.is_some() && !is_loopback_host(address) {
            return Err(insecure_error(address));
        }
        if must_stay_local && is_remote_ip(first_hop) {
            return Err(insecure_error(first_hop));
        }

        let mut stream = dial(first_hop, options.address_offset)
            .await
            .map_err(|reason| self.first_hop_error(reason))?;
        tune(&stream);

        // A host name may resolve to any address, so check the actual peer.
        let peer = stream.peer_addr().map_err(not_applied)?.ip();
        if must_stay_local && !peer.to_canonical().is_loopback() {
            return Err(insecure_error(first_hop));
        }

        // Configured TLS settings apply to every endpoint. Without them, `https://` uses the
        // system's trust store.
        let tls_config = match &self.tls {
            Some(config) => config.clone(),
            None if endpoint.is_https() => {
                let roots = tls::system_roots().map_err(not_applied)?;
                tls::config(roots, None).map_err(not_applied)?
            }
            // A proxy forwards plaintext requests itself, so they need no tunnel.
            None => return Ok(Socket::Plain(stream)),
        };

        if let Some(proxy) = &self.proxy {
            connect_step("CONNECT", proxy.tunnel(&mut stream, address))
                .await
                .map_err(|reason| self.first_hop_error(reason))?;
        }
        let handshake = tls_handshake(&tls_config, address, stream);
        let tls_stream = if options.awaits_handshake {
            handshake.await.map_err(|error| Reason::of_io_error(&error))
        } else {
            connect_step("the TLS handshake", handshake).await
        };
        Ok(Socket::Secured(Box::new(tls_stream.map_err(AttemptError::NotApplied)?)))
    }

    /// Builds the error for a failure at the first hop. It names the proxy if there is one, because
    /// the caller reports the error under the node's address.
    fn first_hop_error(&self, reason: Reason) -> AttemptError {
        match &self.proxy {
            Some(proxy) => AttemptError::NotApplied(
                reason.reword(|why| format!("proxy {}: {why}", proxy.address)),
            ),
            None => AttemptError::NotApplied(reason),
        }
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(stream).poll_read(context, buffer),
            Self::Secured(stream) => Pin::new(stream.as_mut()).poll_read(context, buffer),
        }
    }
}

impl AsyncWrite for Socket {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(stream).poll_write(context, bytes),
            Self::Secured(stream) => Pin::new(stream.as_mut()).poll_write(context, bytes),
        }
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(stream).poll_flush(context),
            Self::Secured(stream) => Pin::new(stream.as_mut()).poll_flush(context),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(stream).poll_shutdown(context),
            Self::Secured(stream) => Pin::new(stream.as_mut()).poll_shutdown(context),
        }
    }
}

#[cfg(test)]
mod tests {
    use rustix::io::Errno;

    use super::*;

    #[tokio::test]
    async fn exhausted_descriptors_are_not_reported_as_node_failure() {
        let failed = connect_step::<()>("connecting", async { Err(Errno::MFILE.into()) }).await;
        let error = ClientError::Unreachable(failed.expect_err("no descriptor is left"));
        assert!(error.is_out_of_descriptors() && !error.to_string().contains("node"), "{error}");
    }

    #[test]
    fn only_non_loopback_ip_is_remote() {
        for there in ["192.0.2.1:7400", "[2001:db8::1]:7400", "[::ffff:192.0.2.1]:7400"] {
            assert!(is_remote_ip(there), "{there}");
        }
        for here in ["127.0.0.9:7400", "[::1]:7400", "[::ffff:127.0.0.1]:7400", "localhost:7400"] {
            assert!(!is_remote_ip(here), "{here}");
        }
    }
}
