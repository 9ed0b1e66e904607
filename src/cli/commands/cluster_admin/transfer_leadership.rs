//! `oarlock transfer`: transfers Raft leadership to another node.

use clap::Args;
use oarlock_client::wire::Leader;

use crate::cli::CliError;
use crate::cli::cluster::diagnosis::query_all;
use crate::cli::cluster::global_args::GlobalArgs;
use crate::cli::output::rejection::UNKNOWN;

/// Transfer Raft leadership to another node
///
/// Example: oarlock transfer 2
#[derive(Debug, Args)]
pub(crate) struct TransferArgs {
    /// ID of the new leader [default: the most up-to-date voter]
    node: Option<u64>,
}

pub(crate) async fn transfer(globals: &GlobalArgs, args: TransferArgs) -> Result<(), CliError> {
    let result = globals.client().transfer_leader(args.node).await.map_err(CliError::from);
    let response = match (result, args.node) {
        // The former leader reports the result, and may be the last node to hear of its successor.
        (Err(error), Some(leader_id)) if error.exit_code == UNKNOWN => {
            if !is_serving_leader(globals, leader_id).await {
                return Err(error);
            }
            Leader { leader_id }
        }
        (result, _) => result?,
    };
    globals.show(&response, |response| format!("node {} is now the leader\n", response.leader_id));
    Ok(())
}

/// Whether any endpoint is ready, and has this node as its leader.
async fn is_serving_leader(globals: &GlobalArgs, node_id: u64) -> bool {
    let responses = query_all(globals, globals.addresses()).await;
    let mut statuses = responses.into_iter().filter_map(|(_, response)| response.ok());
    statuses.any(|status| status.ready && status.leader_id == Some(node_id))
}
