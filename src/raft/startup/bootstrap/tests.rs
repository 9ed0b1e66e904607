//! Tests of bootstrap on an in-memory network, with paused time.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use oarlock_storage::incarnation::IncarnationLog;
use oarlock_storage::log::DurableState;
use oarlock_storage::mutex::lock;
use oarlock_storage::types::LogId;
use openraft::vote::RaftLeaderIdExt;
use tokio::io::DuplexStream;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::*;
use crate::random::random_u128;
use crate::transport::server;
use crate::transport::stream::{Acceptor, Connector, Stream};

const LEASE: Duration = Duration::from_millis(800);

/// Listeners by address, and the number of attempts to reach each node.
#[derive(Default)]
struct Network {
    listeners: Mutex<BTreeMap<String, mpsc::Sender<DuplexStream>>>,
    /// Connection attempts to these addresses hang.
    silent: Mutex<BTreeSet<String>>,
    attempts: watch::Sender<BTreeMap<String, usize>>,
}

fn halves(stream: DuplexStream) -> Stream {
    let (reader, writer) = tokio::io::split(stream);
    Stream { reader: Box::new(reader), writer: Box::new(writer), certified: None }
}

fn addresses(first_members: &BTreeMap<NodeId, Member>) -> Vec<(NodeId, String)> {
    first_members.iter().map(|(id, member)| (*id, member.peer_address.clone())).collect()
}

impl Network {
    /// Waits for this many more attempts to reach a node.
    async fn await_attempts(&self, id: NodeId, times: usize) {
        let count = |now: &BTreeMap<_, _>| now.get(&address(id)).copied().unwrap_or(0);
        let before = count(&self.attempts.borrow());
        let mut attempts = self.attempts.subscribe();
        attempts.wait_for(|now| count(now) >= before + times).await.expect("the network is there");
    }
}

/// One node's connector to the in-memory network.
struct MemoryConnector(Arc<Network>);

impl Connector for MemoryConnector {
    fn connect(&self, _to: NodeId, address: String) -> BoxFuture<'static, io::Result<Stream>> {
        self.0.attempts.send_modify(|attempts| *attempts.entry(address.clone()).or_default() += 1);
        if lock(&self.0.silent).contains(&address) {
            return std::future::pending().boxed();
        }
        let (near, far) = tokio::io::duplex(64 * 1024);
        let sent = lock(&self.0.listeners).get(&address).map(|listener| listener.try_send(far));
        let connected = match sent {
            Some(Ok(())) => Ok(halves(near)),
            Some(Err(_)) | None => Err(io::ErrorKind::ConnectionRefused.into()),
        };
        std::future::ready(connected).boxed()
    }
}

struct MemoryAcceptor(mpsc::Receiver<DuplexStream>);

impl Acceptor for MemoryAcceptor {
    fn accept(&mut self) -> BoxFuture<'_, io::Result<(Stream, String)>> {
        async move {
            match self.0.recv().await {
                Some(stream) => Ok((halves(stream), "memory:0".to_owned())),
                None => std::future::pending().await,
            }
        }
        .boxed()
    }
}

fn address(id: NodeId) -> String {
    format!("p{id}:1")
}

fn members(ids: impl IntoIterator<Item = NodeId>) -> BTreeMap<NodeId, Member> {
    let member = |id| Member { peer_address: address(id), ..Member::default() };
    ids.into_iter().map(|id| (id, member(id))).collect()
}

/// A node that listens for peers and has not bootstrapped yet.
struct Node {
    dir: tempfile::TempDir,
    local: Arc<LocalNode>,
    listening: JoinHandle<()>,
    handlers: Arc<Handlers>,
    peers: Arc<Peers>,
    first: BTreeMap<NodeId, Member>,
    /// Time that its disk takes to persist an identity.
    sync: Duration,
    is_restored: bool,
}

impl Drop for Node {
    fn drop(&mut self) {
        self.listening.abort();
    }
}

