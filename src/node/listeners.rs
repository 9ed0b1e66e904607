//! The listeners of a node and their TLS. Certificates are read here, at the start.

use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::OptionFuture;
use oarlock_observe::metrics::Metrics;
use oarlock_protocols::http;
use oarlock_protocols::net::csrf::TrustedHosts;
use oarlock_protocols::net::listener::{self, Limits};
use oarlock_protocols::redis::Redis;
use oarlock_raft::clock;
use oarlock_raft::replicator::RaftReplicator;
use oarlock_raft::transport::inbound::{self, Handlers};
use oarlock_raft::transport::local::Local;
use oarlock_raft::transport::stream::{Connector, Tcp};
use oarlock_raft::transport::tls::{Secured, SecuredListener};
use oarlock_service::Service;
use oarlock_service::call::NodeId;
use oarlock_service::called::node_state::NodeState;
use oarlock_service::replicator::Replicator as _;
use oarlock_service::traces::Traces;
use oarlock_tls::cert_store::{CertStore, ClientAuth, TlsPaths};
use oarlock_tls::name;
use oarlock_tls::pem::TlsFileError;
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::certificates::{API, PEERS, Watched, refresh};
use crate::config::{Config, Protocol};
use crate::disk::HAND_OVER_DEADLINE;
use crate::error::NodeError;
use crate::neighbours::OwnNodes;
use crate::surfaces;

/// Longest time for answering open calls at a stop.
const DRAIN_DEADLINE: Duration = Duration::from_secs(3);

/// Connections to the administration listener. Clients cannot use them up.
const ADMIN_CONNECTIONS_MAX: usize = 256;

/// The files of the certificate for clients, if one is configured.
pub fn api_files(config: &Config) -> Option<TlsPaths> {
    TlsPaths::of(&config.tls_cert, &config.tls_key, &config.tls_client_ca, &config.tls_revoked)
}

/// The files of the certificate for peers, if one is configured.
pub fn peer_files(config: &Config) -> Option<TlsPaths> {
    let certificate = &config.peer_tls_cert;
    let key = &config.peer_tls_key;
    TlsPaths::of(certificate, key, &config.peer_tls_ca, &config.peer_tls_revoked)
}

/// The certificates of the listeners, if they are configured.
pub(super) struct Secure {
    pub(super) api: Option<Arc<CertStore>>,
    peers: Option<Secured>,
    /// Whether only processes of the same user may be nodes.
    admits_own_nodes: bool,
}

