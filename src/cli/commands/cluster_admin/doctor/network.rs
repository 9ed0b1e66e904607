//! Checks for faults that leave a quorum, but delay requests or cause elections: broken and slow
//! links between the nodes, pauses of their processes, and unequal election timeouts.

use std::collections::{BTreeMap, BTreeSet};

use oarlock_client::wire::{Diagnostics, Link};

use super::reports::{NodeReport, comma_separated, member_ids, unless_incomplete};
use super::{Check, Finding, abbreviate, fail, pass, warn};

/// A ping that takes this much longer than the fastest one on its link is delayed. TCP retransmits
/// a lost packet after 200 ms at the earliest.
const DELAY_MS_MIN: u64 = 150;
/// The number of a link's latest ten pings that have to be delayed for a warning.
const DELAYED_PINGS_MIN: usize = 3;

/// The numbers of elections and of pauses in a minute that cause a warning.
const ELECTIONS_MIN: u64 = 3;
const PAUSES_MIN: u64 = 5;

pub(super) fn examine(reports: &[NodeReport]) -> Vec<Check> {
    // Several endpoints may lead to one node, and a removed node may still run.
    let member_ids = member_ids(reports);
    let all_diagnostics = reports.iter().filter_map(|report| report.diagnostics.as_ref());
    let mut nodes: Vec<_> =
        all_diagnostics.filter(|node| member_ids.contains(&node.node_id)).collect();
    nodes.sort_by_key(|node| node.node_id);
    nodes.dedup_by_key(|node| node.node_id);

    let complete =
        |finding| unless_incomplete(finding, reports, |report| report.diagnostics.is_some());
    vec![
        complete(links(&nodes)).named("links"),
        complete(elections(&nodes)).named("elections"),
        complete(pauses(&nodes)).named("pauses"),
        complete(timeouts(&nodes)).named("timeouts"),
    ]
}

/// Checks the connection that each node opens to each other member.
fn links(nodes: &[&Diagnostics]) -> Finding {
    let mut broken = Vec::new();
    let mut slow = Vec::new();
    let mut slowest_link = None;
    for node in nodes {
        let mut unconnected = BTreeSet::new();
        for link in &node.links {
            // A link has no round trips if the node cannot connect to that member.
            let Some(round_trip_ms) = median(&link.round_trips_ms) else {
                unconnected.insert(link.node_id);
                continue;
            };
            let name = format!("node {} to node {}", node.node_id, link.node_id);
            if let Some(problem) = describe_delay(node, link, round_trip_ms) {
                slow.push(format!("{name}: {problem}"));
            }
            slowest_link = slowest_link.max(Some((round_trip_ms, name)));
        }
        if !unconnected.is_empty() {
            let peers = comma_separated(&unconnected);
            broken.push(format!("node {} cannot connect to node {peers}", node.node_id));
        }
    }

    if !broken.is_empty() {
        return warn(
            [broken, abbreviate(slow)].concat().join("; "),
            "unless such a node is down, check the firewalls in that direction; the log of the first \
             node has the error",
        );
    }
    if !slow.is_empty() {
        return warn(
            abbreviate(slow).join("; "),
            "look for packet loss, and see the check `pauses`. Between distant regions, raise the \
             election timeouts of all nodes",
        );
    }
    match slowest_link {
        Some((ms, name)) => pass(format!("the longest round trip is {ms} ms, from {name}")),
        None => pass("there is no other member"),
    }
}

fn median(round_trips_ms: &[u64]) -> Option<u64> {
    let mut sorted = round_trips_ms.to_vec();
    sorted.sort_unstable();
    sorted.get(sorted.len() / 2).copied()
}

/// Describes a link that is too slow for the election timeouts, or whose delay varies.
fn describe_delay(node: &Diagnostics, link: &Link, round_trip_ms: u64) -> Option<String> {
    // A vote needs a round trip and an fsync, and has to arrive within the election timeout.
    if round_trip_ms > node.election_timeout_min_ms / 4 * 3 {
        return Some(format!("a round trip takes {round_trip_ms} ms"));
    }

    let pings = &link.round_trips_ms;
    let delayed_from_ms = pings.iter().min()?.saturating_add(DELAY_MS_MIN);
    let delayed_count = pings.iter().filter(|ms| **ms >= delayed_from_ms).count();
    if delayed_count < DELAYED_PINGS_MIN {
        return None;
    }
    let (count, slowest_ms) = (pings.len(), pings.iter().max()?);
    Some(format!("{delayed_count} of {count} pings were delayed, to as much as {slowest_ms} ms"))
}

