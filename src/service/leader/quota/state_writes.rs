//! Doubles an identity's quotas for a state write by the holder of the state's Terraform lock.
//!
//! Terraform writes its state after it has changed the infrastructure. If that write is rejected,
//! the only copy of the state is a local file, which a CI runner deletes. The size of the state is
//! unknown when Terraform locks it, so the lock cannot reserve room for the write.
//!
//! The quotas themselves apply to the next lock request, which precedes any change. The leader puts
//! the quota on locks into each command, so the state machine needs no rule for these writes.

use oarlock_core::command::{Command, Mutation, TxnOp};
use oarlock_core::ids::AccountId;

use crate::leader::LeaderService;
use crate::leader::latched_txn::txn_of;

/// The multiple of its quotas on locks and payload bytes that the holder of a lock may use.
const HOLDER_QUOTA_FACTOR: u32 = 2;

impl LeaderService {
    /// Returns the multiple of the quotas on locks and payload bytes that applies to a command.
    pub(crate) fn quota_factor(&self, account: AccountId, command: &Command) -> u32 {
        // Only the Terraform adapter sends transactions with such a name. Each transaction of a
        // write checks the state's lock, and leaves it unchanged.
        let checks_own_lock = |op: &TxnOp| {
            op.mutation == Mutation::Nothing
                && op.name.as_str().starts_with("terraform/")
                && self.replicator.with_machine(|machine| machine.is_held_by(account, &op.name))
        };
        let is_holder_write =
            txn_of(command).is_some_and(|txn| txn.ops.iter().any(checks_own_lock));
        if is_holder_write { HOLDER_QUOTA_FACTOR } else { 1 }
    }
}
