//! Applies the rate quota to upkeep: requests that renew or release what a client already has.
//!
//! All jobs of an identity share its rate quota. If renewals counted towards it, one job's retry
//! loop would make the other jobs lose their locks. A protocol therefore calls one of these methods
//! instead of `Caller::count_request`. See [`Caller::count_upkeep`] for the rule.
//!
//! The retry of a running acquire is exempt for the same reason: a waiter that cannot reconnect
//! within its grace period loses its queue position.

use std::iter;

use oarlock_core::ids::{HolderName, LeaseId, LockName, Payload, RequestId, SessionId};
use oarlock_core::named::HolderId;
use oarlock_core::query::{KeyView, LeaseView, SessionView};

use crate::Service;
use crate::access::caller::Caller;
use crate::rpc::error::ServiceError;

/// The object that a request renews or releases.
#[derive(Clone, Copy)]
pub enum UpkeepTarget<'a> {
    /// A lease that holds a lock or waits for one.
    Lease(LeaseId),
    /// The leases of a failure report, of which one is enough.
    Leases(&'a [LeaseId]),
    Session(SessionId),
    Holder(&'a HolderId),
    /// A lock that is held with a payload for which the function returns true.
    Key(&'a LockName, &'a (dyn Fn(&Payload) -> bool + Sync)),
}

/// The fields by which an acquire can be recognized as a retry.
pub struct AcquireIds {
    pub request_id: RequestId,
    pub holder: Option<HolderName>,
}

impl Service {
    /// Whether an acquire that exceeds the rate quota is allowed, because it is the retry of a
    /// waiter or a grant. It cannot start new work: the state machine answers a known request id
    /// with the original's state, or rejects it if the content differs.
    ///
    /// This node does not catch up first, because that would delay every rate rejection. If it
    /// lags, the client's next retry is allowed.
    pub fn allows_retry(&self, caller: &Caller, acquire: AcquireIds) -> bool {
        let AcquireIds { request_id, holder } = acquire;
        let holder_id = holder.map(|name| caller.holder(name));
        let budget_key = self.replicator.with_machine(|machine| {
            machine.lease_of_request(request_id)?;
            if machine.is_live_request(request_id) {
                return Some(request_id);
            }

            // A request that repeats the wait of its named holder has no lease of its own. Its id
            // looks like that of any ended request, so all of these share the budget of the holder.
            let holder_id = holder_id.as_ref()?;
            if machine.named_holder(holder_id)?.waiting.is_empty() {
                return None;
            }
            Some(RequestId(machine.holder_entries(holder_id).first()?.lease_id.0))
        });
        budget_key.is_some_and(|key| caller.account().is_some_and(|account| account.try_retry(key)))
    }

    /// Allows a request that renews or releases `target`. It can fail only if the target does not
    /// exist, and the caller has sent more such requests than its rate quota allows.
    pub async fn count_upkeep(
        &self,
        caller: &Caller,
        target: UpkeepTarget<'_>,
    ) -> Result<(), ServiceError> {
        let Err(over_quota) = caller.count_upkeep(|| self.is_live(target)) else { return Ok(()) };

        // The target may be so new that this node has not applied it yet.
        Box::pin(self.catch_up()).await;
        if self.is_live(target) { Ok(()) } else { Err(over_quota) }
    }

    /// Whether the object that a request renews or releases exists in the local state.
    fn is_live(&self, target: UpkeepTarget<'_>) -> bool {
        let replicator = self.replicator.as_ref();
        match target {
            UpkeepTarget::Lease(id) => {
                let lease = replicator.with_machine(|machine| machine.lease(id));
                matches!(lease, LeaseView::Held(_) | LeaseView::Waiting { .. })
            }
            // A client whose job has failed reports all leases of the job in one request, which
            // releases or keeps them. That request has an effect as long as one of the leases is
            // left.
            UpkeepTarget::Leases(ids) => {
                ids.iter().any(|id| self.is_live(UpkeepTarget::Lease(*id)))
            }
            UpkeepTarget::Session(id) => {
                let session = replicator.with_machine(|machine| machine.session(id));
                matches!(session, SessionView::Open(_))
            }
            UpkeepTarget::Holder(id) => {
                replicator.with_machine(|machine| machine.named_holder(id)).is_some()
            }
            // The client of a key does not know its lease id. The payload shows whether the caller
            // holds it, or another client.
            UpkeepTarget::Key(name, is_own) => {
                let now = replicator.lease_now();
                let view =
                    replicator.with_machine(|machine| machine.keys(iter::once(name), now).pop());
                matches!(view, Some(KeyView::Held { payload, .. }) if is_own(&payload))
            }
        }
    }
}
