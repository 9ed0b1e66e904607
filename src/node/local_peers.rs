//! Accepts peers on loopback only if they run as the same user as this node, or as root.
//!
//! Without TLS, any process that can reach `peer_address` can act as a node and bypass access
//! tokens. On loopback that includes all users of the host, and all containers of a pod.

use std::io;
use std::net::SocketAddr;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use oarlock_platform::is_own_socket;
use oarlock_raft::transport::stream::{Acceptor, Stream};
use tokio::net::TcpListener;

/// A loopback peer listener that closes connections from processes of other users.
pub(super) struct SameUserListener {
    listener: TcpListener,
    /// Returns whether the connection between these addresses belongs to this user or root.
    is_own: fn(SocketAddr, SocketAddr) -> bool,
    has_warned: bool,
}

impl SameUserListener {
    pub(super) fn new(listener: TcpListener) -> Self {
        Self { listener, is_own: is_own_socket, has_warned: false }
    }
}

impl Acceptor for SameUserListener {
    /// Returns the next peer connection from a trusted local user, with its remote address. Other
    /// connections are dropped: without TLS, any user of this host could otherwise act as a node.
    fn accept(&mut self) -> BoxFuture<'_, io::Result<(Stream, String)>> {
        async move {
            let local_address = self.listener.local_addr()?;
            loop {
                let (stream, from) = Acceptor::accept(&mut self.listener).await?;
                let remote_address = from.parse().map_err(io::Error::other)?;

                // `is_own` reads the kernel's socket table, which blocks.
                let is_own = self.is_own;
                let check =
                    tokio::task::spawn_blocking(move || is_own(remote_address, local_address));
                let is_trusted = check.await.map_err(io::Error::other)?;
                if is_trusted {
                    return Ok((stream, from));
                }

                // Peers retry continually, so warn only once.
                if !self.has_warned {
                    self.has_warned = true;
                    tracing::warn!(
                        from,
                        "rejected a peer connection from a process of another user; run all nodes \
                         on this host as the same user, set peer_tls_cert, or set insecure_peers = \
                         true"
                    );
                }
            }
        }
        .boxed()
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt as _;
    use tokio::net::TcpStream;

    use super::*;

    #[tokio::test]
    async fn peer_process_of_another_user_is_rejected() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port is free");
        let at = listener.local_addr().expect("the socket is bound");
        let mut listener = SameUserListener::new(listener);
        let own = TcpStream::connect(at).await.expect("the connection opens");
        let (_, from) = listener.accept().await.expect("a client connects");
        assert_eq!(from, own.local_addr().expect("the socket is bound").to_string());

        listener.is_own = |_, _| false;
        let mut strange = TcpStream::connect(at).await.expect("the connection opens");
        let mut byte = [0];
        tokio::select! {
            _ = listener.accept() => panic!("the connection was accepted"),
            end = strange.read(&mut byte) => assert_eq!(end.expect("the connection closes"), 0),
        }
    }
}
