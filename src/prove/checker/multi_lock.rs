//! Rule D: a multi-lock request is granted atomically (P1, P8).
//!
//! Its tokens must be consecutive in request order, which separate grants would not guarantee. Once
//! the request has been observed holding one of its locks, no later read may show it waiting for
//! another.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::history::{Call, Operation, Outcome, Response};

pub(super) fn check_atomic_grants(operations: &[Operation]) -> Result<(), String> {
    // The earliest time at which each request was observed holding a lock.
    let mut holds: BTreeMap<u64, Duration> = BTreeMap::new();
    for operation in operations {
        match (&operation.call, &operation.outcome) {
            (Call::Acquire { request, .. }, Outcome::Ok(Response::Granted { tokens, .. })) => {
                if tokens.windows(2).any(|pair| pair[0] + 1 != pair[1]) {
                    return Err(format!("granted in more than one step: {operation:?}"));
                }
                first(&mut holds, *request, operation.returned_at);
            }
            (_, Outcome::Ok(Response::LockState(seen))) => {
                let requests = seen.holders.iter().map(|(_, request)| *request);
                requests.for_each(|it| first(&mut holds, it, operation.returned_at));
            }
            (_, _) => {}
        }
    }
    for operation in operations {
        let Outcome::Ok(Response::LockState(seen)) = &operation.outcome else { continue };
        let waits = seen.waiters.iter().find(|request| {
            holds.get(request).is_some_and(|held_by| *held_by < operation.called_at)
        });
        if let Some(request) = waits {
            return Err(format!("request {request} waits though it held before: {operation:?}"));
        }
    }
    Ok(())
}

fn first(holds: &mut BTreeMap<u64, Duration>, request: u64, at: Duration) {
    // Request number 0 denotes a client outside this workload.
    if request != 0 {
        let known = holds.entry(request).or_insert(at);
        *known = (*known).min(at);
    }
}
