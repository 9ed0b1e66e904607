//! The byte stream abstraction of the transport, and its TCP implementation. TLS and the simulated
//! network implement the same traits.

use std::io;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use oarlock_client::dial;
use oarlock_service::rpc::messages::NodeId;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};

/// The read and write halves of a connection between two nodes, whether it uses TCP, TLS or the
/// simulated network.
pub struct Stream {
    pub reader: Box<dyn AsyncRead + Send + Unpin>,
    pub writer: Box<dyn AsyncWrite + Send + Unpin>,
    /// The node id in the peer's certificate, if TLS is used.
    pub certified: Option<NodeId>,
}

/// Opens connections to peers. The caller enforces the timeout by dropping the future.
pub trait Connector: Send + Sync + 'static {
    /// Connects to node `to` at a `host:port`. The error kind `InvalidData` means that the endpoint
    /// could not be verified as that node.
    fn connect(&self, to: NodeId, address: String) -> BoxFuture<'static, io::Result<Stream>>;
}

/// The listening side of the Raft transport, which accepts connections from other nodes. TCP, TLS
/// and the simulated network implement it.
pub trait Acceptor: Send + 'static {
    /// Returns the next connection and its remote address, for logging.
    fn accept(&mut self) -> BoxFuture<'_, io::Result<(Stream, String)>>;
}

/// The connector with which a node dials its Raft peers over plaintext TCP.
pub struct Tcp;

fn split_tcp(stream: TcpStream) -> io::Result<Stream> {
    // The frame writer already coalesces writes, so Nagle's algorithm would only add latency.
    stream.set_nodelay(true)?;
    let (reader, writer) = stream.into_split();
    Ok(Stream { reader: Box::new(reader), writer: Box::new(writer), certified: None })
}

impl Connector for Tcp {
    fn connect(&self, _to: NodeId, address: String) -> BoxFuture<'static, io::Result<Stream>> {
        async move { split_tcp(dial(&address).await?) }.boxed()
    }
}

impl Acceptor for TcpListener {
    fn accept(&mut self) -> BoxFuture<'_, io::Result<(Stream, String)>> {
        async move {
            let (stream, remote_address) = TcpListener::accept(self).await?;
            Ok((split_tcp(stream)?, remote_address.to_string()))
        }
        .boxed()
    }
}
