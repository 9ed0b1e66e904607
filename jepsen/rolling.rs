//! `oarlock-jepsen rolling`: restarts the leader again and again under load, and measures the
//! longest time without a grant.

use std::collections::BTreeSet;
use std::io;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout};

use crate::closed_loop::{Load, longest_gap};
use crate::cluster::{Cluster, Setup};
use crate::measure::Measure;
use crate::say;

/// The target for the longest gap around each restart.
const GAP_MAX: Duration = Duration::from_millis(250);

/// Load before the first restart and after each, so that a gap has two ends.
const CALM: Duration = Duration::from_secs(1);

/// How long a client waits for a reply.
const PATIENCE: Duration = Duration::from_secs(10);

#[derive(Debug, Args)]
pub(crate) struct Rolling {
    /// Restarts, one after the other; of a leader wherever one is due
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=1000))]
    restarts: u64,
    /// Clients that take and release locks of their own
    #[arg(long, default_value_t = 32, value_parser = clap::value_parser!(u64).range(1..=1000))]
    clients: u64,
    /// Begin with this earlier release of the node's program. Upgrade one node and take it back, then upgrade each node
    /// at its restart
    #[arg(long, value_name = "BINARY")]
    from: Option<PathBuf>,
    #[command(flatten)]
    common: Measure,
}

impl Rolling {
    pub(crate) async fn measure(&self) -> Result<String, String> {
        let binary = self.common.program()?;
        let first = Setup::of(self.from.as_ref().unwrap_or(&binary).clone());
        let mut cluster = Cluster::start(Setup { is_old: self.from.is_some(), ..first }).await?;
        let load = Load::start(&cluster.endpoints(), self.clients, 0);
        let mut windows = Vec::new();
        if let Some(old) = &self.from {
            // While the others run the old program, the one that was upgraded can go back to it.
            for (program, is_old) in [(&binary, false), (old, true)] {
                cluster.replace_program(program, is_old)?;
                windows.push(restart(&mut cluster, 0).await?);
                say(&format!("node 1 runs the {} program", if is_old { "old" } else { "new" }));
            }
            cluster.replace_program(&binary, false)?;
        }
        let mut upgraded = BTreeSet::new();
        for number in 1..=self.restarts {
            // Only the restart of a leader can cause a gap.
            let mut node = leader(&cluster).await?;
            // Each node takes its turn before one is restarted again.
            if self.from.is_some() && upgraded.len() < cluster.machines() {
                let left = (0..cluster.machines()).find(|node| !upgraded.contains(node));
                node = left.unwrap_or(node);
            }
            upgraded.insert(node);
            windows.push(restart(&mut cluster, node).await?);
            say(&format!("restart {number} of {}: node {}", self.restarts, node + 1));
        }
        tokio::time::sleep(CALM).await;
        let told = self.judge(&windows, &load.stop().await?)?;
        if self.from.is_some() {
            takes_a_payload(&cluster.redis()).await?;
        }
        Ok(told)
    }

    fn judge(&self, windows: &[(Instant, Instant)], grants: &[Instant]) -> Result<String, String> {
        let gaps: Vec<Duration> =
            windows.iter().map(|(from, to)| longest_gap(grants, *from, *to)).collect();
        let shown: Vec<String> = gaps.iter().map(|gap| format!("{gap:.0?}")).collect();
        let over = gaps.iter().filter(|gap| **gap > GAP_MAX).count();
        let told = format!(
            "{} restarts under {} clients, {} grants, no call failed: longest time without a grant \
             around each {}; {over} above {GAP_MAX:?}",
            windows.len(),
            self.clients,
            grants.len(),
            shown.join(", "),
        );
        self.common.verdict(over == 0, told)
    }
}

/// Stops a node in order and starts it again. Returns when a gap can be due to it.
async fn restart(cluster: &mut Cluster, node: usize) -> Result<(Instant, Instant), String> {
    tokio::time::sleep(CALM).await;
    let began = Instant::now();
    cluster.terminate(node).await?;
    tokio::time::sleep(CALM).await;
    cluster.launch_if_down(node)?;
    cluster.wait_ready().await?;
    Ok((began, Instant::now() + CALM))
}

/// Checks that the cluster does what only the new release can do.
async fn takes_a_payload(redis: &[String]) -> Result<(), String> {
    for address in redis {
        let ask = async {
            let mut stream = TcpStream::connect(address).await?;
            stream.write_all(b"SET upgraded 1 PX 60000\r\n").await?;
            let mut reply = [0; 5];
            stream.read_exact(&mut reply).await?;
            Ok::<_, io::Error>(String::from_utf8_lossy(&reply).into_owned())
        };
        let reply = timeout(PATIENCE, ask).await;
        if !matches!(&reply, Ok(Ok(reply)) if reply == "+OK\r\n") {
            return Err(format!("after the upgrade, {address} answers a Redis client: {reply:?}"));
        }
    }
    Ok(())
}

async fn leader(cluster: &Cluster) -> Result<usize, String> {
    let until = Instant::now() + Duration::from_mins(1);
    while Instant::now() < until {
        if let Some(leader) = cluster.leader_if_known().await {
            return Ok(leader);
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    Err("no node comes to lead".to_owned())
}
