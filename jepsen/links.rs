//! A common interface for injecting network faults between nodes.
//!
//! With root, each node has a network namespace in which iptables drops packets. Otherwise a proxy
//! in front of each node holds back data. Both count the affected traffic, as evidence that a fault
//! had an effect.

use std::time::Duration;

use crate::network::Network;
use crate::proxy::Proxies;

/// The mechanism by which a test cluster's peer connections can be cut or degraded.
pub(crate) enum Links {
    Namespaces(Network),
    Proxies(Proxies),
    /// Direct connections, which do not support faults.
    Bare,
}

fn bare<T>() -> Result<T, String> {
    Err("nothing stands between the nodes of this run".to_owned())
}

impl Links {
    /// Starts proxies in front of the peers, and returns their addresses.
    pub(crate) async fn proxies(peers: &[String]) -> Result<(Self, Vec<String>), String> {
        let (proxies, addresses) = Proxies::start(peers).await?;
        Ok((Self::Proxies(proxies), addresses))
    }

    /// Registers a node's process id, which the proxies use to identify the source of a connection.
    pub(crate) fn set_process(&self, node: usize, process: Option<u32>) {
        match self {
            Self::Proxies(proxies) => proxies.set_process(node, process),
            Self::Namespaces(_) | Self::Bare => {}
        }
    }

    /// Registers the process id of a node's clone. The proxies drop the connections of unknown processes.
    pub(crate) fn set_clone(&self, node: usize, process: Option<u32>) {
        match self {
            Self::Proxies(proxies) => proxies.set_clone(node, process),
            Self::Namespaces(_) | Self::Bare => {}
        }
    }

    /// Drops everything that `from` sends to `to`.
    pub(crate) fn cut(&self, from: usize, to: usize) -> Result<(), String> {
        match self {
            Self::Namespaces(network) => network.cut(from, to),
            Self::Proxies(proxies) => proxies.rule(from, to, |rule| rule.cut = true),
            Self::Bare => bare(),
        }
    }

    /// Blocks the connections that `from` opens, or has opened, to `to`. Those that `to` opens keep
    /// working.
    pub(crate) fn block_dials(&self, from: usize, to: usize) -> Result<(), String> {
        match self {
            Self::Namespaces(network) => network.block_dials(from, to),
            Self::Proxies(proxies) => proxies.rule(from, to, |rule| rule.blocks_dials = true),
            Self::Bare => bare(),
        }
    }

    /// Drops this percentage of the traffic from `from` to `to`. TCP retransmits it, so it arrives
    /// late.
    pub(crate) fn lose(&self, from: usize, to: usize, percent: u64) -> Result<(), String> {
        match self {
            Self::Namespaces(network) => network.lose(from, to, percent),
            Self::Proxies(proxies) => proxies.rule(from, to, |rule| rule.lost_percent = percent),
            Self::Bare => bare(),
        }
    }

    /// Delays everything that `from` sends to `to`. Only proxies can do this.
    pub(crate) fn slow(&self, from: usize, to: usize, delay: Duration) -> Result<(), String> {
        match self {
            Self::Proxies(proxies) => proxies.rule(from, to, |rule| rule.delay = delay),
            Self::Namespaces(_) | Self::Bare => bare(),
        }
    }

    /// Number of packets or chunks that were dropped or delayed since the last heal.
    pub(crate) fn dropped(&self) -> Result<u64, String> {
        match self {
            Self::Namespaces(network) => network.dropped(),
            Self::Proxies(proxies) => Ok(proxies.held()),
            Self::Bare => bare(),
        }
    }

    /// Heals all network faults, and returns the number of packets or chunks that they affected.
    /// Zero means that the faults had no effect.
    pub(crate) fn heal(&self) -> Result<u64, String> {
        match self {
            Self::Namespaces(network) => network.heal(),
            Self::Proxies(proxies) => Ok(proxies.heal()),
            Self::Bare => bare(),
        }
    }
}
