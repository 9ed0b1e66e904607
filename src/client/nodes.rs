//! The nodes of a cluster as one client knows them: addresses, the order in which they are tried, and idle
//! connections.
//!
//! The node that answered last comes first, and a node that failed comes last. Calls share all of it, so
//! that one call finds out that a node hangs and the others go elsewhere.
//!
//! When a program has several calls under way at once, its further calls to that node share one connection.

use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use oarlock_text::text;
use tokio::time::Instant;

use crate::connection::{HttpConnection, Lost, Purpose};
use crate::credentials::Credentials;
use crate::identity::Identity;
use crate::shared::SharedConnection;
use crate::time::since_boot;

/// Idle connections that a client keeps. Calls beyond it open new ones.
const IDLE_MAX: usize = 32;
/// Calls under way at one node from which on the next ones share a connection.
const SHARED_FROM: usize = 4;
/// How often a node that offers no shared connection is asked again. It may be upgraded.
const ASK_EVERY: Duration = Duration::from_mins(1);
/// How long an endpoint that failed is not preferred because it leads: others may reach it, and this client not.
const FAILED_FOR: Duration = Duration::from_mins(1);
/// Longest time between two calls without an answer that count as one silence.
const SILENCE_GAP: Duration = Duration::from_secs(1);

/// Where a node listens.
struct Endpoint {
    /// `host:port`.
    address: String,
    /// The user wrote `https://`, so that a connection in clear would be wrong.
    is_https: bool,
    /// Each connection to it has a copy.
    count: Arc<()>,
}

impl Endpoint {
    /// Reads `host:port`, with or without a scheme, a trailing slash and white space.
    fn new(text: &str) -> Option<Self> {
        let text = text::value(text);
        let (scheme, rest) = text.split_once("://").unwrap_or(("", text));
        let address = rest.trim_end_matches('/').to_owned();
        let is_https = scheme.eq_ignore_ascii_case("https");
        (!address.is_empty()).then(|| Self { address, is_https, count: Arc::default() })
    }
}

/// The connection that the calls to one node share.
#[derive(Default)]
enum Common {
    #[default]
    None,
    /// The node was asked for one at that time since boot, and has offered none.
    Asked(Duration),
    Open(Arc<SharedConnection>),
}

/// What the client has learnt of one endpoint.
#[derive(Default)]
struct EndpointState {
    /// How often it failed. Another try begins at another address of its name.
    failures: usize,
    /// When it failed last, as time since boot.
    failed_at: Option<Duration>,
    /// The start of the first and the end of the last of the calls that were given up since its last answer.
    silence: Option<(Instant, Instant)>,
    common: Common,
}

struct NodesState {
    /// Indexes of endpoints, the first to try first.
    order: Vec<usize>,
    /// Of each endpoint.
    known: Vec<EndpointState>,
    /// The newest last.
    idle: Vec<(usize, HttpConnection)>,
    /// The endpoint of the leader, if it is known. Answers of others do not make them the first to try.
    leader: Option<usize>,
}

/// Each node goes by the index of its endpoint.
pub(crate) struct Nodes {
    endpoints: Vec<Endpoint>,
    pub(crate) credentials: Credentials,
    /// Moves the moments at which the client renews its locks away from those of others.
    pub(crate) phase: Duration,
    /// When the client last looked who leads, in milliseconds since boot.
    pub(crate) looked_at_ms: AtomicU64,
    /// How long the last request that was ready to wait for a lock had to.
    pub(crate) last_wait_ms: AtomicU64,
    // The standard mutex: it is never held across an await.
    state: Mutex<NodesState>,
}

