//! Completes a release by value after its client has disconnected.
//!
//! A client may send a release just before it exits. But a value does not always name one grant:
//! Spring Integration uses the same value for all acquires of a process. If it repeats its release at
//! another node and acquires the lock again, the first copy must not end that new grant.
//!
//! The request itself therefore stops at a disconnect, like other writes. The gateway then releases
//! the key only if its grant is older than the disconnect, which the fencing token shows. It can miss
//! a grant that another node has delivered in the last 100 ms. That lock is left to expire.

use oarlock_core::command::{Mutation, Precondition, Txn, TxnOp};
use oarlock_core::ids::Token;
use oarlock_core::query::KeyView;

use crate::Service;
use crate::request::RequestContext;
use crate::rpc::error::ServiceError;

/// Returns the only operation of a transaction, if it is a release by value.
pub(super) fn release_by_value(txn: &Txn) -> Option<TxnOp> {
    let [op] = &txn.ops[..] else { return None };
    let is_release = op.mutation == Mutation::Release && txn.messages.is_empty();
    (is_release && matches!(op.precondition, Precondition::Is(_))).then(|| op.clone())
}

impl Service {
    /// Releases each key that has its value, if the key's fencing token is at most `token_max`.
    pub(super) async fn finish_releases(
        &self,
        context: &RequestContext,
        releases: Vec<TxnOp>,
        token_max: Token,
    ) -> Result<(), ServiceError> {
        let context = context.detached();
        for mut release in releases {
            let keys = self.read_keys(&context, [release.name.clone()].into()).await?;
            if let Some(KeyView::Held { payload, token, version, .. }) =
                keys.views.get(&release.name)
                && release.precondition.is_met_by(Some(payload))
                && *token <= token_max
            {
                release.precondition = Precondition::Seen { token: *token, version: *version };
                self.propose_txn(&context, Txn::new(vec![release])).await?;
            }
        }
        Ok(())
    }
}
