//! Executes read-modify-write transactions under latches. [`latches`](crate::leader::latches)
//! explains why they are needed.

use std::collections::BTreeSet;
use std::sync::Arc;

use oarlock_core::command::{Command, Mutation, Operation, Txn};
use oarlock_core::ids::LockName;
use oarlock_core::outcome::{Outcome, Rejection, TxnOpResult};

use crate::leader::LeaderService;
use crate::leader::latches::{LatchGuard, PARK_TIMEOUT, SLOW_PARK_TIMEOUT};
use crate::rpc::error::ServiceError;
use crate::rpc::messages::{NOT_PARKED, ResponseBody, RpcResponse};

impl LeaderService {
    /// Acquires the latches, and proposes the transaction if its preconditions hold. Otherwise the
    /// response contains the current state, and the latches are usually parked until the caller
    /// retries with their `latch_id`. A transaction without writes is served as a linearizable read
    /// (P6 in `docs/guarantees.md`) and creates no log entry.
    pub(super) async fn execute_latched(
        &self,
        credential_id: Option<&str>,
        latch_id: Option<u64>,
        command: &Command,
    ) -> Result<RpcResponse, ServiceError> {
        // Gateways send only transactions in this way. Anything else has no locks to latch.
        let Some(txn) = txn_of(command) else {
            return self.admit_and_execute(credential_id, command).await;
        };

        let arrived_at = self.latches.next_moment();
        // A retry keeps its parked latches even if it now has further keys, such as those of a
        // lock's new readers. If it queued again, more readers could arrive meanwhile, and it would
        // conflict every time.
        let names: BTreeSet<&LockName> = txn.ops.iter().map(|op| &op.name).collect();
        let parked = latch_id.and_then(|id| self.latches.resume(id));
        let has_timed_out = latch_id.is_some_and(|id| id != NOT_PARKED) && parked.is_none();
        let mut guard = match parked {
            Some(guard) => guard,
            None => self.latches.acquire(names.clone()).await,
        };

        // Without a log entry, only a quorum can confirm that the local state is the latest.
        let is_read_only = is_read_only(txn);
        if is_read_only {
            let started_at = self.latches.next_moment();
            self.replicator.read_barrier().await?;
            self.latches.record_barrier(&guard, started_at);
        }

        if self.replicator.with_machine(|machine| machine.meets(txn)) {
            if is_read_only {
                let outcome = Outcome::Transacted(vec![TxnOpResult::Unchanged; txn.ops.len()]);
                return Ok(self.response(ResponseBody::Outcome(outcome)));
            }

            // An expiry, or a command that takes no latch, can still change a lock first.
            let response = self.admit_and_execute(credential_id, command).await?;
            let has_conflicted = matches!(
                response.body,
                ResponseBody::Outcome(Outcome::Rejected(Rejection::Unexpected { .. }))
            );
            if !has_conflicted {
                return Ok(response);
            }
        }

        // The transaction has conflicted. Latch all its locks, so that the retry finds them as they
        // are reported now.
        if !guard.covers(&names) {
            // Waiting for latches while holding others could deadlock.
            drop(guard);
            guard = self.latches.acquire(names).await;
        }
        let now = self.replicator.lease_now();
        let views = self.replicator.with_machine(|machine| machine.keys_of(txn, now));
        let id = if latch_id.is_none() && self.latches.has_barrier_since(&guard, arrived_at) {
            // A read barrier has succeeded while this first attempt waited, so `views` is
            // linearizable. Either an earlier transaction had nothing to write, like the loser of a
            // race for a lock, or its gateway has not retried in time. The same is likely for this
            // transaction, so parking would only delay the queue. A retry with an id is always
            // parked, so that a writer cannot starve.
            NOT_PARKED
        } else {
            // A gateway that was too slow last time gets longer, or it would lose every conflict.
            let timeout = if has_timed_out { SLOW_PARK_TIMEOUT } else { PARK_TIMEOUT };
            let replicator = Arc::clone(&self.replicator);
            // The barrier runs only if the latches time out. The transactions that wait for them
            // then take the branch above, instead of timing out one after another.
            let read_barrier = async move { replicator.read_barrier().await.is_ok() };
            self.latches.park(guard, timeout, read_barrier)
        };
        Ok(RpcResponse { now, body: ResponseBody::Conflict { id, views } })
    }

    /// Queues plain transactions behind any read-modify-write transactions on the same locks.
    /// Returns `None` if none of the locks is latched.
    pub(super) async fn wait_for_latches(&self, commands: &[Command]) -> Option<LatchGuard> {
        let ops = commands.iter().filter_map(txn_of).flat_map(|txn| &txn.ops);
        self.latches.acquire_contended(ops.map(|op| &op.name)).await
    }
}

/// Returns the transaction of a command, if the command is one.
pub(super) fn txn_of(command: &Command) -> Option<&Txn> {
    match &command.operation {
        Operation::Transact(txn) => Some(txn),
        _ => None,
    }
}

fn is_read_only(txn: &Txn) -> bool {
    txn.messages.is_empty() && txn.ops.iter().all(|op| op.mutation == Mutation::Nothing)
}
