//! Batches the commands of one multiplexed connection into a single RPC to the leader.
//!
//! Requests that arrive in the same read would otherwise each cost an RPC. Their handlers add their
//! commands to a [`CommandBatch`], which the connection drains after it has polled all its
//! requests.
//!
//! ```text
//!  request A ─ propose ─┐                                     ┌─> outcome A
//!  request B ─ propose ─┼─> take -> one RPC -> one log entry ─┤
//!  request C ─ propose ─┘                                     └─> error: C is retried individually
//! ```
//!
//! Only idempotent commands are batched, because a command is retried after an error even if the
//! batch may have been applied. [`oarlock_service::rpc::batch`] splits the response.

use std::sync::{Mutex, MutexGuard, PoisonError};

use oarlock_core::command::{Command, LEVEL_OF_NAMED_HOLDERS};
use oarlock_service::Service;
use oarlock_service::replicator::Replicator;
use oarlock_service::request::RequestContext;
use oarlock_service::rpc::batch::{BATCH_COMMANDS_MAX, single_response, split_response};
use oarlock_service::rpc::command_info::{CommandInfo, RetryPolicy};
use oarlock_service::rpc::error::ServiceError;
use oarlock_service::rpc::messages::{RpcRequest, RpcResponse};
use tokio::sync::oneshot;

type BatchResult = Result<RpcResponse, ServiceError>;

/// A command in a batch, with the channel on which its handler waits for the outcome.
pub(super) struct BatchedCommand {
    request: RequestContext,
    command: Command,
    sender: oneshot::Sender<BatchResult>,
}

/// The commands of one multiplexed connection that have not been sent to the leader yet. All are
/// from the same caller, because the batch is authorized as one request.
#[derive(Default)]
pub(super) struct CommandBatch(Mutex<Vec<BatchedCommand>>);

impl CommandBatch {
    /// Adds a command to the batch and waits for its outcome. Returns `None` if the request cannot
    /// be batched and must be sent individually.
    pub(super) async fn propose(
        &self,
        request: &RequestContext,
        call: &RpcRequest,
    ) -> Option<BatchResult> {
        let RpcRequest::Propose(command) = call else { return None };
        let (sender, receiver) = oneshot::channel();
        {
            let mut pending = self.pending();
            let is_other_caller =
                pending.first().is_some_and(|first| !first.request.caller.is_same(&request.caller));
            let is_idempotent = CommandInfo::of(command).retry == RetryPolicy::Idempotent;
            // In a batch, a leader of an earlier release does not check that the caller may end the
            // other locks of a named holder.
            let uses_named_holders = call.required_feature_level() >= Some(LEVEL_OF_NAMED_HOLDERS);
            // The service decides about each request of an expired JWT separately.
            let can_only_continue = request.caller.can_only_continue();
            if is_other_caller || can_only_continue || !is_idempotent || uses_named_holders {
                return None;
            }
            pending.push(BatchedCommand {
                request: request.clone(),
                command: command.clone(),
                sender,
            });
        }
        Some(
            receiver
                .await
                .unwrap_or_else(|_| Err(ServiceError::unknown("the connection is closing"))),
        )
    }

    /// Removes and returns the oldest commands, at most [`BATCH_COMMANDS_MAX`].
    pub(super) fn take(&self) -> Vec<BatchedCommand> {
        let mut pending = self.pending();
        let count = pending.len().min(BATCH_COMMANDS_MAX);
        let rest = pending.split_off(count);
        std::mem::replace(&mut *pending, rest)
    }

    fn pending(&self) -> MutexGuard<'_, Vec<BatchedCommand>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Proposes the commands in one RPC, and delivers each outcome to its handler.
pub(super) async fn propose_batch<R: Replicator>(
    service: &Service<R>,
    pending: Vec<BatchedCommand>,
) {
    // All commands are from the same caller, so the first context stands for the batch.
    let Some(first) = pending.first() else { return };
    let context = first.request.clone();
    let (commands, senders): (Vec<_>, Vec<_>) =
        pending.into_iter().map(|batched| (batched.command, batched.sender)).unzip();

    let response = service.call_as(&context, RpcRequest::ProposeAll(commands)).await;
    let RpcResponse { now, body: results } = split_response(response, senders.len());

    // A handler sends its command again after any error, which includes a denial of the batch. It
    // reports a queued request to its client, because nothing may wait on this connection.
    for (sender, result) in senders.into_iter().zip(results) {
        // The receiver is gone if the connection has been closed.
        let _ = sender.send(single_response(now, result));
    }
}
