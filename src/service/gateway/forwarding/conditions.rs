//! Adds a condition to a write that has only the name of its lock, before it is forwarded.
//!
//! The gateway cannot recall a request that it has sent. If the link to the leader stalls, a `DEL`
//! can arrive after its client has given up and another client has acquired the lock. The gateway
//! therefore reads who holds the lock, and sends a command that acts only on that grant:
//!
//! ```text
//!  the client sends                  the leader receives
//!  DEL, SET, PEXPIRE                 the same, if each key is still as it was read
//!  force release of all holders      a force release of the exclusive holder's fencing token
//!  thaw                              a force release of each freeze's fencing token
//! ```
//!
//! The leader's own clients need no condition, because no link lies between their connections and
//! the log. The other writes by name cannot carry one, and rely on the leader to reject a late copy
//! (see [`DisconnectPolicy`](crate::rpc::disconnect_policy::DisconnectPolicy)). They include a
//! pipeline of Redis writes, whose order would change if one of them conflicted and was repeated.

use oarlock_core::command::{Command, ForceTarget, Mode, Operation, Precondition, Txn};
use oarlock_core::ids::LockName;
use oarlock_core::limits::STEPS_PER_TRANSACT_MAX;
use oarlock_core::outcome::{ActualKeyState, Holder, Outcome, Rejection};
use oarlock_core::query::KeyView;
use oarlock_core::time::LeaseTime;

use crate::Service;
use crate::leader::with_target;
use crate::replicator::ForwardError;
use crate::rpc::batch::{BatchedResult, split_response};
use crate::rpc::disconnect_policy::is_blind_write;
use crate::rpc::error::ServiceError;
use crate::rpc::messages::{NodeId, Query, ResponseBody, RpcRequest, RpcResponse};
use crate::rpc::request_info::LEVEL_OF_BATCHES;

/// Maximum number of freezes that a thaw lists by their tokens. All of its commands fit into
/// one log entry.
const TOKENS_MAX: usize = 256;

/// The result of reading the target of a write.
pub(crate) enum Condition {
    /// This request has the effect of the write for as long as the state is as it was read.
    Added(RpcRequest),
    /// The write has no effect on the state that was read, and this is its response.
    NoEffect(RpcResponse),
    /// The write must be sent as it is.
    Unavailable,
}

/// Returns the command of a request if the gateway can add a condition to it.
pub(crate) fn write_by_name(request: &RpcRequest) -> Option<&Command> {
    let RpcRequest::Propose(command) = request else { return None };
    let can_have_condition = match &command.operation {
        // The read returns the payloads, which must fit into one response.
        Operation::Transact(txn) => {
            txn.ops.len() <= STEPS_PER_TRANSACT_MAX && txn.ops.iter().any(is_blind_write)
        }
        // With an explicit lock-delay, a release by token can reopen the lock although it ends no
        // grant. The next attempt would then revoke the waiter that was granted as a result.
        Operation::ForceRelease { target: ForceTarget::All, lock_delay: None, .. } => true,
        _ => false,
    };
    can_have_condition.then_some(command)
}

impl Service {
    /// Reads the target of a [write by name](write_by_name) linearizably. Returns `None` if the read
    /// has failed, and can be retried.
    pub(crate) async fn read_condition(
        &self,
        leader: NodeId,
        credential_id: Option<String>,
        command: &Command,
    ) -> Option<Condition> {
        match &command.operation {
            Operation::Transact(txn) => self.read_keys_of(leader, credential_id, txn).await,
            Operation::ForceRelease { name, .. } => self.read_tokens_of(name, command).await,
            _ => Some(Condition::Unavailable),
        }
    }

    /// Reads the keys of a transaction at the leader, and makes that state a precondition of its
    /// writes, so that a delayed copy cannot change a later holder's key. After `None`, the caller
    /// retries the read. After `Unavailable`, it sends the write unchanged.
    async fn read_keys_of(
        &self,
        leader: NodeId,
        credential_id: Option<String>,
        txn: &Txn,
    ) -> Option<Condition> {
        let names = txn.ops.iter().map(|op| op.name.clone()).collect();
        let read = RpcRequest::Read(Query::Keys(names));
        match self.replicator.forward(leader, credential_id, read).await {
            Ok(RpcResponse { now, body: ResponseBody::Keys(views) }) => {
                Some(txn_condition(txn, views, now))
            }
            Err(
                ForwardError::NotSent(_)
                | ForwardError::Broken(_)
                | ForwardError::Remote(ServiceError::NotLeader(_) | ServiceError::ShuttingDown),
            ) => None,
            // The leader has rejected the read, for example for a missing permission. The client
            // must get the error of its write instead.
            Ok(_) | Err(ForwardError::Remote(_)) => Some(Condition::Unavailable),
        }
    }

