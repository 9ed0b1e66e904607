//! Executes read-modify-write transactions under latches. [`latches`](super::latches) explains why
//! they are needed.

use std::collections::BTreeSet;

use oarlock_core::command::{Command, Mutation, Operation, Txn};
use oarlock_core::ids::LockName;
use oarlock_core::outcome::{Outcome, Rejection, TxnOpResult};

use crate::leader::LeaderService;
use crate::leader::latches::{LatchGuard, PARK_TIMEOUT, SLOW_PARK_TIMEOUT};
use crate::replicator::Replicator;
use crate::rpc::command_info::checked_level;
use crate::rpc::error::ServiceError;
use crate::rpc::messages::{ResponseBody, RpcResponse};

impl<R: Replicator> LeaderService<R> {
    /// Acquires the latches and proposes the transaction if its preconditions hold. Otherwise the
    /// latches are parked for the caller, and the response contains the current state.
    ///
    /// A transaction without writes is served as a linearizable read (P6) and creates no log entry.
    pub(super) async fn execute_latched(
        &self,
        credential_id: Option<&str>,
        latch_id: Option<u64>,
        command: &Command,
    ) -> Result<RpcResponse, ServiceError> {
        let Operation::Transact(transact) = &command.operation else {
            return self.admit_and_execute(credential_id, command).await;
        };
        // A transaction that the cluster does not support must fail now, and not after a conflict.
        self.check_level(checked_level(command))?;

        let names: BTreeSet<&LockName> = transact.ops.iter().map(|step| &step.name).collect();
        // The new state may have led the gateway to further keys, such as those of a lock's new
        // readers. It keeps its turn: if it queued again, there would be new readers every time.
        let parked = latch_id.and_then(|id| self.latches.resume(id));
        let has_timed_out = latch_id.is_some() && parked.is_none();
        let mut guard = match parked {
            Some(guard) => guard,
            None => self.latches.acquire(names.clone()).await,
        };
        let only_reads = only_reads(transact);
        if only_reads {
            self.replicator.read_barrier().await?;
        }
        if self.replicator.with_machine(|machine| machine.meets(transact)) {
            if only_reads {
                let done = Outcome::Transacted(vec![TxnOpResult::Unchanged; transact.ops.len()]);
                let now = self.replicator.lease_now();
                return Ok(RpcResponse { now, body: ResponseBody::Outcome(done) });
            }
            let reply = self.admit_and_execute(credential_id, command).await?;
            let has_changed = matches!(
                reply.body,
                ResponseBody::Outcome(Outcome::Rejected(Rejection::Unexpected { .. }))
            );
            if !has_changed {
                return Ok(reply);
            }
        }
        if !guard.covers(&names) {
            // Waiting for latches while holding others could deadlock.
            drop(guard);
            guard = self.latches.acquire(names).await;
        }
        let now = self.replicator.lease_now();
        let views = self.replicator.with_machine(|machine| machine.keys_of(transact, now));
        let timeout = if has_timed_out { SLOW_PARK_TIMEOUT } else { PARK_TIMEOUT };
        let id = self.latches.park(guard, timeout);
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

fn only_reads(transact: &Txn) -> bool {
    transact.messages.is_empty()
        && transact.ops.iter().all(|step| step.mutation == Mutation::Nothing)
}
