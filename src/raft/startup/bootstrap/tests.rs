//! Tests of birth over a network in memory. Time is paused, so no test waits.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use oarlock_storage::log::DurableState;
use oarlock_storage::mutex::lock;
use oarlock_storage::starts::Starts;
use oarlock_storage::types::LogId;
use openraft::vote::RaftLeaderIdExt;
use tokio::io::DuplexStream;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::*;
use crate::transport::inbound;
use crate::transport::stream::{Acceptor, Connector, Stream};

const LEASE: Duration = Duration::from_millis(800);

/// Listeners by address, and the number of attempts to reach each node.
#[derive(Default)]
struct Network {
    listeners: Mutex<BTreeMap<String, mpsc::Sender<DuplexStream>>>,
    /// Attempts to reach these addresses never end.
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
    async fn looked_for(&self, id: NodeId, times: usize) {
        let count = |now: &BTreeMap<_, _>| now.get(&address(id)).copied().unwrap_or(0);
        let before = count(&self.attempts.borrow());
        let mut attempts = self.attempts.subscribe();
        attempts.wait_for(|now| count(now) >= before + times).await.expect("the network is there");
    }
}

/// The network as one node reaches it.
struct Wire(Arc<Network>);

impl Connector for Wire {
    fn connect(&self, _to: NodeId, address: String) -> BoxFuture<'static, io::Result<Stream>> {
        self.0.attempts.send_modify(|attempts| *attempts.entry(address.clone()).or_default() += 1);
        if lock(&self.0.silent).contains(&address) {
            return std::future::pending().boxed();
        }
        let (near, far) = tokio::io::duplex(64 * 1024);
        let heard = lock(&self.0.listeners).get(&address).map(|listener| listener.try_send(far));
        let connected = match heard {
            Some(Ok(())) => Ok(halves(near)),
            Some(Err(_)) | None => Err(io::ErrorKind::ConnectionRefused.into()),
        };
        std::future::ready(connected).boxed()
    }
}

struct Ear(mpsc::Receiver<DuplexStream>);

impl Acceptor for Ear {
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

/// A listening node that is not born yet.
struct Node {
    dir: tempfile::TempDir,
    local: Arc<Local>,
    listening: JoinHandle<()>,
    handlers: Arc<Handlers>,
    peers: Arc<Peers>,
    first: BTreeMap<NodeId, Member>,
    /// How long its disk takes to save an identity.
    sync: Duration,
}

impl Drop for Node {
    fn drop(&mut self) {
        self.listening.abort();
    }
}

impl Node {
    fn start(network: &Arc<Network>, id: NodeId, first: BTreeMap<NodeId, Member>) -> Self {
        let dir = tempfile::tempdir().expect("directory");
        Self::start_in(network, id, first, dir)
    }

    fn start_in(
        network: &Arc<Network>,
        id: NodeId,
        first: BTreeMap<NodeId, Member>,
        dir: tempfile::TempDir,
    ) -> Self {
        let identity = Identity::load(dir.path()).expect("readable");
        let local = Local::new(id, addresses(&first), identity);
        let handlers = Arc::new(Handlers::default());
        let (sender, receiver) = mpsc::channel(16);
        lock(&network.listeners).insert(address(id), sender);
        let serving = inbound::listen(Ear(receiver), Arc::clone(&local), Arc::clone(&handlers));
        let listening = tokio::spawn(serving);
        let wire = Arc::new(Wire(Arc::clone(network)));
        let peers = Peers::new(Arc::clone(&local), wire);
        Self { dir, local, listening, handlers, peers, first, sync: Duration::ZERO }
    }

    /// Ends the node and returns its disk.
    fn kill(mut self) -> tempfile::TempDir {
        let none = tempfile::tempdir().expect("directory");
        std::mem::replace(&mut self.dir, none)
    }

    async fn born(&self) -> io::Result<Identity> {
        self.born_as(false).await
    }

    /// Is born by itself, or because a person asked for a new cluster.
    async fn born_as(&self, is_asked_for: bool) -> io::Result<Identity> {
        let Self { handlers, peers, first: first_members, .. } = self;
        let (dir, sync) = (self.dir.path().to_owned(), self.sync);
        let save = move |identity: Identity| -> BoxFuture<io::Result<()>> {
            let dir = dir.clone();
            Box::pin(async move {
                tokio::time::sleep(sync).await;
                identity.save(&dir)
            })
        };
        let (save, random, leader_lease) = (&save, &random_u128, LEASE);
        let expecting = Expecting { first_members, is_asked_for, leader_lease, save, random };
        let born = await_birth(&expecting, peers, handlers);
        // In paused time: ends a test whose node would probe for ever.
        tokio::time::timeout(Duration::from_mins(5), born).await.expect("it is born or refuses")
    }

