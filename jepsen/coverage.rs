//! Checks that a run exercised the service.
//!
//! The checker verifies only safety, so it would accept a service that rejects nearly everything.
//! This check adds that every kind of operation succeeded at least once, that every rejection is
//! one that the workload can cause, and that every response could be parsed. `oarlock prove` omits
//! it, because it runs against clusters whose state it does not control.

use std::collections::BTreeMap;

use oarlock_prove::history::{KINDS, Outcome, Records, UNPARSABLE_RESPONSE};

/// In runs with at least this many rounds, every kind of operation must have succeeded.
const ROUNDS_MIN: u32 = 3;

/// The rejections that the workload can cause: the lock is held, the lease or session is gone, or
/// the service is unavailable.
const EXPECTED_REJECTIONS: [&str; 12] = [
    "lock-held",
    "wait-timeout",
    "lease-gone",
    "lease-unknown",
    "session-gone",
    "session-unknown",
    "token-stale",
    "no-leader",
    "not-ready",
    "overloaded",
    "shutting-down",
    "unreachable",
];

/// Fails on an unexpected rejection, an unparsable response, or a kind of operation that never
/// succeeded.
pub(crate) fn check(records: &Records, rounds: u32) -> Result<(), String> {
    let mut succeeded: BTreeMap<&str, usize> = BTreeMap::new();
    for operation in &records.operations {
        match &operation.outcome {
            Outcome::Ok(_) => *succeeded.entry(operation.kind()).or_default() += 1,
            Outcome::Failed(rejection)
                if !EXPECTED_REJECTIONS.contains(&rejection.kind.as_str()) =>
            {
                return Err(format!("unexpected rejection: {operation:?}"));
            }
            Outcome::Unknown(why) if why.starts_with(UNPARSABLE_RESPONSE) => {
                return Err(format!("invalid response: {operation:?}"));
            }
            Outcome::Failed(_) | Outcome::Unknown(_) => {}
        }
    }
    let never = KINDS.iter().find(|kind| !succeeded.contains_key(*kind));
    match never.filter(|_| rounds >= ROUNDS_MIN) {
        Some(kind) => Err(format!("no {kind} succeeded in {rounds} rounds: {succeeded:?}")),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use oarlock_prove::history::{Call, Operation, Rejection, Response};

    use super::*;

    fn read(outcome: Outcome) -> Records {
        let call = Call::Read { lock: "a".to_owned() };
        let (called_at, returned_at) = (Duration::ZERO, Duration::from_millis(1));
        let operation = Operation { client: 1, call, called_at, returned_at, outcome };
        Records { operations: vec![operation], ..Records::default() }
    }

    fn rejected(kind: &str) -> Outcome {
        Outcome::Failed(Rejection { kind: kind.to_owned(), holders: Vec::new() })
    }

    #[test]
    fn coverage_fails_if_operation_kind_never_succeeds() {
        let records = read(Outcome::Ok(Response::Done));
        assert_eq!(check(&records, 1), Ok(()));
        let why = check(&records, 3).expect_err("everything but looks is missing");
        assert!(why.starts_with("no acquire succeeded"), "{why}");
    }

    #[test]
    fn coverage_fails_on_unexpected_rejection() {
        assert_eq!(check(&read(rejected("lock-held")), 1), Ok(()));
        assert!(check(&read(rejected("bad-request")), 1).is_err());
        assert!(check(&read(rejected("request-id-reused")), 1).is_err());
    }

    #[test]
    fn coverage_fails_on_unparsable_response() {
        assert_eq!(check(&read(Outcome::Unknown("no answer".to_owned())), 1), Ok(()));
        let strange = Outcome::Unknown(format!("{UNPARSABLE_RESPONSE}: status 200"));
        assert!(check(&read(strange), 1).is_err());
    }
}
