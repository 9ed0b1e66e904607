//! Detects that another cluster has replaced the client's at all of its endpoints.
//!
//! A program should recover if an operator resets the cluster. But during an outage, a single
//! foreign node can be the only one that responds, and using it would give two holders. A call
//! therefore concludes that the cluster is replaced only if, for the client's whole timeout, every
//! address of every endpoint has rejected it in the name of one cluster, and nothing else happened.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use tokio::time::Instant;

use crate::clock::since_boot;
use crate::net::dns;
use crate::transport::binding::ForeignCluster;
use crate::transport::nodes::Nodes;

/// The attempts of one call since the last one that another cluster has not rejected.
#[derive(Debug)]
pub(super) struct RejectionStreak {
    started_at: Instant,
    rejections: Option<Rejections>,
}

/// The rejections by one cluster.
#[derive(Debug)]
struct Rejections {
    cluster: ForeignCluster,
    /// The time of the first one, since boot.
    first_at: Duration,
    /// The endpoints, each with the address to which the client had connected.
    sources: BTreeSet<(usize, IpAddr)>,
}

impl Default for RejectionStreak {
    fn default() -> Self {
        Self { started_at: Instant::now(), rejections: None }
    }
}

impl RejectionStreak {
    pub(super) fn record(&mut self, node: usize, address: IpAddr, cluster: ForeignCluster) {
        if self.rejections.as_ref().is_some_and(|earlier| earlier.cluster != cluster) {
            *self = Self::default();
        }

        let rejections = self.rejections.get_or_insert_with(|| Rejections {
            cluster,
            first_at: since_boot(),
            sources: BTreeSet::new(),
        });
        rejections.sources.insert((node, address));
    }

    /// Returns the cluster that has replaced the client's, if the streak has lasted for `duration`
    /// and covers all endpoints.
    pub(super) fn replacement(&self, nodes: &Nodes, duration: Duration) -> Option<ForeignCluster> {
        let rejections = self.rejections.as_ref()?;
        let is_complete = self.started_at.elapsed() >= duration
            && (0..nodes.count()).all(|node| rejections.cover(node, &nodes.first_hop(node)));
        is_complete.then_some(rejections.cluster)
    }
}

impl Rejections {
    /// Whether all current addresses of an endpoint, which is reached at `first_hop`, have rejected
    /// the call.
    ///
    /// One IP version suffices, because a name lists the same nodes under both. A node often listens
    /// on only one of them, as with `localhost`.
    fn cover(&self, node: usize, first_hop: &str) -> bool {
        let addresses = dns::confirmed_addresses(first_hop, self.first_at);
        let (ipv4, ipv6): (Vec<_>, Vec<_>) = addresses.into_iter().partition(IpAddr::is_ipv4);
        [ipv4, ipv6].iter().any(|addresses| {
            !addresses.is_empty()
                && addresses.iter().all(|address| self.sources.contains(&(node, *address)))
        })
    }
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::*;
    use crate::auth::identity::Identity;
    use crate::transport::binding::tests::id;

    const TIMEOUT: Duration = Duration::from_secs(15);

    fn nodes(endpoints: &[&str]) -> Nodes {
        let endpoints: Vec<String> = endpoints.iter().map(|&text| text.to_owned()).collect();
        Nodes::new(&endpoints, Identity::default())
    }

    fn cluster(digit: u8) -> ForeignCluster {
        ForeignCluster { id: Some(id(digit)), own_id: id(b'a') }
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
        let mut streak = RejectionStreak::default();
        streak.record(0, ip("127.0.0.1"), cluster(b'b'));
        tokio::time::advance(TIMEOUT).await;
        assert_eq!(streak.replacement(&nodes, TIMEOUT), None);

        streak.record(1, ip("127.0.0.2"), cluster(b'b'));
        assert_eq!(streak.replacement(&nodes, 2 * TIMEOUT), None);
        assert_eq!(streak.replacement(&nodes, TIMEOUT), Some(cluster(b'b')));
    }

    #[tokio::test(start_paused = true)]
    async fn third_cluster_restarts_the_streak() {
        let nodes = nodes(&["127.0.0.1:1"]);
        let mut streak = RejectionStreak::default();
        streak.record(0, ip("127.0.0.1"), cluster(b'b'));
        tokio::time::advance(TIMEOUT).await;
        streak.record(0, ip("127.0.0.1"), cluster(b'c'));
        assert_eq!(streak.replacement(&nodes, TIMEOUT), None);
    }

    #[tokio::test(start_paused = true)]
    async fn replacement_needs_all_addresses_of_one_ip_version() {
        let nodes = nodes(&["several.invalid:1"]);
        let mut streak = RejectionStreak::default();
        streak.record(0, ip("127.0.0.1"), cluster(b'b'));
        resolve("several.invalid", &["::1", "127.0.0.1", "127.0.0.2"]);
        assert_eq!(streak.replacement(&nodes, Duration::ZERO), None);

        streak.record(0, ip("127.0.0.2"), cluster(b'b'));
        assert_eq!(streak.replacement(&nodes, Duration::ZERO), Some(cluster(b'b')));
    }

    #[tokio::test(start_paused = true)]
    async fn kept_address_proves_no_replacement() {
        let nodes = nodes(&["reused.invalid:1"]);
        let mut streak = RejectionStreak::default();
        streak.record(0, ip("127.0.0.1"), cluster(b'b'));
        resolve("reused.invalid", &["127.0.0.1"]);
        dns::finish_lookup("reused.invalid", Err(io::Error::other("no name server responds")));
        assert_eq!(streak.replacement(&nodes, Duration::ZERO), None);
    }
}
