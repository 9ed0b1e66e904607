//! Valid and invalid example histories for each rule.

use super::*;
use crate::history::FencedWrite;

#[test]
fn successive_holders_are_valid() {
    HistoryBuilder::default()
        .acquire(1, 1, (0, 5))
        .release(1, (10, 12))
        .acquire(2, 2, (1, 12))
        .release(2, (20, 25))
        .acquire(3, 5, (13, 23))
        .assert_valid();
}

#[test]
fn history_without_grants_is_inconclusive() {
    let verdict = check(&Records::default());
    assert!(verdict.unknown().is_some() && verdict.violation().is_none());
    let rejected = HistoryBuilder::default().lost(acquire(1, vec![exclusive("a")], 0), (0, 5));
    assert!(check(&rejected.0).as_result().is_err());
}

#[test]
fn grant_before_release_is_detected() {
    let early = HistoryBuilder::default().acquire(1, 1, (0, 5)).release(1, (100, 101)).acquire(
        2,
        2,
        (1, 99),
    );
    early.assert_violates(&[ORDER, VALIDITY, SEARCH]);
    HistoryBuilder::default()
        .acquire(1, 1, (0, 5))
        .release(1, (100, 101))
        .acquire(2, 2, (1, 100))
        .assert_valid();
}

#[test]
fn early_expiry_is_detected_after_local_deadline() {
    let mut lost = HistoryBuilder::default().acquire(1, 1, (0, 5));
    if let Outcome::Ok(Response::Granted { local_deadline, .. }) = &mut lost.0.operations[0].outcome
    {
        *local_deadline = at(6);
    }
    lost.clone().acquire(2, 2, (7, 500)).assert_violates(&[ORDER, SEARCH]);
    lost.acquire(2, 2, (7, 990)).assert_valid();
}

#[test]
fn lease_gone_before_its_ttl_is_detected() {
    HistoryBuilder::default()
        .acquire(1, 1, (0, 5))
        .gone(renew(1), (500, 600))
        .assert_violates(&[IN_TIME, SEARCH]);
    HistoryBuilder::default().acquire(1, 1, (0, 5)).gone(renew(1), (500, 990)).assert_valid();
    let renewed = HistoryBuilder::default().acquire(1, 1, (0, 5)).renew(1, (700, 701));
    renewed.clone().gone(release(1), (1_000, 1_500)).assert_violates(&[IN_TIME, SEARCH]);
    renewed.gone(release(1), (1_000, 1_700)).assert_valid();
}

#[test]
fn release_with_unknown_outcome_may_apply_at_any_later_time() {
    let lost = HistoryBuilder::default().acquire(1, 1, (0, 5)).lost(release(1), (10, 300));
    lost.clone().acquire(2, 2, (11, 20)).assert_valid();
    lost.clone().gone(renew(1), (20, 30)).assert_valid();
    lost.clone()
        .renew(1, (40, 50))
        .acquire(2, 2, (11, 30))
        .assert_violates(&[ORDER, VALIDITY, SEARCH]);
    lost.renew(1, (40, 50)).acquire(2, 2, (11, 60)).assert_violates(&[VALIDITY]);
}

#[test]
fn renewal_of_expired_lease_is_detected() {
    let ended = HistoryBuilder::default().acquire(1, 1, (0, 5)).gone(renew(1), (1_000, 1_001));
    ended.renew(1, (1_100, 1_101)).assert_violates(&[IN_TIME, SEARCH]);
    let taken_over = HistoryBuilder::default().acquire(1, 1, (0, 5)).acquire(2, 2, (6, 1_000));
    taken_over.clone().renew(1, (1_010, 1_020)).assert_violates(&[ORDER, SEARCH]);
    taken_over.gone(renew(1), (1_010, 1_020)).assert_valid();
}

#[test]
fn duplicate_release_is_valid() {
    let again =
        HistoryBuilder::default().acquire(1, 1, (0, 5)).release(1, (10, 12)).acquire(2, 2, (6, 13));
    again.release(1, (20, 22)).assert_valid();
}