fn elections(nodes: &[&Diagnostics]) -> Finding {
    // A node that was down or cut off has missed some.
    let count = nodes.iter().map(|node| node.recent_elections).max().unwrap_or(0);
    let observation = format!("elections in the last minute: {count}");
    if count < ELECTIONS_MIN {
        return pass(observation);
    }
    warn(
        observation,
        "see the checks `links` and `pauses`, and measure the disks with `oarlock doctor --config \
         FILE`",
    )
}

fn pauses(nodes: &[&Diagnostics]) -> Finding {
    let mut problems = Vec::new();
    for node in nodes.iter().filter(|node| node.recent_pauses >= PAUSES_MIN) {
        problems.push(format!("node {} was paused {} times", node.node_id, node.recent_pauses));
    }
    if problems.is_empty() {
        return pass("no node is paused frequently");
    }
    warn(
        format!("in the last minute, {}", problems.join(", ")),
        "the process did not run for a quarter of a second or more; look for CPU limits, swapping \
         and an overloaded hypervisor",
    )
}

/// Checks that the election timeouts are equal. The maximum is also the leader lease, so a follower
/// with a shorter one can elect a successor while the leader still counts on its lease.
fn timeouts(nodes: &[&Diagnostics]) -> Finding {
    let mut nodes_by_timeouts: BTreeMap<(u64, u64), BTreeSet<u64>> = BTreeMap::new();
    for node in nodes {
        let timeouts = (node.election_timeout_min_ms, node.election_timeout_max_ms);
        nodes_by_timeouts.entry(timeouts).or_default().insert(node.node_id);
    }

    let mut descriptions = Vec::new();
    for ((min_ms, max_ms), node_ids) in &nodes_by_timeouts {
        descriptions.push(format!("{min_ms} to {max_ms} ms on node {}", comma_separated(node_ids)));
    }
    let observation = format!("the election timeout is {}", descriptions.join(", but "));
    if nodes_by_timeouts.len() <= 1 {
        return pass(observation);
    }

    let advice = "stop all nodes, and give them the same election_timeout_min_ms and \
                  election_timeout_max_ms";
    let leader_leases: BTreeSet<u64> = nodes_by_timeouts.keys().map(|(_, max)| *max).collect();
    if leader_leases.len() > 1 { fail(observation, advice) } else { warn(observation, advice) }
}

#[cfg(test)]
mod tests {
    use super::super::Verdict;
    use super::*;

    fn node(id: u64, round_trips_ms: &[u64]) -> Diagnostics {
        let mut link = Link::default();
        (link.node_id, link.round_trips_ms) = (id % 2 + 1, round_trips_ms.to_vec());
        let mut node = Diagnostics::default();
        (node.node_id, node.links) = (id, vec![link]);
        (node.election_timeout_min_ms, node.election_timeout_max_ms) = (400, 800);
        node
    }

    #[test]
    fn broken_slow_and_lossy_links_are_named() {
        let found = |pings| links(&[&node(1, &[1, 1]), &node(2, pings)]);
        assert_eq!(found(&[]).found, "node 2 cannot connect to node 1");
        assert_eq!(found(&[350, 351]).found, "node 2 to node 1: a round trip takes 351 ms");
        assert_eq!(
            found(&[1, 204, 1, 1, 610, 1, 205, 1]).found,
            "node 2 to node 1: 3 of 8 pings were delayed, to as much as 610 ms"
        );

        let distant = found(&[250, 900, 251]);
        let expected = "the longest round trip is 251 ms, from node 2 to node 1";
        assert_eq!((distant.verdict, distant.found.as_str()), (Verdict::Pass, expected));
    }

    #[test]
    fn only_frequent_elections_and_pauses_cause_a_warning() {
        let (mut calm, mut troubled) = (node(1, &[1]), node(2, &[1]));
        (calm.recent_elections, calm.recent_pauses) = (2, 4);
        (troubled.recent_elections, troubled.recent_pauses) = (3, 90);
        for check in [elections, pauses] {
            assert_eq!(check(&[&calm]).verdict, Verdict::Pass);
            assert_eq!(check(&[&calm, &troubled]).verdict, Verdict::Warn);
        }
    }
}