impl Secure {
    /// Reads the configured certificates, and warns of listeners that are not protected.
    pub(super) fn read(config: &Config) -> Result<Self, NodeError> {
        let unusable =
            |error: TlsFileError| NodeError::Failed(format!("use the certificates: {error}"));
        // Clients that speak both get HTTP/1.1, which has the fast path.
        let protocols: &'static [&'static [u8]] = if config.surfaces.contains(&Protocol::Tracker) {
            &[b"http/1.1", b"h2"]
        } else {
            &[b"http/1.1"]
        };
        let api =
            api_files(config).map(|files| CertStore::read(files, ClientAuth::Optional, protocols));
        let peers = peer_files(config)
            .map(|files| CertStore::read(files, ClientAuth::Required, &[b"oarlock/1"]));
        let cluster_name = config.cluster_name.as_str().into();
        let peer_material = peers.transpose().map_err(unusable)?;
        let peers = peer_material.map(|material| Secured { material, cluster_name });
        let admits_own_nodes = config.auth_required
            && !config.insecure_peers
            && peers.is_none()
            && Config::is_loopback(&config.peer_address);
        let secure = Self { api: api.transpose().map_err(unusable)?, peers, admits_own_nodes };
        for (setting, address, encrypted) in [
            ("api_address", &config.api_address, secure.api.is_some()),
            ("admin_address", &config.admin_address, secure.api.is_some()),
            ("redis_address", &config.redis_address, secure.api.is_some()),
        ] {
            if !encrypted && !address.is_empty() && !Config::is_loopback(address) {
                tracing::warn!(
                    address,
                    "{setting} is open to other machines without TLS (insecure_bind): every \
                     machine on that network can read and change all traffic, including tokens"
                );
            }
        }
        if config.is_open_to_anybody() {
            tracing::warn!(
                address = config.api_address,
                "api_address is open to other machines and auth_required is not set: until a first \
                 token is made, every caller may take, force and release every lock, and change \
                 the members; set auth_required = true on all nodes, then `oarlock tokens init`"
            );
        }
        if secure.peers.is_none() && !Config::is_loopback(&config.peer_address) {
            tracing::warn!(
                address = config.peer_address,
                "peer_address is open to other machines without TLS (insecure_bind, insecure_peers): \
                 TOKENS PROTECT NOTHING from them, because the cluster accepts each of them as a node"
            );
        }
        Ok(secure)
    }

    /// Checks whether the certificate among peers is of this node, because they refuse it otherwise. A member
    /// goes on and uses the next certificate. A node that is none yet would only ask in vain.
    pub(super) fn check_name(&self, node_id: NodeId, is_member: bool) -> Result<(), NodeError> {
        let Some(Secured { material, cluster_name }) = &self.peers else { return Ok(()) };
        let chain = material.chain();
        let named = chain.first().and_then(|leaf| name::node_in(leaf, cluster_name));
        let Some(other) = named.filter(|id| *id != node_id) else { return Ok(()) };
        let why = format!(
            "this is node {node_id}, and {} is the certificate of node {other}: peers refuse it. Put one of \
             node {node_id} in its place (`oarlock pki node`)",
            material.path().display()
        );
        if is_member {
            tracing::warn!("{why}: it is used within seconds");
            return Ok(());
        }
        Err(NodeError::Failed(format!(
            "{why}. A machine that lost its disk joins with a token of `oarlock members add`, and needs the \
             certificate of the new id"
        )))
    }

    /// Opens connections to peers, with TLS if it is configured.
    pub(super) fn connector(&self) -> Arc<dyn Connector> {
        match &self.peers {
            Some(secured) => Arc::new(secured.clone()),
            None => Arc::new(Tcp),
        }
    }

    /// Accepts peers, and keeps the certificates of all listeners up to date.
    pub(super) fn listen_to_peers(
        &self,
        tasks: &mut JoinSet<()>,
        listener: TcpListener,
        local: &Arc<Local>,
        handlers: &Arc<Handlers>,
        metrics: &Arc<Metrics>,
    ) {
        let local = Arc::clone(local);
        let handlers = Arc::clone(handlers);
        if let Some(secured) = self.peers.clone() {
            let listener = SecuredListener::new(listener, secured);
            tasks.spawn(inbound::listen(listener, local, handlers));
        } else if self.admits_own_nodes {
            tasks.spawn(inbound::listen(OwnNodes::new(listener), local, handlers));
        } else {
            tasks.spawn(inbound::listen(listener, local, handlers));
        }
        let peers = self.peers.iter().map(|secured| Watched::new(PEERS, &secured.material));
        let api = self.api.iter().map(|material| Watched::new(API, material));
        let all: Vec<_> = api.chain(peers).collect();
        // Needed even without certificates: without a handler SIGHUP would end the node.
        tasks.spawn(refresh(all, Arc::clone(metrics)));
    }
}

/// The sockets for clients.
pub(super) struct Listeners {
    api: TcpListener,
    /// The listener for administration and metrics, if one is configured.
    admin: Option<TcpListener>,
    redis: Option<TcpListener>,
}

