//! A simulated host that performs its own bootstrap: it starts as an empty node that looks for
//! peers, and then runs as a cluster member. Its configuration, disks and address can change while
//! it is down.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use oarlock_raft::startup::bootstrap::{BootstrapParams, bootstrap_cluster};
use oarlock_raft::startup::join::save_joined_when_durable;
use oarlock_raft::startup::peer_check;
use oarlock_raft::transport::Peers;
use oarlock_raft::transport::local_node::LocalNode;
use oarlock_raft::transport::server::{self, Handlers};
use oarlock_service::replicator::BoxFuture;
use oarlock_storage::identity::Identity;
use oarlock_storage::rejection;
use oarlock_storage::types::Member;
use tokio::runtime::Runtime;

use crate::node::{Common, ELECTION_MAX_MS, Machine, Process, StartConfig, runtime};
use crate::random::Random;
use crate::trace::lock;

/// The configured peers: node id and the number in its address.
pub(super) type PeerList = BTreeMap<u64, u64>;

pub(super) fn address(place: u64) -> String {
    format!("node-{place}:1")
}

pub(super) fn member(place: u64) -> Member {
    Member { peer_address: address(place), api_address: format!("node-{place}:2"), instance_id: 0 }
}

/// The process that is running on a host.
enum HostState {
    Nothing,
    /// An empty node: its runtime, and a slot for the result of the bootstrap.
    Bootstrapping(Runtime, Arc<Mutex<Option<io::Result<Identity>>>>),
    Node(Box<Process>),
}

/// A machine with its configuration and disks.
pub(super) struct Host {
    pub(super) id: u64,
    pub(super) place: u64,
    pub(super) listed: PeerList,
    hardware: Machine,
    /// The identity file.
    pub(super) identity: Arc<Mutex<Option<Identity>>>,
    /// Time that the disk takes to persist the identity.
    pub(super) save_ms: u64,
    running: HostState,
    /// The reason why the last process exited.
    pub(super) ended: Option<String>,
    written_at: Option<u64>,
}

impl Host {
    pub(super) fn new(id: u64, listed: &PeerList, common: &Common) -> Self {
        Self {
            id,
            place: id,
            listed: listed.clone(),
            hardware: Machine::new(id, common),
            identity: Arc::default(),
            save_ms: 1,
            running: HostState::Nothing,
            ended: None,
            written_at: None,
        }
    }

    pub(super) fn process(&self) -> Option<&Process> {
        match &self.running {
            HostState::Node(process) => Some(process),
            HostState::Nothing | HostState::Bootstrapping(..) => None,
        }
    }

    pub(super) fn is_up(&self) -> bool {
        !matches!(self.running, HostState::Nothing)
    }

    /// Starts the node from the state on its disks.
    pub(super) fn start(&mut self, common: &Common, random: &mut Random) {
        self.ended = rejection::load(&self.hardware.log).expect("its own disk is readable");
        if self.ended.is_some() {
            return;
        }
        let known = lock(&self.identity).clone();
        self.running = match known {
            Some(identity) => self.node(identity, common, random),
            None => self.bootstrapping(common, random),
        };
    }

    fn node(&self, identity: Identity, common: &Common, random: &mut Random) -> HostState {
        let lowest = identity.members.iter().map(|(id, _)| *id).min() == Some(self.id);
        let has_joined = identity.joined;
        let home = StartConfig {
            begins: lowest && !identity.joined && !identity.invited,
            place: self.place,
            listed: self.listed.iter().map(|(id, place)| (*id, address(*place))).collect(),
            identity,
        };
        let process = Process::start_at(home, common, &self.hardware, random.fork());
        let process = process.expect("its own disk is readable");
        assert!(!has_joined || process.vote_at_start.is_some(), "node {} lost its log", self.id);
        let (service, own) = (Arc::clone(&process.service), member(self.place));
        let peers = Arc::clone(&process.peers);
        let through_members = move |join| -> BoxFuture<_> {
            let peers = Arc::clone(&peers);
            Box::pin(async move { peers.join_through_any(join).await })
        };
        process.handle().spawn(async move {
            service.advertise_addresses(own.peer_address, own.api_address, through_members).await;
        });
        let (local, replicator) = (Arc::clone(&process.local), Arc::clone(&process.replicator));
        process.handle().spawn(peer_check::stop_if_older_cluster_returns(local, move || {
            replicator.cluster_age()
        }));
        let (local, file) = (Arc::clone(&process.local), Arc::clone(&self.identity));
        let save = move || {
            let identity = Identity { joined: true, ..local.identity().unwrap_or_default() };
            *lock(&file) = Some(identity.clone());
            local.set_identity(identity);
            Ok(())
        };
        let (raft, synced) = (process.replicator.raft().clone(), Arc::clone(&process.synced));
        let remembers = save_joined_when_durable(Arc::clone(&process.local), raft, synced, save);
        process.handle().spawn(remembers);
        HostState::Node(Box::new(process))
    }

