//! Rule D: waiters are granted in FIFO order, as far as clients can observe it (P8).
//!
//! Reads show the queue. If two waiters in it are both granted later, the one in front must get the
//! lower token. A waiter that appears in a read must also get a lower token than any request sent
//! after that read returned.

use std::collections::BTreeMap;

use super::token_index::LowestGrantIndex;
use crate::grant_facts::{GrantFacts, GrantMap};
use crate::history::{Call, Operation, Outcome, Response};

/// Checks that the waiters which a read shows in a lock's queue were granted in that order, and
/// before any request that was sent after the read. Fencing tokens increase with each grant, so
/// they reveal the order.
pub(super) fn check_fifo(operations: &[Operation], grants: &GrantMap<'_>) -> Result<(), String> {
    let grants_by_lock = index_by_lock(grants);

    for operation in operations {
        let Call::Read { lock } = &operation.call else { continue };
        let Outcome::Ok(Response::LockState(state)) = &operation.outcome else { continue };

        // Only the waiters that eventually received a grant have tokens to compare.
        let waiter_grants: Vec<&GrantFacts> = state
            .waiters
            .iter()
            .filter_map(|request| grants.get(&(*request, lock.as_str())))
            .collect();
        for pair in waiter_grants.windows(2) {
            let (ahead, behind) = (pair[0], pair[1]);
            if ahead.token > behind.token {
                return Err(format!(
                    "{behind:?} was served before {ahead:?}, which was ahead of it: {operation:?}"
                ));
            }
        }

        // The last waiter has the highest token, so a request that overtook any waiter also
        // overtook the last one.
        if let Some(last_waiter) = waiter_grants.last()
            && let Some(lock_grants) = grants_by_lock.get(lock.as_str())
            && let Some(later_grant) = lock_grants.lowest_requested_after(operation.returned_at)
            && later_grant.token < last_waiter.token
        {
            return Err(format!(
                "{later_grant:?} overtook {last_waiter:?}, which waited: {operation:?}"
            ));
        }
    }
    Ok(())
}

fn index_by_lock<'a>(grants: &'a GrantMap<'_>) -> BTreeMap<&'a str, LowestGrantIndex<'a>> {
    let mut by_lock: BTreeMap<&str, Vec<&GrantFacts>> = BTreeMap::new();
    for grant in grants.values() {
        by_lock.entry(&grant.lock).or_default().push(grant);
    }
    by_lock.into_iter().map(|(lock, grants)| (lock, LowestGrantIndex::new(grants))).collect()
}
