//! Assigns the listen and advertised addresses of the nodes in a test cluster.

use oarlock_jepsen::ports::{free_addresses, free_ports};

use crate::network::{Network, PEER_PORT};

/// The network addresses of a test cluster. Each list is indexed by machine.
#[derive(Clone)]
pub(crate) struct Addresses {
    pub(crate) apis: Vec<String>,
    pub(crate) peers: Vec<String>,
    /// Listen addresses for the Redis protocol.
    pub(crate) redis: Vec<String>,
    /// The peer addresses that other nodes connect to: those in `peers`, or those of their proxies.
    pub(crate) known: Vec<String>,
}

impl Addresses {
    /// Uses the default ports in network namespaces, and free ports on loopback.
    pub(crate) fn new(nodes: usize, network: Option<&Network>) -> Result<Self, String> {
        if network.is_some() {
            let on = |port: u16| move |node| format!("{}:{port}", Network::address(node));
            let [apis, peers, redis] =
                [7400, PEER_PORT, 7402].map(|port| (0..nodes).map(on(port)).collect::<Vec<_>>());
            return Ok(Self { apis, known: peers.clone(), peers, redis });
        }
        let mut apis = free_addresses(3 * nodes)?;
        let redis = apis.split_off(2 * nodes);
        let peers = apis.split_off(nodes);
        Ok(Self { apis, known: peers.clone(), peers, redis })
    }

    /// Returns a copy in which one node has new ports and is reached without a proxy.
    pub(crate) fn moved(&self, node: usize) -> Result<Self, String> {
        let mut moved = self.clone();
        let own = [&mut moved.apis, &mut moved.peers, &mut moved.redis];
        for (addresses, port) in own.into_iter().zip(free_ports(3)?) {
            let host = addresses[node].rsplit_once(':').map_or("", |(host, _)| host);
            addresses[node] = format!("{host}:{port}");
        }
        moved.known[node].clone_from(&moved.peers[node]);
        Ok(moved)
    }
}
