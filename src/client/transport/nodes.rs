//! The client's endpoints, their order of preference, and the connection pool.
//!
//! The node that last responded is tried first, and a node that failed is tried last. All requests
//! share this state, so once one request detects a hung node, the others avoid it.
//!
//! When enough requests to one node are in flight, further requests to it use a multiplexed
//! connection. Renewals have their own, so that no number of acquires can delay them.

use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::Instant;

use crate::auth::credentials::Credentials;
use crate::auth::identity::Identity;
use crate::clock::since_boot;
use crate::host::with_host;
use crate::net::dial::DialOptions;
use crate::net::dns;
use crate::net::endpoint::Endpoint;
use crate::transport::binding::ClusterBinding;
use crate::transport::budget::{ConnectionBudget, RequestBudget};
use crate::transport::connection::{AttemptError, HttpConnection};
use crate::transport::multiplex::MultiplexedConnection;
use crate::transport::outage::Outage;
use crate::transport::quorum_hint::QuorumHint;

/// Maximum number of pooled idle connections.
const IDLE_MAX: usize = 32;
/// Number of in-flight requests to one node at which the client starts multiplexing.
const MULTIPLEX_FROM: usize = 4;
/// Interval for retrying multiplexing with a node that did not offer it. A proxy may have been
/// reconfigured.
const UPGRADE_RETRY_INTERVAL: Duration = Duration::from_mins(1);
/// Time for which a failed endpoint is not preferred even if it is the leader. It may be reachable
/// for its peers but not for this client.
const FAILURE_PENALTY: Duration = Duration::from_mins(1);
/// Cancelled requests that are at most this far apart count as one unresponsive period.
const UNRESPONSIVE_GAP_MAX: Duration = Duration::from_secs(1);

/// An endpoint and the limits of its connections.
struct Node {
    endpoint: Endpoint,
    budget: ConnectionBudget,
    /// Each connection holds a clone, so the reference count tracks the number of connections.
    connection_count: Arc<()>,
}

impl Node {
    /// Returns `None` for an endpoint without an address, such as an empty string.
    fn new(text: &str) -> Option<Self> {
        let endpoint = Endpoint::unchecked(text)?;
        Some(Self { endpoint, budget: ConnectionBudget::new(), connection_count: Arc::default() })
    }
}

/// Which of a node's two multiplexed connections carries a request.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Channel {
    Renewals,
    Calls,
}

/// Whether the client has requested or opened a multiplexed connection to one node. Under load,
/// concurrent requests share that connection.
#[derive(Default)]
enum MultiplexState {
    #[default]
    None,
    /// An upgrade was requested at this time since boot, and has not succeeded.
    Requested(Duration),
    /// The connection, and the generation of the identity that opened it. The node authenticates
    /// every request on the connection with that identity.
    Open(Arc<MultiplexedConnection>, u64),
}

/// The client's record of one node's recent failures and multiplexed connection, used to choose
/// where and how to send the next request.
#[derive(Default)]
struct EndpointState {
    /// Number of failures. Rotates the addresses of a host name, so that a retry starts with
    /// another one.
    failures: usize,
    /// When it failed last, as time since boot.
    failed_at: Option<Duration>,
    /// Start and end of the current run of requests that were cancelled without a response.
    unresponsive_period: Option<(Instant, Instant)>,
    /// Indexed by [`Channel`].
    multiplex_states: [MultiplexState; 2],
}

/// The client's mutable routing state, shared by all its requests: the order in which to try nodes,
/// the health of each, the known leader and the pool of idle connections.
struct NodesState {
    /// Endpoint indexes, most preferred first.
    order: Vec<usize>,
    /// Indexed by endpoint.
    endpoint_states: Vec<EndpointState>,
    /// Pooled connections, most recently used last.
    pool: Vec<(usize, HttpConnection)>,
    /// The leader's endpoint, if known. Responses from other nodes do not displace it from first
    /// place.
    leader: Option<usize>,
}

