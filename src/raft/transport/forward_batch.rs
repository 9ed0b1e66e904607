//! Batches the commands of several clients into one RPC from a follower to the leader.
//!
//! ```text
//! client A ─ forward ─┐                                    ┌─> outcome of A
//! client B ─ forward ─┼─> yield to other tasks, then ─────>┼─> outcome of B
//! client C ─ forward ─┘   one RPC with all commands        └─> C must be forwarded separately
//! ```
//!
//! An RPC costs both nodes more than a command in it, so batching makes forwarding cheaper under
//! load. No timer is involved: a command that finds no others is sent immediately.
//! [`oarlock_service::rpc::batch`] splits the response.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use futures_util::future::join_all;
use oarlock_core::command::{Command, Operation};
use oarlock_service::replicator::ForwardError;
use oarlock_service::rpc::batch::{
    BATCH_COMMANDS_MAX, large_acquire_size, needs_own_rpc, single_response, split_response,
};
use oarlock_service::rpc::command_info::CommandInfo;
use oarlock_service::rpc::disconnect_policy::DisconnectPolicy;
use oarlock_service::rpc::error::ServiceError;
use oarlock_service::rpc::messages::{RpcRequest, RpcResponse};
use oarlock_storage::mutex::lock;
use tokio::sync::oneshot;
use tokio::task::yield_now;

use crate::transport::channel::PeerChannel;
use crate::transport::wire::Request;

type ForwardResult = Result<RpcResponse, ForwardError>;

/// What a batch has done with one command.
enum Forwarded {
    /// The command was sent, or the attempt to send it has failed.
    InBatch(ForwardResult),
    /// The caller must forward the command separately.
    Returned(Command),
}

/// A command in a batch, with its client's credential and the channel for its outcome.
struct ForwardItem {
    credential_id: Option<String>,
    command: Command,
    sender: oneshot::Sender<Forwarded>,
}

/// The commands that are waiting to be forwarded to one peer.
#[derive(Default)]
pub(super) struct ForwardBatch(Mutex<Vec<ForwardItem>>);

/// Returns whether a command may be batched: it is frequent, and never waits at the leader.
pub(super) fn is_batchable(command: &Command) -> bool {
    match &command.operation {
        Operation::Acquire(_) if large_acquire_size(command).is_some() => false,
        // The leader could not tell whether one command of a batch is late.
        Operation::Acquire(_) => {
            let info = CommandInfo::of(command);
            info.queueing.is_none() && info.disconnect != DisconnectPolicy::StopInFlight
        }
        Operation::Renew { .. } | Operation::RenewSession { .. } | Operation::Release { .. } => {
            true
        }
        _ => false,
    }
}

fn is_acquire(command: &Command) -> bool {
    matches!(command.operation, Operation::Acquire(_))
}

/// Returns how many commands from the start fit into one batch. The first one always does.
fn first_batch_length(items: &[ForwardItem]) -> usize {
    let mut locks = 0;
    for (position, item) in items.iter().enumerate() {
        locks += match &item.command.operation {
            Operation::Acquire(acquire) => acquire.claims().len().max(1),
            _ => 1,
        };
        if locks > BATCH_COMMANDS_MAX {
            return position.max(1);
        }
    }
    items.len()
}

impl ForwardBatch {
    /// Forwards a command together with those of other clients. Returns the command as the error if
    /// it must be forwarded separately.
    pub(super) async fn forward(
        &self,
        channel: &Arc<PeerChannel>,
        credential_id: Option<String>,
        command: Command,
    ) -> Result<ForwardResult, Command> {
        let (sender, receiver) = oneshot::channel();
        lock(&self.0).push(ForwardItem { credential_id, command, sender });
        // Let the tasks of other clients add their commands.
        yield_now().await;

        // The first caller that resumes sends all commands. If it was dropped, the next one does.
        let mut items = std::mem::take(&mut *lock(&self.0));
        if items.len() == 1
            && let Some(only_item) = items.pop()
        {
            // A batch of one saves no RPC.
            let _ = only_item.sender.send(Forwarded::Returned(only_item.command));
        }
        while !items.is_empty() {
            // The batch runs in its own task, so that it outlives the client of this caller.
            let rest = items.split_off(first_batch_length(&items));
            let batch = std::mem::replace(&mut items, rest);
            tokio::spawn(send(Arc::clone(channel), batch));
        }

        // If the sender was dropped, the batch may have been sent.
        match receiver.await {
            Ok(Forwarded::InBatch(result)) => Ok(result),
            Ok(Forwarded::Returned(command)) => Err(command),
            Err(_) => Ok(Err(ForwardError::Broken("this node is stopping".to_owned()))),
        }
    }
}

