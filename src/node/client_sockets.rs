//! Binds the node's sockets, and decides when they start to accept connections.
//!
//! A node can restart before its load balancer has marked it down. If it then accepted connections
//! without being ready, its health check would fail once more, and the load balancer would close
//! those connections in the middle of their requests. A refused connection is harmless, because the
//! load balancer retries it at another node. A restarted node that serves clients with only one
//! address therefore binds its sockets at once, but listens only when it is ready.

use std::io::{self, ErrorKind};
use std::time::Duration;

use oarlock_protocols::net::listener::BACKLOG_MAX;
use tokio::net::{TcpListener, TcpSocket};
use tokio_util::sync::CancellationToken;

use crate::config::Config;
use crate::error::NodeError;
use crate::socket;

/// Time after which a node listens although it is not ready, so that operators can query it.
/// `cluster/haproxy.cfg` has marked it down after 3 s.
const LISTEN_DEADLINE: Duration = Duration::from_secs(4);

/// The listeners on which a node serves clients: the HTTP API, and optionally Redis.
pub(super) struct Listeners {
    pub(super) api: TcpListener,
    pub(super) redis: Option<TcpListener>,
}

/// The listeners that accept connections from the start, because no load balancer uses them.
pub(super) struct InternalListeners {
    pub(super) peer: TcpListener,
    /// The listener for administration and metrics, if one is configured.
    pub(super) admin: Option<TcpListener>,
}

/// The sockets of [`Listeners`] while they still refuse connections.
pub(super) struct ClientSockets {
    api: BoundSocket,
    redis: Option<BoundSocket>,
    /// Whether the node serves a protocol whose clients need a load balancer.
    pub(super) needs_load_balancer: bool,
}

impl ClientSockets {
    /// Binds all sockets of the node.
    pub(super) async fn bind(config: &Config) -> Result<(Self, InternalListeners), NodeError> {
        let sockets = Self {
            api: BoundSocket::new(&config.api_address, "api_address").await?,
            redis: BoundSocket::if_set(&config.redis_address, "redis_address").await?,
            needs_load_balancer: !config.redis_address.is_empty() || !config.surfaces.is_empty(),
        };
        let admin_socket = BoundSocket::if_set(&config.admin_address, "admin_address").await?;
        let admin = admin_socket.map(BoundSocket::listen).transpose()?;
        let peer = BoundSocket::new(&config.peer_address, "peer_address").await?.listen()?;
        Ok((sockets, InternalListeners { peer, admin }))
    }

    /// Starts to accept connections. Linux detects only now that two sockets of the node overlap.
    pub(super) fn listen(self) -> Result<Listeners, NodeError> {
        Ok(Listeners {
            redis: self.redis.map(BoundSocket::listen).transpose()?,
            api: self.api.listen()?,
        })
    }

    /// Listens when `ready` is cancelled, or after [`LISTEN_DEADLINE`]. A failure cancels `stop`.
    pub(super) async fn listen_when(
        self,
        ready: CancellationToken,
        stop: CancellationToken,
    ) -> Result<Listeners, NodeError> {
        let seconds = LISTEN_DEADLINE.as_secs();
        tracing::info!("refusing client connections until ready, for at most {seconds} s");
        let _ = tokio::time::timeout(LISTEN_DEADLINE, ready.cancelled()).await;
        self.listen().inspect_err(|_| stop.cancel())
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
mod tests {
    use std::pin::pin;

    use futures_util::FutureExt as _;
    use tokio::time::Instant;

    use super::*;

    async fn bind() -> (ClientSockets, InternalListeners) {
        let config = Config {
            api_address: "127.0.0.1:0".to_owned(),
            peer_address: "127.0.0.1:0".to_owned(),
            admin_address: "127.0.0.1:0".to_owned(),
            ..Config::default()
        };
        ClientSockets::bind(&config).await.expect("free ports")
    }

    #[tokio::test(start_paused = true)]
    async fn sockets_refuse_connections_until_node_is_ready() {
        let (sockets, internal) = bind().await;
        let admin = internal.admin.expect("a listener");
        std::net::TcpStream::connect(admin.local_addr().expect("an address")).expect("no wait");
        let address = sockets.api.socket.local_addr().expect("an address");
        let ready = CancellationToken::new();
        let mut listening = pin!(sockets.listen_when(ready.clone(), CancellationToken::new()));
        assert!(listening.as_mut().now_or_never().is_none());
        let error = std::net::TcpStream::connect(address).expect_err("nobody listens");
        assert_eq!(error.kind(), ErrorKind::ConnectionRefused);
        ready.cancel();
        let _listeners = listening.now_or_never().expect("no further wait").expect("listeners");
        std::net::TcpStream::connect(address).expect("a connection");
    }

    #[tokio::test(start_paused = true)]
    async fn sockets_of_unready_node_listen_after_bounded_wait() {
        let (sockets, _) = bind().await;
        let started = Instant::now();
        let never = CancellationToken::new();
        sockets.listen_when(never.clone(), never).await.expect("listeners");
        assert_eq!(started.elapsed().as_secs(), 4);
    }

    #[tokio::test(start_paused = true)]
    async fn failure_to_listen_stops_node() {
        let (sockets, _) = bind().await;
        let address = sockets.api.socket.local_addr().expect("an address");
        let _other = socket::listen(&address.to_string()).await.expect("a listener");
        let stop = CancellationToken::new();
        assert!(sockets.listen_when(CancellationToken::new(), stop.clone()).await.is_err());
        assert!(stop.is_cancelled());
    }
}