#[test]
fn shared_holders_coexist_but_exclude_writer() {
    let readers = HistoryBuilder::default().acquire_as(Mode::Shared, 1, 1, (0, 5)).acquire_as(
        Mode::Shared,
        2,
        2,
        (1, 9),
    );
    readers.assert_valid();
    readers.acquire(3, 3, (2, 20)).assert_violates(&[ORDER, VALIDITY, SEARCH]);
}

#[test]
fn permits_above_limit_are_detected() {
    let two = HistoryBuilder::default().acquire_as(permits(2), 1, 1, (0, 5));
    let full = two.acquire_as(permits(1), 2, 2, (1, 9));
    full.assert_valid();
    full.clone().acquire_as(permits(1), 3, 3, (2, 20)).assert_violates(&[ORDER, VALIDITY, SEARCH]);
    full.clone().release(2, (30, 31)).acquire_as(permits(1), 3, 3, (2, 31)).assert_valid();
    // One permit is free, but the request needs two.
    let short = full.release(2, (30, 31)).acquire_as(permits(2), 3, 3, (2, 40));
    short.assert_violates(&[ORDER, VALIDITY, SEARCH]);
}

#[test]
fn permits_with_different_limits_conflict() {
    let other = Mode::Permits { count: 1, limit: 9 };
    let mixed = HistoryBuilder::default().acquire_as(permits(1), 1, 1, (0, 5)).acquire_as(
        other,
        2,
        2,
        (1, 9),
    );
    mixed.assert_violates(&[ORDER, VALIDITY, SEARCH]);
}

#[test]
fn holder_observed_later_cannot_have_freed_permits() {
    // Later operations reveal which of the two holders expired.
    let two = HistoryBuilder::default()
        .acquire_as(permits(1), 1, 1, (0, 5))
        .acquire_as(permits(2), 2, 2, (1, 9))
        .acquire_as(permits(1), 3, 3, (1_100, 1_120))
        .renew(1, (1_110, 1_200));
    two.assert_valid();
    two.renew(2, (1_130, 1_200)).assert_violates(&[ORDER, VALIDITY, SEARCH]);
}

#[test]
fn duplicate_request_must_return_same_token() {
    let first = HistoryBuilder::default().acquire(1, 1, (0, 5));
    first.clone().acquire(1, 1, (6, 8)).assert_valid();
    first.acquire(1, 2, (20, 25)).assert_violates(&[ONCE]);
}

#[test]
fn duplicate_token_is_detected() {
    let twice =
        HistoryBuilder::default().acquire(1, 1, (0, 5)).release(1, (6, 7)).acquire(2, 1, (20, 25));
    twice.assert_violates(&[ONCE, SEARCH]);
}

#[test]
fn decreasing_token_is_detected() {
    let back =
        HistoryBuilder::default().acquire(1, 9, (0, 5)).release(1, (6, 7)).acquire(2, 3, (20, 25));
    back.assert_violates(&[ORDER, REAL_TIME, SEARCH]);
}

#[test]
fn overlapping_local_deadlines_are_detected() {
    let mut late = HistoryBuilder::default().acquire(1, 1, (0, 5)).acquire(2, 2, (500, 1_000));
    late.assert_valid();
    if let Outcome::Ok(Response::Granted { local_deadline, .. }) = &mut late.0.operations[0].outcome
    {
        *local_deadline = at(1_001);
    }
    late.assert_violates(&[VALIDITY]);
}

#[test]
fn duplicate_response_after_the_local_deadline_is_no_overlap() {
    let mut history = HistoryBuilder::default()
        .acquire(1, 1, (1, 2_000))
        .acquire(1, 1, (0, 5))
        .acquire(2, 2, (500, 1_100));
    let delayed = &mut history.0.operations[0].outcome;
    if let Outcome::Ok(Response::Granted { local_deadline, .. }) = delayed {
        *local_deadline = at(2_000);
    }
    history.assert_valid();
}