    fn bootstrapping(&self, common: &Common, random: &mut Random) -> HostState {
        let runtime = runtime(random);
        let listed = self.listed.iter().map(|(id, place)| (*id, address(*place))).collect();
        let local = LocalNode::new(self.id, listed, None);
        let handlers = Arc::new(Handlers::default());
        let peers = Peers::new(Arc::clone(&local), common.net.connector(self.place));
        let listener = common.net.listen(self.place);
        runtime.spawn(server::listen(listener, local, Arc::clone(&handlers)));
        let (file, save_ms) = (Arc::clone(&self.identity), self.save_ms);
        let save = move |identity: Identity| -> BoxFuture<io::Result<()>> {
            let file = Arc::clone(&file);
            Box::pin(async move {
                tokio::time::sleep(Duration::from_millis(save_ms)).await;
                *lock(&file) = Some(identity);
                Ok(())
            })
        };
        let first: BTreeMap<u64, Member> =
            self.listed.iter().map(|(id, place)| (*id, member(*place))).collect();
        let (born, ids) = (Arc::default(), Mutex::new(random.fork()));
        let observed = Arc::clone(&born);
        runtime.spawn(async move {
            let expecting = BootstrapParams {
                first_members: &first,
                is_forced: false,
                leader_lease: Duration::from_millis(ELECTION_MAX_MS),
                save: &save,
                random: &|| lock(&ids).next_u128(),
            };
            let outcome = bootstrap_cluster(&expecting, &peers, &handlers).await;
            *lock(&observed) = Some(outcome);
        });
        HostState::Bootstrapping(runtime, born)
    }

    /// Kills the process. The disks keep their contents.
    pub(super) fn stop(&mut self, common: &Common) {
        if self.is_up() {
            common.net.stop(self.place, false);
        }
        self.running = HostState::Nothing;
        self.written_at = None;
    }

    /// Replaces the disks by empty ones.
    pub(super) fn lose_disks(&mut self, common: &Common) {
        self.hardware = Machine::new(self.id, common);
        self.identity = Arc::default();
    }

    /// Advances the node by one millisecond. Returns true if the process must be restarted, because
    /// it has finished its bootstrap or has failed.
    pub(super) fn tick(&mut self, now: u64, sync_ms: u64) -> bool {
        match &mut self.running {
            HostState::Nothing => false,
            HostState::Bootstrapping(runtime, born) => {
                runtime.block_on(async { tokio::time::sleep(Duration::from_millis(1)).await });
                match lock(born).take() {
                    Some(Err(why)) => {
                        self.ended = Some(why.to_string());
                        true
                    }
                    Some(Ok(_)) => true,
                    None => false,
                }
            }
            HostState::Node(process) => {
                process.tick(1);
                let handle = process.handle();
                let _inside = handle.enter();
                if self.written_at.is_some_and(|at| at <= now) {
                    process.writer.finish();
                    self.written_at = None;
                }
                if self.written_at.is_none() && process.writer.begin() {
                    self.written_at = Some(now + sync_ms);
                }
                process.flusher.work();
                self.ended = process.refusal().or_else(|| lock(&process.fatal).clone());
                self.ended.is_some()
            }
        }
    }
}
