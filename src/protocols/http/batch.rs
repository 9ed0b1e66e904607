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
//! batch may have been applied.

use std::sync::{Mutex, MutexGuard, PoisonError};

use oarlock_core::command::{Command, LEVEL_OF_NAMED_HOLDERS};
use oarlock_core::outcome::Outcome;
use oarlock_core::time::LeaseTime;
use oarlock_service::Service;
use oarlock_service::replicator::Replicator;
use oarlock_service::request::RequestContext;
use oarlock_service::rpc::command_info::{CommandInfo, RetryPolicy};
use oarlock_service::rpc::error::ServiceError;
use oarlock_service::rpc::messages::{ResponseBody, RpcRequest, RpcResponse};
use oarlock_service::rpc::typed;
use tokio::sync::oneshot;

/// Maximum number of commands in one RPC. Each rejection may list ten holders with their metadata,
/// and all outcomes must fit into one frame of the peer protocol.
const BATCH_SIZE_MAX: usize = 64;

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

    /// Removes and returns the oldest commands, at most [`BATCH_SIZE_MAX`].
    pub(super) fn take(&self) -> Vec<BatchedCommand> {
        let mut pending = self.pending();
        let count = pending.len().min(BATCH_SIZE_MAX);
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
    let Some(request) = pending.first().map(|it| it.request.clone()) else { return };
    let (commands, senders): (Vec<_>, Vec<_>) =
        pending.into_iter().map(|it| (it.command, it.sender)).unzip();
    let (now, results) = match service.send(&request, typed::outcomes(commands)).await {
        Ok(RpcResponse { now, body }) => (now, body),
        Err(error) => (LeaseTime::default(), vec![Err(error); senders.len()]),
    };
    for (sender, result) in senders.into_iter().zip(results) {
        // The receiver is gone if the connection has been closed.
        let _ = sender.send(result.and_then(|outcome| unless_expired(outcome, now)));
    }
}

/// Wraps an outcome in a response. A grant that has already expired must not be reported as a
/// success, so it becomes an error with an unknown outcome.
fn unless_expired(outcome: Outcome, now: LeaseTime) -> BatchResult {
    if let Outcome::Granted(grant) = &outcome
        && grant.deadline.is_some_and(|at| at <= now)
    {
        return Err(ServiceError::unknown("the grant has expired"));
    }
    Ok(RpcResponse { now, body: ResponseBody::Outcome(outcome) })
}
