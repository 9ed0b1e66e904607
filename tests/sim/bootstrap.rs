//! Simulates the life cycle of a cluster: bootstrap, growth, member replacement, address changes
//! and disk loss. Each run is determined by one seed, and the nodes run the real code from their
//! first discovery probe on. Two properties are checked:
//!
//! - The hosts of one configuration never serve two different clusters at the same time.
//! - If a majority of the voters kept their disks, the cluster serves again once all hosts are up.

mod host;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use oarlock_service::replicator::{MemberChange, Replicator};
use oarlock_service::rpc::messages::{KnownMember, MembershipRequest, RpcRequest};
use oarlock_storage::identity::Identity;
use oarlock_storage::testing::selected_seeds;
use oarlock_storage::types::Member;

use self::host::{Host, PeerList};
use crate::fault_coverage::FaultCoverage;
use crate::net::Net;
use crate::node::{Common, RunningNode, member_at};
use crate::oracle::Oracle;
use crate::panics;
use crate::random::Random;
use crate::trace::{Now, Trace};

/// Default seeds. In the last one, the leader's quorum depends on a member whose address changed.
const SHORT: [u64; 2] = [1, 4];

/// Changes in each run.
const STEPS: u64 = 5;

/// Delay before the supervisor restarts a process.
const AGAIN_MS: u64 = 3_000;

/// Time limit for every expected event.
const TIMEOUT_MS: u64 = 90_000;

/// Backoff between attempts of a membership change.
const RETRY_MS: u64 = 500;

/// The hosts of one configuration, and the history of the clusters that they served.
struct World {
    seed: u64,
    now: Now,
    common: Common,
    random: Random,
    hosts: BTreeMap<u64, Host>,
    /// The scheduled start time of each host that is down.
    starts: BTreeMap<u64, u64>,
    /// The applied index of each serving process.
    served: BTreeMap<u64, u64>,
    /// The cluster that last applied an entry as leader, and when.
    last: Option<(u128, u64)>,
    /// The first cluster, its voters when it last served, and when that was.
    first: Option<(u128, BTreeSet<u64>, u64)>,
    /// Machines that lost their disks.
    emptied: BTreeSet<u64>,
    next_place: u64,
}

impl World {
    fn new(seed: u64) -> Self {
        let mut random = Random::new(seed);
        let (now, coverage) = (Now::default(), FaultCoverage::default());
        let trace = Trace::new(now.clone(), false);
        let common = Common {
            members: Vec::new(),
            net: Net::new(now.clone(), trace.clone(), random.fork(), coverage.clone()),
            oracle: Oracle::new(now.clone(), trace.clone(), &coverage),
            trace,
            coverage,
            snapshot_log_entries: 200,
            segment_bytes: 64 * 1024,
            builds: Arc::default(),
            auth_required: false,
        };
        let first = if random.per_mille(200) { 1 } else { 3 };
        let listed: PeerList = (1..=first).map(|id| (id, id)).collect();
        let mut hosts = BTreeMap::new();
        let mut starts = BTreeMap::new();
        for id in 1..=first {
            let mut host = Host::new(id, &listed, &common);
            // In about half of the cases, this exceeds the timeout of a bootstrap offer.
            host.save_ms = random.within(1, 4_000);
            hosts.insert(id, host);
            starts.insert(id, random.within(1, 3_000));
        }
        Self {
            seed,
            now,
            common,
            random,
            hosts,
            starts,
            served: BTreeMap::new(),
            last: None,
            first: None,
            emptied: BTreeSet::new(),
            next_place: 101,
        }
    }

    /// Advances the simulation by one millisecond.
    fn tick(&mut self) {
        let now = self.now.advance(1);
        self.common.net.advance();
        for (id, host) in &mut self.hosts {
            if !host.is_up() && self.starts.get(id).is_some_and(|at| *at <= now) {
                self.starts.remove(id);
                // Each process gets a new oracle, because log entries of different clusters are
                // unrelated.
                let (trace, coverage) = (self.common.trace.clone(), &self.common.coverage);
                let oracle = Oracle::new(self.now.clone(), trace, coverage);
                host.start(&Common { oracle, ..self.common.clone() }, &mut self.random);
            }
            if host.tick() {
                host.stop(&self.common);
                self.starts.insert(*id, now + AGAIN_MS);
            }
        }
        self.check(now);
        assert_eq!(panics::first(), None, "seed {}", self.seed);
    }

    /// Fails if two clusters serve within 100 ms of each other.
    fn check(&mut self, now: u64) {
        for (id, host) in &self.hosts {
            let Some(process) = host.process().filter(|process| process.serves()) else {
                self.served.remove(id);
                continue;
            };
            if now.is_multiple_of(20) {
                process.propose();
            }
            let index = process.applied_index();
            if self.served.insert(*id, index).is_none_or(|before| before >= index) {
                continue;
            }
            let cluster = process.local.identity().map_or(0, |identity| identity.cluster_id);
            if let Some((other, at)) = self.last.replace((cluster, now)) {
                assert!(
                    other == cluster || now - at > 100,
                    "seed {}: at {now} ms node {id} serves cluster {cluster:x} beside {other:x}",
                    self.seed
                );
            }
            if self.first.as_ref().is_none_or(|(first, ..)| *first == cluster) {
                let voters = process.voters().into_iter().flatten().collect();
                self.first = Some((cluster, voters, now));
            }
        }
    }

