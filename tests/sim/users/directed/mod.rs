//! Directed episodes, in which the users choose the fault and its timing.
//!
//! Random faults miss two kinds of bug. Some need a long series of coincidences, such as an entry
//! that one node discards and another one commits. Others break a time limit that holds only while
//! a single, known fault is active. An episode therefore starts in a healthy cluster, creates one
//! such situation, and heals it. The seed draws the order of the episodes, and their nodes,
//! requests and delays.
//!
//! | Module | Situation | Guarantee |
//! |---|---|---|
//! | `hung_node` | A node stops responding. | Calls and renewals continue at another node. |
//! | `stale_reads` | A node falls behind. | The age in a stale read covers the missed writes. |
//! | `deposed_leader` | A leader's entries commit after it is replaced. | None is reported as not applied, or is applied twice. |
//! | `duplicate_release` | A copy of a release is in flight during the next acquire. | It ends only the grant that it names. |
//! | `revocation` | A follower has not applied a revocation. | It serves only stale reads, until it has. |
//!
//! The episodes check what needs knowledge of their fault, and leave the rest to the oracles.

mod control;
mod deposed_leader;
mod duplicate_release;
mod hung_node;
mod revocation;
mod stale_reads;

use std::time::Duration;

use oarlock_client::{Client, ClientError, Connector, Identity, LockBuilder, Options};
use tokio::time::timeout;

pub(crate) use self::control::ClusterControl;
use self::stale_reads::Lag;
use super::balancer::Balancer;
use super::connection::Connection;
use super::{UserEnv, sleep_ms};
use crate::net::API_PORT;
use crate::random::Random;

/// The time limit of an episode. The longest takes about 20 s.
const EPISODE_TIMEOUT: Duration = Duration::from_mins(1);

/// The time after a recovery in which the last packets that a fault has held back arrive.
const SETTLE_MS: u64 = 500;

/// The TTL of a lock that outlasts its episode.
const LONG_TTL: Duration = Duration::from_secs(30);

#[derive(Debug, Clone, Copy)]
enum Episode {
    HungGateway,
    HungLeader,
    StaleReads([Lag; 2]),
    DeposedLeader,
    DuplicateRelease,
    Revocation,
}

impl Episode {
    /// The episodes of one round. A revocation has many variants, and occurs twice.
    const ROUND: [Self; 9] = [
        Self::HungGateway,
        Self::HungLeader,
        Self::StaleReads(stale_reads::MISSING_ENTRIES),
        Self::StaleReads(stale_reads::LATE_BEACONS),
        Self::StaleReads(stale_reads::FORMER_LEADER),
        Self::DeposedLeader,
        Self::DuplicateRelease,
        Self::Revocation,
        Self::Revocation,
    ];
}

/// Runs the episodes, and creates their clients.
pub(super) struct Director {
    env: UserEnv,
    balancer: Balancer,
    connector: Connector,
    cluster: ClusterControl,
    random: Random,
    /// The leader at the start of the current episode.
    leader: u64,
    /// The number of names that [`Self::unique_name`] has returned.
    names: u64,
}

impl Director {
    pub(super) fn new(
        env: UserEnv,
        balancer: Balancer,
        connector: Connector,
        cluster: ClusterControl,
        random: Random,
    ) -> Self {
        Self { env, balancer, connector, cluster, random, leader: 0, names: 0 }
    }

    /// Runs whole rounds of episodes, until one ends after `upto_ms`.
    pub(super) async fn run(mut self, upto_ms: u64) {
        self.env.wait_for_token().await;
        loop {
            let mut episodes = Episode::ROUND.to_vec();
            while !episodes.is_empty() {
                let position = self.random.within(0, episodes.len() as u64) as usize;
                self.run_episode(episodes.remove(position)).await;
            }
            if self.env.now.ms() >= upto_ms {
                return;
            }
        }
    }

    async fn run_episode(&mut self, episode: Episode) {
        let running = async {
            self.wait_for_health().await;
            match episode {
                Episode::HungGateway => hung_node::hang_gateway(self).await?,
                Episode::HungLeader => hung_node::hang_leader(self).await?,
                Episode::StaleReads(lags) => stale_reads::run(self, &lags).await?,
                Episode::DeposedLeader => deposed_leader::run(self).await,
                Episode::DuplicateRelease => duplicate_release::run(self).await,
                Episode::Revocation => revocation::run(self).await,
            }
            Ok::<(), ClientError>(())
        };
        let why = match timeout(EPISODE_TIMEOUT, Box::pin(running)).await {
            Ok(Ok(())) => return,
            Ok(Err(error)) => {
                format!("needless: in {episode:?}, a call failed without a fault: {error}")
            }
            Err(_elapsed) => format!("progress: {episode:?} does not end"),
        };
        self.env.oracle().report(why);
    }

    /// Ends all faults, and waits until a leader serves and every node has caught up.
    async fn wait_for_health(&mut self) {
        self.cluster.heal().await;
        while !self.cluster.with(|cluster| cluster.has_recovered() && cluster.agrees()).await {}
        sleep_ms(SETTLE_MS).await;
        loop {
            if let Some(leader) = self.cluster.with(|cluster| cluster.serving()).await {
                self.leader = leader;
                return;
            }
        }
    }

    /// Returns all nodes but these.
    fn nodes_except(&self, excluded: &[u64]) -> Vec<u64> {
        self.env.nodes.iter().copied().filter(|node| !excluded.contains(node)).collect()
    }

    /// Returns the followers, starting with a random one.
    fn draw_followers(&mut self) -> Vec<u64> {
        let mut followers = self.nodes_except(&[self.leader]);
        let first = self.random.within(0, followers.len() as u64) as usize;
        followers.rotate_left(first);
        followers
    }

    /// Returns a name that no other client or lock of the run has.
    fn unique_name(&mut self, prefix: &str) -> String {
        self.names += 1;
        format!("{prefix}-{}", self.names)
    }

    fn token(&self) -> String {
        self.env.access_token.get().expect("the cluster is prepared").clone()
    }

    /// Returns a connection of the users that stays at one node.
    fn connection_to(&mut self, node: u64) -> Connection {
        let mut connection = Connection::new(&self.env, &self.balancer, &mut self.random);
        connection.set_token(self.token());
        connection.use_node(node);
        connection.keep_open();
        connection
    }

    /// Returns a Rust client that knows these nodes, and tries the first one first.
    fn client_of(&self, nodes: &[u64]) -> Client {
        let endpoints = nodes.iter().map(|node| format!("node-{node}:{API_PORT}"));
        self.client_with(endpoints.collect(), self.connector.clone())
    }

    fn client_with(&self, endpoints: Vec<String>, connector: Connector) -> Client {
        let identity = Identity::default().with_token(&self.token()).expect("the token is valid");
        let identity = identity.with_connector(connector);
        Client::new(Options { endpoints, identity, ..Options::default() })
    }
}

/// Returns the request for a lock whose owner has the name of the lock.
fn lock_request(client: &Client, lock: &str) -> LockBuilder {
    // The defaults have the id of the real process, which differs between runs.
    client.lock(lock).owner(lock).metadata("host", "simulated").ttl(LONG_TTL)
}

/// Returns the links from each of the senders to each of the receivers.
fn links(senders: &[u64], receivers: &[u64]) -> Vec<(u64, u64)> {
    senders.iter().flat_map(|from| receivers.iter().map(|to| (*from, *to))).collect()
}

/// Returns the links between two groups of hosts, in both directions.
fn links_between(some: &[u64], others: &[u64]) -> Vec<(u64, u64)> {
    [links(some, others), links(others, some)].concat()
}
