//! Helpers for testing the checker with explicit histories. A test of an invalid history lists
//! exactly the rules that it violates, including the search.

mod generated;
mod rules;
mod speed;

use std::time::Duration;

use super::*;
use crate::history::{Call, LockClaim, LockState, Operation, Outcome, Rejection, Response};

/// A valid history with many kinds of operations, for tests of the output formats.
pub(crate) fn legal_history() -> Records {
    generated::valid_history(3, 2, 400)
}

fn at(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

/// Builds a history for a test. Each operation takes its invocation and return time in
/// milliseconds.
#[derive(Debug, Clone, Default)]
struct HistoryBuilder(Records);

impl HistoryBuilder {
    fn push(mut self, call: Call, (called, returned): (u64, u64), outcome: Outcome) -> Self {
        let operations = &mut self.0.operations;
        let client = operations.len() as u64;
        let (called_at, returned_at) = (at(called), at(returned));
        operations.push(Operation { client, call, called_at, returned_at, outcome });
        self
    }

    /// Acquires the lock `a` with a TTL of 1 s. The local deadline is 900 ms after the invocation.
    fn acquire(self, request: u64, token: u64, (called, returned): (u64, u64)) -> Self {
        self.acquire_as(Mode::Exclusive, request, token, (called, returned))
    }

    fn acquire_as(
        self,
        mode: Mode,
        request: u64,
        token: u64,
        (called, returned): (u64, u64),
    ) -> Self {
        let lock_request = LockClaim { lock: "a".to_owned(), mode };
        self.acquire_all(vec![lock_request], request, vec![token], (called, returned))
    }

    fn acquire_all(
        self,
        lock_requests: Vec<LockClaim>,
        request: u64,
        tokens: Vec<u64>,
        (called, returned): (u64, u64),
    ) -> Self {
        let local_deadline = at(returned.max(called + 900));
        let granted = Response::Granted { tokens, waited_ms: 0, local_deadline };
        self.push(acquire(request, lock_requests, 5_000), (called, returned), Outcome::Ok(granted))
    }

    fn release(self, request: u64, (called, returned): (u64, u64)) -> Self {
        self.push(release(request), (called, returned), Outcome::Ok(Response::Done))
    }

    fn renew(self, request: u64, (called, returned): (u64, u64)) -> Self {
        let local_deadline = at(returned.max(called + 900));
        let renewed = Outcome::Ok(Response::Renewed { local_deadline });
        self.push(renew(request), (called, returned), renewed)
    }

    fn read(self, seen: LockState, (called, returned): (u64, u64)) -> Self {
        let call = Call::Read { lock: "a".to_owned() };
        self.push(call, (called, returned), Outcome::Ok(Response::LockState(seen)))
    }

    fn set(self, request: u64, value: u64, (called, returned): (u64, u64)) -> Self {
        let call = Call::SetValue { request, lock: "a".to_owned(), value };
        self.push(call, (called, returned), Outcome::Ok(Response::Done))
    }

    fn get(self, read: Option<(u64, u64)>, (called, returned): (u64, u64)) -> Self {
        let call = Call::GetValue { lock: "a".to_owned() };
        self.push(call, (called, returned), Outcome::Ok(Response::Value(read)))
    }

    fn gone(self, call: Call, (called, returned): (u64, u64)) -> Self {
        let rejection = Rejection { kind: "lease-gone".to_owned(), holders: Vec::new() };
        self.push(call, (called, returned), Outcome::Failed(rejection))
    }

    fn lost(self, call: Call, (called, returned): (u64, u64)) -> Self {
        self.push(call, (called, returned), Outcome::Unknown("no answer".to_owned()))
    }

    fn assert_valid(&self) {
        let verdict = check(&self.0);
        assert_eq!(verdict.as_result(), Ok(()), "{:#?}", self.0.operations);
    }

    /// Asserts that exactly these rules are violated. Each is given as a prefix of its title.
    fn assert_violates(&self, rules: &[&str]) {
        let verdict = check(&self.0);
        let broken: Vec<&str> = verdict
            .rules
            .iter()
            .filter(|(_, found)| matches!(found, RuleResult::Violation(_)))
            .map(|(rule, _)| *rule)
            .collect();
        let as_expected = broken.len() == rules.len()
            && broken.iter().zip(rules).all(|(broken, rule)| broken.starts_with(rule));
        assert!(as_expected, "{broken:?} instead of {rules:?}: {:#?}", self.0.operations);
    }
}

fn acquire(request: u64, lock_requests: Vec<LockClaim>, wait_ms: u64) -> Call {
    Call::Acquire { request, lock_requests, wait_ms, ttl_ms: Some(1_000), session: None }
}

fn exclusive(lock: &str) -> LockClaim {
    LockClaim { lock: lock.to_owned(), mode: Mode::Exclusive }
}

fn permits(count: u32) -> Mode {
    Mode::Permits { count, limit: 3 }
}

fn release(request: u64) -> Call {
    Call::Release { request, lock: "a".to_owned() }
}

fn renew(request: u64) -> Call {
    Call::Renew { request, lock: "a".to_owned(), ttl_ms: 1_000 }
}

fn seen(holders: &[(u64, u64)], waiters: &[u64], token_ceiling: u64) -> LockState {
    let (holders, waiters) = (holders.to_vec(), waiters.to_vec());
    LockState { holders, complete: true, waiters, token_ceiling }
}

const ORDER: &str = "A one order";
const SEARCH: &str = "A the history";
const IN_TIME: &str = "A leases end";
const ONCE: &str = "B fencing tokens are unique";
const REAL_TIME: &str = "B fencing tokens increase";
const VALIDITY: &str = "C conflicting";
const READS: &str = "C reads are";
const VALUES: &str = "C reads return";
const QUEUE: &str = "D waiters";
const REJECTED: &str = "D rejected";
const MANY: &str = "D multi-lock";
