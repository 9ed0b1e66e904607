//! Admits nodes on this machine only if they run as the user of this node, or as root.
//!
//! Without TLS, every process that reaches `peer_address` can speak as a node. On loopback these are the processes of
//! all users of the machine, and of all containers of a pod. Tokens are to keep them out.

use std::io;
use std::net::SocketAddr;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use oarlock_observe::socket_owner;
use oarlock_raft::transport::stream::{Acceptor, Stream};
use tokio::net::TcpListener;

/// A listener for peers on loopback.
pub(super) struct OwnNodes {
    listener: TcpListener,
    /// Whether the connection between these addresses comes from a process of the same user.
    is_own: fn(SocketAddr, SocketAddr) -> bool,
    has_warned: bool,
}

impl OwnNodes {
    pub(super) fn new(listener: TcpListener) -> Self {
        Self { listener, is_own: socket_owner::is_own, has_warned: false }
    }
}

impl Acceptor for OwnNodes {
    fn accept(&mut self) -> BoxFuture<'_, io::Result<(Stream, String)>> {
        async move {
            let at = self.listener.local_addr()?;
            loop {
                let (stream, from) = Acceptor::accept(&mut self.listener).await?;
                let is_own = self.is_own;
let address = from.parse().map_err(io::Error::other)?;
                // It reads a table of the kernel.
                let looked = tokio::task::spawn_blocking(move || is_own(address, at)).await;
                if looked.map_err(io::Error::other)? {
                    return Ok((stream, from));
                }
                // Nodes try again all the time.
                if !std::mem::replace(&mut self.has_warned, true) {
                    tracing::warn!(
                        from,
                        "a process of another user wants to speak as a node, and is refused: run all nodes \
                         of this machine as one user, set peer_tls_cert, or set insecure_peers = true"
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
    async fn a_process_of_another_user_is_no_node() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let at = listener.local_addr().expect("an address");
        let mut listener = OwnNodes::new(listener);
        let own = TcpStream::connect(at).await.expect("connected");
        let (_, from) = listener.accept().await.expect("it is this process");
        assert_eq!(from, own.local_addr().expect("an address").to_string());

        listener.is_own = |_, _| false;
        let mut strange = TcpStream::connect(at).await.expect("connected");
        let mut byte = [0];
        tokio::select! {
            _ = listener.accept() => panic!("admitted"),
            end = strange.read(&mut byte) => assert_eq!(end.expect("closed"), 0),
        }
    }
}