    fn run(&mut self, ms: u64) {
        (0..ms).for_each(|_| self.tick());
    }

    /// Runs until the condition holds. Returns false on timeout.
    fn runs_until(&mut self, condition: impl Fn(&Self) -> bool) -> bool {
        (0..TIMEOUT_MS).any(|_| {
            self.tick();
            condition(self)
        })
    }

    fn leader(&self) -> Option<(u64, &RunningNode)> {
        let running = self.hosts.iter().filter_map(|(id, host)| Some((*id, host.process()?)));
        running.into_iter().find(|(_, process)| process.serves())
    }

    /// The leader's member list: node id and whether it is a voter.
    fn members(&self) -> BTreeMap<u64, bool> {
        let status = self.leader().map(|(_, process)| process.replicator.status());
        let members = status.into_iter().flat_map(|status| status.members);
        members.map(|member| (member.id, member.voter)).collect()
    }

    /// Retries the request at the leader until `is_done` accepts the membership, or until the
    /// timeout.
    fn change(
        &mut self,
        request: &MembershipRequest,
        is_done: impl Fn(&BTreeMap<u64, bool>) -> bool,
    ) {
        for _ in 0..TIMEOUT_MS / RETRY_MS {
            if is_done(&self.members()) {
                return;
            }
            if let Some((_, process)) = self.leader() {
                let (service, request) = (Arc::clone(&process.service), request.clone());
                process.handle.spawn(async move {
                    service.call(RpcRequest::Members(request), Duration::from_secs(5)).await.is_ok()
                });
            }
            self.run(RETRY_MS);
        }
    }

    /// Adds a machine with the next id, and makes it a voter. Returns its id.
    fn grow(&mut self) -> Option<u64> {
        let (_, process) = self.leader()?;
        let cluster_id = process.local.identity()?.cluster_id;
        let status = process.replicator.status();
        let id = self.hosts.keys().last()? + 1;
        let own = Member { instance_id: self.random.next_u128(), ..member_at(id) };
        let known = status.members.iter().map(|member| {
            let (peer_address, api_address) =
                (member.peer_address.clone(), member.api_address.clone());
            (member.id, Member { peer_address, api_address, instance_id: member.instance_id })
        });
        let members = known.chain([(id, own.clone())]).collect();
        let invited = true;
        let identity = Identity { cluster_id, node_id: id, members, joined: false, invited };
        let mut listed = self.hosts.values().next()?.listed.clone();
        if self.random.per_mille(500) {
            // The operator adds the node to all lists, as the manual says.
            listed.insert(id, id);
            self.hosts.values_mut().for_each(|host| host.listed.clone_from(&listed));
        }
        let host = Host::new(id, &listed, &self.common);
        identity.save(&host.hardware.root).expect("the disk works");
        self.hosts.insert(id, host);
        self.starts.insert(id, 0);
        let Member { peer_address, api_address, instance_id } = own;
        let added = KnownMember { node_id: id, peer_address, api_address, instance_id };
        for _ in 0..TIMEOUT_MS / RETRY_MS {
            if self.members().contains_key(&id) {
                break;
            }
            if let Some((_, process)) = self.leader() {
                let replicator = Arc::clone(&process.replicator);
                let change = MemberChange::Add(added.clone());
                process
                    .handle
                    .spawn(async move { replicator.change_members(change).await.is_ok() });
            }
            self.run(RETRY_MS);
        }
        self.change(&MembershipRequest::Promote(id), |members| members.get(&id) == Some(&true));
        Some(id)
    }

    /// Replaces the voter with the lowest id by a new host. Returns the removed id.
    fn replace(&mut self) -> Option<u64> {
        let old = self.members().keys().next().copied()?;
        self.grow()?;
        let remove = MembershipRequest::Remove { node_id: old, force: true };
        self.change(&remove, |members| !members.is_empty() && !members.contains_key(&old));
        Some(old)
    }

    /// Stops the hosts, optionally wipes their disks, and restarts each at a random time within
    /// `within_ms`.
    fn restart(&mut self, ids: &[u64], empties: bool, within_ms: u64) {
        let now = self.now.ms();
        for id in ids {
            let host = self.hosts.get_mut(id).expect("the host exists");
            host.stop(&self.common);
            if empties {
                host.lose_disks(&self.common);
                host.save_ms = self.random.within(1, 3_000);
                self.emptied.insert(*id);
            }
            self.starts.insert(*id, now + self.random.within(1, within_ms));
        }
    }

