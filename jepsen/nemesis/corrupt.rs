//! Fault: flips a bit in the oldest log segment while the node is down. The node must refuse to
//! start, and report the corruption. Healing restores the bit.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use oarlock_prove::random::Rng;

use super::{expect_startup_failure, pick_targets};
use crate::cluster::Cluster;

const FLIPPED: u8 = 0x10;

/// The location of a flipped bit, and the length of the node's log output before the fault.
pub(crate) struct BitFlip {
    segment: PathBuf,
    at: u64,
    logged: usize,
}

pub(super) async fn inject(
    cluster: &mut Cluster,
    rng: &mut Rng,
) -> Result<(String, usize, BitFlip), String> {
    let (role, targets) = pick_targets(cluster, rng, "leader", 1).await;
    let node = targets[0];
    cluster.kill(node)?;
    let log = cluster.data(node).join("log");
    let segment = oldest_segment(&log).map_err(|error| format!("{}: {error}", log.display()))?;
    let at = used_bytes(&segment).map_err(|error| format!("{}: {error}", segment.display()))? / 2;
    let flip = BitFlip { segment, at, logged: cluster.log_length(node) };
    flip.flip()?;
    cluster.may_exit(node, true);
    cluster.launch_if_down(node)?;
    Ok((format!("bit of the log of {role} flipped"), node, flip))
}

pub(super) async fn heal(cluster: &mut Cluster, node: usize, flip: &BitFlip) -> Result<(), String> {
    expect_startup_failure(cluster, node, flip.logged, &["corrupt", "new ID"]).await?;
    flip.flip()?;
    cluster.launch_if_down(node)?;
    cluster.may_exit(node, false);
    Ok(())
}

impl BitFlip {
    /// Flips the bit. A second call restores it.
    fn flip(&self) -> Result<(), String> {
        let flip = || {
            let file = File::options().read(true).write(true).open(&self.segment)?;
            let mut byte = [0];
            file.read_exact_at(&mut byte, self.at)?;
            file.write_all_at(&[byte[0] ^ FLIPPED], self.at)
        };
        flip().map_err(|error: io::Error| format!("flip {}: {error}", self.segment.display()))
    }
}

fn oldest_segment(log: &Path) -> io::Result<PathBuf> {
    let entries: io::Result<Vec<_>> = fs::read_dir(log)?.collect();
    let segments = entries?.into_iter().map(|entry| entry.path());
    let oldest =
        segments.filter(|path| path.extension().is_some_and(|suffix| suffix == "seg")).min();
    oldest.ok_or_else(|| io::ErrorKind::NotFound.into())
}

fn used_bytes(segment: &Path) -> io::Result<u64> {
    let bytes = fs::read(segment)?;
    Ok(bytes.iter().rposition(|byte| *byte != 0).unwrap_or(0) as u64)
}
