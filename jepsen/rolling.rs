//! `oarlock-jepsen rolling`: restarts the leader many times under load, and then a follower. It
//! measures the longest time without a grant around each restart. With `--from`, it tests a rolling
//! upgrade instead.
//!
//! Every node must exit with code 0, every request must succeed when the client retries it at
//! another node, and no client may lose its lock. `tests/clients/restarts` covers the clients that
//! have only one address and do not retry.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use oarlock_jepsen::poll::Poller;
use tokio::time::Instant;

use crate::closed_loop::{ClosedLoopClients, longest_gap};
use crate::cluster::{Cluster, ClusterConfig};
use crate::lease_holders::LeaseHolders;
use crate::measure::MeasureArgs;
use crate::print_progress;

/// The target for the longest gap around each restart.
const GAP_MAX: Duration = Duration::from_millis(250);

/// Duration of the load before and after each restart, so that grants surround any gap.
const QUIET_PERIOD: Duration = Duration::from_secs(1);

#[derive(Debug, Args)]
pub(crate) struct RollingArgs {
    /// Restarts, one after the other; of a leader wherever one is due
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=1000))]
    restarts: u64,
    /// Clients that take and release locks; four of them take turns at one
    #[arg(long, default_value_t = 32, value_parser = clap::value_parser!(u64).range(1..=1000))]
    clients: u64,
    /// Begin with this earlier release of the node's program. Upgrade one node and take it back, then upgrade each node
    /// at its restart
    #[arg(long, value_name = "BINARY")]
    from: Option<PathBuf>,
    #[command(flatten)]
    common: MeasureArgs,
}

impl RollingArgs {
    pub(crate) async fn measure(&self) -> Result<String, String> {
        let binary = self.common.program()?;
        let first = ClusterConfig::of(self.from.as_ref().unwrap_or(&binary).clone());
        let mut cluster = Cluster::start(first).await?;
        let holders = LeaseHolders::start(&cluster.endpoints()).await?;
        let load = ClosedLoopClients::start(&cluster.endpoints(), self.clients);
        let mut windows = Vec::new();
        if let Some(old) = &self.from {
            // Upgrade one node and downgrade it again, which is possible while the others are still
            // old.
            for (program, name) in [(&binary, "new"), (old, "old")] {
                cluster.replace_program(program);
                windows.push(restart(&mut cluster, 0).await?);
                print_progress(&format!("node 1 runs the {name} program"));
            }
            cluster.replace_program(&binary);
        }
        let mut upgraded = BTreeSet::new();
        for number in 1..=self.restarts {
            // Only the restart of a leader can cause a gap.
            let mut node = leader(&cluster).await?;
            // During an upgrade, restart every node once before restarting any node again.
            if self.from.is_some() && upgraded.len() < cluster.machines() {
                let left = (0..cluster.machines()).find(|node| !upgraded.contains(node));
                node = left.unwrap_or(node);
            }
            upgraded.insert(node);
            windows.push(restart(&mut cluster, node).await?);
            print_progress(&format!("restart {number} of {}: node {}", self.restarts, node + 1));
        }

        // A follower's clients have to resume their waits at another node too.
        let follower = (leader(&cluster).await? + 1) % cluster.machines();
        windows.push(restart(&mut cluster, follower).await?);
        print_progress(&format!("restart of a follower: node {}", follower + 1));

        let level = wait_for_highest_level(&cluster).await?;
        print_progress(&format!("all nodes are at feature level {level}"));
        tokio::time::sleep(QUIET_PERIOD).await;
        let grants = load.stop().await?;
        holders.stop().await?;
        self.check(&windows, &grants)
    }

    fn check(&self, windows: &[(Instant, Instant)], grants: &[Instant]) -> Result<String, String> {
        let gaps: Vec<Duration> =
            windows.iter().map(|(from, to)| longest_gap(grants, *from, *to)).collect();
        let shown: Vec<String> = gaps.iter().map(|gap| format!("{gap:.0?}")).collect();
        let over = gaps.iter().filter(|gap| **gap > GAP_MAX).count();
        let summary = format!(
            "{} restarts under {} clients, {} grants, no call failed, no lock lost: longest time \
             without a grant around each {}; {over} above {GAP_MAX:?}",
            windows.len(),
            self.clients,
            grants.len(),
            shown.join(", "),
        );
        self.common.verdict(over == 0, summary)
    }
}

/// Shuts down a node gracefully and restarts it. Returns the interval in which a gap is attributed
/// to this restart.
async fn restart(cluster: &mut Cluster, node: usize) -> Result<(Instant, Instant), String> {
    tokio::time::sleep(QUIET_PERIOD).await;
    let started = Instant::now();
    cluster.terminate(node).await?;
    tokio::time::sleep(QUIET_PERIOD).await;
    cluster.launch_if_down(node)?;
    cluster.wait_ready().await?;
    Ok((started, Instant::now() + QUIET_PERIOD))
}

/// Waits until every node has applied the highest feature level that it supports, and returns that
/// level. Only then has an upgrade taken effect.
async fn wait_for_highest_level(cluster: &Cluster) -> Result<u16, String> {
    let poller = Poller::new(Duration::from_mins(1));
    let mut reached = 0;
    for node in cluster.members() {
        loop {
            let level = cluster.client(node).level().await;
            if let Ok(level) = &level
                && level.level == level.highest
            {
                reached = level.level;
                break;
            }
            if !poller.pause().await {
                return Err(format!(
                    "node {} has not reached its feature level: {level:?}",
                    node + 1
                ));
            }
        }
    }
    Ok(reached)
}

async fn leader(cluster: &Cluster) -> Result<usize, String> {
    let poller = Poller::new(Duration::from_mins(1));
    loop {
        if let Some(leader) = cluster.leader_if_known().await {
            return Ok(leader);
        }
        if !poller.pause().await {
            return Err("no node comes to lead".to_owned());
        }
    }
}
