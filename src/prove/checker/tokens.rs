//! Rule B: fencing tokens are unique and increase in real time (P1, P2, P7). These checks do not
//! depend on TTLs or clock rates.

use std::collections::BTreeMap;

use crate::grant_facts::GrantFacts;
use crate::history::{Call, Operation, Outcome, Response};

/// Checks that no token was issued twice, and that all responses to one request have the same
/// tokens.
pub(super) fn check_unique(operations: &[Operation]) -> Result<(), String> {
    let mut requests: BTreeMap<u64, &Operation> = BTreeMap::new();
    let mut tokens: BTreeMap<u64, (u64, &str)> = BTreeMap::new();
    for operation in operations {
        let (
            Call::Acquire { request, lock_requests, .. },
            Outcome::Ok(Response::Granted { tokens: given, .. }),
        ) = (&operation.call, &operation.outcome)
        else {
            continue;
        };
        if lock_requests.len() != given.len() {
            return Err(format!(
                "{} locks, {} tokens: {operation:?}",
                lock_requests.len(),
                given.len()
            ));
        }
        for (lock_request, token) in lock_requests.iter().zip(given) {
            let to = (*request, lock_request.lock.as_str());
            let other = tokens.insert(*token, to);
            if let Some(other) = other.filter(|other| *other != to) {
                return Err(format!("token {token} was granted twice: to {other:?} and {to:?}"));
            }
        }
        if let Some(first) = requests.insert(*request, operation)
            && !same_tokens(first, given)
        {
            return Err(format!("one request had two effects: {first:?}, {operation:?}"));
        }
    }
    Ok(())
}

fn same_tokens(first: &Operation, given: &[u64]) -> bool {
    matches!(&first.outcome, Outcome::Ok(Response::Granted { tokens, .. }) if tokens == given)
}

/// Checks that if one grant returned before another was requested, it has the lower token. `grants`
/// are those of one lock, sorted by token.
pub(super) fn check_real_time_order(grants: &[&GrantFacts]) -> Result<(), String> {
    // The grant with the latest request so far. No grant with a higher token may have returned
    // before that request was sent.
    let mut latest: Option<&GrantFacts> = None;
    for grant in grants {
        if let Some(before) = latest
            && grant.returned_at < before.called_at
        {
            return Err(format!("a later grant has a lower token: {grant:?} then {before:?}"));
        }
        if latest.is_none_or(|before| before.called_at < grant.called_at) {
            latest = Some(grant);
        }
    }
    Ok(())
}
