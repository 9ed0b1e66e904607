//! Finds the places in queues under which a repeated acquire goes on. A repeat brings new lease ids, but waits with those of
//! the first request.

use oarlock_core::command::Command;
use oarlock_core::ids::{LeaseId, LockName, RequestId};
use oarlock_core::named::HolderId;

use crate::Service;
use crate::replicator::Replicator;
use crate::rpc::command_info::CommandInfo;

/// What an acquire has in common with its repeats.
#[derive(Debug, Clone)]
pub enum DedupKey {
    Request(RequestId),
    /// A request for kept leases repeats that of its holder for the same locks, whatever their request ids.
    Holder(Box<(HolderId, Vec<LockName>)>),
}

impl DedupKey {
    /// `None` if the command is always a new request.
    pub fn of(command: &Command) -> Option<Self> {
        let descriptor = CommandInfo::of(command);
        match descriptor.persistent_holder {
            Some(holder) => {
                let locks = descriptor.locks().cloned().collect();
                Some(Self::Holder(Box::new((holder.clone(), locks))))
            }
            None => descriptor.request_id.map(Self::Request),
        }
    }
}

impl<R: Replicator> Service<R> {
    /// The leases with which a request with this key waits in queues, as far as this node knows.
    pub fn queued_leases(&self, key: &DedupKey) -> Vec<(LockName, LeaseId)> {
        self.replicator.with_machine(|machine| match key {
            DedupKey::Request(id) => machine.waiting_of_request(*id),
            DedupKey::Holder(asked) => {
                let (holder, locks) = &**asked;
                let place =
                    |name: &LockName| Some((name.clone(), machine.kept_waiter(holder, name)?));
                locks.iter().filter_map(place).collect()
            }
        })
    }
}