impl Node {
    fn start(network: &Arc<Network>, id: NodeId, first: BTreeMap<NodeId, Member>) -> Self {
        let dir = tempfile::tempdir().expect("a temp directory is created");
        Self::start_in(network, id, first, dir)
    }

    fn start_in(
        network: &Arc<Network>,
        id: NodeId,
        first: BTreeMap<NodeId, Member>,
        dir: tempfile::TempDir,
    ) -> Self {
        let identity = Identity::load(&files(dir.path())).expect("the identity loads");
        let local = LocalNode::new(id, addresses(&first), identity);
        let handlers = Arc::new(Handlers::default());
        let (sender, receiver) = mpsc::channel(16);
        lock(&network.listeners).insert(address(id), sender);
        let serving = server::listen(
            Box::new(MemoryAcceptor(receiver)),
            Arc::clone(&local),
            Arc::clone(&handlers),
        );
        let listening = tokio::spawn(serving);
        let wire = Arc::new(MemoryConnector(Arc::clone(network)));
        let peers = Peers::new(Arc::clone(&local), wire);
        Self {
            dir,
            local,
            listening,
            handlers,
            peers,
            first,
            sync: Duration::ZERO,
            is_restored: false,
        }
    }

    /// Stops the node and returns its data directory.
    fn kill(mut self) -> tempfile::TempDir {
        let none = tempfile::tempdir().expect("a temp directory is created");
        std::mem::replace(&mut self.dir, none)
    }

    async fn bootstrapped(&self) -> io::Result<Identity> {
        self.bootstrapped_with(false).await
    }

    /// Runs an automatic or a forced bootstrap.
    async fn bootstrapped_with(&self, is_forced: bool) -> io::Result<Identity> {
        let Self { handlers, peers, first: first_members, .. } = self;
        let (dir, sync) = (self.dir.path().to_owned(), self.sync);
        let save = move |identity: Identity| -> BoxFuture<'static, io::Result<()>> {
            let dir = dir.clone();
            Box::pin(async move {
                tokio::time::sleep(sync).await;
                identity.save(&files(&dir))
            })
        };
        let (save, random, leader_lease) = (&save, &random_u128, LEASE);
        let params = BootstrapParams {
            first_members,
            is_forced,
            is_restored: self.is_restored,
            has_join_token: false,
            leader_lease,
            save,
            random,
        };
        let bootstrapped = bootstrap_cluster(&params, peers, handlers);
        // The timeout, in paused time, fails a test whose node would probe forever.
        tokio::time::timeout(Duration::from_mins(5), bootstrapped)
            .await
            .expect("the bootstrap succeeds or fails in time")
    }

    fn on_disk(&self) -> Option<Identity> {
        Identity::load(&files(self.dir.path())).expect("the identity loads")
    }
}

/// Marks a node as a member of a running cluster.
fn join(node: &Node, identity: &Identity) {
    let joined = Identity { joined: true, ..identity.clone() };
    joined.save(&files(node.dir.path())).expect("the save succeeds");
    node.local.set_identity(joined);
}

#[tokio::test(start_paused = true)]
async fn empty_nodes_bootstrap_one_cluster() {
    let network = Arc::new(Network::default());
    let [a, b, c] = [1, 2, 3].map(|id| Node::start(&network, id, members(1..=3)));
    let (one, two, three) = tokio::join!(a.bootstrapped(), b.bootstrapped(), c.bootstrapped());
    let bootstrapped = [one, two, three].map(|result| result.expect("the node bootstraps"));
    let instances: BTreeSet<_> = bootstrapped.iter().map(Identity::instance_id).collect();
    assert_eq!(instances.len(), 3, "each has an instance of its own");
    assert!(!instances.contains(&0));
    for (identity, node) in bootstrapped.iter().zip([&a, &b, &c]) {
        assert_eq!(identity.cluster_id, bootstrapped[0].cluster_id);
        assert_eq!(identity.members, bootstrapped[0].members);
        assert_eq!(identity.node_id, node.local.node_id);
        assert!(!identity.joined, "no log was used yet");
        assert_eq!(node.on_disk().as_ref(), Some(identity), "the identity is on disk");
        assert_eq!(node.local.identity().as_ref(), Some(identity), "peers are told the identity");
    }
    assert_ne!(bootstrapped[0].cluster_id, 0);
}

