//! Constructors for the transaction operations that multiple commands use.

use std::collections::BTreeSet;

use oarlock_core::command::{Mutation, NewTtl, Precondition, TxnOp};
use oarlock_core::ids::LockName;

/// Returns the operations that delete these keys, without duplicates.
pub(crate) fn delete(names: impl IntoIterator<Item = LockName>) -> Vec<TxnOp> {
    let names: BTreeSet<LockName> = names.into_iter().collect();
    names.into_iter().map(|name| txn_op(name, Precondition::Anything, Mutation::Release)).collect()
}

pub(crate) fn txn_op(name: LockName, precondition: Precondition, mutation: Mutation) -> TxnOp {
    TxnOp { name, precondition, mutation }
}

/// Returns an operation that sets the TTL of an existing key, or deletes it if `ttl` is `None`.
pub(crate) fn expire(name: LockName, ttl: Option<NewTtl>) -> TxnOp {
    let mutation = match ttl {
        Some(ttl) => Mutation::Write { payload: None, ttl },
        None => Mutation::Release,
    };
    txn_op(name, Precondition::Held, mutation)
}
