//! The interface between a run and its clients.

use crate::cluster::Cluster;

/// The clients of one run: those of `clients`, which call the service and use every lock feature,
/// or those of `users`, which connect over the network.
pub(crate) trait Workload {
    /// Runs the clients for `ms`.
    fn tick(&mut self, ms: u64);

    /// Returns the node to which a client has sent a write that is worth a fault, since the last call.
    fn take_write_receiver(&mut self) -> Option<u64> {
        None
    }

    /// Makes the clients finish their work, and start nothing new.
    fn stop(&mut self);

    /// Whether the clients, and the final checks if they have started, have finished.
    fn is_idle(&self) -> bool;

    /// Starts the checks of the healed and idle cluster.
    fn start_final_checks(&mut self, cluster: &Cluster);

    /// Whether the clients have seen everything that the idle cluster has to tell them.
    fn has_caught_up(&self, cluster: &Cluster) -> bool;

    /// Reports what the clients are still waiting for, if they can name it.
    fn report_unfinished(&self, cluster: &Cluster);
}
