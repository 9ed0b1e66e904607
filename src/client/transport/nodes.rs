//! The client's endpoints, their order of preference, and the connection pool.
//!
//! The node that last responded is tried first, and a node that failed is tried last. All requests
//! share this state, so once one request detects a hung node, the others avoid it.
//!
//! When enough requests to one node are in flight, further requests to it use a multiplexed
//! connection.

use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::Instant;

use crate::auth::credentials::Credentials;
use crate::auth::identity::Identity;
use crate::clock::since_boot;
use crate::net::endpoint::Endpoint;
use crate::transport::budget::{ConnectionBudget, RequestBudget};
use crate::transport::connection::{AttemptError, HttpConnection, Purpose};
use crate::transport::multiplex::SharedConnection;

/// Maximum number of pooled idle connections.
const IDLE_MAX: usize = 32;
/// Number of in-flight requests to one node at which the client starts multiplexing.
const SHARED_FROM: usize = 4;
/// Interval for retrying multiplexing with a node that did not offer it. The node may have been
/// upgraded.
const UPGRADE_RETRY_INTERVAL: Duration = Duration::from_mins(1);
/// Time for which a failed endpoint is not preferred even if it is the leader. It may be reachable
/// for its peers but not for this client.
const FAILED_FOR: Duration = Duration::from_mins(1);
/// Cancelled requests that are at most this far apart count as one unresponsive period.
const SILENCE_GAP: Duration = Duration::from_secs(1);

/// An endpoint and the limits of its connections.
struct Node {
    endpoint: Endpoint,
    budget: ConnectionBudget,
    /// Each connection holds a clone, so the reference count tracks the number of connections.
    count: Arc<()>,
}

impl Node {
    fn new(text: &str) -> Option<Self> {
        let endpoint = Endpoint::unchecked(text)?;
        Some(Self { endpoint, budget: ConnectionBudget::new(), count: Arc::default() })
    }
}

/// Whether the client has requested or opened a multiplexed connection to one node. Under load,
/// concurrent requests share that connection.
#[derive(Default)]
enum MultiplexState {
    #[default]
    None,
    /// An upgrade was requested at this time since boot, and has not succeeded.
    Asked(Duration),
    /// The connection, and the generation of the identity that opened it. The node authenticates
    /// every request on the connection with that identity.
    Open(Arc<SharedConnection>, u64),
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
    silence: Option<(Instant, Instant)>,
    common: MultiplexState,
}

/// The client's mutable routing state, shared by all its requests: the order in which to try nodes,
/// the health of each, the known leader and the pool of idle connections.
struct NodesState {
    /// Endpoint indexes, most preferred first.
    order: Vec<usize>,
    /// Indexed by endpoint.
    known: Vec<EndpointState>,
    /// Pooled connections, most recently used last.
    idle: Vec<(usize, HttpConnection)>,
    /// The leader's endpoint, if known. Responses from other nodes do not displace it from first
    /// place.
    leader: Option<usize>,
}

/// The endpoints of a cluster. A node is identified by the index of its endpoint.
pub(crate) struct Nodes {
    endpoints: Vec<Node>,
    pub(crate) requests: RequestBudget,
    pub(crate) credentials: Credentials,
    /// Random offset that spreads the renewals of different clients over time.
    pub(crate) phase: Duration,
    /// Time of the last leader lookup, in milliseconds since boot.
    pub(crate) looked_at_ms: AtomicU64,
    /// Queue time of the last acquire that was willing to wait; predicts that of the next.
    pub(crate) last_wait_ms: AtomicU64,
    // The standard mutex: it is never held across an await.
    state: Mutex<NodesState>,
}

