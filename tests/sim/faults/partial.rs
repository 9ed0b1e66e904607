//! One long fault in a healthy cluster, after which every client can still reach a working quorum.
//!
//! The other faults overlap, so nobody can say whether a client had to keep its lock. With only one
//! of these, it has to.

use super::client_network::DNS_FAULTS;
use super::{Step, TimedStep};
use crate::disk::Survival;
use crate::net::CLIENT_HOSTS;
use crate::random::Random;

pub(crate) const KIND: &str = "partial";

/// The duration of the fault. A client gives up a lock with the default TTL 20 s after its last
/// renewal.
pub(crate) const DURATION_MS: u64 = 24_000;

/// The longest loss of the quorum, which is no longer than a failover.
const SHORT_OUTAGE_MS_MAX: u64 = 3_000;

/// Syncs that take longer than the leader lease.
const SLOW_SYNC_MS: (u64, u64) = (1_100, 1_300);

/// The time between the restarts of two nodes, in which the first becomes ready again.
const RESTART_INTERVAL_MS: u64 = 4_500;

/// Draws the steps of the fault, with their times from its start. Healing ends it.
pub(crate) fn plan(random: &mut Random, nodes: &[u64], leader: u64) -> Vec<TimedStep> {
    let node = if random.per_mille(500) { leader } else { *random.pick(nodes) };
    let others: Vec<u64> = nodes.iter().copied().filter(|other| *other != node).collect();
    let clients: Vec<u64> = CLIENT_HOSTS.collect();

    let step = match random.within(0, 14) {
        0 => Step::Cut(random_links(random, node, &others)),
        1 | 2 => Step::BlockDials(random_links(random, node, &others)),
        3 => Step::BlockDials(random_links(random, node, &[others, clients].concat())),
        4 => Step::Cut(random_links(random, node, &clients)),
        5 => Step::Pause { node },
        6 => {
            let survival = *random.pick(&[Survival::Everything, Survival::Synced]);
            Step::Crash { node, survival, away_ms: DURATION_MS }
        }
        7 => Step::DiskStall { node, is_stalled: true },
        8 => {
            let delay_ms = random.within(20, 120);
            let distant_nodes = random.some_of(nodes).into_iter();
            return distant_nodes.map(|node| (0, Step::Distance { node, delay_ms })).collect();
        }
        9 | 10 => {
            let until = random.within(1_200, SHORT_OUTAGE_MS_MAX);
            let resumes = nodes.iter().map(|&node| (until, Step::Resume { node }));
            return [(0, Step::PauseFollowers)].into_iter().chain(resumes).collect();
        }
        11 => {
            let pace = |&node| (0, Step::DiskPace { node, sync_ms: SLOW_SYNC_MS });
            return nodes.iter().map(pace).collect();
        }
        _ => return rolling_restart(random, nodes),
    };
    vec![(0, step)]
}

/// Whether a commit still fits into the deadline of a Redis command.
pub(crate) fn lets_redis_commands_succeed(steps: &[TimedStep]) -> bool {
    !steps.iter().any(|(_, step)| matches!(step, Step::DiskPace { .. }))
}

/// Returns how often the leader may change. A fault that stays the same has to end in a stable
/// leader, but the first successor may be unsuitable too.
pub(crate) fn leader_changes_max(steps: &[TimedStep]) -> u64 {
    let node_stops = steps.iter().filter(|(_, step)| matches!(step, Step::Stop { .. }));
    node_stops.count() as u64 + 2
}

/// Returns the links between a node and some or all of the hosts, in one or both directions.
fn random_links(random: &mut Random, node: u64, hosts: &[u64]) -> Vec<(u64, u64)> {
    let hosts = if random.per_mille(500) { hosts.to_vec() } else { random.some_of(hosts) };
    let mut links = Vec::new();
    for is_outbound in random.some_of(&[true, false]) {
        links.extend(
            hosts.iter().map(|host| if is_outbound { (node, *host) } else { (*host, node) }),
        );
    }
    links
}

/// Restarts one node after another, so that every client needs new connections, usually during a
/// fault of DNS.
fn rolling_restart(random: &mut Random, nodes: &[u64]) -> Vec<TimedStep> {
    let mut steps = Vec::new();
    if random.per_mille(750) {
        steps.push((0, Step::Dns(*random.pick(&DNS_FAULTS))));
    }
    for (index, node) in (0..).zip(nodes) {
        let stop = Step::Stop { node: *node, away_ms: random.within(10, 500) };
        steps.push((index * RESTART_INTERVAL_MS, stop));
    }
    steps
}