#[test]
fn session_determines_lifetime_of_its_leases() {
    let open = Call::OpenSession { session: 7, ttl_ms: 1_000 };
    let renewal = Call::RenewSession { session: 7, ttl_ms: 1_000 };
    let close = Call::CloseSession { session: 7 };
    let call = Call::Acquire {
        request: 1,
        lock_requests: vec![exclusive("a")],
        wait_ms: 0,
        ttl_ms: None,
        session: Some(7),
    };
    let granted = Response::Granted { tokens: vec![1], waited_ms: 0, local_deadline: at(600) };
    let held = HistoryBuilder::default().push(open, (0, 1), Outcome::Ok(Response::Done)).push(
        call,
        (500, 510),
        Outcome::Ok(granted),
    );
    held.clone().acquire(2, 2, (511, 989)).assert_violates(&[ORDER, SEARCH]);
    held.clone().acquire(2, 2, (511, 990)).assert_valid();
    let renewed = held.clone().push(renewal, (700, 710), Outcome::Ok(Response::Done));
    renewed.acquire(2, 2, (511, 1_600)).assert_violates(&[ORDER, SEARCH]);
    let closed = held.clone().push(close.clone(), (700, 710), Outcome::Ok(Response::Done));
    closed.clone().acquire(2, 2, (511, 710)).assert_valid();
    closed.read(seen(&[(1, 1)], &[], 1), (800, 801)).assert_violates(&[IN_TIME, SEARCH]);
    held.gone(close, (700, 710)).assert_violates(&[IN_TIME, SEARCH]);
}

#[test]
fn stale_or_future_read_is_detected() {
    let held = HistoryBuilder::default().acquire(1, 5, (10, 20));
    held.clone().read(seen(&[(5, 1)], &[], 5), (21, 22)).assert_valid();
    held.clone().read(seen(&[], &[], 4), (15, 22)).assert_valid();
    held.clone().read(seen(&[], &[], 4), (21, 22)).assert_violates(&[IN_TIME, READS, SEARCH]);
    held.clone().read(seen(&[], &[], 5), (1, 2)).assert_violates(&[READS]);
    held.clone().read(seen(&[], &[], 5), (21, 22)).assert_violates(&[IN_TIME, SEARCH]);
    let released = held.release(1, (30, 31));
    released.clone().read(seen(&[(5, 1)], &[], 5), (32, 33)).assert_violates(&[IN_TIME, SEARCH]);
    released.read(seen(&[(5, 1)], &[], 5), (30, 33)).assert_valid();
}

#[test]
fn holders_with_lost_responses_are_checked_by_requested_mode() {
    let lost = HistoryBuilder::default()
        .acquire(3, 1, (0, 5))
        .release(3, (6, 7))
        .lost(acquire(1, vec![exclusive("a")], 0), (10, 20))
        .lost(acquire(2, vec![exclusive("a")], 0), (10, 20));
    lost.clone().read(seen(&[(2, 1)], &[], 2), (30, 40)).assert_valid();
    let both = lost.read(seen(&[(2, 1), (3, 2)], &[], 3), (30, 40));
    let verdict = check(&both.0);
    let (_, reads) = verdict
        .rules
        .iter()
        .find(|(rule, _)| rule.starts_with(READS))
        .expect("the rule has a result");
    assert!(matches!(reads, RuleResult::Violation(why) if why.contains("too many holders")));
}

#[test]
fn read_of_incompatible_holders_is_detected() {
    let two = HistoryBuilder::default().acquire(1, 1, (0, 5)).acquire(2, 2, (6, 1_000));
    two.clone().read(seen(&[(2, 2)], &[], 2), (995, 1_001)).assert_valid();
    two.read(seen(&[(1, 1), (2, 2)], &[], 2), (995, 1_001)).assert_violates(&[READS, SEARCH]);
}

