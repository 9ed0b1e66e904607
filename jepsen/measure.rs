//! Flags and helpers that the measuring subcommands share: `recovery`, `drain`, `rolling` and
//! `growth`.

use std::path::PathBuf;

use clap::Args;

use crate::cluster::{Cluster, ClusterConfig};

#[derive(Debug, Default, Args)]
pub(crate) struct MeasureArgs {
    /// Print the times, and judge all but those: for machines that are slow or busy
    #[arg(long)]
    pub(crate) lenient: bool,
    /// The node's program; else the one beside this
    #[arg(long)]
    pub(crate) binary: Option<PathBuf>,
}

impl MeasureArgs {
    pub(crate) fn program(&self) -> Result<PathBuf, String> {
        self.binary.clone().map_or_else(crate::sibling_binary, Ok)
    }

    /// Starts a cluster on loopback with this many members and spare machines.
    pub(crate) async fn cluster(&self, nodes: usize, spares: usize) -> Result<Cluster, String> {
        Cluster::start(ClusterConfig { nodes, spares, ..ClusterConfig::of(self.program()?) }).await
    }

    /// Turns a summary into the command's result. It is an error if a time limit was missed
    /// (`is_met` is false), unless `--lenient` is set.
    pub(crate) fn verdict(&self, is_met: bool, summary: String) -> Result<String, String> {
        if is_met || self.lenient { Ok(summary) } else { Err(summary) }
    }
}