    /// Moves hosts to new addresses. If only one moves, sometimes only its own configuration is
    /// updated.
    fn relocate(&mut self, ids: &[u64]) {
        let all_know = ids.len() > 1 || self.random.per_mille(500);
        self.restart(ids, false, 2_000);
        for id in ids {
            let place = self.next_place;
            self.next_place += 1;
            for (other, host) in &mut self.hosts {
                if (all_know || other == id) && host.listed.contains_key(id) {
                    host.listed.insert(*id, place);
                }
            }
            self.hosts.get_mut(id).expect("the host exists").place = place;
        }
        if all_know {
            // The other hosts read the new configuration only when they restart.
            let others: Vec<u64> =
                self.hosts.keys().copied().filter(|id| !ids.contains(id)).collect();
            for id in others {
                self.restart(&[id], false, 10);
                self.run(2_000);
            }
        }
    }

    fn step(&mut self) {
        let all: Vec<u64> = self.hosts.keys().copied().collect();
        let some = self.random.some_of(&all);
        let kind = self.random.within(0, 7);
        eprintln!("at {} ms: step {kind} with {some:?} of {all:?}", self.now.ms());
        match kind {
            0 | 1 if all.len() < 8 => drop(self.grow()),
            2 if all.len() < 8 => {
                if let Some(old) = self.replace() {
                    self.restart(&[old], true, 2_000);
                }
            }
            3 => self.restart(&some, true, 8_000),
            // A power failure: some disks are lost, and the hosts return in any order.
            4 => {
                self.restart(&all, false, 30_000);
                self.restart(&some, true, 10_000);
            }
            5 => self.relocate(&all),
            _ => self.relocate(&some[..1]),
        }
        let pause_ms = self.random.within(1_000, 15_000);
        self.run(pause_ms);
    }

    /// Prints the state of each host.
    fn describe(&self) {
        eprintln!("{:?}, emptied {:?}", self.first, self.emptied);
        for (id, host) in &self.hosts {
            let status = host.process().map(|process| process.replicator.status());
            let members = status.map(|status| {
                let members = status
                    .members
                    .into_iter()
                    .map(|member| (member.id, member.peer_address, member.voter));
                (status.leader_id, status.term, members.collect::<Vec<_>>())
            });
            let (place, listed, ended) = (host.place, &host.listed, &host.ended);
            eprintln!("{id} at {place}: lists {listed:?}, ended {ended:?}, knows {members:?}");
        }
    }

    /// Whether a majority of the voters of the first cluster kept its disks.
    fn is_to_serve(&self) -> bool {
        let Some((_, voters, _)) = &self.first else { return true };
        let kept = voters.iter().filter(|id| !self.emptied.contains(id)).count();
        kept > voters.len() / 2
    }
}

fn run(seed: u64) {
    panics::watch();
    let mut world = World::new(seed);
    let serves_after =
        |from| move |world: &World| world.first.as_ref().is_some_and(|(_, _, at)| *at > from);
    assert!(world.runs_until(serves_after(0)), "seed {seed}: no cluster is born");
    for _ in 0..STEPS {
        world.step();
        if !world.is_to_serve() {
            // The quorum is lost and needs an operator. Keep checking that no second cluster
            // serves.
            return world.run(20_000);
        }
        let from = world.now.ms();
        if !world.runs_until(serves_after(from)) {
            world.describe();
            panic!("seed {seed}: the cluster does not serve again after {from} ms");
        }
    }
}

/// Runs the seeds in `OARLOCK_SEEDS`, or the default seeds.
#[test]
#[ignore = "slow: simulates several bootstraps"]
fn random_bootstrap_runs() {
    let seeds = selected_seeds().map_or(SHORT.to_vec(), Iterator::collect);
    for seed in seeds {
        run(seed);
    }
}

#[test]
#[ignore = "slow: simulates several bootstraps"]
fn moved_member_rejoins_after_all_peers_were_replaced() {
    panics::watch();
    let mut world = World::new(SHORT[0]);
    assert!(world.runs_until(|world| world.members().into_values().eq([true; 3])), "three voters");
    world.hosts.get_mut(&3).expect("the host exists").stop(&world.common);
    for old in [1, 2] {
        assert_eq!(world.replace(), Some(old));
        world.hosts.get_mut(&old).expect("the host exists").stop(&world.common);
    }
    let before = world.leader().expect("a leader is elected").1.applied_index();
    let host = world.hosts.get_mut(&3).expect("the host exists");
    (host.place, host.listed) = (103, PeerList::from([(3, 103), (4, 4), (5, 5)]));
    world.starts.insert(3, 0);
    let is_back = |world: &World| {
        world.hosts[&3].process().is_some_and(|process| process.applied_index() > before)
    };
    if !world.runs_until(is_back) {
        world.describe();
        panic!("node 3 stays away");
    }
}

#[test]
#[ignore = "slow: simulates several bootstraps"]
fn initial_member_recovers_from_kill_during_bootstrap() {
    panics::watch();
    for after_ms in 0..12 {
        let mut world = World::new(SHORT[0]);
        assert!(
            world.runs_until(|world| world.hosts[&1].hardware.identity().is_some()),
            "node 1 bootstraps"
        );
        world.run(after_ms);
        world.restart(&[1], false, 1);
        let takes_part = |world: &World| {
            world.hosts[&1].process().is_some_and(|process| process.applied_index() > 0)
        };
        assert!(world.runs_until(takes_part), "node 1, killed after {after_ms} ms");
    }
}