#[test]
fn rejection_listing_former_holder_is_detected() {
    let rejected = |token, (called, returned)| {
        let rejection = Rejection { kind: "lock-held".to_owned(), holders: vec![token] };
        let call = acquire(9, vec![exclusive("a")], 0);
        let held = HistoryBuilder::default().acquire(1, 1, (0, 5)).release(1, (10, 12));
        held.acquire(2, 2, (1, 12)).push(call, (called, returned), Outcome::Failed(rejection))
    };
    rejected(1, (6, 7)).assert_valid();
    rejected(2, (20, 21)).assert_valid();
    rejected(1, (20, 21)).assert_violates(&[ORDER, IN_TIME, SEARCH]);
}

#[test]
fn wrong_fence_check_result_is_detected() {
    let fence = |token, moments, held| {
        let call = Call::Fence { lock: "a".to_owned(), token };
        let script = HistoryBuilder::default().acquire(1, 1, (0, 5)).release(1, (10, 12));
        if held {
            return script.push(call, moments, Outcome::Ok(Response::Done));
        }
        let rejection = Rejection { kind: "token-stale".to_owned(), holders: Vec::new() };
        script.push(call, moments, Outcome::Failed(rejection))
    };
    fence(1, (6, 8), true).assert_valid();
    fence(1, (11, 14), false).assert_valid();
    fence(1, (6, 8), false).assert_violates(&[IN_TIME, SEARCH]);
    fence(1, (13, 14), true).assert_violates(&[IN_TIME, SEARCH]);
}

#[test]
fn fenced_write_before_local_deadline_is_detected() {
    let mut script = HistoryBuilder::default().acquire(1, 1, (0, 5));
    script.0.fenced_writes.push(FencedWrite {
        lock: "a".to_owned(),
        token: 1,
        highest: 2,
        at: at(7),
    });
    script.assert_violates(&["B a fenced"]);
}

#[test]
fn value_read_must_return_latest_write() {
    let one = HistoryBuilder::default().acquire(1, 1, (0, 5)).set(1, 70, (6, 7));
    one.clone().get(Some((70, 1)), (8, 9)).assert_valid();
    one.clone().get(None, (8, 9)).assert_violates(&[VALUES, SEARCH]);
    one.clone().get(None, (6, 9)).assert_valid();
    one.clone().get(Some((71, 1)), (8, 9)).assert_violates(&[VALUES, SEARCH]);
    one.clone().get(Some((70, 2)), (8, 9)).assert_violates(&[VALUES]);
    let again = one.clone().set(1, 71, (10, 11));
    again.clone().get(Some((70, 1)), (12, 13)).assert_violates(&[VALUES, SEARCH]);
    again.get(Some((70, 1)), (10, 13)).assert_valid();
    let next = one.release(1, (20, 21)).acquire(2, 2, (15, 21)).set(2, 72, (22, 23));
    next.clone().get(Some((72, 2)), (30, 31)).assert_valid();
    next.get(Some((70, 1)), (30, 31)).assert_violates(&[VALUES, SEARCH]);
}

#[test]
fn value_write_by_former_holder_is_detected() {
    let late = HistoryBuilder::default().acquire(1, 1, (0, 5)).acquire(2, 2, (6, 1_000));
    late.set(1, 70, (1_001, 1_002)).assert_violates(&[ORDER, SEARCH]);
}

#[test]
fn write_with_unknown_outcome_may_or_may_not_apply() {
    let set = Call::SetValue { request: 1, lock: "a".to_owned(), value: 70 };
    let lost = HistoryBuilder::default().acquire(1, 1, (0, 5)).lost(set, (6, 7));
    lost.clone().get(Some((70, 1)), (8, 9)).assert_valid();
    lost.clone().get(None, (8, 9)).assert_valid();
    lost.get(Some((70, 1)), (8, 9)).get(None, (10, 11)).assert_violates(&[SEARCH]);
}

#[test]
fn rejected_write_may_have_applied_only_while_its_lease_was_held() {
    let set = || Call::SetValue { request: 1, lock: "a".to_owned(), value: 70 };
    let released = HistoryBuilder::default().acquire(1, 1, (0, 5)).release(1, (20, 21));

    let retried = released.clone().gone(set(), (6, 30));
    retried.clone().get(Some((70, 1)), (40, 41)).assert_valid();
    retried.get(None, (40, 41)).assert_valid();

    let late = released.gone(set(), (25, 30));
    late.get(Some((70, 1)), (40, 41)).assert_violates(&[SEARCH]);
}

