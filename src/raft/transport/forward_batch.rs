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

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use futures_util::future::join_all;
use oarlock_core::command::{Command, Operation};
use oarlock_core::outcome::Outcome;
use oarlock_core::time::LeaseTime;
use oarlock_service::replicator::ForwardError;
use oarlock_service::rpc::error::ServiceError;
use oarlock_service::rpc::messages::{ResponseBody, RpcRequest, RpcResponse};
use oarlock_storage::mutex::lock;
use tokio::sync::oneshot;
use tokio::task::yield_now;

use crate::transport::channel::PeerChannel;
use crate::transport::wire::Request;

/// Maximum number of commands per RPC. Each rejection may list ten holders with their metadata, and
/// the whole response must fit into a frame.
const BATCH_COMMANDS_MAX: usize = 64;

type ForwardResult = Result<RpcResponse, ForwardError>;

/// A command in a batch, with its client's credential and the channel for its outcome. An `Err` on
/// the channel returns the command to the caller, which must forward it separately.
struct ForwardItem {
    by: Option<String>,
    command: Command,
    response: oneshot::Sender<Result<ForwardResult, Command>>,
}

/// The commands that are waiting to be forwarded to one peer.
#[derive(Default)]
pub(super) struct ForwardBatch(Mutex<Vec<ForwardItem>>);

/// Returns whether a command may be batched: it is frequent, and never waits at the leader.
pub(super) fn is_batchable(command: &Command) -> bool {
    match &command.operation {
        Operation::Acquire(acquire) => acquire.plain_claim().is_some() && acquire.wait.ms() == 0,
        Operation::Renew { .. } | Operation::RenewSession { .. } | Operation::Release { .. } => {
            true
        }
        _ => false,
    }
}

fn is_acquire(command: &Command) -> bool {
    matches!(command.operation, Operation::Acquire(_))
}

impl ForwardBatch {
    /// Forwards a command together with those of other clients. Returns the command as the error if
    /// it must be forwarded separately.
    pub(super) async fn forward(
        &self,
        channel: &Arc<PeerChannel>,
        by: Option<String>,
        command: Command,
    ) -> Result<ForwardResult, Command> {
        let (response, receiver) = oneshot::channel();
        lock(&self.0).push(ForwardItem { by, command, response });
        yield_now().await;
        // The first caller that resumes sends all commands. If it was dropped, the next one does.
        let mut items = std::mem::take(&mut *lock(&self.0));
        if items.len() == 1
            && let Some(alone) = items.pop()
        {
            let _ = alone.response.send(Err(alone.command));
        }
        while !items.is_empty() {
            let rest = items.split_off(items.len().min(BATCH_COMMANDS_MAX));
            tokio::spawn(send(Arc::clone(channel), std::mem::replace(&mut items, rest)));
        }
        let Ok(result) = receiver.await else {
            return Ok(Err(ForwardError::Broken("this node is stopping".to_owned())));
        };
        result
    }
}

async fn send(channel: Arc<PeerChannel>, items: Vec<ForwardItem>) {
    // Connect first, since that may take a while. If it fails, the RPCs report the error.
    let _ = channel.connection().await;
    let mut by_client: BTreeMap<_, Vec<_>> = BTreeMap::new();
    // Drop the acquires of clients that disconnected meanwhile. Their other commands are still
    // sent.
    let is_wanted = |item: &ForwardItem| !(item.response.is_closed() && is_acquire(&item.command));
    for ForwardItem { by, command, response } in items.into_iter().filter(is_wanted) {
        by_client.entry(by).or_default().push((command, response));
    }
    join_all(by_client.into_iter().map(|(by, items)| {
        let (commands, mut senders): (Vec<_>, Vec<_>) = items.into_iter().unzip();
        let channel = &channel;
        // Releases and renewals complete even if their clients disconnect.
        let may_cancel = commands.iter().all(is_acquire);
        async move {
            let request = Request::call(by, RpcRequest::ProposeAll(commands));
            let response = tokio::select! {
                biased;
                response = channel.call(&request) => response,
                // All clients have disconnected, so cancel the RPC.
                _ = join_all(senders.iter_mut().map(oneshot::Sender::closed)), if may_cancel => return,
            };
            let results = outcomes(response, senders.len());
            let (Request::Call(call) | Request::CallAs(_, call)) = request else { return };
            let RpcRequest::ProposeAll(commands) = call else { return };
            for ((command, response), result) in commands.into_iter().zip(senders).zip(results) {
                let _ = response.send(result.ok_or(command));
            }
        }
    }))
    .await;
}

/// Splits a response into the result of each command. `None` means that the command must be
/// forwarded separately.
fn outcomes(response: ForwardResult, count: usize) -> Vec<Option<ForwardResult>> {
    match response {
        Ok(RpcResponse { now, body: ResponseBody::Outcomes(results) }) => {
            results.into_iter().map(|result| outcome(now, result)).collect()
        }
        // The denial may apply to only some of the commands.
        Err(ForwardError::Remote(error)) if error.is_denial() => vec![None; count],
        Err(error) => vec![Some(Err(error)); count],
        Ok(_) => {
            let why = "unexpected response from the leader".to_owned();
            vec![Some(Err(ForwardError::Broken(why))); count]
        }
    }
}

/// Converts the outcome of one command. A retried request may already be in a wait queue, and then
/// needs its own RPC to wait on.
fn outcome(now: LeaseTime, result: Result<Outcome, ServiceError>) -> Option<ForwardResult> {
    match result {
        Ok(Outcome::Queued(_) | Outcome::QueuedMany(_)) => None,
        // Report an ambiguous result, so that the service looks up the state of the lease.
        Ok(Outcome::Granted(grant)) if grant.deadline.is_some_and(|at| at <= now) => {
            Some(Err(ForwardError::Broken("the grant has expired".to_owned())))
        }
        Ok(outcome) => Some(Ok(RpcResponse { now, body: ResponseBody::Outcome(outcome) })),
        Err(error) => Some(Err(ForwardError::Remote(error))),
    }
}
