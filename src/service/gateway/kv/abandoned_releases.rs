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
//! lock that was renewed earlier, and one that was granted at another node in the last 100 ms.

use oarlock_core::command::{Mutation, Precondition, Txn, TxnOp};
use oarlock_core::ids::Token;
use oarlock_core::outcome::Outcome;
use oarlock_core::query::KeyView;

use super::OneOrMany;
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
    /// Completes the failed releases among the transactions of a client that has disconnected. A
    /// client that has only half-closed its connection still reads `results`, so a second attempt that
    /// may have had an effect replaces the result of the first.
    ///
    /// Grants with a fencing token of at most `token_max` are known to be older than the
    /// disconnect. A later grant is left alone, because the client may have acquired the key again
    /// with the same value.
    pub(super) async fn finish_releases(
        &self,
        context: &RequestContext,
        releases: OneOrMany<Option<TxnOp>>,
        results: &mut [Result<Outcome, ServiceError>],
        token_max: Token,
    ) {
        // The disconnect has cancelled the original context, which would stop these writes too.
        let context = context.detached();
        for (release, result) in releases.into_iter().zip(results) {
            let Some(mut release) = release.filter(|_| result.is_err()) else { continue };
            let Ok(keys) = self.read_keys(&context, [release.name.clone()].into()).await else {
                return;
            };

            if let Some(KeyView::Held { payload, token, version, .. }) =
                keys.views.get(&release.name)
                && release.precondition.is_met_by(Some(payload))
                && *token <= token_max
                && *version == FIRST_VERSION
            {
                release.precondition = Precondition::Seen { token: *token, version: *version };
                match self.propose_txn(&context, Txn::new(vec![release])).await {
                    Ok(Outcome::Rejected(_)) => {}
                    Err(error) if error.is_not_applied() => return,
                    second_result => *result = second_result,
                }
            }
        }
    }
}
