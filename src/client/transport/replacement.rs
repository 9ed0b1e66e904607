//! Detects that another cluster has replaced the client's at all of its endpoints.
//!
//! A program should recover if an operator resets the cluster. But during an outage, a single
//! foreign node can be the only one that responds, and using it would give two holders. The cluster
//! therefore counts as replaced only if, for the client's whole timeout, every address of every
//! endpoint has rejected the client in the name of one cluster, and nothing else has happened.
//!
//! All calls share that evidence. Each call of a busy client spends most of its timeout in the
//! client's own queues, and that time says nothing about the nodes.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use tokio::time::Instant;

use crate::clock::since_boot;
use crate::net::dns;
use crate::wire::ClusterId;

/// The longest time that a rejection may take, including its new connection.
pub(super) const RESPONSE_MAX: Duration = Duration::from_secs(1);
/// The longest time between two rejections of a client that keeps retrying.
pub(super) const GAP_MAX: Duration = Duration::from_secs(2);

/// Another cluster than the client's, whose node has responded to a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ForeignCluster {
    /// `None` for `oarlock dev`, which rejects a request without sending its own ID.
    pub(crate) id: Option<ClusterId>,
    /// The client's cluster at that time.
    pub(crate) own_id: ClusterId,
}

impl ForeignCluster {
    pub(crate) fn name(&self) -> String {
        match self.id {
            Some(id) => format!("cluster {id}"),
            None => "another cluster".to_owned(),
        }
    }
}

impl std::fmt::Display for ForeignCluster {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let (name, own_id) = (self.name(), self.own_id);
        write!(f, "the node belongs to {name}, but this client uses cluster {own_id}")
    }
}

/// Consecutive attempts of a client that one other cluster has rejected.
#[derive(Debug, Clone)]
pub(super) struct RejectionStreak {
    pub(super) cluster: ForeignCluster,
    first_rejected_at: Instant,
    last_rejected_at: Instant,
    /// The endpoints, each with the address to which the client had connected.
    sources: BTreeSet<(usize, IpAddr)>,
}

impl RejectionStreak {
    pub(super) fn new(cluster: ForeignCluster) -> Self {
        let now = Instant::now();
        Self { cluster, first_rejected_at: now, last_rejected_at: now, sources: BTreeSet::new() }
    }

    pub(super) fn record(&mut self, node: usize, address: IpAddr) {
        self.sources.insert((node, canonical(address)));
        self.last_rejected_at = Instant::now();
    }

    /// Whether the next rejection is overdue, because the client was idle or its process paused.
    /// The client's own cluster may have been back during that time.
    pub(super) fn is_interrupted(&self) -> bool {
        self.last_rejected_at.elapsed() > GAP_MAX
    }

    /// Whether the streak has lasted for the client's timeout, and covers all endpoints.
    /// `first_hops` has the `host:port` at which the client reaches each of them.
    pub(super) fn shows_replacement(&self, first_hops: &[String], timeout: Duration) -> bool {
        // The first rejection of a call arrives a moment after its timeout has begun.
        let allowance = RESPONSE_MAX.min(timeout / 4);
        if self.is_interrupted() || self.first_rejected_at.elapsed() + allowance < timeout {
            return false;
        }

        let timeout_began_at = since_boot().saturating_sub(timeout);
        first_hops.iter().enumerate().all(|(node, first_hop)| {
            let addresses = dns::confirmed_addresses(first_hop, timeout_began_at);
            let has_rejected =
                |address: &IpAddr| self.sources.contains(&(node, canonical(*address)));
            !addresses.is_empty() && addresses.iter().all(has_rejected)
        })
    }
}

/// Treats the two addresses of `localhost` as one, because a node usually listens on only one.
fn canonical(address: IpAddr) -> IpAddr {
    if address == Ipv6Addr::LOCALHOST { Ipv4Addr::LOCALHOST.into() } else { address }
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(15);

    fn nodes(endpoints: &[&str]) -> Vec<String> {
        endpoints.iter().map(|&text| text.to_owned()).collect()
    }

    /// Returns a streak that has lasted for `TIMEOUT` at one address of the first endpoint.
    async fn long_streak() -> RejectionStreak {
        let own_id = "a".repeat(32).parse().expect("the ID parses");
        let cluster = ForeignCluster { id: None, own_id };
        let mut streak = RejectionStreak::new(cluster);
        tokio::time::advance(TIMEOUT).await;
        streak.record(0, ip("127.0.0.1"));
        streak
    }

    fn ip(address: &str) -> IpAddr {
        address.parse().expect("the address parses")
    }

    fn resolve(host: &str, addresses: &[&str]) {
        dns::finish_lookup(host, Ok(addresses.iter().map(|text| (ip(text), 0).into()).collect()));
    }

    #[tokio::test(start_paused = true)]
    async fn replacement_needs_every_endpoint_and_the_whole_timeout() {
        let nodes = nodes(&["127.0.0.1:1", "127.0.0.2:1"]);
        let mut streak = long_streak().await;
        assert!(!streak.shows_replacement(&nodes, TIMEOUT));

        streak.record(1, ip("127.0.0.2"));
        assert!(streak.shows_replacement(&nodes, TIMEOUT));
        assert!(!streak.shows_replacement(&nodes, TIMEOUT + 2 * RESPONSE_MAX));
    }

    #[tokio::test(start_paused = true)]
    async fn replacement_needs_every_address_of_a_name() {
        let nodes = nodes(&["several.invalid:1"]);
        let streak = long_streak().await;
        for (other, is_replaced) in [("127.0.0.2", false), ("fd00::1", false), ("::1", true)] {
            resolve("several.invalid", &[other, "127.0.0.1"]);
            assert_eq!(streak.shows_replacement(&nodes, TIMEOUT), is_replaced, "{other}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn time_without_rejections_shows_no_replacement() {
        let nodes = nodes(&["127.0.0.1:1"]);
        let streak = long_streak().await;
        assert!(streak.shows_replacement(&nodes, TIMEOUT));
        tokio::time::advance(TIMEOUT).await;
        assert!(!streak.shows_replacement(&nodes, TIMEOUT));
    }

    #[tokio::test(start_paused = true)]
    async fn kept_address_shows_no_replacement() {
        let nodes = nodes(&["reused.invalid:1"]);
        let streak = long_streak().await;
        resolve("reused.invalid", &["127.0.0.1"]);
        dns::finish_lookup("reused.invalid", Err(io::Error::other("no name server responds")));
        assert!(!streak.shows_replacement(&nodes, TIMEOUT));
    }
}