#[test]
fn grant_out_of_queue_order_is_detected() {
    let queue = |first, second| {
        HistoryBuilder::default()
            .acquire(1, 1, (0, 5))
            .read(seen(&[(1, 1)], &[2, 3], 1), (10, 12))
            .release(1, (20, 21))
            .acquire(2, first, (6, 60))
            .release(2, (60, 61))
            .acquire(3, second, (7, 62))
            .release(3, (62, 63))
    };
    queue(2, 3).assert_valid();
    queue(3, 2).assert_violates(&[ORDER, QUEUE, SEARCH]);
}

#[test]
fn overtaking_an_observed_waiter_is_detected() {
    let overtakes = |requested| {
        HistoryBuilder::default()
            .acquire(1, 1, (0, 5))
            .read(seen(&[(1, 1)], &[2], 1), (10, 12))
            .release(1, (20, 21))
            .acquire(3, 2, (requested, 40))
            .release(3, (41, 42))
            .acquire(2, 3, (6, 60))
    };
    overtakes(13).assert_violates(&[QUEUE]);
    overtakes(11).assert_valid();
}

#[test]
fn multi_lock_grant_requires_consecutive_tokens() {
    let both = || vec![exclusive("a"), exclusive("b")];
    HistoryBuilder::default().acquire_all(both(), 1, vec![4, 5], (0, 5)).assert_valid();
    HistoryBuilder::default().acquire_all(both(), 1, vec![4, 6], (0, 5)).assert_violates(&[MANY]);
    HistoryBuilder::default().acquire_all(both(), 1, vec![5, 4], (0, 5)).assert_violates(&[MANY]);
    HistoryBuilder::default().acquire_all(both(), 1, vec![4], (0, 5)).assert_violates(&[ONCE]);
}

#[test]
fn partial_multi_lock_grant_is_detected() {
    let read = |lock: &str, seen| {
        let call = Call::Read { lock: lock.to_owned() };
        move |script: HistoryBuilder, moments| {
            script.push(call, moments, Outcome::Ok(Response::LockState(seen)))
        }
    };
    let other = HistoryBuilder::default().acquire(1, 1, (0, 5));
    let holds = read("b", seen(&[(2, 8)], &[], 2))(other.clone(), (10, 12));
    read("a", seen(&[(1, 1)], &[8], 2))(holds, (13, 14)).assert_violates(&[MANY]);
    let waits = read("a", seen(&[(1, 1)], &[8], 2))(other, (10, 12));
    read("b", seen(&[(2, 8)], &[], 2))(waits, (13, 14)).assert_valid();
}

#[test]
fn rejected_request_holding_or_waiting_is_detected() {
    let rejected = |outcome: Outcome| {
        let other = HistoryBuilder::default().acquire(1, 1, (0, 5));
        other.push(acquire(8, vec![exclusive("b")], 500), (6, 10), outcome)
    };
    let read = |script: HistoryBuilder, seen, moments| {
        let call = Call::Read { lock: "b".to_owned() };
        script.push(call, moments, Outcome::Ok(Response::LockState(seen)))
    };
    let no = |kind: &str| Outcome::Failed(Rejection { kind: kind.to_owned(), holders: Vec::new() });
    for seen in [seen(&[(2, 8)], &[], 2), seen(&[], &[8], 2)] {
        read(rejected(no("wait-timeout")), seen.clone(), (11, 12)).assert_violates(&[REJECTED]);
        read(rejected(no("unreachable")), seen.clone(), (11, 12)).assert_violates(&[REJECTED]);
        read(rejected(no("wait-timeout")), seen.clone(), (10, 12)).assert_valid();
        read(rejected(no("lease-gone")), seen.clone(), (11, 12)).assert_valid();
        read(rejected(Outcome::Unknown("lost".to_owned())), seen, (11, 12)).assert_valid();
    }
}