#[tokio::test(start_paused = true)]
async fn single_initial_member_bootstraps() {
    let network = Arc::new(Network::default());
    let node = Node::start(&network, 4, members([4]));
    let bootstrapped = node.bootstrapped().await.expect("the node bootstraps");
    assert_eq!((bootstrapped.node_id, node.on_disk()), (4, Some(bootstrapped.clone())));
}

#[tokio::test(start_paused = true)]
async fn empty_node_exits_if_peer_runs_cluster() {
    let network = Arc::new(Network::default());
    let [a, b] = [1, 2].map(|id| Node::start(&network, id, members(1..=3)));
    let c = Node::start(&network, 3, members(1..=3));
    let bootstrapped = tokio::join!(a.bootstrapped(), b.bootstrapped(), c.bootstrapped());
    join(&a, &bootstrapped.0.expect("the node bootstraps"));
    // Node 3 loses its disk, and node 2 is down. The response of node 1 is sufficient.
    drop(b.kill());
    drop(c.kill());
    lock(&network.listeners).remove(&address(2));
    let emptied = Node::start(&network, 3, members(1..=3));
    let why =
        emptied.bootstrapped().await.expect_err("the emptied node refuses to vote").to_string();
    assert!(why.contains("node 1 already runs cluster"), "{why}");
    assert!(why.contains("with a join token from `oarlock members add`"), "{why}");
    assert_eq!(emptied.on_disk(), None);

    // An emptied node with the lowest id must not create a new identity either.
    let network = Arc::new(Network::default());
    let [a, b] = [1, 2].map(|id| Node::start(&network, id, members(1..=2)));
    let bootstrapped = tokio::join!(a.bootstrapped(), b.bootstrapped());
    join(&b, &bootstrapped.1.expect("the node bootstraps"));
    drop(a.kill());
    let emptied = Node::start(&network, 1, members(1..=2));
    let why = emptied
        .bootstrapped()
        .await
        .expect_err("the emptied node refuses to bootstrap")
        .to_string();
    assert!(why.contains("node 2 already runs cluster"), "{why}");
    assert_eq!(emptied.on_disk(), None);
}

#[tokio::test(start_paused = true)]
async fn bootstrap_detects_member_with_new_id_at_listed_address() {
    let network = Arc::new(Network::default());
    let four = Node::start(&network, 4, members(1..=3));
    let identity = Identity {
        cluster_id: OLDER,
        node_id: 4,
        ..new_identity(&members([4]), false, &random_u128)
    };
    join(&four, &identity);
    let listener = lock(&network.listeners).remove(&address(4)).expect("the node listens");
    lock(&network.listeners).insert(address(2), listener);
    let emptied = Node::start(&network, 1, members(1..=3));
    let why = emptied.bootstrapped().await.expect_err("there is a cluster").to_string();
    assert!(why.contains("node 4 already runs cluster"), "{why}");
}

#[tokio::test(start_paused = true)]
async fn different_member_lists_prevent_bootstrap() {
    let mut moved = members(1..=2);
    moved.entry(2).or_default().peer_address = "elsewhere:1".to_owned();
    for other in [members(1..=3), members([2]), moved] {
        let network = Arc::new(Network::default());
        let a = Node::start(&network, 1, members(1..=2));
        let b = Node::start(&network, 2, other);
        // The other node responds to probes even if it is not bootstrapping.
        let why = a.bootstrapped().await.expect_err("the lists differ").to_string();
        assert!(why.contains("node 2 is configured with different initial members"), "{why}");
        assert!(why.contains("make the `members` setting identical"), "{why}");
        assert_eq!((a.on_disk(), b.on_disk()), (None, None));
    }
}

