//! Finds the places in queues under which a repeated acquire goes on. A repeat brings new lease ids, but waits with those of
//! the first request.

use oarlock_core::command::Command;
use oarlock_core::ids::{LeaseId, LockName, RequestId};
use oarlock_core::named::HolderId;

use crate::Service;
use crate::descriptor::Descriptor;
use crate::replicator::Replicator;

/// What an acquire has in common with its repeats.
#[derive(Debug, Clone)]
pub enum RepeatKey {
    Request(RequestId),
    /// A request for kept leases repeats that of its holder for the same locks, whatever their request ids.
    Holder(Box<(HolderId, Vec<LockName>)>),
}

impl RepeatKey {
    /// `None` if the command is always a new request.
    pub fn of(command: &Command) -> Option<Self> {
        let descriptor = Descriptor::of(command);
        match descriptor.keeper {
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
    pub fn waiting_of(&self, key: &RepeatKey) -> Vec<(LockName, LeaseId)> {
        self.replicator.with_machine(|machine| match key {
            RepeatKey::Request(id) => machine.waiting_of_request(*id),
            RepeatKey::Holder(asked) => {
                let (holder, locks) = &**asked;
                let place =
                    |name: &LockName| Some((name.clone(), machine.kept_waiter(holder, name)?));
                locks.iter().filter_map(place).collect()
            }
        })
    }
}
