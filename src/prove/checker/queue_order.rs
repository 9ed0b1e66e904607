//! Rule D: waiters are granted in FIFO order, as far as clients can observe it (P8).
//!
//! Reads show the queue. If two waiters in it are both granted later, the one in front must get the
//! lower token. A waiter that appears in a read must also get a lower token than any request sent
//! after that read returned.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::grant_facts::{GrantFacts, GrantMap};
use crate::history::{Call, LockState, Operation, Outcome, Response};

pub(super) fn check_fifo(operations: &[Operation], grants: &GrantMap<'_>) -> Result<(), String> {
    let requested = lowest_requested_later(grants);
    for operation in operations {
        let (Call::Read { lock }, Outcome::Ok(Response::LockState(seen))) =
            (&operation.call, &operation.outcome)
        else {
            continue;
        };
        let waiters = granted(lock, seen, grants);
        let mut pairs = waiters.iter().zip(waiters.iter().skip(1));
        if let Some((before, behind)) = pairs.find(|(before, behind)| before.token > behind.token) {
            return Err(format!(
                "{behind:?} was served before {before:?}, which was ahead of it: {operation:?}"
            ));
        }
        let Some(last) = waiters.last() else { continue };
        let Some(requested) = requested.get(lock.as_str()) else { continue };
        let later = requested.partition_point(|(at, _)| *at <= operation.returned_at);
        if let Some((_, overtaker)) = requested.get(later)
            && overtaker.token < last.token
        {
            return Err(format!("{overtaker:?} overtook {last:?}, which waited: {operation:?}"));
        }
    }
    Ok(())
}

/// The grants that the waiters in a read eventually received, in queue order.
fn granted<'a>(lock: &'a str, seen: &LockState, grants: &'a GrantMap<'_>) -> Vec<&'a GrantFacts> {
    seen.waiters.iter().filter_map(|request| grants.get(&(*request, lock))).collect()
}

/// For each lock, lists the request times of its grants in order, each with the lowest-token grant
/// that was requested at that time or later.
fn lowest_requested_later<'a>(
    grants: &'a GrantMap<'_>,
) -> BTreeMap<&'a str, Vec<(Duration, &'a GrantFacts)>> {
    let mut requested: BTreeMap<&str, Vec<(Duration, &GrantFacts)>> = BTreeMap::new();
    for grant in grants.values() {
        requested.entry(&grant.lock).or_default().push((grant.called_at, grant));
    }
    for of_lock in requested.values_mut() {
        of_lock.sort_by_key(|(called_at, _)| *called_at);
        let mut lowest: Option<&GrantFacts> = None;
        for (_, grant) in of_lock.iter_mut().rev() {
            lowest = lowest.filter(|lowest| lowest.token < grant.token).or(Some(*grant));
            *grant = lowest.unwrap_or(*grant);
        }
    }
    requested
}