#[tokio::test(start_paused = true)]
async fn restored_node_takes_no_part_in_bootstrap_of_lower_id() {
    let network = Arc::new(Network::default());
    let [empty, mut restored] = [1, 2].map(|id| Node::start(&network, id, members(1..=2)));
    restored.is_restored = true;

    let offer = Identity { node_id: 1, ..new_identity(&members(1..=2), true, &random_u128) };
    let (result, offered) =
        tokio::join!(restored.bootstrapped_with(true), empty.peers.offer_identity(2, offer));
    let rejection = offered.expect_err("the offer has no state").to_string();
    assert!(rejection.contains("has a restored state"), "{rejection}");
    let why = result.expect_err("node 1 would start an empty log").to_string();
    assert!(why.contains("restore on node 1"), "{why}");
    assert_eq!((empty.on_disk(), restored.on_disk()), (None, None));
}

#[tokio::test(start_paused = true)]
async fn bootstrap_waits_for_all_initial_members() {
    let network = Arc::new(Network::default());
    let [a, b] = [1, 2].map(|id| Node::start(&network, id, members(1..=3)));
    lock(&network.silent).insert(address(3));
    let others = async { tokio::join!(a.bootstrapped(), b.bootstrapped()) };
    tokio::pin!(others);
    let waiting = async {
        network.await_attempts(3, 20).await;
        lock(&network.silent).clear();
        // From now on node 3 refuses connections.
        network.await_attempts(3, 20).await;
    };
    tokio::select! {
        biased;
        bootstrapped = &mut others => panic!("born without node 3: {bootstrapped:?}"),
        () = waiting => {}
    }
    assert_eq!((a.on_disk(), b.on_disk()), (None, None), "a majority is not enough");
    let c = Node::start(&network, 3, members(1..=3));
    let ((one, two), three) = tokio::join!(others, c.bootstrapped());
    let ids = [one, two, three].map(|result| result.expect("the node bootstraps").cluster_id);
    assert_eq!(ids, [ids[0]; 3]);
}

#[tokio::test(start_paused = true)]
async fn interrupted_bootstrap_resumes_with_same_identity() {
    let network = Arc::new(Network::default());
    let [a, b, c] = [1, 2, 3].map(|id| Node::start(&network, id, members(1..=3)));
    // Node 1 crashes after node 2 has accepted. Identities are offered in the order of node ids.
    let first = tokio::select! {
        biased;
        bootstrapped = b.bootstrapped() => bootstrapped.expect("the node bootstraps"),
        bootstrapped = a.bootstrapped() => panic!("node 3 never agreed: {bootstrapped:?}"),
    };
    assert_eq!((a.on_disk(), c.on_disk()), (None, None));
    let a = Node::start_in(&network, 1, members(1..=3), a.kill());
    // Node 2 restarts, too. It has its identity and probes no peer.
    let b = Node::start_in(&network, 2, members(1..=3), b.kill());
    let (one, three) = tokio::join!(a.bootstrapped(), c.bootstrapped());
    let (one, three) = (one.expect("the node bootstraps"), three.expect("the node bootstraps"));
    for identity in [&one, &three] {
        assert_eq!(identity.cluster_id, first.cluster_id);
        assert_eq!(identity.members, first.members, "the instances stay");
    }
    assert_eq!(b.on_disk(), Some(first));
}

