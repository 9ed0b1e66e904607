//! The IP addresses of hosts, and the name server of the clients.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use tokio::time::sleep;

use super::Net;
use crate::fault_coverage::FaultId;
use crate::trace::lock;

/// The name that has the addresses of all nodes. `node-N` has that of one node.
pub(crate) const CLUSTER_NAME: &str = "locks";

/// The time for which glibc waits for one name server.
const NAME_SERVER_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DnsHealth {
    Healthy,
    /// The first name server is down, and the second responds.
    Slow,
    /// The name servers respond with an error.
    Failing,
    /// No name server responds.
    Silent,
}

pub(crate) fn address_of(host: u64, port: u16) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, host as u8], port))
}

pub(crate) fn host_of(address: SocketAddr) -> u64 {
    let IpAddr::V4(ip) = address.ip() else { unreachable!("hosts have IPv4 addresses") };
    ip.octets()[3].into()
}

impl Net {
    pub(crate) fn set_dns(&self, health: DnsHealth, fault: FaultId) {
        lock(&self.state).dns = (health, fault);
    }

    /// Resolves the name of one of these nodes, or [`CLUSTER_NAME`].
    pub(crate) async fn look_up(&self, name: &str, nodes: &[u64]) -> io::Result<Vec<SocketAddr>> {
        let (health, fault) = lock(&self.state).dns;
        let (duration, succeeds) = match health {
            DnsHealth::Healthy => (Duration::from_millis(2), true),
            DnsHealth::Slow => (NAME_SERVER_TIMEOUT, true),
            DnsHealth::Failing => (Duration::from_millis(2), false),
            DnsHealth::Silent => (2 * NAME_SERVER_TIMEOUT, false),
        };
        if health != DnsHealth::Healthy {
            lock(&self.state).coverage.mark_triggered(fault);
        }
        sleep(duration).await;
        if !succeeds {
            return Err(io::Error::other("temporary failure in name resolution"));
        }

        let named = nodes.iter().filter(|id| name == CLUSTER_NAME || name == format!("node-{id}"));
        Ok(named.map(|id| address_of(*id, 0)).collect())
    }
}
