//! Finds the queued original of a retried acquire. A retry carries new lease ids, but continues to
//! wait under the lease ids of the original request.

use oarlock_core::command::Command;
use oarlock_core::ids::{LeaseId, LockName, RequestId};
use oarlock_core::named::HolderId;

use crate::Service;
use crate::rpc::command_info::CommandInfo;

/// The key that an acquire shares with its retries. The gateway node uses it to find the queued
/// original, so that a retry continues the same wait.
#[derive(Debug, Clone)]
pub enum DedupKey {
    Request(RequestId),
    /// Requests for persistent leases are duplicates if they have the same holder and locks,
    /// regardless of their request ids.
    Holder(Box<(HolderId, Vec<LockName>)>),
}

impl DedupKey {
    /// Returns `None` if the command is never deduplicated.
    pub fn of(command: &Command) -> Option<Self> {
        let info = CommandInfo::of(command);
        match info.persistent_holder {
            Some(holder) => {
                let locks = info.locks().cloned().collect();
                Some(Self::Holder(Box::new((holder.clone(), locks))))
            }
            None => info.request_id.map(Self::Request),
        }
    }
}

impl Service {
    /// Returns the leases under which the request with this key is queued, from the local state.
    pub fn queued_leases(&self, key: &DedupKey) -> Vec<(LockName, LeaseId)> {
        self.replicator.with_machine(|machine| match key {
            DedupKey::Request(id) => machine.waiting_of_request(*id),
            DedupKey::Holder(holder_and_locks) => {
                let (holder, locks) = &**holder_and_locks;
                let mut leases = Vec::new();
                for name in locks {
                    if let Some(lease_id) = machine.persistent_waiter(holder, name) {
                        leases.push((name.clone(), lease_id));
                    }
                }
                leases
            }
        })
    }
}
