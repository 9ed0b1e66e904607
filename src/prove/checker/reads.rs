//! Rule C: reads are linearizable (P6).
//!
//! A read must reflect every grant that any client had received before the read started, and no
//! grant that was requested after the read returned. It must never show incompatible holders.

use std::collections::BTreeMap;
use std::time::Duration;

use super::is_compatible;
use crate::grant_facts::{GrantFacts, GrantMap};
use crate::history::{Call, LockState, Mode, Operation, Outcome, Response};

pub(super) fn check_reads(operations: &[Operation], grants: &GrantMap<'_>) -> Result<(), String> {
    let known = known(grants);
    let requested = requested(grants);
    let modes = modes(operations);
    for operation in operations {
        let (Call::Read { lock }, Outcome::Ok(Response::LockState(seen))) =
            (&operation.call, &operation.outcome)
        else {
            continue;
        };
        let before = known.partition_point(|(at, _)| *at < operation.called_at);
        let highest = before.checked_sub(1).and_then(|at| known.get(at)).map_or(0, |it| it.1);
        if seen.token_ceiling < highest {
            return Err(format!("a read missed token {highest}, known before: {operation:?}"));
        }
        let after = requested.partition_point(|(at, _)| *at <= operation.returned_at);
        if let Some((_, grant)) = requested.get(after)
            && grant.token <= seen.token_ceiling
        {
            return Err(format!("a read returned a future token: {operation:?}, {grant:?}"));
        }
        check_holders_compatible(lock, seen, &modes)
            .map_err(|why| format!("{why}: {operation:?}"))?;
    }
    Ok(())
}

/// Lists the response times of all grants in order, each with the highest token received by then.
fn known(grants: &GrantMap<'_>) -> Vec<(Duration, u64)> {
    let mut known: Vec<(Duration, u64)> =
        grants.values().map(|grant| (grant.returned_at, grant.token)).collect();
    known.sort_unstable();
    let mut highest = 0;
    for (_, token) in &mut known {
        highest = highest.max(*token);
        *token = highest;
    }
    known
}

/// Lists the request times of all grants in order, each with the lowest-token grant that was
/// requested at that time or later.
fn requested<'a>(grants: &'a GrantMap<'_>) -> Vec<(Duration, &'a GrantFacts)> {
    let mut requested: Vec<(Duration, &GrantFacts)> =
        grants.values().map(|grant| (grant.called_at, grant)).collect();
    requested.sort_by_key(|(called_at, _)| *called_at);
    let mut lowest: Option<&GrantFacts> = None;
    for (_, grant) in requested.iter_mut().rev() {
        lowest = lowest.filter(|lowest| lowest.token < grant.token).or(Some(*grant));
        *grant = lowest.unwrap_or(*grant);
    }
    requested
}

/// Maps each request number and lock to the requested mode, regardless of the outcome.
fn modes(operations: &[Operation]) -> BTreeMap<(u64, &str), Mode> {
    let mut modes = BTreeMap::new();
    for operation in operations {
        if let Call::Acquire { request, lock_requests, .. } = &operation.call {
            modes.extend(
                lock_requests.iter().map(|lock_request| {
                    ((*request, lock_request.lock.as_str()), lock_request.mode)
                }),
            );
        }
    }
    modes
}

/// Checks that the holders which one read shows are compatible.
fn check_holders_compatible(
    lock: &str,
    seen: &LockState,
    requested: &BTreeMap<(u64, &str), Mode>,
) -> Result<(), String> {
    if let Some((token, _)) = seen.holders.iter().find(|(token, _)| *token > seen.token_ceiling) {
        return Err(format!("token {token} is above the ceiling"));
    }
    let mut modes = Vec::new();
    for (_, request) in &seen.holders {
        let Some(mode) = requested.get(&(*request, lock)).copied() else { continue };
        if !is_compatible(mode, modes.iter().copied()) {
            return Err("a read shows too many holders".to_owned());
        }
        modes.push(mode);
    }
    Ok(())
}