impl Nodes {
    pub(crate) fn new(endpoints: &[String], identity: Identity) -> Self {
        let endpoints: Vec<_> = endpoints.iter().filter_map(|text| Node::new(text)).collect();
        let order = (0..endpoints.len()).collect();
        let known = endpoints.iter().map(|_| EndpointState::default()).collect();
        let state = Mutex::new(NodesState { order, known, idle: Vec::new(), leader: None });
        let mut phase = [0; 4];
        // If this fails, the phase is zero, and renewals merely coincide with those of other
        // clients.
        let _ = getrandom::fill(&mut phase);
        let phase = Duration::from_millis(u32::from_le_bytes(phase).into());
        Self {
            endpoints,
            requests: RequestBudget::new(),
            credentials: Credentials::new(identity),
            phase,
            looked_at_ms: AtomicU64::new(0),
            last_wait_ms: AtomicU64::new(0),
            state,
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

    pub(crate) fn budget(&self, node: usize) -> &ConnectionBudget {
        &self.endpoints[node].budget
    }

    /// Returns the most preferred node that satisfies the predicate.
    pub(crate) fn first(&self, suits: impl Fn(usize) -> bool) -> Option<usize> {
        self.state().order.iter().copied().find(|node| suits(*node))
    }

    /// Records a response, and prefers the node unless another one is the known leader.
    pub(crate) fn put_first(&self, node: usize) {
        let mut state = self.state();
        state.known[node].silence = None;
        if state.order.first() != Some(&node) && state.leader.is_none_or(|leader| leader == node) {
            state.order.retain(|it| *it != node);
            state.order.insert(0, node);
        }
    }

    /// Prefers the leader at this address until it fails.
    pub(crate) fn prefer(&self, address: Option<&str>) {
        let is_there = |node: &Node| Some(node.endpoint.address()) == address;
        let has_failed = |node: &usize| {
            let failed_at = self.state().known[*node].failed_at;
            failed_at.is_some_and(|at| since_boot().saturating_sub(at) < FAILED_FOR)
        };
        let leader = self.endpoints.iter().position(is_there).filter(|node| !has_failed(node));
        self.state().leader = leader;
        if let Some(leader) = leader {
            self.put_first(leader);
        }
    }

    /// Records a failure or timeout: moves the node to the end of the order and discards its
    /// connections.
    pub(crate) fn put_last(&self, node: usize) {
        let mut state = self.state();
        state.order.retain(|it| *it != node);
        state.order.push(node);
        let known = &mut state.known[node];
        known.failures = known.failures.wrapping_add(1);
        known.failed_at = Some(since_boot());
        known.silence = None;
        state.leader = state.leader.filter(|leader| *leader != node);
        drop(state);
        self.discard_connections(node);
    }

    /// Discards the node's idle connections and its multiplexed one. If a load balancer or NAT has
    /// silently dropped one connection, it has probably dropped all of them.
    pub(crate) fn discard_connections(&self, node: usize) {
        let mut state = self.state();
        let common = &mut state.known[node].common;
        // In-flight requests keep the multiplexed connection alive until they finish.
        if matches!(common, MultiplexState::Open(..)) {
            *common = MultiplexState::None;
        }
        state.idle.retain(|(it, _)| *it != node);
    }

    /// Records a request that was cancelled without a response. Returns since when the node has
    /// been unresponsive.
    pub(crate) fn silent_since(&self, node: usize, began: Instant) -> Instant {
        let silence = &mut self.state().known[node].silence;
        let since = silence
            .filter(|(_, last)| last.elapsed() < SILENCE_GAP)
            .map_or(began, |(since, _)| since);
        *silence = Some((since, Instant::now()));
        since
    }

    /// Returns the node's multiplexed connection, if it is open and has the current identity.
    pub(crate) fn shared(&self, node: usize) -> Option<Arc<SharedConnection>> {
        let current = self.credentials.number();
        let mut state = self.state();
        let common = &mut state.known[node].common;
        match common {
            MultiplexState::Open(shared, number) if *number == current && shared.is_open() => {
                return Some(Arc::clone(shared));
            }
            MultiplexState::Open(..) => *common = MultiplexState::None,
            MultiplexState::None | MultiplexState::Asked(_) => {}
        }
        None
    }

    /// Opens a multiplexed connection in the background once enough requests to the node are in
    /// flight.
    fn share(self: &Arc<Self>, node: usize) {
        let mut state = self.state();
        let idle = state.idle.iter().filter(|(it, _)| *it == node).count();
        // One reference belongs to the endpoint itself.
        if Arc::strong_count(&self.endpoints[node].count) <= SHARED_FROM + idle {
            return;
        }
        let common = &mut state.known[node].common;
        let may_ask = match common {
            MultiplexState::None => true,
            MultiplexState::Asked(at) => since_boot().saturating_sub(*at) >= UPGRADE_RETRY_INTERVAL,
            MultiplexState::Open(..) => false,
        };
        if may_ask {
            *common = MultiplexState::Asked(since_boot());
            tokio::spawn(Arc::clone(self).open_shared(node));
        }
    }

    async fn open_shared(self: Arc<Self>, node: usize) {
        let turn = self.state().known[node].failures;
        let identity = self.credentials.get();
        let opened = SharedConnection::open(&self.endpoints[node].endpoint, turn, &identity).await;
        if let Some(shared) = opened {
            self.state().known[node].common =
                MultiplexState::Open(Arc::new(shared), identity.number);
        }
    }

    /// Takes an idle connection to the node from the pool.
    pub(crate) fn take(&self, node: usize, purpose: Purpose) -> Option<HttpConnection> {
        let number = self.credentials.number();
        let mut state = self.state();
        // Connections with an earlier token would count against the identity's connection quota.
        state.idle.retain(|(_, idle)| idle.identity >= number);
        loop {
            let suits =
                |(it, idle): &(usize, HttpConnection)| *it == node && idle.purpose == purpose;
            let at = state.idle.iter().rposition(suits)?;
            let (_, connection) = state.idle.remove(at);
            if connection.is_open() {
                return Some(connection);
            }
        }
    }

    /// Returns a connection to the pool.
    pub(crate) fn keep(&self, node: usize, connection: HttpConnection) {
        if !connection.is_open() {
            return;
        }
        let mut state = self.state();
        if state.idle.len() >= IDLE_MAX {
            state.idle.remove(0);
        }
        state.idle.push((node, connection));
    }

    /// Opens a connection. `nth` is the number of this request's attempts already in flight at the
    /// node.
    pub(crate) async fn open(
        self: &Arc<Self>,
        node: usize,
        nth: usize,
        purpose: Purpose,
    ) -> Result<HttpConnection, AttemptError> {
        let Node { endpoint, count, .. } = &self.endpoints[node];
        let identity = self.credentials.get();
        let failures = self.state().known[node].failures;
        let turn = failures.wrapping_add(nth);
        let count = Arc::clone(count);
        self.share(node);
        let mut connection =
            HttpConnection::open(endpoint, turn, &identity, purpose, count).await?;
        connection.acceptance = Some(self.credentials.acceptance_report(identity.number));
        Ok(connection)
    }

    /// Reloads the identity in the background if a reload is due.
    pub(crate) fn refresh_identity_if_due(self: &Arc<Self>) {
        if self.credentials.is_old() {
            let nodes = Arc::clone(self);
            tokio::spawn(async move { nodes.reload_identity().await });
        }
    }

    /// Reloads the identity, although no node has rejected it.
    pub(crate) async fn reload_identity(&self) {
        if self.credentials.renewed(self.credentials.number()).await {
            self.reset_multiplexing();
        }
    }

    /// Looks for another identity after the nodes have rejected generation `rejected`, and returns
    /// whether there is one.
    pub(crate) async fn replace_rejected_identity(&self, rejected: u64) -> bool {
        let is_new = self.credentials.replace_rejected(rejected).await;
        if is_new {
            self.reset_multiplexing();
        }
        is_new
    }

    /// Closes the multiplexed connections, and allows new ones even where an upgrade was rejected.
    fn reset_multiplexing(&self) {
        for known in &mut self.state().known {
            known.common = MultiplexState::None;
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt as _;
    use tokio::net::TcpListener;

    use super::*;

    fn nodes(endpoints: &[&str]) -> Arc<Nodes> {
        let endpoints: Vec<String> = endpoints.iter().map(|&it| it.to_owned()).collect();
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
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let endpoints = [listener.local_addr().expect("an address").to_string()];
        let identity = Identity::default().renewed_by(|| Identity::default().with_token("b").ok());
        let nodes = Arc::new(Nodes::new(&endpoints, identity));
        let upgrade = async {
            let (mut stream, _) = listener.accept().await.expect("a client");
            stream.write_all(b"HTTP/1.1 101 x\r\n\r\n").await.expect("written");
            stream
        };
        let (_stream_guard, ()) = tokio::join!(upgrade, Arc::clone(&nodes).open_shared(0));
        assert!(nodes.shared(0).is_some());
        assert!(nodes.credentials.renewed(0).await && nodes.shared(0).is_none());
    }

    #[test]
    fn responsive_node_moves_first_and_failed_node_last() {
        let nodes = nodes(&["a:1", "b:1", "c:1"]);
        let order = |nodes: &Nodes| nodes.state().order.clone();
        nodes.put_first(1);
        assert_eq!(order(&nodes), [1, 0, 2]);
        nodes.put_last(1);
        assert_eq!(order(&nodes), [0, 2, 1]);
        assert_eq!(nodes.first(|node| node != 0), Some(2));
    }

    #[test]
    fn the_leader_stays_first_until_it_fails() {
        let nodes = nodes(&["a:1", "b:1", "c:1"]);
        let first = |nodes: &Nodes| nodes.first(|_| true);
        nodes.prefer(Some("c:1"));
        nodes.put_first(1);
        assert_eq!(first(&nodes), Some(2));
        nodes.put_last(2);
        nodes.put_first(1);
        assert_eq!(first(&nodes), Some(1));
        nodes.prefer(Some("elsewhere:1"));
        assert_eq!(first(&nodes), Some(1));
    }
}