    fn on_disk(&self) -> Option<Identity> {
        Identity::load(self.dir.path()).expect("readable")
    }
}

/// Makes a node run an existing cluster.
fn join(node: &Node, identity: &Identity) {
    let joined = Identity { joined: true, ..identity.clone() };
    joined.save(node.dir.path()).expect("saved");
    node.local.set_identity(joined);
}

#[tokio::test(start_paused = true)]
async fn when_all_are_empty_the_lowest_mints_one_cluster() {
    let network = Arc::new(Network::default());
    let [a, b, c] = [1, 2, 3].map(|id| Node::start(&network, id, members(1..=3)));
    let (one, two, three) = tokio::join!(a.born(), b.born(), c.born());
    let born = [one, two, three].map(|born| born.expect("it is born"));
    let instances: BTreeSet<_> = born.iter().map(Identity::instance_id).collect();
    assert_eq!(instances.len(), 3, "each has an instance of its own");
    assert!(!instances.contains(&0));
    for (identity, node) in born.iter().zip([&a, &b, &c]) {
        assert_eq!(identity.cluster_id, born[0].cluster_id);
        assert_eq!(identity.members, born[0].members);
        assert_eq!(identity.node_id, node.local.node_id);
        assert!(!identity.joined, "no log was used yet");
        assert_eq!(node.on_disk().as_ref(), Some(identity), "it is on disk");
        assert_eq!(node.local.identity().as_ref(), Some(identity), "and told to peers");
    }
    assert_ne!(born[0].cluster_id, 0);
}

#[tokio::test(start_paused = true)]
async fn a_single_first_member_needs_nobody() {
    let network = Arc::new(Network::default());
    let node = Node::start(&network, 4, members([4]));
    let born = node.born().await.expect("it is born");
    assert_eq!((born.node_id, node.on_disk()), (4, Some(born.clone())));
}

#[tokio::test(start_paused = true)]
async fn an_empty_node_whose_peers_run_a_cluster_stops_and_says_how_to_rejoin() {
    let network = Arc::new(Network::default());
    let [a, b] = [1, 2].map(|id| Node::start(&network, id, members(1..=3)));
    let c = Node::start(&network, 3, members(1..=3));
    let born = tokio::join!(a.born(), b.born(), c.born());
    join(&a, &born.0.expect("it is born"));
    // Node 3 loses its disk, and node 2 is down. The answer of node 1 is enough.
    drop(b.kill());
    drop(c.kill());
    lock(&network.listeners).remove(&address(2));
    let emptied = Node::start(&network, 3, members(1..=3));
    let why = emptied.born().await.expect_err("it must not vote again").to_string();
    assert!(why.contains("node 1 already runs cluster"), "{why}");
    assert!(why.contains("start it with a token of `oarlock members add`"), "{why}");
    assert_eq!(emptied.on_disk(), None);

    // An emptied node with the lowest id must not create a new identity either.
    let network = Arc::new(Network::default());
    let [a, b] = [1, 2].map(|id| Node::start(&network, id, members(1..=2)));
    let born = tokio::join!(a.born(), b.born());
    join(&b, &born.1.expect("it is born"));
    drop(a.kill());
    let emptied = Node::start(&network, 1, members(1..=2));
    let why = emptied.born().await.expect_err("it must not mint").to_string();
    assert!(why.contains("node 2 already runs cluster"), "{why}");
    assert_eq!(emptied.on_disk(), None);
}

#[tokio::test(start_paused = true)]
async fn a_member_that_runs_at_a_listed_address_under_another_id_counts_as_well() {
    let network = Arc::new(Network::default());
    let four = Node::start(&network, 4, members(1..=3));
    let identity =
        Identity { cluster_id: OLDER, node_id: 4, ..mint(&members([4]), false, &random_u128) };
    join(&four, &identity);
    let listener = lock(&network.listeners).remove(&address(4)).expect("it listens");
    lock(&network.listeners).insert(address(2), listener);
    let emptied = Node::start(&network, 1, members(1..=3));
    let why = emptied.born().await.expect_err("there is a cluster").to_string();
    assert!(why.contains("node 4 already runs cluster"), "{why}");
}

#[tokio::test(start_paused = true)]
async fn unlike_lists_of_members_form_no_cluster() {
    let mut moved = members(1..=2);
    moved.entry(2).or_default().peer_address = "elsewhere:1".to_owned();
    for other in [members(1..=3), members([2]), moved] {
        let network = Arc::new(Network::default());
        let a = Node::start(&network, 1, members(1..=2));
        let b = Node::start(&network, 2, other);
        // The other node need not try to be born: it answers probes either way.
        let why = a.born().await.expect_err("the lists differ").to_string();
        assert!(why.contains("node 2 is configured with other first members"), "{why}");
        assert!(why.contains("make the `members` lists equal"), "{why}");
        assert_eq!((a.on_disk(), b.on_disk()), (None, None));
    }
}

#[tokio::test(start_paused = true)]
async fn a_member_that_is_down_or_silent_is_asked_until_it_answers() {
    let network = Arc::new(Network::default());
    let [a, b] = [1, 2].map(|id| Node::start(&network, id, members(1..=3)));
    lock(&network.silent).insert(address(3));
    let others = async { tokio::join!(a.born(), b.born()) };
    tokio::pin!(others);
    let waiting = async {
        network.looked_for(3, 20).await;
        lock(&network.silent).clear();
        // From now on node 3 refuses connections.
        network.looked_for(3, 20).await;
    };
    tokio::select! {
        biased;
        born = &mut others => panic!("born without node 3: {born:?}"),
        () = waiting => {}
    }
    assert_eq!((a.on_disk(), b.on_disk()), (None, None), "a majority is not enough");
    let c = Node::start(&network, 3, members(1..=3));
    let ((one, two), three) = tokio::join!(others, c.born());
    let ids = [one, two, three].map(|born| born.expect("it is born").cluster_id);
    assert_eq!(ids, [ids[0]; 3]);
}

#[tokio::test(start_paused = true)]
async fn a_birth_that_a_crash_left_half_way_is_finished_with_the_same_identity() {
    let network = Arc::new(Network::default());
    let [a, b, c] = [1, 2, 3].map(|id| Node::start(&network, id, members(1..=3)));
    // Node 1 crashes when the first of the others is born. It offers identities in the order of
    // ids.
    let first = tokio::select! {
        biased;
        born = b.born() => born.expect("it is born"),
        born = a.born() => panic!("node 3 never agreed: {born:?}"),
    };
    assert_eq!((a.on_disk(), c.on_disk()), (None, None));
    let a = Node::start_in(&network, 1, members(1..=3), a.kill());
    // Node 2 restarts, too. It has its identity and probes no peer.
    let b = Node::start_in(&network, 2, members(1..=3), b.kill());
    let (one, three) = tokio::join!(a.born(), c.born());
    let (one, three) = (one.expect("it is born"), three.expect("it is born"));
    for identity in [&one, &three] {
        assert_eq!(identity.cluster_id, first.cluster_id);
        assert_eq!(identity.members, first.members, "the instances stay");
    }
    assert_eq!(b.on_disk(), Some(first));
}

#[tokio::test(start_paused = true)]
async fn a_node_that_is_born_while_it_asks_does_not_take_its_own_cluster_for_a_former_one() {
    let network = Arc::new(Network::default());
    let node = Node::start(&network, 2, members(1..=2));
    // Node 1 accepts connections, but does not answer yet.
    let (sender, receiver) = mpsc::channel(16);
    lock(&network.listeners).insert(address(1), sender);
    let born = node.born();
    tokio::pin!(born);
    tokio::select! {
        biased;
        born = &mut born => panic!("nobody answered yet: {born:?}"),
        () = network.looked_for(1, 1) => {}
    }
    let identity = Identity { node_id: 1, ..mint(&members(1..=2), false, &random_u128) };
    let local = Local::new(1, addresses(&members(1..=2)), None);
    let wire = Arc::new(Wire(Arc::clone(&network)));
    let peers = Peers::new(local, wire);
    // Node 2 is born at once, and does not wait for what the running cluster would answer.
    let (born, offered) = tokio::join!(born, peers.offer_birth(2, identity.clone()));
    offered.expect("it agrees");
    let born = born.expect("it is born");
    assert_eq!((born.cluster_id, born.node_id), (identity.cluster_id, 2));
    drop(receiver);
}

/// A member of a running cluster that none of the first members lists.
fn survivor(network: &Arc<Network>, id: NodeId, knows: NodeId) -> Arc<Peers> {
    let identity = Identity {
        cluster_id: OLDER,
        node_id: id,
        members: members([knows, id]).into_iter().collect(),
        joined: true,
        ..Identity::default()
    };
    let local = Local::new(id, vec![(knows, address(knows))], Some(identity));
    let leader = openraft::impls::leader_id_adv::LeaderId::new_committed(1, 1);
    let last = Some(LogId::new(leader, 7));
    let disk = DurableState { vote: None, last, committed: last };
    local.admission.set_own(Starts::default(), disk);
    Peers::new(local, Arc::new(Wire(Arc::clone(network))))
}

const OLDER: u128 = 0x01d;

#[tokio::test(start_paused = true)]
async fn members_that_a_running_cluster_calls_form_no_other_one_unless_a_person_asks() {
    let network = Arc::new(Network::default());
    let [a, b, c] = [1, 2, 3].map(|id| Node::start(&network, id, members(1..=3)));
    let calls = async {
        // It comes late, and reaches only one of them, which has not the lowest id.
        tokio::time::sleep(2 * LEASE).await;
        survivor(&network, 4, 3).greet().await;
        network.looked_for(3, 50).await;
        // An offer that nothing justifies is refused, too.
        let offer = Identity { node_id: 1, ..mint(&members(1..=3), false, &random_u128) };
        let refused = a.peers.offer_birth(3, offer).await.expect_err("it is claimed").to_string();
        assert!(refused.contains("calls it"), "{refused}");
    };
    tokio::select! {
        born = a.born() => panic!("it minted: {born:?}"),
        born = b.born() => panic!("it was born: {born:?}"),
        born = c.born() => panic!("it was born: {born:?}"),
        () = calls => {}
    }
    assert_eq!([&a, &b, &c].map(Node::on_disk), [None, None, None]);
    let claim = Some(Claim { cluster_id: OLDER, by: 4 });
    assert_eq!([&a, &b, &c].map(|node| node.local.claims.first()), [claim; 3], "all know of it");

    let a = Node::start_in(&network, 1, members(1..=3), a.kill());
    let b = Node::start_in(&network, 2, members(1..=3), b.kill());
    let c = Node::start_in(&network, 3, members(1..=3), c.kill());
    survivor(&network, 4, 3).greet().await;
    let (one, two, three) = tokio::join!(a.born_as(true), b.born(), c.born());
    let ids = [one, two, three].map(|born| born.expect("it is born").cluster_id);
    assert_eq!(ids, [ids[0]; 3]);
}

#[tokio::test(start_paused = true)]
async fn first_members_listen_for_an_older_cluster_together() {
    let network = Arc::new(Network::default());
    let [a, b] = [1, 2].map(|id| Node::start(&network, id, members(1..=2)));
    let began = clock::timer_now();
    let both = async { tokio::join!(a.born(), b.born()) };
    let (one, two) = both.await;
    assert_eq!(one.expect("it is born").cluster_id, two.expect("it is born").cluster_id);
    let took = clock::timer_now() - began;
    assert!(took >= 2 * LEASE + LISTEN && took < Duration::from_secs(4), "{took:?}");

    let (alone, began) = (Node::start(&network, 4, members([4])), clock::timer_now());
    alone.born_as(true).await.expect("it is born");
    assert!(clock::timer_now() - began < LEASE, "a person asked for it");
}

#[tokio::test(start_paused = true)]
async fn every_attempt_at_a_birth_offers_the_same_identities() {
    let network = Arc::new(Network::default());
    let [a, b] = [1, 2].map(|id| Node::start(&network, id, members(1..=2)));
    let offers = Arc::new(Mutex::new(Vec::new()));
    let (seen, local) = (Arc::clone(&offers), Arc::clone(&b.local));
    // The disk of node 2 is so slow that the first answers come too late.
    let takes_long = move |offer: Identity| {
        lock(&seen).push(offer.clone());
        if lock(&seen).len() < 3 {
            return Err("the answer is lost".to_owned());
        }
        local.set_identity(Identity { node_id: 2, ..offer });
        Ok(())
    };
    let takes_long =
        move |offer| -> BoxFuture<_> { Box::pin(std::future::ready(takes_long(offer))) };
    assert!(b.handlers.birth.set(Box::new(takes_long)).is_ok());
    let born = a.born().await.expect("it is born");
    let offers = lock(&offers).clone();
    assert_eq!(offers.len(), 3);
    assert!(offers.iter().all(|offer| offer.cluster_id == born.cluster_id), "{offers:?}");
    assert!(offers.iter().all(|offer| offer.members == born.members), "{offers:?}");
}

#[tokio::test(start_paused = true)]
async fn an_identity_is_not_replaced_by_one_that_came_while_it_was_saved() {
    let network = Arc::new(Network::default());
    let mut node = Node::start(&network, 2, members(1..=2));
    node.sync = Duration::from_secs(3);
    let peers = Node::start(&network, 1, members(1..=2));
    let offer = || Identity { node_id: 1, ..mint(&members(1..=2), false, &random_u128) };
    let (first, second) = (offer(), offer());
    // Each call gives up after two seconds.
    let offers = async {
        peers.peers.offer_birth(2, first.clone()).await.expect_err("the disk is slow");
        peers.peers.offer_birth(2, second).await.expect_err("another one is being saved");
        peers.peers.offer_birth(2, first.clone()).await
    };
    let (born, known) = tokio::join!(node.born(), offers);
    assert_eq!(born.expect("it is born").cluster_id, first.cluster_id);
    assert_eq!(known.map_err(|error| error.to_string()), Ok(()));
    assert_eq!(node.on_disk().map(|it| it.cluster_id), Some(first.cluster_id));
}
