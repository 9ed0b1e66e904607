//! `oarlock transfer`: transfers Raft leadership to another node.

use clap::Args;

use crate::cli::CliError;
use crate::cli::cluster::global_args::GlobalArgs;

/// Transfer Raft leadership to another node
///
/// Example: oarlock transfer 2
#[derive(Debug, Args)]
pub(crate) struct TransferArgs {
    /// ID of the new leader [default: the most up-to-date voter]
    node: Option<u64>,
}

pub(crate) async fn transfer(globals: &GlobalArgs, args: TransferArgs) -> Result<(), CliError> {
    let response = globals.client().transfer_leader(args.node).await?;
    globals.show(&response, |response| format!("node {} is now the leader\n", response.leader_id));
    Ok(())
}
