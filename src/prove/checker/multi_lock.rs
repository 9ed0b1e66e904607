//! Rule D: a multi-lock request is granted atomically (P1, P8).
//!
//! Its tokens must be consecutive in request order, which separate grants would not guarantee. Once
//! the request has been observed holding one of its locks, no later read may show it waiting for
//! another.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::history::{Call, Operation, Outcome, Response};

/// Checks that each multi-lock request in a history received all its locks in one step.
pub(super) fn check_atomic_grants(operations: &[Operation]) -> Result<(), String> {
    // Check the tokens, and find the earliest time at which each request was observed holding a
    // lock.
    let mut held_by: BTreeMap<u64, Duration> = BTreeMap::new();
    for operation in operations {
        match (&operation.call, &operation.outcome) {
            (Call::Acquire { request, .. }, Outcome::Ok(Response::Granted { tokens, .. })) => {
                // All locks share one token counter, so a gap means that another grant came
                // between.
                let are_consecutive = tokens.windows(2).all(|pair| pair[0] + 1 == pair[1]);
                if !are_consecutive {
                    return Err(format!("granted in more than one step: {operation:?}"));
                }
                record_held(&mut held_by, *request, operation.returned_at);
            }
            (_, Outcome::Ok(Response::LockState(state))) => {
                for (_, request) in &state.holders {
                    record_held(&mut held_by, *request, operation.returned_at);
                }
            }
            (_, _) => {}
        }
    }

    // From that time on, the request must have left the queues of all its locks.
    for operation in operations {
        let Outcome::Ok(Response::LockState(state)) = &operation.outcome else { continue };
        for request in &state.waiters {
            // A read that started earlier may validly show the state before the grant.
            if held_by.get(request).is_some_and(|at| *at < operation.called_at) {
                return Err(format!(
                    "request {request} waits though it held before: {operation:?}"
                ));
            }
        }
    }
    Ok(())
}

fn record_held(held_by: &mut BTreeMap<u64, Duration>, request: u64, observed_at: Duration) {
    // All clients outside this workload share the request number 0.
    if request != 0 {
        let earliest = held_by.entry(request).or_insert(observed_at);
        *earliest = (*earliest).min(observed_at);
    }
}
