//! Constructors for the transaction steps that multiple commands use.

use std::collections::BTreeSet;

use oarlock_core::command::{Change, Expect, NewTtl, Step};
use oarlock_core::ids::LockName;

/// Returns the steps that delete these keys, without duplicates.
pub(crate) fn delete(names: impl IntoIterator<Item = LockName>) -> Vec<Step> {
    let names: BTreeSet<LockName> = names.into_iter().collect();
    names.into_iter().map(|name| step(name, Expect::Anything, Change::Release)).collect()
}

pub(crate) fn step(name: LockName, expect: Expect, change: Change) -> Step {
    Step { name, expect, change }
}

/// Returns a step that sets the TTL of an existing key, or deletes the key if `ttl` is `None`.
pub(crate) fn expire(name: LockName, ttl: Option<NewTtl>) -> Step {
    let write = |ttl| Change::Write { payload: None, ttl };
    step(name, Expect::Held, ttl.map_or(Change::Release, write))
}
