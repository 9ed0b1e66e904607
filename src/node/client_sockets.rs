//! Binds the node's sockets. Those for clients refuse connections until the node tells them to
//! listen.

use std::io::{self, ErrorKind};
use std::sync::Arc;

use oarlock_protocols::net::tcp::{self, BACKLOG_MAX};
use oarlock_tls::cert_store::CertStore;
use tokio::net::{TcpListener, TcpSocket};

use crate::config::Config;
use crate::error::NodeError;
use crate::host::ClientListeners;
use crate::socket;

/// All sockets of a node. Those for peers and administration accept connections from the start,
/// because no load balancer uses them.
pub(super) struct NodeSockets {
    pub(super) peer: TcpListener,
    pub(super) admin: Option<TcpListener>,
    pub(super) clients: ClientSockets,
}

impl NodeSockets {
    pub(super) async fn bind(config: &Config) -> Result<Self, NodeError> {
        let clients = ClientSockets {
            api: BoundSocket::new(&config.api_address, "api_address").await?,
            redis: BoundSocket::if_set(&config.redis_address, "redis_address").await?,
        };
        let admin_socket = BoundSocket::if_set(&config.admin_address, "admin_address").await?;
        let admin = admin_socket.map(BoundSocket::listen).transpose()?;
        let peer = BoundSocket::new(&config.peer_address, "peer_address").await?.listen()?;
        Ok(Self { peer, admin, clients })
    }
}

/// The sockets of [`ClientListeners`] while they still refuse connections.
pub(super) struct ClientSockets {
    api: BoundSocket,
    redis: Option<BoundSocket>,
}

impl ClientSockets {
    /// Starts to accept connections. Linux detects only now that two sockets of the node overlap.
    pub(super) fn listen(self, tls: Option<&Arc<CertStore>>) -> Result<ClientListeners, NodeError> {
        let listen = |socket: BoundSocket| -> Result<_, NodeError> {
            Ok(tcp::acceptor(socket.listen()?, tls.cloned()))
        };
        Ok(ClientListeners { redis: self.redis.map(listen).transpose()?, api: listen(self.api)? })
    }
}

/// A socket that has its address but does not listen yet, with the setting that it belongs to.
struct BoundSocket {
    socket: TcpSocket,
    address: String,
    setting: &'static str,
}

impl BoundSocket {
    async fn new(address: &str, setting: &'static str) -> Result<Self, NodeError> {
        let bound = socket::bind(address).await;
        let socket = bound.map_err(|error| cannot_listen(address, setting, &error))?;
        Ok(Self { socket, address: address.to_owned(), setting })
    }

    async fn if_set(address: &str, setting: &'static str) -> Result<Option<Self>, NodeError> {
        if address.is_empty() { Ok(None) } else { Self::new(address, setting).await.map(Some) }
    }

    fn listen(self) -> Result<TcpListener, NodeError> {
        let Self { socket, address, setting } = self;
        socket.listen(BACKLOG_MAX).map_err(|error| cannot_listen(&address, setting, &error))
    }
}

fn cannot_listen(address: &str, setting: &str, error: &io::Error) -> NodeError {
    let advice = match error.kind() {
        ErrorKind::AddrInUse => "stop the process that uses it, or choose another address",
        ErrorKind::AddrNotAvailable => {
            "no interface of this host has that address; check that this configuration is meant \
             for this host"
        }
        ErrorKind::PermissionDenied => "choose a port above 1023",
        _ => "specify an address of this host",
    };
    NodeError::Failed(format!("cannot listen on {address} ({setting}): {error}; {advice}"))
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub(crate) async fn bind_to_free_ports() -> NodeSockets {
        let config = Config {
            api_address: "127.0.0.1:0".to_owned(),
            peer_address: "127.0.0.1:0".to_owned(),
            admin_address: "127.0.0.1:0".to_owned(),
            ..Config::default()
        };
        NodeSockets::bind(&config).await.expect("the ports are free")
    }

    #[tokio::test]
    async fn client_sockets_refuse_connections_until_they_listen() {
        let NodeSockets { admin, clients, .. } = bind_to_free_ports().await;
        let admin = admin.expect("the admin listener exists");
        std::net::TcpStream::connect(admin.local_addr().expect("the socket is bound"))
            .expect("the connection opens");
        let address = clients.api.socket.local_addr().expect("the socket is bound");
        let error = std::net::TcpStream::connect(address).expect_err("nobody listens");
        assert_eq!(error.kind(), ErrorKind::ConnectionRefused);

        let _listeners = clients.listen(None).expect("the sockets listen");
        std::net::TcpStream::connect(address).expect("the connection opens");
    }

    #[tokio::test]
    async fn client_sockets_fail_to_listen_if_address_was_taken_meanwhile() {
        let clients = bind_to_free_ports().await.clients;
        let address = clients.api.socket.local_addr().expect("the socket is bound");
        let _other = socket::listen(&address.to_string()).await.expect("the sockets listen");
        assert!(clients.listen(None).is_err());
    }
}