impl Nodes {
    pub(crate) fn new(endpoints: &[String], identity: Identity) -> Self {
        let endpoints: Vec<_> = endpoints.iter().filter_map(|text| Endpoint::new(text)).collect();
        let order = (0..endpoints.len()).collect();
        let known = endpoints.iter().map(|_| EndpointState::default()).collect();
        let state = Mutex::new(NodesState { order, known, idle: Vec::new(), leader: None });
        let mut phase = [0; 4];
        // Without random numbers, this client renews in step with others.
        let _ = getrandom::fill(&mut phase);
        let phase = Duration::from_millis(u32::from_le_bytes(phase).into());
        Self {
            endpoints,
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
        &self.endpoints[node].address
    }

    /// The first node in the order of trying that suits.
    pub(crate) fn first(&self, suits: impl Fn(usize) -> bool) -> Option<usize> {
        self.state().order.iter().copied().find(|node| suits(*node))
    }

    /// The node answered: the next call begins with it.
    pub(crate) fn put_first(&self, node: usize) {
        let mut state = self.state();
        state.known[node].silence = None;
        if state.order.first() != Some(&node) && state.leader.is_none_or(|leader| leader == node) {
            state.order.retain(|it| *it != node);
            state.order.insert(0, node);
        }
    }

    /// Begins with the endpoint at this address, as long as it answers.
    pub(crate) fn prefer(&self, address: Option<&str>) {
        let is_there = |endpoint: &Endpoint| Some(endpoint.address.as_str()) == address;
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

    /// The node failed, or was silent: others are tried first, and later calls open new connections to it.
    pub(crate) fn put_last(&self, node: usize) {
        let mut state = self.state();
        state.order.retain(|it| *it != node);
        state.order.push(node);
        let known = &mut state.known[node];
        known.failures = known.failures.wrapping_add(1);
        known.failed_at = Some(since_boot());
        known.silence = None;
        // Calls that wait for answers of a shared connection keep it until they end.
        if matches!(known.common, Common::Open(_)) {
            known.common = Common::None;
        }
        state.idle.retain(|(it, _)| *it != node);
        state.leader = state.leader.filter(|leader| *leader != node);
    }

    /// Notes that a call was given up before the node answered. Returns since when it is silent.
    pub(crate) fn silent_since(&self, node: usize, began: Instant) -> Instant {
        let silence = &mut self.state().known[node].silence;
        let since = silence
            .filter(|(_, last)| last.elapsed() < SILENCE_GAP)
            .map_or(began, |(since, _)| since);
        *silence = Some((since, Instant::now()));
        since
    }

    /// The connection that calls to the node share, if there is one.
    pub(crate) fn shared(&self, node: usize) -> Option<Arc<SharedConnection>> {
        let mut state = self.state();
        let common = &mut state.known[node].common;
        match common {
            Common::Open(shared) if shared.is_open() => return Some(Arc::clone(shared)),
            Common::Open(_) => *common = Common::None,
            Common::None | Common::Asked(_) => {}
        }
        None
    }

    /// Asks the node for a shared connection once enough calls are under way there.
    fn share(self: &Arc<Self>, node: usize) {
        let mut state = self.state();
        let idle = state.idle.iter().filter(|(it, _)| *it == node).count();
        // One of the copies is the count itself.
        if Arc::strong_count(&self.endpoints[node].count) <= SHARED_FROM + idle {
            return;
        }
        let common = &mut state.known[node].common;
        let may_ask = match common {
            Common::None => true,
            Common::Asked(at) => since_boot().saturating_sub(*at) >= ASK_EVERY,
            Common::Open(_) => false,
        };
        if may_ask {
            *common = Common::Asked(since_boot());
            tokio::spawn(Arc::clone(self).open_shared(node));
        }
    }

    async fn open_shared(self: Arc<Self>, node: usize) {
        let turn = self.state().known[node].failures;
        let identity = self.credentials.get();
        let opened = SharedConnection::open(self.address(node), turn, &identity).await;
        if let Some(shared) = opened
            && identity.number == self.credentials.number()
        {
            self.state().known[node].common = Common::Open(Arc::new(shared));
        }
    }

    /// Has later calls take another connection than this one.
    pub(crate) fn forget_shared(&self, node: usize, shared: &Arc<SharedConnection>) {
        let mut state = self.state();
        let common = &mut state.known[node].common;
        if matches!(common, Common::Open(it) if Arc::ptr_eq(it, shared)) {
            *common = Common::None;
        }
    }

    /// An idle connection to the node.
    pub(crate) fn take(&self, node: usize, purpose: Purpose) -> Option<HttpConnection> {
        let number = self.credentials.number();
        let mut state = self.state();
        loop {
            let suits = |(it, idle): &(usize, HttpConnection)| {
                *it == node && idle.purpose == purpose && idle.identity == number
            };
            let at = state.idle.iter().rposition(suits)?;
            let (_, connection) = state.idle.remove(at);
            if connection.is_open() {
                return Some(connection);
            }
        }
    }

    /// Keeps a connection for a later call.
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

    /// Opens a connection. `nth` counts the tries at this node that are under way.
    pub(crate) async fn open(
        self: &Arc<Self>,
        node: usize,
        nth: usize,
        purpose: Purpose,
    ) -> Result<HttpConnection, Lost> {
        let endpoint = &self.endpoints[node];
        let identity = self.credentials.get();
        if endpoint.is_https && identity.tls.is_none() {
            return Err(Lost::NotDone(
                "https needs the authority of the nodes: --ca, `Identity::with_tls`".to_owned(),
            ));
        }
        let failures = self.state().known[node].failures;
        let turn = failures.wrapping_add(nth);
        let count = Arc::clone(&endpoint.count);
        self.share(node);
        HttpConnection::open(&endpoint.address, turn, &identity, purpose, count).await
    }

    /// Looks for a new identity if that is due.
    pub(crate) fn look_who_asks(self: &Arc<Self>) {
        if self.credentials.is_old() {
            let nodes = Arc::clone(self);
            tokio::spawn(async move { nodes.has_new_identity(nodes.credentials.number()).await });
        }
    }

    /// Whether the program has another identity by now than the one with that number, which the nodes refused.
    pub(crate) async fn has_new_identity(&self, known: u64) -> bool {
        let is_new = self.credentials.renewed(known).await;
        if is_new {
            for known in &mut self.state().known {
                known.common = Common::None;
            }
        }
        is_new
    }
}

#[cfg(test)]
mod tests {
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

    #[test]
    fn a_node_that_answers_comes_first_and_one_that_fails_comes_last() {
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

    #[tokio::test]
    async fn an_https_endpoint_is_not_spoken_to_in_clear() {
        let lost = nodes(&["https://127.0.0.1:1"]).open(0, 0, Purpose::Answers).await;
        assert!(matches!(lost, Err(Lost::NotDone(why)) if why.contains("--ca")));
    }
}
