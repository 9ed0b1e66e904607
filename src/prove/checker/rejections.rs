//! Rule D: a rejected request has no effect (P9). If every attempt of a request was rejected, no
//! later read may show it as a holder or waiter.

use std::collections::{BTreeMap, BTreeSet};

use crate::history::{Call, Operation, Outcome, Response};

pub(super) fn check_no_effect(operations: &[Operation]) -> Result<(), String> {
    let last_rejections = find_rejected_requests(operations);

    for operation in operations {
        let Outcome::Ok(Response::LockState(state)) = &operation.outcome else { continue };

        // A request may wait in the queue until it is rejected, so only later reads contradict it.
        let holder_requests = state.holders.iter().map(|(_, request)| request);
        for request in holder_requests.chain(&state.waiters) {
            if let Some(rejected) = last_rejections.get(request)
                && rejected.returned_at < operation.called_at
            {
                return Err(format!(
                    "a rejected request took effect: {operation:?}, rejected: {rejected:?}"
                ));
            }
        }
    }
    Ok(())
}

/// Finds the requests of which every attempt was rejected, each with the attempt that returned
/// last.
fn find_rejected_requests(operations: &[Operation]) -> BTreeMap<u64, &Operation> {
    let mut last_rejections: BTreeMap<u64, &Operation> = BTreeMap::new();
    let mut possibly_applied = BTreeSet::new();

    for operation in operations {
        let Call::Acquire { request, .. } = &operation.call else { continue };
        match &operation.outcome {
            // A rejection such as `lease-gone` (`is_gone`) implies that the request was granted
            // earlier, so it counts as possibly applied.
            Outcome::Failed(rejection) if !rejection.is_gone() => {
                let last_rejection = last_rejections.entry(*request).or_insert(operation);
                if last_rejection.returned_at < operation.returned_at {
                    *last_rejection = operation;
                }
            }
            Outcome::Failed(_) | Outcome::Ok(_) | Outcome::Unknown(_) => {
                possibly_applied.insert(*request);
            }
        }
    }

    last_rejections.retain(|request, _| !possibly_applied.contains(request));
    last_rejections
}