/// The endpoints of a cluster. A node is identified by the index of its endpoint.
pub(crate) struct Nodes {
    endpoints: Vec<Node>,
    pub(crate) binding: Arc<ClusterBinding>,
    pub(crate) request_budget: RequestBudget,
    pub(crate) credentials: Credentials,
    pub(crate) quorum_hint: QuorumHint,
    pub(crate) outage: Outage,
    /// Random offset that spreads the renewals of different clients over time.
    pub(crate) renewal_phase: Duration,
    /// Time of the last leader lookup, in milliseconds since boot.
    pub(crate) leader_lookup_at_ms: AtomicU64,
    /// Queue time of the last acquire that was willing to wait; predicts that of the next.
    pub(crate) last_wait_ms: AtomicU64,
    // The standard mutex: it is never held across an await.
    state: Mutex<NodesState>,
}

impl Nodes {
    /// Creates the client's view of the cluster's nodes, which it initially prefers in the given
    /// order. An endpoint without an address is skipped.
    pub(crate) fn new(endpoints: &[String], identity: Identity) -> Self {
        let named_cluster = identity.cluster_at(endpoints);
        let endpoints: Vec<_> = endpoints.iter().filter_map(|text| Node::new(text)).collect();
        let state = NodesState {
            order: (0..endpoints.len()).collect(),
            endpoint_states: endpoints.iter().map(|_| EndpointState::default()).collect(),
            pool: Vec::new(),
            leader: None,
        };

        // The phase is used modulo the renewal interval, so the bound only has to be large.
        let random_ms = with_host(|host| host.random_u128()) % (1 << 32);
        let renewal_phase = Duration::from_millis(u64::try_from(random_ms).unwrap_or_default());

        Self {
            endpoints,
            binding: Arc::new(ClusterBinding::new(named_cluster)),
            request_budget: RequestBudget::new(),
            credentials: Credentials::new(identity),
            quorum_hint: QuorumHint::default(),
            outage: Outage::default(),
            renewal_phase,
            leader_lookup_at_ms: AtomicU64::new(0),
            last_wait_ms: AtomicU64::new(0),
            state: Mutex::new(state),
        }
    }