    /// Turns a force release of all holders into releases by fencing token, so that a delayed copy
    /// cannot end a later grant. After `None`, the caller retries the read. After `Unavailable`, it
    /// sends the force release unchanged.
    ///
    /// The caller may lack the permission to inspect the lock, so this reads the local state.
    /// `Added` is the request to send instead, and `NoEffect` the response if nobody holds the
    /// lock.
    async fn read_tokens_of(&self, name: &LockName, force_release: &Command) -> Option<Condition> {
        if !self.catch_up().await {
            return None;
        }

        // One holder more than the limit shows that it is exceeded. No waiters (0) are needed.
        let lock = self.replicator.with_machine(|machine| machine.lock(name, TOKENS_MAX + 1, 0));
        let Some(first_holder) = lock.holders.first() else {
            let outcome = Outcome::ForceReleased(Vec::new());
            return Some(Condition::NoEffect(response(self.replicator.lease_now(), outcome)));
        };

        // An exclusive lock has only one grant, and freezes are independent of each other. But the
        // holders of a shared lock must end in one command. Otherwise, a client that has joined
        // them since the read would keep working.
        let can_end_separately = first_holder.mode == Mode::Exclusive || name.frozen().is_some();
        let fits_into_batch =
            lock.holders.len() <= TOKENS_MAX && self.is_at_level(LEVEL_OF_BATCHES);
        if !can_end_separately || !fits_into_batch {
            return Some(Condition::Unavailable);
        }

        let by_token =
            |holder: &Holder| with_target(force_release, ForceTarget::Token(holder.token));
        Some(Condition::Added(RpcRequest::ProposeAll(lock.holders.iter().map(by_token).collect())))
    }
}

/// Restricts each blind write of a transaction to the state of its key in `views`.
/// A blind write changes its key whoever holds it, so a delayed copy could hit the next holder.
/// Returns the transaction to send (`Added`), or the response if none is needed (`NoEffect`).
fn txn_condition(txn: &Txn, views: Vec<KeyView>, now: LeaseTime) -> Condition {
    let mut conditional = txn.clone();
    for (op_index, (op, view)) in (0..).zip(conditional.ops.iter_mut().zip(views)) {
        if !is_blind_write(op) {
            continue;
        }

        // If the client's own precondition fails, as for `PEXPIRE` on a missing key, the state
        // machine would reject the transaction in this way.
        let actual = match view {
            KeyView::Free if op.precondition.is_met_by(None) => {
                op.precondition = Precondition::Free;
                continue;
            }
            KeyView::Held { payload, token, version, .. }
                if op.precondition.is_met_by(Some(&payload)) =>
            {
                op.precondition = Precondition::Seen { token, version };
                continue;
            }
            KeyView::Free => ActualKeyState::Free,
            KeyView::Held { payload, token, .. } => {
                let has_same_payload = op.put().is_some_and(|put| put.payload == payload);
                ActualKeyState::Held { token, has_same_payload }
            }
            // The lock is not usable as a key: it is held without a payload, waited for, in a
            // lock-delay or frozen.
            KeyView::Other(contention) => ActualKeyState::Other(contention),
        };
        let outcome = Outcome::Rejected(Rejection::Unexpected { op_index, actual });
        return Condition::NoEffect(response(now, outcome));
    }
    Condition::Added(RpcRequest::Propose(conditional.into()))
}

/// Turns the response to a request with an added condition into the response to the client's write.
/// Returns `None` after a conflict: the lock had changed since the read, and nothing was applied.
pub(crate) fn to_client_response(
    write: &Command,
    received: RpcResponse,
) -> Result<Option<RpcResponse>, ServiceError> {
    match &write.operation {
        Operation::Transact(txn) if is_txn_conflict(txn, &received) => Ok(None),
        Operation::Transact(_) => Ok(Some(received)),
        _ => merge_force_releases(received),
    }
}

/// Whether a precondition that the gateway has added has failed, and not one of the client.
fn is_txn_conflict(txn: &Txn, received: &RpcResponse) -> bool {
    let ResponseBody::Outcome(Outcome::Rejected(Rejection::Unexpected { op_index, .. })) =
        &received.body
    else {
        return false;
    };
    (0..).zip(&txn.ops).any(|(index, op)| index == *op_index && is_blind_write(op))
}

/// Merges the results of the force releases by token. Returns `None` if none of them ended a grant.
/// The holders have then changed since they were read, and the caller starts over.
fn merge_force_releases(received: RpcResponse) -> Result<Option<RpcResponse>, ServiceError> {
    // `split_response` turns a response that is not a batch into this many errors. One is enough,
    // because the loop returns at the first error.
    let errors_if_no_batch = 1;
    let RpcResponse { now, body: results } = split_response(Ok(received), errors_if_no_batch);
    let is_not_applied =
        |result: &BatchedResult| result.as_ref().is_err_and(ServiceError::is_not_applied);
    let is_none_applied = results.iter().all(is_not_applied);

    let mut ended = Vec::new();
    for result in results {
        match result {
            Ok(Outcome::ForceReleased(leases)) => ended.extend(leases),
            // Any other outcome is a rejection, which becomes the response to the whole request.
            Ok(other) => return Ok(Some(response(now, other))),
            Err(error) if is_none_applied => return Err(error),
            // Some command may have been applied, so no error may claim that none was.
            Err(error) => return Err(ServiceError::unknown(&error.to_string())),
        }
    }

    if ended.is_empty() {
        return Ok(None);
    }
    Ok(Some(response(now, Outcome::ForceReleased(ended))))
}

fn response(now: LeaseTime, outcome: Outcome) -> RpcResponse {
    RpcResponse { now, body: ResponseBody::Outcome(outcome) }
}