#[tokio::test(start_paused = true)]
async fn accepted_offer_cancels_pending_probe() {
    let network = Arc::new(Network::default());
    let node = Node::start(&network, 2, members(1..=2));
    // Node 1 accepts connections, but does not respond yet.
    let (sender, receiver) = mpsc::channel(16);
    lock(&network.listeners).insert(address(1), sender);
    let bootstrapped = node.bootstrapped();
    tokio::pin!(bootstrapped);
    tokio::select! {
        biased;
        bootstrapped = &mut bootstrapped => panic!("nobody answered yet: {bootstrapped:?}"),
        () = network.await_attempts(1, 1) => {}
    }
    let identity = Identity { node_id: 1, ..new_identity(&members(1..=2), false, &random_u128) };
    let local = LocalNode::new(1, addresses(&members(1..=2)), None);
    let wire = Arc::new(MemoryConnector(Arc::clone(&network)));
    let peers = Peers::new(local, wire);
    // Node 2 accepts immediately, and does not wait for the response to its pending probe.
    let (bootstrapped, offered) =
        tokio::join!(bootstrapped, peers.offer_identity(2, identity.clone()));
    offered.expect("the offer is accepted");
    let bootstrapped = bootstrapped.expect("the node bootstraps");
    assert_eq!((bootstrapped.cluster_id, bootstrapped.node_id), (identity.cluster_id, 2));
    drop(receiver);
}

/// Creates a member of a running cluster that is not among the initial members.
fn survivor(network: &Arc<Network>, id: NodeId, knows: NodeId) -> Arc<Peers> {
    let identity = Identity {
        cluster_id: OLDER,
        node_id: id,
        members: members([knows, id]).into_iter().collect(),
        joined: true,
        ..Identity::default()
    };
    let local = LocalNode::new(id, vec![(knows, address(knows))], Some(identity));
    let leader = openraft::impls::leader_id_adv::LeaderId::new_committed(1, 1);
    let last = Some(LogId::new(leader, 7));
    let disk = DurableState { vote: None, last, committed: last };
    local.verifier.set_own(IncarnationLog::default(), disk);
    Peers::new(local, Arc::new(MemoryConnector(Arc::clone(network))))
}

const OLDER: u128 = 0x01d;

#[tokio::test(start_paused = true)]
async fn foreign_cluster_prevents_bootstrap_unless_forced() {
    let network = Arc::new(Network::default());
    let [a, b, c] = [1, 2, 3].map(|id| Node::start(&network, id, members(1..=3)));
    let calls = async {
        // The surviving member connects late, and only to a node that does not have the lowest id.
        tokio::time::sleep(2 * LEASE).await;
        survivor(&network, 4, 3).handshake_with_all().await;
        network.await_attempts(3, 50).await;
        // An offer that is not forced is rejected as well.
        let offer = Identity { node_id: 1, ..new_identity(&members(1..=3), false, &random_u128) };
        let rejection = a
            .peers
            .offer_identity(3, offer)
            .await
            .expect_err("the peer is already claimed")
            .to_string();
        assert!(rejection.contains("contacted by the running cluster"), "{rejection}");
    };
    tokio::select! {
        bootstrapped = a.bootstrapped() => panic!("node a created a cluster: {bootstrapped:?}"),
        bootstrapped = b.bootstrapped() => panic!("node b bootstrapped: {bootstrapped:?}"),
        bootstrapped = c.bootstrapped() => panic!("node c bootstrapped: {bootstrapped:?}"),
        () = calls => {}
    }
    assert_eq!([&a, &b, &c].map(Node::on_disk), [None, None, None]);
    let foreign = Some(ForeignCluster { cluster_id: OLDER, member_id: 4 });
    assert_eq!(
        [&a, &b, &c].map(|node| node.local.foreign_cluster.first()),
        [foreign; 3],
        "all know of it"
    );

    let a = Node::start_in(&network, 1, members(1..=3), a.kill());
    let b = Node::start_in(&network, 2, members(1..=3), b.kill());
    let c = Node::start_in(&network, 3, members(1..=3), c.kill());
    survivor(&network, 4, 3).handshake_with_all().await;
    let (one, two, three) =
        tokio::join!(a.bootstrapped_with(true), b.bootstrapped(), c.bootstrapped());
    let ids = [one, two, three].map(|result| result.expect("the node bootstraps").cluster_id);
    assert_eq!(ids, [ids[0]; 3]);
}