/// Sends commands in one RPC per credential, because the leader authorizes an RPC as a whole.
async fn send(channel: Arc<PeerChannel>, items: Vec<ForwardItem>) {
    // Connect first, since that may take a while. If it fails, the RPCs report the error.
    let _ = channel.forwarding_connection().await;

    let mut by_credential: BTreeMap<_, (Vec<_>, Vec<_>)> = BTreeMap::new();
    for ForwardItem { credential_id, command, sender } in items {
        // Drop the acquires of clients that disconnected meanwhile, because nobody would receive
        // the lease. Their releases and renewals are still useful.
        if sender.is_closed() && is_acquire(&command) {
            continue;
        }
        let (commands, senders) = by_credential.entry(credential_id).or_default();
        commands.push(command);
        senders.push(sender);
    }

    let rpcs = by_credential.into_iter().map(|(credential_id, (commands, senders))| {
        send_rpc(&channel, credential_id, commands, senders)
    });
    join_all(rpcs).await;
}

/// Sends the commands of one credential, and delivers the result of each to its sender.
async fn send_rpc(
    channel: &Arc<PeerChannel>,
    credential_id: Option<String>,
    commands: Vec<Command>,
    mut senders: Vec<oneshot::Sender<Forwarded>>,
) {
    // An acquire is useless once its client has disconnected. Releases and renewals must still
    // complete.
    let may_cancel = commands.iter().all(is_acquire);
    let request = Request::call(credential_id, RpcRequest::ProposeAll(commands));
    let response = tokio::select! {
        biased;
        // No send time: a write that must be rejected when it is late is never batched.
        response = channel.call(&request, None) => response,
        // All clients have disconnected, so cancel the RPC.
        _ = join_all(senders.iter_mut().map(oneshot::Sender::closed)), if may_cancel => return,
    };

    let response = match response {
        Ok(response) => Ok(response),
        // An error from the leader is split into one result per command, like a response.
        Err(ForwardError::Remote(error)) => Err(error),
        // A failure of the transport applies to all commands alike.
        Err(error) => {
            for sender in senders {
                let _ = sender.send(Forwarded::InBatch(Err(error.clone())));
            }
            return;
        }
    };
    let RpcResponse { now, body: results } = split_response(response, senders.len());

    // Take the commands back out of the request that was built above, which saves a copy.
    let (Request::Call(request) | Request::CallAs(_, request)) = request else { return };
    let RpcRequest::ProposeAll(commands) = request else { return };
    for ((command, sender), result) in commands.into_iter().zip(senders).zip(results) {
        // A command needs its own RPC if it has to wait in a queue, or if the batch was denied as a
        // whole, although the caller may be permitted to send that command.
        let forwarded = if needs_own_rpc(&result) {
            Forwarded::Returned(command)
        } else {
            Forwarded::InBatch(single_response(now, result).map_err(as_forward_error))
        };
        let _ = sender.send(forwarded);
    }
}

/// Converts the error of one command. An unknown outcome counts as a lost response, after which the
/// service retries the command or looks up its lease.
fn as_forward_error(error: ServiceError) -> ForwardError {
    match error {
        ServiceError::Unknown(reason) => ForwardError::Broken(reason),
        error => ForwardError::Remote(error),
    }
}
