//! Applies the quota on payload bytes to values that are written in chunks: Terraform states and
//! long Redis values.
//!
//! The new chunks are uploaded while the old ones still exist. If both counted, an identity could
//! never replace a state that is larger than half its quota. Uploads may therefore use up to twice
//! the quota, and the quota itself applies to the commit, which deletes the old chunks. Only the
//! protocol adapters create chunks. They delete them after a rejection, and give them a TTL.

use oarlock_core::command::{Command, Mutation, NewTtl, TxnOp};
use oarlock_core::query::KeyView;
use oarlock_core::query::utilization::LimitUsage;

use crate::access::caller::Identity;
use crate::accounts::{Charge, Resource};
use crate::leader::LeaderService;
use crate::leader::latched_txn::txn_of;
use crate::replicator::Replicator;
use crate::rpc::error::ServiceError;

fn is_chunk(step: &TxnOp) -> bool {
    let name = step.name.as_str();
    name.starts_with("redis/parts/")
        || name.starts_with("terraform-state/") && name.contains("%part-")
}

impl<R: Replicator> LeaderService<R> {
    /// Checks and reserves the `amount` of bytes that a command adds to the identity's `used` bytes.
    /// Returns `None` if the identity has no quota or the command involves no chunk.
    pub(super) fn reserve_chunked_write(
        &self,
        identity: &Identity,
        command: &Command,
        used: u64,
        amount: u64,
        shared: LimitUsage,
    ) -> Option<Result<Charge, ServiceError>> {
        const BYTES: Resource = Resource::PayloadBytes;
        let transact = txn_of(command)?;
        let chunks = || transact.ops.iter().filter(|step| is_chunk(step));
        let quota = chunks().next().and_then(|_| identity.quota(BYTES))?;
        let (charge, in_flight) = identity.account.hold(BYTES, amount);
        let total = used + in_flight + amount;
        let is_upload = chunks().any(|step| step.put().is_some_and(|it| it.ttl != NewTtl::Never));
        let is_allowed = if is_upload {
            total <= 2 * u64::from(quota)
        } else {
            let deleted = self.stored_bytes(chunks().filter(|it| it.mutation == Mutation::Release));
            let kept = self.stored_bytes(chunks().filter(|it| it.mutation != Mutation::Release));
            kept + amount <= deleted || total.saturating_sub(deleted) <= u64::from(quota)
        };
        Some(match amount {
            _ if !is_allowed => Err(identity.over_quota(BYTES, quota)),
            0 => Ok(charge),
            _ => identity.check_share(BYTES, used + in_flight, amount, shared).map(|()| charge),
        })
    }

    fn stored_bytes<'a>(&self, steps: impl Iterator<Item = &'a TxnOp> + Clone) -> u64 {
        let names = steps.map(|step| &step.name);
        let now = self.replicator.lease_now();
        let views = self.replicator.with_machine(|machine| machine.keys(names, now));
        let bytes = |view: &KeyView| match view {
            KeyView::Held { payload, .. } => payload.as_bytes().len() as u64,
            KeyView::Free | KeyView::Other(_) => 0,
        };
        views.iter().map(bytes).sum()
    }
}
