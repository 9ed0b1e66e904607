//! Bounds the retries of running acquires that are allowed although the rate quota is used up.

use std::collections::BTreeMap;

use oarlock_core::ids::RequestId;

/// Retries of one request in one second. A client that reconnects sends up to three hedged copies,
/// and each may fall back from an event stream to a plain request.
const RETRIES_PER_SECOND_MAX: u8 = 8;

/// Counts the retries of each request in the current second.
///
/// The budget is for each request, because all waiters of an identity may reconnect at once. Only
/// requests that exist in the state machine are counted, which bounds the map.
#[derive(Debug, Default)]
pub(super) struct RetryBudget {
    second: u64,
    retries_by_request: BTreeMap<RequestId, u8>,
}

impl RetryBudget {
    /// Counts one retry, and returns whether it is within the budget.
    pub(super) fn try_spend(&mut self, request_id: RequestId, second: u64) -> bool {
        if second > self.second {
            self.second = second;
            self.retries_by_request.clear();
        }

        let retries = self.retries_by_request.entry(request_id).or_default();
        *retries = retries.saturating_add(1);
        *retries <= RETRIES_PER_SECOND_MAX
    }
}
