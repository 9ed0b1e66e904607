//! Gives each node a small tmpfs as its disk, so that the disk-full fault can fill it. The mounts
//! are visible only to this run. Requires root.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::Command;

/// Size of one disk: about twice the reserve plus a few log segments and state stores.
const SIZE: &str = "size=96m";

const BLOCK_BYTES: usize = 64 * 1024;

/// The mount points of the nodes' small disks. Dropping this unmounts them.
#[derive(Debug)]
pub(crate) struct Disks(Vec<PathBuf>);

impl Disks {
    /// Mounts a disk at the directory of each node.
    pub(crate) fn mount(dir: &Path, nodes: usize) -> Result<Self, String> {
        let mut disks = Self(Vec::new());
        for node in 0..nodes {
            let at = dir.join(format!("node{node}"));
            fs::create_dir_all(&at).map_err(|error| format!("{}: {error}", at.display()))?;
            let mut mount = Command::new("mount");
            let mount = mount.args(["-t", "tmpfs", "-o", SIZE, "oarlock-jepsen"]).arg(&at);
            let status = mount.status().map_err(|error| format!("run mount: {error}"))?;
            if !status.success() {
                return Err(format!("mount a disk at {}: {status}", at.display()));
            }
            disks.0.push(at);
        }
        Ok(disks)
    }

    fn filler(&self, node: usize) -> PathBuf {
        self.0[node].join("filler")
    }

    /// Fills a node's disk, leaving `leave_bytes` free.
    pub(crate) fn fill(&self, node: usize, leave_bytes: u64) -> Result<(), String> {
        let fill = || {
            let mut file = File::options().create(true).append(true).open(self.filler(node))?;
            for block in [vec![1; BLOCK_BYTES], vec![1; 512]] {
                loop {
                    match file.write(&block) {
                        Ok(_) => {}
                        Err(error) if error.kind() == io::ErrorKind::StorageFull => break,
                        Err(error) => return Err(error),
                    }
                }
            }
            file.set_len(file.metadata()?.len().saturating_sub(leave_bytes))
        };
        fill().map_err(|error| format!("fill the disk of node {node}: {error}"))
    }

    /// Frees the space that [`Disks::fill`] occupied.
    pub(crate) fn free(&self, node: usize) -> Result<(), String> {
        fs::remove_file(self.filler(node))
            .map_err(|error| format!("free the disk of node {node}: {error}"))
    }
}

impl Drop for Disks {
    fn drop(&mut self) {
        for at in &self.0 {
            let _ends_with_the_run = Command::new("umount").arg("-l").arg(at).status();
        }
    }
}
