//! Applies the quota on payload bytes to values that are written in chunks: Terraform states and
//! long Redis values.
//!
//! The new chunks are uploaded while the old ones still exist. If both counted, an identity could
//! never replace a state that is larger than half its quota. Uploads may therefore use up to twice
//! the quota, and the quota itself applies to the commit, which deletes the old chunks. Only the
//! protocol adapters create chunks. They delete them after a rejection, and give them a TTL.

use oarlock_core::command::{Command, Mutation, NewTtl, Txn, TxnOp};
use oarlock_core::ids::AccountId;
use oarlock_core::query::KeyView;

use crate::access::caller::Identity;
use crate::identity::accounts::Charge;
use crate::leader::LeaderService;
use crate::leader::latched_txn::txn_of;
use crate::leader::quota::Increase;
use crate::rpc::error::ServiceError;

fn is_chunk(op: &TxnOp) -> bool {
    let name = op.name.as_str();
    name.starts_with("redis/parts/")
        || (name.starts_with("terraform-state/") && name.contains("%part-"))
}

impl LeaderService {
    /// Checks and reserves the payload bytes that a command adds. Returns `None` if the ordinary
    /// rule applies instead, because the command involves no chunk or the identity has no quota.
    ///
    /// A large value is uploaded in chunks while its old chunks still exist, and a commit then
    /// deletes the old ones. An upload may therefore use twice the quota. Otherwise a value above
    /// half the quota could never be replaced.
    pub(super) fn reserve_chunked_write(
        &self,
        identity: &Identity,
        command: &Command,
        bytes: &Increase,
    ) -> Result<Option<Charge>, ServiceError> {
        let Increase { resource, amount, account_used, cluster_usage, quota_factor } = *bytes;

        let Some(txn) = txn_of(command) else { return Ok(None) };
        let chunks = txn.ops.iter().filter(|op| is_chunk(op));
        if chunks.clone().next().is_none() {
            return Ok(None);
        }
        let Some(quota) = identity.quota(resource) else { return Ok(None) };
        let bytes_max = u64::from(quota) * u64::from(quota_factor);

        // `in_flight` is what concurrent commands have reserved, which the state does not show yet.
        let (charge, in_flight) = identity.account.hold(resource, amount);
        let total = account_used + in_flight + amount;

        // Only the chunks of an upload are put with a TTL.
        let is_upload = chunks.clone().filter_map(TxnOp::put).any(|put| put.ttl != NewTtl::Never);
        let is_allowed = if is_upload {
            total <= 2 * bytes_max
        } else {
            // A commit that does not enlarge the value is allowed even above the quota.
            let account = identity.account.id();
            let is_release = |op: &&TxnOp| op.mutation == Mutation::Release;
            let deleted = self.charged_bytes(account, chunks.clone().filter(is_release))
                + self.bytes_freed_by_puts(account, txn);
            let kept_chunks = self.charged_bytes(account, chunks.filter(|op| !is_release(op)));
            let new_value_bytes = kept_chunks + amount;
            new_value_bytes <= deleted || total.saturating_sub(deleted) <= bytes_max
        };
        if !is_allowed {
            return Err(identity.over_quota(resource, quota));
        }

        // New bytes must also fit into the identity's share of the cluster-wide limit.
        if amount > 0 {
            identity.check_share(resource, account_used + in_flight, amount, cluster_usage)?;
        }
        Ok(Some(charge))
    }

    /// Returns by how much the puts of a commit shrink the account's payloads, as when a manifest
    /// replaces a value that had no chunks.
    fn bytes_freed_by_puts(&self, account: AccountId, txn: &Txn) -> u64 {
        let puts = txn.ops.iter().filter(|op| op.put().is_some());
        let old_bytes = self.charged_bytes(account, puts.clone());
        let new_bytes: usize =
            puts.filter_map(TxnOp::put).map(|put| put.payload.as_bytes().len()).sum();
        old_bytes.saturating_sub(new_bytes as u64)
    }

    /// Returns the total size of the payloads with which the account holds the locks of these
    /// operations.
    fn charged_bytes<'a>(
        &self,
        account: AccountId,
        ops: impl Iterator<Item = &'a TxnOp> + Clone,
    ) -> u64 {
        let names = ops.map(|op| &op.name);
        let now = self.replicator.lease_now();
        let views = self.replicator.with_machine(|machine| {
            machine.keys(names.filter(|name| machine.is_held_by(account, name)), now)
        });

        let mut bytes = 0;
        for view in &views {
            if let KeyView::Held { payload, .. } = view {
                bytes += payload.as_bytes().len() as u64;
            }
        }
        bytes
    }
}
