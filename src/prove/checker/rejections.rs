//! Rule D: a rejected request has no effect (P9). If every attempt of a request was rejected, no
//! later read may show it as a holder or waiter.

use std::collections::BTreeMap;

use crate::history::{Call, Operation, Outcome, Response};

pub(super) fn check_no_effect(operations: &[Operation]) -> Result<(), String> {
    // The last rejection of each request, or `None` if any attempt may have been applied.
    let mut last_rejections: BTreeMap<u64, Option<&Operation>> = BTreeMap::new();
    for operation in operations {
        let Call::Acquire { request, .. } = &operation.call else { continue };
        let rejected = match &operation.outcome {
            // A rejection such as `lease-gone` implies that the request was granted earlier.
            Outcome::Failed(rejection) if !rejection.is_gone() => Some(operation),
            Outcome::Failed(_) | Outcome::Ok(_) | Outcome::Unknown(_) => None,
        };
        let known = last_rejections.entry(*request).or_insert(rejected);
        *known = known
            .zip(rejected)
            .map(|(one, other)| if one.returned_at < other.returned_at { other } else { one });
    }
    for operation in operations {
        let Outcome::Ok(Response::LockState(seen)) = &operation.outcome else { continue };
        let there = seen.holders.iter().map(|(_, request)| request).chain(&seen.waiters);
        let mut contradictions = there.filter_map(|request| {
            last_rejections.get(request)?.filter(|it| it.returned_at < operation.called_at)
        });
        if let Some(contradiction) = contradictions.next() {
            return Err(format!(
                "a rejected request took effect: {operation:?}, rejected: {contradiction:?}"
            ));
        }
    }
    Ok(())
}
