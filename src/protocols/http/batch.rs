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

use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard, PoisonError};

use oarlock_core::command::Command;
use oarlock_service::Service;
use oarlock_service::request::RequestContext;
use oarlock_service::rpc::batch::{BATCH_COMMANDS_MAX, single_response, split_response};
use oarlock_service::rpc::command_info::{CommandInfo, RetryPolicy};
use oarlock_service::rpc::error::ServiceError;
use oarlock_service::rpc::messages::{RpcRequest, RpcResponse};
use tokio::sync::oneshot;

type BatchResult = Result<RpcResponse, ServiceError>;

/// A command in a batch, with the channel on which its handler waits for the outcome.
pub(super) struct BatchedCommand {
    context: RequestContext,
    command: Command,
    sender: oneshot::Sender<BatchResult>,
}

/// The commands of one multiplexed connection that have not been sent to the leader yet. All are
/// from the same caller, because the batch is authorized as one request.
#[derive(Default)]
pub(super) struct CommandBatch(Mutex<VecDeque<BatchedCommand>>);

impl CommandBatch {
    /// Adds a command to the batch and waits for its outcome. Returns `None` if the request cannot
    /// be batched and must be sent individually.
    pub(super) async fn propose(
        &self,
        context: &RequestContext,
        request: &RpcRequest,
    ) -> Option<BatchResult> {
        // A batch contains only commands. If it fails, they are retried individually although it
        // may have been applied, so each must be safe to repeat.
        let RpcRequest::Propose(command) = request else { return None };
        if CommandInfo::of(command).retry != RetryPolicy::Idempotent {
            return None;
        }
        // The service decides about each request of an expired JWT separately.
        if context.caller.can_only_continue() {
            return None;
        }

        let (sender, receiver) = oneshot::channel();
        {
            // A batch is authorized as one request, so it cannot mix callers.
            let mut pending = self.pending();
            if pending.front().is_some_and(|first| !first.context.caller.is_same(&context.caller)) {
                return None;
            }
            pending.push_back(BatchedCommand {
                context: context.clone(),
                command: command.clone(),
                sender,
            });
        }

        match receiver.await {
            Ok(result) => Some(result),
            Err(_) => Some(Err(ServiceError::unknown("the connection is closing"))),
        }
    }

    /// Removes and returns the oldest commands, at most [`BATCH_COMMANDS_MAX`].
    pub(super) fn take(&self) -> Vec<BatchedCommand> {
        let mut pending = self.pending();
        let count = pending.len().min(BATCH_COMMANDS_MAX);
        pending.drain(..count).collect()
    }

    fn pending(&self) -> MutexGuard<'_, VecDeque<BatchedCommand>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Proposes the commands in one RPC, and delivers each outcome to its handler.
pub(super) async fn propose_batch(service: &Service, pending: Vec<BatchedCommand>) {
    // All commands are from the same caller, so the first context stands for the batch.
    let Some(first) = pending.first() else { return };
    let context = first.context.clone();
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
