//! Rule B: fencing tokens are unique and increase in real time (P1, P2, P7). These checks do not
//! depend on TTLs or clock rates.

use std::collections::BTreeMap;

use crate::grant_facts::GrantFacts;
use crate::history::{Call, Operation, Outcome, Response};

/// Checks that no token was issued twice, and that all responses to one request have the same
/// tokens.
pub(super) fn check_unique(operations: &[Operation]) -> Result<(), String> {
    // The request number and lock name for which each token was issued.
    let mut recipients: BTreeMap<u64, (u64, &str)> = BTreeMap::new();
    let mut granted_attempts: BTreeMap<u64, &Operation> = BTreeMap::new();

    for operation in operations {
        let Call::Acquire { request, lock_requests, .. } = &operation.call else { continue };
        let Outcome::Ok(Response::Granted { tokens, .. }) = &operation.outcome else { continue };
        if lock_requests.len() != tokens.len() {
            return Err(format!(
                "{} locks, {} tokens: {operation:?}",
                lock_requests.len(),
                tokens.len()
            ));
        }

        // Duplicates of a request return the same token, which is not a second grant.
        for (lock_request, token) in lock_requests.iter().zip(tokens) {
            let recipient = (*request, lock_request.lock.as_str());
            if let Some(other) = recipients.insert(*token, recipient)
                && other != recipient
            {
                return Err(format!(
                    "token {token} was granted twice: to {other:?} and {recipient:?}"
                ));
            }
        }

        if let Some(previous_attempt) = granted_attempts.insert(*request, operation)
            && !has_tokens(previous_attempt, tokens)
        {
            return Err(format!(
                "one request had two effects: {previous_attempt:?}, {operation:?}"
            ));
        }
    }
    Ok(())
}

fn has_tokens(acquire: &Operation, expected: &[u64]) -> bool {
    matches!(&acquire.outcome, Outcome::Ok(Response::Granted { tokens, .. }) if tokens == expected)
}

/// Checks that if one grant returned before another was requested, it has the lower token. `grants`
/// are those of one lock, sorted by token.
pub(super) fn check_real_time_order(grants: &[&GrantFacts]) -> Result<(), String> {
    // The grant with the latest request so far. No grant with a higher token may have returned
    // before that request was sent.
    let mut last_requested: Option<&GrantFacts> = None;
    for grant in grants {
        if let Some(lower) = last_requested
            && grant.returned_at < lower.called_at
        {
            return Err(format!("a later grant has a lower token: {grant:?} then {lower:?}"));
        }

        if last_requested.is_none_or(|lower| lower.called_at < grant.called_at) {
            last_requested = Some(grant);
        }
    }
    Ok(())
}