#[tokio::test(start_paused = true)]
async fn automatic_bootstrap_waits_for_foreign_cluster() {
    let network = Arc::new(Network::default());
    let [a, b] = [1, 2].map(|id| Node::start(&network, id, members(1..=2)));
    let began = clock::timer_now();
    let both = async { tokio::join!(a.bootstrapped(), b.bootstrapped()) };
    let (one, two) = both.await;
    assert_eq!(
        one.expect("the node bootstraps").cluster_id,
        two.expect("the node bootstraps").cluster_id
    );
    let took = clock::timer_now() - began;
    assert!(took >= 2 * LEASE + FOREIGN_CLUSTER_WAIT && took < Duration::from_secs(4), "{took:?}");

    let (alone, began) = (Node::start(&network, 4, members([4])), clock::timer_now());
    alone.bootstrapped_with(true).await.expect("the node bootstraps");
    assert!(clock::timer_now() - began < LEASE, "a person asked for it");
}

#[tokio::test(start_paused = true)]
async fn bootstrap_retries_offer_same_identity() {
    let network = Arc::new(Network::default());
    let [a, b] = [1, 2].map(|id| Node::start(&network, id, members(1..=2)));
    let offers = Arc::new(Mutex::new(Vec::new()));
    let (seen, local) = (Arc::clone(&offers), Arc::clone(&b.local));
    // Node 2's disk is so slow that the first two responses are lost.
    let takes_long = move |offer: Identity| {
        lock(&seen).push(offer.clone());
        if lock(&seen).len() < 3 {
            return Err("the answer is lost".to_owned());
        }
        local.set_identity(Identity { node_id: 2, ..offer });
        Ok(())
    };
    let takes_long =
        move |offer| -> BoxFuture<'static, _> { Box::pin(std::future::ready(takes_long(offer))) };
    assert!(b.handlers.bootstrap.set(Box::new(takes_long)).is_ok());
    let bootstrapped = a.bootstrapped().await.expect("the node bootstraps");
    let offers = lock(&offers).clone();
    assert_eq!(offers.len(), 3);
    assert!(offers.iter().all(|offer| offer.cluster_id == bootstrapped.cluster_id), "{offers:?}");
    assert!(offers.iter().all(|offer| offer.members == bootstrapped.members), "{offers:?}");
}

#[tokio::test(start_paused = true)]
async fn concurrent_offer_does_not_replace_identity() {
    let network = Arc::new(Network::default());
    let mut node = Node::start(&network, 2, members(1..=2));
    node.sync = Duration::from_secs(3);
    let peers = Node::start(&network, 1, members(1..=2));
    let offer = || Identity { node_id: 1, ..new_identity(&members(1..=2), false, &random_u128) };
    let (first, second) = (offer(), offer());
    // Each offer times out after two seconds.
    let offers = async {
        peers.peers.offer_identity(2, first.clone()).await.expect_err("the disk is slow");
        peers.peers.offer_identity(2, second).await.expect_err("another one is being saved");
        peers.peers.offer_identity(2, first.clone()).await
    };
    let (bootstrapped, known) = tokio::join!(node.bootstrapped(), offers);
    assert_eq!(bootstrapped.expect("the node bootstraps").cluster_id, first.cluster_id);
    assert_eq!(known.map_err(|error| error.to_string()), Ok(()));
    assert_eq!(node.on_disk().map(|identity| identity.cluster_id), Some(first.cluster_id));
}

#[test]
fn unreachable_members_are_logged_immediately_and_then_with_backoff() {
    let logged: Vec<u32> = (0..300).filter(|round| is_wait_logged(*round)).collect();
    assert_eq!(logged, [0, 64, 128, 256]);
}

fn files(dir: &std::path::Path) -> oarlock_storage::disk::Disk {
    oarlock_storage::disk::Disk::open(dir).expect("the directory opens")
}
