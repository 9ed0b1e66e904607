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
//! batch may have been applied. [`crate::rpc::batch`] splits the response.

use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard, PoisonError};

use oarlock_core::command::{Acquire, Command, Operation};
use oarlock_core::outcome::Outcome;
use oarlock_core::time::Wait;
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::Service;
use crate::request::RequestContext;
use crate::rpc::batch::{BATCH_COMMANDS_MAX, large_acquire_size, single_response, split_response};
use crate::rpc::command_info::{CommandInfo, RetryPolicy};
use crate::rpc::error::ServiceError;
use crate::rpc::messages::{ResponseBody, RpcRequest, RpcResponse};

type BatchResult = Result<RpcResponse, ServiceError>;

/// A command in a batch, with the channel on which its handler waits for the outcome.
pub struct BatchedCommand {
    context: RequestContext,
    command: Command,
    sender: oneshot::Sender<BatchResult>,
}

/// The commands of one multiplexed connection that have not been sent to the leader yet. All are
/// from the same caller, because the batch is authorized as one request.
#[derive(Default)]
pub struct CommandBatch(Mutex<VecDeque<BatchedCommand>>);

impl CommandBatch {
    /// Adds a command to the batch and waits for its outcome. Returns `None` if the batch has
    /// commands of another caller.
    async fn propose(&self, context: &RequestContext, command: Command) -> Option<BatchResult> {
        let (sender, receiver) = oneshot::channel();
        {
            // A batch is authorized as one request, so it cannot mix callers.
            let mut pending = self.pending();
            if pending.front().is_some_and(|first| !first.context.caller.is_same(&context.caller)) {
                return None;
            }
            pending.push_back(BatchedCommand { context: context.clone(), command, sender });
        }

        match receiver.await {
            Ok(result) => Some(result),
            Err(_) => Some(Err(ServiceError::unknown("the connection is closing"))),
        }
    }

    /// Removes and returns the oldest commands, at most [`BATCH_COMMANDS_MAX`].
    pub fn take(&self) -> Vec<BatchedCommand> {
        let mut pending = self.pending();
        let count = pending.len().min(BATCH_COMMANDS_MAX);
        pending.drain(..count).collect()
    }

    fn pending(&self) -> MutexGuard<'_, VecDeque<BatchedCommand>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Service {
    /// Sends a request to the leader as part of `batch` if it can, and otherwise on its own.
    ///
    /// Only a request that is sent on its own can wait in a queue, so `abandoned` is polled only
    /// for such a request. If it completes first, the request is dropped.
    pub async fn call_in_batch<E: From<ServiceError>>(
        &self,
        context: &RequestContext,
        batch: Option<&CommandBatch>,
        request: RpcRequest,
        abandoned: impl Future<Output = E>,
    ) -> Result<RpcResponse, E> {
        let mut retry_context = None;
        let mut is_ambiguous = false;
        if let Some(batch) = batch {
            let deadline = Instant::now() + context.deadline();
            match self.try_batch(context, batch, &request).await {
                Some(Ok(response)) => return Ok(response),
                // An error may be due to another command, since a batch is denied as a whole. Only
                // idempotent commands are batched, so a retry within the remaining time is safe.
                Some(Err(error)) => {
                    let remaining = deadline.saturating_duration_since(Instant::now());
                    if remaining.is_zero() {
                        return Err(error.into());
                    }
                    retry_context = Some(context.clone().within(remaining));
                    is_ambiguous = !error.is_not_applied();
                }
                // The request has had no effect: it cannot be batched, or has to wait.
                None => {}
            }
        }

        let context = retry_context.as_ref().unwrap_or(context);
        let result = tokio::select! {
            biased;
            result = Box::pin(self.call_as(context, request)) => result,
            error = abandoned => return Err(error),
        };
        match result {
            Ok(response) => Ok(response),
            // The batch may have applied the command, so the error must not claim otherwise.
            Err(error) if is_ambiguous => Err(error.after_ambiguous_attempt().into()),
            Err(error) => Err(error.into()),
        }
    }

    /// Proposes a request through the batch. Returns `None` if the request has had no effect, and
    /// needs an RPC of its own.
    async fn try_batch(
        &self,
        context: &RequestContext,
        batch: &CommandBatch,
        request: &RpcRequest,
    ) -> Option<BatchResult> {
        let RpcRequest::Propose(command) = request else { return None };
        let CommandInfo { retry, queueing, .. } = CommandInfo::of(command);
        // If the batch fails, its commands are retried although it may have been applied.
        if retry != RetryPolicy::Idempotent {
            return None;
        }
        if large_acquire_size(command).is_some() {
            return None;
        }
        // Each request of an expired JWT needs a decision of its own.
        if context.caller.can_only_continue() {
            return None;
        }

        // A wait would delay the whole batch, so an acquire joins it only without its wait, and
        // only if the lock looks available. `propose` declines if the batch is another caller's.
        let may_wait = queueing.is_some();
        let batched = if may_wait { self.without_needless_wait(command)? } else { command.clone() };
        let result = batch.propose(context, batched).await?;

        // If another request got the lock first, the acquire has to wait after all. An error is
        // returned instead, because the caller must know if the batch may have been applied.
        if may_wait && result.as_ref().is_ok_and(|response| !is_grant(response)) {
            return None;
        }
        Some(result)
    }

    /// Returns a copy of an acquire without its wait, if this node's state shows that the lock is
    /// available.
    ///
    /// A batch cannot contain an acquire that may wait, because its response would delay all
    /// others. Most such acquires find their lock free, and would each cost an RPC. The copy has
    /// the same request id and lease id, so the original cannot take effect in addition to it.
    fn without_needless_wait(&self, command: &Command) -> Option<Command> {
        let Operation::Acquire(acquire) = &command.operation else { return None };

        let immediate = Acquire { wait: Wait::NONE, ..acquire.clone() };
        let is_available = self.replicator.with_machine(|machine| machine.is_grantable(&immediate));
        is_available.then(|| immediate.into())
    }

    /// Proposes the commands of a batch in one RPC, and delivers each outcome to its request.
    pub async fn propose_batch(&self, pending: Vec<BatchedCommand>) {
        // All commands are from the same caller, so the first context stands for the batch.
        let Some(first) = pending.first() else { return };
        let context = first.context.clone();
        let (commands, senders): (Vec<_>, Vec<_>) =
            pending.into_iter().map(|batched| (batched.command, batched.sender)).unzip();

        let response = self.call_as(&context, RpcRequest::ProposeAll(commands)).await;
        let RpcResponse { now, body: results } = split_response(response, senders.len());

        // A command is sent again after any error, which includes a denial of the batch. A queued
        // request is reported to its client, because nothing may wait on this connection.
        for (sender, result) in senders.into_iter().zip(results) {
            // The receiver is gone if the connection has been closed.
            let _ = sender.send(single_response(now, result));
        }
    }
}

fn is_grant(response: &RpcResponse) -> bool {
    matches!(response.body, ResponseBody::Outcome(Outcome::Granted(_)))
}
