//! D: a rejected request has no effect (P9). A request whose every attempt was rejected is never
//! seen to hold or wait afterwards.

use std::collections::BTreeMap;

use crate::history::{Answer, Call, Operation, Outcome};

pub(super) fn did_not_happen(operations: &[Operation]) -> Result<(), String> {
    // The last rejection of each request; `None` if an attempt may have had an effect.
    let mut refused: BTreeMap<u64, Option<&Operation>> = BTreeMap::new();
    for operation in operations {
        let Call::Acquire { request, .. } = &operation.call else { continue };
        let rejected = match &operation.outcome {
            // A lease that is gone did exist.
            Outcome::Failed(refusal) if !refusal.is_gone() => Some(operation),
            Outcome::Failed(_) | Outcome::Ok(_) | Outcome::Unknown(_) => None,
        };
        let known = refused.entry(*request).or_insert(rejected);
        *known = known
            .zip(rejected)
            .map(|(one, other)| if one.returned_at < other.returned_at { other } else { one });
    }
    for operation in operations {
        let Outcome::Ok(Answer::Seen(seen)) = &operation.outcome else { continue };
        let there = seen.holders.iter().map(|(_, request)| request).chain(&seen.waiters);
        let mut lies = there.filter_map(|request| {
            refused.get(request)?.filter(|it| it.returned_at < operation.called_at)
        });
        if let Some(lie) = lies.next() {
            return Err(format!("a refused request is there: {operation:?}, refused: {lie:?}"));
        }
    }
    Ok(())
}