impl Listeners {
    /// Opens all sockets of the node. The other one is for peers.
    pub(super) async fn bind(config: &Config) -> Result<(Self, TcpListener), NodeError> {
        let listeners = Self {
            api: bind(&config.api_address, "api_address").await?,
            admin: bind_if_set(&config.admin_address, "admin_address").await?,
            redis: bind_if_set(&config.redis_address, "redis_address").await?,
        };
        Ok((listeners, bind(&config.peer_address, "peer_address").await?))
    }
}

async fn bind_if_set(address: &str, setting: &str) -> Result<Option<TcpListener>, NodeError> {
    if address.is_empty() { Ok(None) } else { bind(address, setting).await.map(Some) }
}

async fn bind(address: &str, setting: &str) -> Result<TcpListener, NodeError> {
    let mut bound = TcpListener::bind(address).await;
    // A system without IPv6 does not have the address that takes both.
    if let (Err(_), Some(port)) = (&bound, address.strip_prefix("[::]:")) {
        bound = TcpListener::bind(format!("0.0.0.0:{port}")).await.or(bound);
    }
    bound.map_err(|error| {
        let advice = match error.kind() {
            ErrorKind::AddrInUse => "stop whatever uses it or choose another address",
            ErrorKind::AddrNotAvailable => {
                "no interface of this machine has this address: is this the configuration of another node?"
            }
            ErrorKind::PermissionDenied => "choose a port above 1023",
            _ => "name an address of this machine",
        };
        NodeError::Failed(format!("listen on {address} ({setting}): {error}; {advice}"))
    })
}

/// The parts of a node that answer its clients.
pub(super) struct Backend<'a> {
    pub(super) service: &'a Arc<Service<RaftReplicator>>,
    pub(super) replicator: &'a Arc<RaftReplicator>,
    pub(super) metrics: &'a Arc<Metrics>,
    pub(super) traces: &'a Traces,
}

/// Serves clients until the node stops. Then hands over leadership while open calls are answered.
pub(super) async fn serve_clients(
    Listeners { api, admin, redis }: Listeners,
    tls: Option<Arc<CertStore>>,
    config: &Config,
    Backend { service, replicator, metrics, traces }: Backend<'_>,
    stop: &CancellationToken,
) {
    let rendered = Arc::clone(metrics);
    let page = Arc::new(move |state: &NodeState| rendered.render(state));
    let entrance =
        |listener: &TcpListener| traces.entrance(tls.is_some(), listener.local_addr().ok());
    let names = TrustedHosts::new(config.known_names());
    let app = http::App::new(Arc::clone(service), page).traced(entrance(&api)).named(names);
    let limits = Limits { connections_max: config.connections_max, stop_grace: DRAIN_DEADLINE };
    let drained = CancellationToken::new();
    let draining = async {
        stop.cancelled().await;
        // Leadership first, to the voter that is closest behind: it then answers the calls that still arrive.
        if replicator.leadership().borrow().serving_here {
            let transfer = replicator.transfer(None, "it stops");
            if tokio::time::timeout(HAND_OVER_DEADLINE, transfer).await.is_err() {
                tracing::warn!(
                    "no other node took over leadership in time; they will elect a leader"
                );
            }
        }
        service.drain();
        drained.cancel();
    };
    let few = Limits { connections_max: ADMIN_CONNECTIONS_MAX, ..limits };
    let for_admins = admin.map(|listener| {
        let app = app.clone().traced(entrance(&listener));
        listener::serve(listener, http::Api::new(app), few, tls.clone(), stop.cancelled())
    });
    let for_redis = redis.map(|listener| {
        let surface = Redis::new(Arc::clone(service), clock::wall_ms);
        listener::serve(listener, surface, limits, tls.clone(), drained.cancelled())
    });
    let app = if for_admins.is_some() { app.for_clients() } else { app };
    let surface = http::Api::new(app).mount(surfaces::open(config, service));
    let for_clients = listener::serve(api, surface, limits, tls.clone(), drained.cancelled());
    tokio::join!(
        draining,
        for_clients,
        OptionFuture::from(for_admins),
        OptionFuture::from(for_redis)
    );
}
