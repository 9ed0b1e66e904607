//! Rule C: reads are linearizable (P6).
//!
//! A read must reflect every grant that any client had received before the read started, and no
//! grant that was requested after the read returned. It must never show incompatible holders.

use std::collections::BTreeMap;

use super::is_compatible;
use super::token_index::{HighestTokenIndex, LowestGrantIndex};
use crate::grant_facts::GrantMap;
use crate::history::{Call, LockState, Mode, Operation, Outcome, Response};

/// Checks that each read of a lock has a token ceiling that fits the time of the read, and shows
/// only holders that can coexist.
pub(super) fn check_reads(operations: &[Operation], grants: &GrantMap<'_>) -> Result<(), String> {
    // All locks share one sequence of tokens, so a read is compared with the grants of every lock.
    let received_tokens = HighestTokenIndex::new(
        grants.values().map(|grant| (grant.returned_at, grant.token)).collect(),
    );
    let requested_grants = LowestGrantIndex::new(grants.values());
    let modes = requested_modes(operations);

    for operation in operations {
        let Call::Read { lock } = &operation.call else { continue };
        let Outcome::Ok(Response::LockState(state)) = &operation.outcome else { continue };

        // The token ceiling is the read's upper bound on all fencing tokens granted so far. It must
        // cover each token received before the read started, and none requested after it returned.
        let highest_token = received_tokens.highest_before(operation.called_at);
        if state.token_ceiling < highest_token {
            return Err(format!(
                "a read missed token {highest_token}, known before: {operation:?}"
            ));
        }
        if let Some(grant) = requested_grants.lowest_requested_after(operation.returned_at)
            && grant.token <= state.token_ceiling
        {
            return Err(format!("a read returned a future token: {operation:?}, {grant:?}"));
        }

        if let Err(reason) = check_holders(lock, state, &modes) {
            return Err(format!("{reason}: {operation:?}"));
        }
    }
    Ok(())
}

/// Maps each request number and lock to the requested mode. The outcome is ignored, because a read
/// can show a holder whose response was lost.
fn requested_modes(operations: &[Operation]) -> BTreeMap<(u64, &str), Mode> {
    let mut modes = BTreeMap::new();
    for operation in operations {
        let Call::Acquire { request, lock_requests, .. } = &operation.call else { continue };
        for lock_request in lock_requests {
            modes.insert((*request, lock_request.lock.as_str()), lock_request.mode);
        }
    }
    modes
}

/// Checks that the holders which one read shows are within its token ceiling, and compatible.
fn check_holders(
    lock: &str,
    state: &LockState,
    requested_modes: &BTreeMap<(u64, &str), Mode>,
) -> Result<(), String> {
    // The ceiling is the read's own upper bound on all fencing tokens granted so far.
    for (token, _) in &state.holders {
        if *token > state.token_ceiling {
            return Err(format!("token {token} is above the ceiling"));
        }
    }

    let mut held_modes = Vec::new();
    for (_, request) in &state.holders {
        // The mode of a client outside this workload is unknown.
        let Some(&mode) = requested_modes.get(&(*request, lock)) else { continue };
        if !is_compatible(mode, held_modes.iter().copied()) {
            return Err("a read shows too many holders".to_owned());
        }
        held_modes.push(mode);
    }
    Ok(())
}
