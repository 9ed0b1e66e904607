//! Applies the caller's rate quotas to commands.
//!
//! A retry loop can use up the request quota of its identity. If renewals and releases were
//! rejected too, the loop would end all running jobs of that identity. Redis has no dedicated
//! commands for them, so they are recognized by their effect: here for plain writes, and in
//! `program` for everything whose effect depends on the current values.

use bytes::Bytes;
use oarlock_core::command::{Mutation, Precondition, TxnOp};
use oarlock_core::ids::LockName;
use oarlock_core::query::KeyView;
use oarlock_service::replicator::Replicator;
use oarlock_service::rpc::error::ServiceError;

use crate::redis::arguments::is;
use crate::redis::session::Session;

/// Whether the key is held and meets `expect`, according to this node's state.
pub(crate) fn is_live<R: Replicator>(
    session: &Session<R>,
    name: &LockName,
    expect: &Precondition,
) -> bool {
    session.request.caller.sees(name)
        && matches!(
            session.shared.service.local_key(name),
            KeyView::Held { payload, .. } if expect.is_met_by(Some(&payload))
        )
}

/// Counts a plain write.
pub(crate) fn count_write<R: Replicator>(
    session: &Session<R>,
    ops: &[TxnOp],
) -> Result<(), ServiceError> {
    let caller = &session.request.caller;
    let has_live_key = || ops.iter().any(|op| is_live(session, &op.name, &op.precondition));
    match ops {
        // SET with the key's current value only renews it.
        [TxnOp { name, mutation: Mutation::Put(put), .. }] => {
            let same_value = || Precondition::Is(put.payload.clone());
            let renews = || has_live_key() && is_live(session, name, &same_value());
            caller.count_request().or_else(|error| if renews() { Ok(()) } else { Err(error) })
        }
        _ if ops.iter().all(only_ends_or_extends) => caller.count_upkeep(has_live_key),
        _ => caller.count_request(),
    }
}

fn only_ends_or_extends(op: &TxnOp) -> bool {
    matches!(op.mutation, Mutation::Release | Mutation::Write { payload: None, .. })
}

/// Counts a script or a transaction. An error is passed to `program::run`, which decides.
pub(crate) fn count_program<R: Replicator>(session: &Session<R>) -> Result<(), ServiceError> {
    let caller = &session.request.caller;
    caller.count_request().and_then(|()| caller.check_cpu())
}

/// Whether a command is free of charge. A client may have to open or check a connection before it
/// can renew a lock, and rejecting these commands would cost as much as executing them.
pub(crate) fn is_free(request: &[Bytes]) -> bool {
    let is_any = |at: usize, words: &[&str]| {
        request.get(at).is_some_and(|name| words.iter().any(|word| is(name, word)))
    };
    is_any(0, &["AUTH", "HELLO", "SELECT", "PING", "RESET", "QUIT"])
        || is_any(0, &["CLIENT"]) && is_any(1, &["SETNAME", "SETINFO"])
}