    fn state(&self) -> MutexGuard<'_, NodesState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn count(&self) -> usize {
        self.endpoints.len()
    }

    pub(crate) fn address(&self, node: usize) -> &str {
        self.endpoints[node].endpoint.address()
    }

    /// The `host:port` of the node, or of the proxy in front of it.
    pub(crate) fn first_hop(&self, node: usize) -> String {
        self.credentials.get().first_hop(&self.endpoints[node].endpoint).to_owned()
    }

    pub(crate) fn budget(&self, node: usize) -> &ConnectionBudget {
        &self.endpoints[node].budget
    }

    /// Returns the most preferred node that satisfies the predicate.
    pub(crate) fn most_preferred(&self, predicate: impl Fn(usize) -> bool) -> Option<usize> {
        self.state().order.iter().copied().find(|node| predicate(*node))
    }

    /// Records a response, and prefers the node unless another one is the known leader.
    pub(crate) fn promote(&self, node: usize) {
        let mut state = self.state();
        state.endpoint_states[node].unresponsive_period = None;

        // A follower has to forward each request, so it does not displace the leader.
        let is_first = state.order.first() == Some(&node);
        let has_other_leader = state.leader.is_some_and(|leader| leader != node);
        if is_first || has_other_leader {
            return;
        }
        state.order.retain(|other| *other != node);
        state.order.insert(0, node);
    }

    /// Prefers the leader at this address until it fails. An address that is not an endpoint of
    /// this client counts as no leader.
    pub(crate) fn prefer_leader(&self, address: Option<&str>) {
        let leader =
            self.endpoints.iter().position(|node| Some(node.endpoint.address()) == address);

        if let Some(leader) = leader
            && !self.has_failed_recently(leader)
        {
            self.state().leader = Some(leader);
            self.promote(leader);
        } else {
            self.state().leader = None;
        }
    }

    fn has_failed_recently(&self, node: usize) -> bool {
        let failed_at = self.state().endpoint_states[node].failed_at;
        failed_at.is_some_and(|failed_at| since_boot().saturating_sub(failed_at) < FAILURE_PENALTY)
    }

    /// Records a failure or timeout: moves the node to the end of the order and discards its
    /// connections.
    pub(crate) fn demote(&self, node: usize) {
        let mut state = self.state();
        state.order.retain(|other| *other != node);
        state.order.push(node);
        if state.leader == Some(node) {
            state.leader = None;
        }

        let endpoint_state = &mut state.endpoint_states[node];
        endpoint_state.failures = endpoint_state.failures.wrapping_add(1);
        endpoint_state.failed_at = Some(since_boot());
        endpoint_state.unresponsive_period = None;

        drop(state);
        self.discard_connections(node);
    }

    /// Discards the node's idle connections and its multiplexed ones. If a load balancer or NAT has
    /// silently dropped one connection, it has probably dropped all of them.
    pub(crate) fn discard_connections(&self, node: usize) {
        let mut state = self.state();

        // In-flight requests keep the multiplexed connection alive until they finish. `Requested`
        // stays, because it limits how often an upgrade is retried.
        for multiplex_state in &mut state.endpoint_states[node].multiplex_states {
            if matches!(multiplex_state, MultiplexState::Open(..)) {
                *multiplex_state = MultiplexState::None;
            }
        }

        state.pool.retain(|(pooled_node, _)| *pooled_node != node);
    }

    /// Records a request that was cancelled without a response. Returns since when the node has
    /// been unresponsive.
    pub(crate) fn record_no_response(&self, node: usize, started_at: Instant) -> Instant {
        let mut state = self.state();
        let period = &mut state.endpoint_states[node].unresponsive_period;

        // A cancellation that closely follows another continues its period.
        let unresponsive_since = match *period {
            Some((start, end)) if end.elapsed() < UNRESPONSIVE_GAP_MAX => start,
            _ => started_at,
        };
        *period = Some((unresponsive_since, Instant::now()));
        unresponsive_since
    }

    /// Returns a multiplexed connection to the node, if it is open, has the current identity, and
    /// leads to the client's cluster. Otherwise opens one in the background if the node is busy.
    pub(crate) fn multiplexed_connection(
        self: &Arc<Self>,
        node: usize,
        channel: Channel,
    ) -> Option<Arc<MultiplexedConnection>> {
        let current_generation = self.credentials.generation();
        let mut state = self.state();
        let NodesState { endpoint_states, pool, .. } = &mut *state;
        let multiplex_state = &mut endpoint_states[node].multiplex_states[channel as usize];
        match multiplex_state {
            // The node authenticates every request with the identity that opened the connection.
            MultiplexState::Open(connection, generation)
                if *generation == current_generation && connection.is_usable_for(&self.binding) =>
            {
                return Some(Arc::clone(connection));
            }
            // That upgrade is still in progress, or the node has rejected it.
            MultiplexState::Requested(requested_at)
                if since_boot().saturating_sub(*requested_at) < UPGRADE_RETRY_INTERVAL =>
            {
                return None;
            }
            _ => *multiplex_state = MultiplexState::None,
        }

        // Each connection that is not in the pool carries one request. The endpoint's own reference
        // counts for the caller's request.
        let pooled = pool.iter().filter(|(pooled_node, _)| *pooled_node == node).count();
        if Arc::strong_count(&self.endpoints[node].connection_count) >= MULTIPLEX_FROM + pooled {
            *multiplex_state = MultiplexState::Requested(since_boot());
            tokio::spawn(Arc::clone(self).open_multiplexed(node, channel));
        }
        None
    }

    /// Opens the node's multiplexed connection. After a failure the state stays `Requested`, which
    /// delays the next upgrade.
    async fn open_multiplexed(self: Arc<Self>, node: usize, channel: Channel) {
        let endpoint = &self.endpoints[node].endpoint;
        let address_offset = self.state().endpoint_states[node].failures;
        let identity = self.credentials.get();

        let connection =
            MultiplexedConnection::open(endpoint, address_offset, &identity, &self.binding).await;
        if let Some(connection) = connection {
            self.state().endpoint_states[node].multiplex_states[channel as usize] =
                MultiplexState::Open(Arc::new(connection), identity.generation);
        }
    }

    /// Takes the node's most recently used open connection from the pool, if there is one.
    pub(crate) fn take_from_pool(&self, node: usize) -> Option<HttpConnection> {
        let generation = self.credentials.generation();
        let mut state = self.state();

        // The generation increases whenever the credentials change. Close the connections with an
        // earlier token, which would count against the identity's connection quota.
        state.pool.retain(|(_, connection)| connection.identity_generation >= generation);

        while let Some(index) = state.pool.iter().rposition(|(pooled_node, _)| *pooled_node == node)
        {
            // The node may have closed the connection while it was idle.
            let (_, connection) = state.pool.remove(index);
            if connection.is_open() {
                return Some(connection);
            }
        }
        None
    }

    /// Returns a connection to the pool, unless it has closed. A full pool evicts its least
    /// recently used connection.
    pub(crate) fn return_to_pool(&self, node: usize, connection: HttpConnection) {
        if !connection.is_open() {
            return;
        }

        let mut state = self.state();
        if state.pool.len() >= IDLE_MAX {
            state.pool.remove(0);
        }
        state.pool.push((node, connection));
    }

    /// Opens a connection. `attempts_in_flight` is the number of this request's earlier attempts at
    /// the node that have not finished. The caller must limit the time.
    pub(crate) async fn open(
        self: &Arc<Self>,
        node: usize,
        attempts_in_flight: usize,
    ) -> Result<HttpConnection, AttemptError> {
        // A wait can retry for hours, and its credential may be rotated meanwhile.
        self.refresh_identity_if_due();

        let Node { endpoint, connection_count, .. } = &self.endpoints[node];
        let identity = self.credentials.get();

        // Resolve all endpoints now, so that a later failover does not depend on DNS. This node is
        // first, in case the process can start only one more thread.
        let (before, from_node) = self.endpoints.split_at(node);
        for other in from_node.iter().chain(before) {
            dns::prefetch(identity.first_hop(&other.endpoint));
        }

        // A host name may resolve to multiple nodes. Skip one address for each attempt that has
        // failed or is still waiting for a response.
        let failures = self.state().endpoint_states[node].failures;
        let options = DialOptions {
            address_offset: failures.wrapping_add(attempts_in_flight),
            awaits_handshake: attempts_in_flight == 0,
        };

        let connection_count = Arc::clone(connection_count);
        let mut connection =
            HttpConnection::open(endpoint, options, &identity, connection_count).await?;

        // The connection reports when a node accepts its token. The client falls back to that token
        // if a later JWT is rejected.
        connection.acceptance = Some(self.credentials.acceptance_report(identity.generation));
        connection.binding = Arc::clone(&self.binding);
        Ok(connection)
    }

    /// Reloads the identity in the background if a reload is due.
    pub(crate) fn refresh_identity_if_due(self: &Arc<Self>) {
        if self.credentials.is_reload_due() {
            let nodes = Arc::clone(self);
            tokio::spawn(async move { nodes.reload_identity().await });
        }
    }

    /// Reloads the identity, although no node has rejected it.
    pub(crate) async fn reload_identity(&self) {
        if self.credentials.reload(self.credentials.generation()).await {
            self.reset_multiplexing();
        }
    }

    /// Looks for another identity after the nodes have rejected the one of this generation, and
    /// returns whether there is one.
    pub(crate) async fn replace_rejected_identity(&self, rejected_generation: u64) -> bool {
        let is_replaced = self.credentials.replace_rejected(rejected_generation).await;
        if is_replaced {
            self.reset_multiplexing();
        }
        is_replaced
    }

    /// Closes the multiplexed connections, and allows new ones even where an upgrade was rejected.
    fn reset_multiplexing(&self) {
        for endpoint_state in &mut self.state().endpoint_states {
            endpoint_state.multiplex_states = Default::default();
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt as _;
    use tokio::net::TcpListener;

    use super::*;
    use crate::transport::binding::tests::id;

    fn nodes(endpoints: &[&str]) -> Arc<Nodes> {
        let endpoints: Vec<String> = endpoints.iter().map(|&text| text.to_owned()).collect();
        Arc::new(Nodes::new(&endpoints, Identity::default()))
    }

    #[test]
    fn endpoints_may_carry_a_scheme_a_slash_quotes_and_spaces() {
        let written =
            ["a:1", " a:1\r\n", "http://a:1", "HTTPS://a:1/", "\"http://a:1/\"", "\u{feff}a:1"];
        let nodes = nodes(&written);
        for (node, written) in written.iter().enumerate() {
            assert_eq!(nodes.address(node), "a:1", "{written:?}");
        }
        assert_eq!(self::nodes(&["", " ", "http://"]).count(), 0);
    }

    #[tokio::test]
    async fn multiplexed_connection_is_not_used_after_token_changes() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port is free");
        let endpoints = [listener.local_addr().expect("the socket is bound").to_string()];
        let identity = Identity::default().renewed_by(|| Identity::default().with_token("b").ok());
        let nodes = Arc::new(Nodes::new(&endpoints, identity));
        let upgrade = async {
            let (mut stream, _) = listener.accept().await.expect("a client connects");
            stream.write_all(b"HTTP/1.1 101 x\r\n\r\n").await.expect("the write succeeds");
            stream
        };
        let (_stream_guard, ()) =
            tokio::join!(upgrade, Arc::clone(&nodes).open_multiplexed(0, Channel::Calls));
        let connection = || nodes.multiplexed_connection(0, Channel::Calls);
        assert!(connection().is_some());
        assert!(nodes.multiplexed_connection(0, Channel::Renewals).is_none());
        assert!(nodes.credentials.reload(0).await && connection().is_none());
    }

    #[tokio::test]
    async fn multiplexed_connection_is_used_only_for_its_cluster() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port is free");
        let address = listener.local_addr().expect("the socket is bound").to_string();
        let nodes = nodes(&[&address, &address]);
        let upgrade_as = async |node, digit| {
            let upgrade = async {
                let (mut stream, _) = listener.accept().await.expect("a client connects");
                let head = format!("HTTP/1.1 101 x\r\nOarlock-Cluster: {}\r\n\r\n", id(digit));
                stream.write_all(head.as_bytes()).await.expect("the write succeeds");
                stream
            };
            tokio::join!(upgrade, Arc::clone(&nodes).open_multiplexed(node, Channel::Calls)).0
        };

        let _own_stream = upgrade_as(0, b'a').await;
        assert!(nodes.multiplexed_connection(0, Channel::Calls).is_some());

        let _foreign_stream = upgrade_as(1, b'b').await;
        assert!(nodes.multiplexed_connection(1, Channel::Calls).is_none());
    }

    #[test]
    fn responsive_node_moves_first_and_failed_node_last() {
        let nodes = nodes(&["a:1", "b:1", "c:1"]);
        let order = |nodes: &Nodes| nodes.state().order.clone();
        nodes.promote(1);
        assert_eq!(order(&nodes), [1, 0, 2]);
        nodes.demote(1);
        assert_eq!(order(&nodes), [0, 2, 1]);
        assert_eq!(nodes.most_preferred(|node| node != 0), Some(2));
    }

    #[test]
    fn the_leader_stays_first_until_it_fails() {
        let nodes = nodes(&["a:1", "b:1", "c:1"]);
        let first = |nodes: &Nodes| nodes.most_preferred(|_| true);
        nodes.prefer_leader(Some("c:1"));
        nodes.promote(1);
        assert_eq!(first(&nodes), Some(2));
        nodes.demote(2);
        nodes.promote(1);
        assert_eq!(first(&nodes), Some(1));
        nodes.prefer_leader(Some("elsewhere:1"));
        assert_eq!(first(&nodes), Some(1));
    }
}
