//! Completes a release by value after its client has disconnected.
//!
//! A client may send a release just before it exits. But a value does not always name one grant:
//! Spring Integration uses the same value for all acquires of a process. If it gives up a release and
//! acquires the lock again, that release must not end the new lock. Its acquire either creates the
//! key, which is a new grant, or finds its own value there and only renews the TTL.
//!
//! The request itself therefore stops at a disconnect, like other writes. The gateway then releases
//! the key only if it has not been written since the disconnect: its fencing token is older than the
//! disconnect, and it still has its first version. Other locks are left to expire. They include a
//! lock that was renewed earlier, and one that was granted at another node in the last 100 ms or
//! just after a pause of this node.

use oarlock_core::command::{Mutation, Precondition, Txn, TxnOp};
use oarlock_core::ids::Token;
use oarlock_core::query::KeyView;

use crate::Service;
use crate::request::RequestContext;
use crate::rpc::error::ServiceError;

/// The version of a key that has not been written since its grant.
const FIRST_VERSION: u32 = 1;

/// Returns the only operation of a transaction, if it is a release by value.
pub(super) fn release_by_value(txn: &Txn) -> Option<TxnOp> {
    let [op] = &txn.ops[..] else { return None };
    let is_release = op.mutation == Mutation::Release && txn.messages.is_empty();
    (is_release && matches!(op.precondition, Precondition::Is(_))).then(|| op.clone())
}

impl Service {
    /// Completes the releases of a client that has disconnected. A key is released only if it has
    /// the expected value, and has not been written since its grant.
    ///
    /// Grants with a fencing token of at most `token_max` are known to be older than the
    /// disconnect. A later grant is left alone, because the client may have acquired the key again
    /// with the same value.
    pub(super) async fn finish_releases(
        &self,
        context: &RequestContext,
        releases: Vec<TxnOp>,
        token_max: Token,
    ) -> Result<(), ServiceError> {
        // The disconnect has cancelled the original context, which would stop these writes too.
        let context = context.detached();
        for mut release in releases {
            let keys = self.read_keys(&context, [release.name.clone()].into()).await?;
            if let Some(KeyView::Held { payload, token, version, .. }) =
                keys.views.get(&release.name)
                && release.precondition.is_met_by(Some(payload))
                && *token <= token_max
                && *version == FIRST_VERSION
            {
                release.precondition = Precondition::Seen { token: *token, version: *version };
                self.propose_txn(&context, Txn::new(vec![release])).await?;
            }
        }
        Ok(())
    }
}
