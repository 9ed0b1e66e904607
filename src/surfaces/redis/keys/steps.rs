//! Steps of transactions that several commands use.

use std::collections::BTreeSet;

use oarlock_core::command::{Change, Expect, NewTtl, Step};
use oarlock_core::ids::LockName;

/// Steps that delete keys, each once.
pub(crate) fn delete(names: impl IntoIterator<Item = LockName>) -> Vec<Step> {
    let names: BTreeSet<LockName> = names.into_iter().collect();
    names.into_iter().map(|name| step(name, Expect::Anything, Change::Release)).collect()
}

pub(crate) fn step(name: LockName, expect: Expect, change: Change) -> Step {
    Step { name, expect, change }
}

/// Sets a new TTL, or deletes the key if that is over.
pub(crate) fn expire(name: LockName, ttl: Option<NewTtl>) -> Step {
    let write = |ttl| Change::Write { payload: None, ttl };
    step(name, Expect::Held, ttl.map_or(Change::Release, write))
}
