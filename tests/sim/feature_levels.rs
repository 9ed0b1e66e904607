//! Rolling upgrades and feature levels.
//!
//! In some tests a node advertises an older level, whose rules must apply until the last node is
//! upgraded. In the others, nodes advertise a level that this binary does not support. An increase
//! is then easy to detect, because the node that applies it halts.

use std::collections::{BTreeMap, BTreeSet};

use oarlock_core::command::{
    Account, Acquire, Claim, Claims, Command, Failure, ForceTarget, LEVEL, LeaseLifetime, Mode,
    Operation, ReleaseKept, ReportFailure,
};
use oarlock_core::ids::{
    AccountId, LeaseId, LockName, Metadata, Owner, Reason, RequestId, WaiterId,
};
use oarlock_core::machine::Machine;
use oarlock_core::outcome::{FailedLease, Outcome, Rejection};
use oarlock_core::time::{Grace, LockDelay, Ttl, Wait};

use crate::disk::Survival;
use crate::fault_coverage::HEALING;
use crate::faults::Step;
use crate::fixture::{Fixture, TIMEOUT_MS};
use crate::invariants::LABEL_KEY;
use crate::trace::lock;

/// Restarts a node so that it advertises this feature level.
fn upgrade(fixture: &mut Fixture, node: u64, level: u16) {
    lock(&fixture.cluster.common.builds).insert(node, level);
    let (survival, away_ms) = (Survival::Everything, 10);
    fixture.cluster.step(HEALING, &Step::Crash { node, survival, away_ms });
}

#[test]
#[ignore = "slow: simulates a rolling upgrade"]
fn feature_level_rises_after_last_upgrade_and_halts_unsupported_node() {
    let mut fixture = Fixture::new(&[(1, LEVEL + 1), (2, LEVEL + 1)]);
    assert!(fixture.runs_until(TIMEOUT_MS, |fixture| fixture.cluster.agrees()), "no node serves");
    let settled = fixture.runs_until(3_000, |fixture| fixture.violation().is_some());
    assert!(!settled, "with one member of the older build: {:?}", fixture.violation());
    upgrade(&mut fixture, 3, LEVEL + 1);
    assert!(
        fixture.runs_until(TIMEOUT_MS, |fixture| fixture.violation().is_some()),
        "the old node did not stop"
    );
    let why = fixture.violation().unwrap_or_default();
    assert!(
        why.contains(&format!("has feature level {}, but this binary supports", LEVEL + 1)),
        "{why}"
    );
}

#[test]
#[ignore = "slow: simulates a rolling upgrade"]
fn unreachable_member_blocks_feature_level_increase() {
    let mut fixture = Fixture::new(&[1, 2, 3].map(|node| (node, LEVEL + 1)));
    // The partition starts after the bootstrap, whose connections do not announce a feature level.
    let has_identity = |fixture: &Fixture| fixture.cluster.image(1).identity().is_some();
    assert!(fixture.runs_until(TIMEOUT_MS, has_identity), "no bootstrap");
    fixture.cluster.step(HEALING, &Step::Cut(vec![(1, 3), (3, 1), (2, 3), (3, 2)]));
    let risen = fixture.runs_until(10_000, |fixture| fixture.violation().is_some());
    assert!(!risen, "{:?}", fixture.violation());
    assert!(fixture.cluster.newest_index() > 100, "two of three write all the time");
    fixture.cluster.step(HEALING, &Step::Heal(vec![(1, 3), (3, 1), (2, 3), (3, 2)]));
    assert!(
        fixture.runs_until(TIMEOUT_MS, |fixture| fixture.violation().is_some()),
        "the old node did not stop"
    );
}

fn lock_name() -> LockName {
    LockName::new("db").expect("the name is valid")
}

fn acquire(lease_id: u128) -> Command {
    let owner = format!("runner-{lease_id}");
    let label = BTreeMap::from([(LABEL_KEY.to_owned(), owner.clone())]);
    Command::from(Acquire {
        claims: Claims::One(Claim {
            lease_id: LeaseId(lease_id),
            name: lock_name(),
            mode: Mode::Exclusive,
            lock_delay: LockDelay::NONE,
        }),
        owner: Owner::new(&owner).expect("the owner is valid"),
        lifetime: LeaseLifetime::Ttl(Ttl::new(86_400_000).expect("the TTL is valid")),
        wait: Wait::NONE,
        grace: Grace::new(500).expect("the grace is valid"),
        request_id: None,
        metadata: Metadata::try_from(label).expect("the metadata is valid"),
        extras: None,
    })
}

fn force_all(lock_delay: Option<LockDelay>) -> Command {
    let reason = Reason::new("runner died").expect("the reason is valid");
    Command::from(Operation::ForceRelease {
        name: lock_name(),
        target: ForceTarget::All,
        reason,
        lock_delay,
    })
}

/// The feature level of the log, if all running nodes agree on it.
fn level_of_all(fixture: &Fixture) -> Option<u16> {
    let levels = fixture.cluster.machines().map(|machine| machine.with(Machine::level));
    let levels: BTreeSet<u16> = levels.collect();
    levels.first().copied().filter(|_| levels.len() == 1)
}

#[test]
fn lock_delay_can_be_cleared_after_upgrade_from_level_1() {
    let mut fixture = Fixture::new(&[(3, 1)]);
    assert!(fixture.runs_until(TIMEOUT_MS, |fixture| fixture.cluster.agrees()), "no node serves");
    assert!(matches!(fixture.run(&acquire(1)), Outcome::Granted(_)));
    let Outcome::ForceReleased(taken) = fixture.run(&force_all(None)) else {
        panic!("the force release is rejected")
    };
    assert_eq!(taken.len(), 1);

    let open = force_all(Some(LockDelay::NONE));
    let is_closed = |outcome: &Outcome| match outcome {
        Outcome::Rejected(Rejection::LockHeld(why)) => why.closed_until.is_some(),
        _ => false,
    };
    assert_eq!(fixture.run(&open), Outcome::ForceReleased(vec![]));
    assert!(is_closed(&fixture.run(&acquire(2))), "by the rules of level 1 it stays closed");
    let begins = fixture.runs_until(TIMEOUT_MS, |fixture| level_of_all(fixture) == Some(1));
    assert!(begins, "the log has another level");

    upgrade(&mut fixture, 3, 2);
    let risen = fixture.runs_until(TIMEOUT_MS, |fixture| level_of_all(fixture) == Some(2));
    assert!(risen, "the log stays at level 1");
    assert!(is_closed(&fixture.run(&acquire(3))), "the rise of the level opens nothing");
    assert_eq!(fixture.run(&open), Outcome::ForceReleased(vec![]));
    assert!(matches!(fixture.run(&acquire(4)), Outcome::Granted(_)), "the operator opened it");
    assert!(fixture.runs_until(TIMEOUT_MS, |fixture| fixture.cluster.agrees()), "the nodes differ");
    assert_eq!(fixture.violation(), None);
}

#[test]
fn waiter_from_level_6_can_be_removed_after_upgrade() {
    let mut fixture = Fixture::new(&[(3, 6)]);
    assert!(fixture.runs_until(TIMEOUT_MS, |fixture| fixture.cluster.agrees()), "no node serves");
    assert!(matches!(fixture.run(&acquire(1)), Outcome::Granted(_)));
    let Operation::Acquire(second) = acquire(2).operation else { panic!("not an acquire") };
    let wait = Wait::new(3_600_000).expect("the wait is valid");
    let grace = Grace::new(60_000).expect("the grace is valid");
    let request_id = Some(RequestId(2));
    let waiting = Command::from(Acquire { wait, grace, request_id, ..second });
    let response = fixture.start(&waiting);
    let all_queues_have = |length: usize| {
        move |fixture: &Fixture| {
            let mut machines = fixture.cluster.machines();
            machines.all(|machine| machine.with(|state| state.queue(&lock_name()).len()) == length)
        }
    };
    assert!(fixture.runs_until(TIMEOUT_MS, all_queues_have(1)), "the request is not queued");

    upgrade(&mut fixture, 3, 7);
    let risen = fixture.runs_until(TIMEOUT_MS, |fixture| level_of_all(fixture) == Some(7));
    assert!(risen, "the log stays at level 6");
    let removal = Command::from(Operation::ForceRelease {
        name: lock_name(),
        target: ForceTarget::Waiter(WaiterId::of(LeaseId(2))),
        reason: Reason::new("stuck").expect("the reason is valid"),
        lock_delay: None,
    });
    let Outcome::ForceReleased(removed) = fixture.run(&removal) else {
        panic!("the force release is rejected")
    };
    let [removed] = removed.as_slice() else { panic!("{removed:?}") };
    assert!(removed.is_removed_waiter());
    let gone = Outcome::Rejected(Rejection::LeaseGone(removed.clone()));
    assert_eq!(fixture.outcome(&response), gone);
    assert_eq!(fixture.run(&waiting), gone, "a retry does not queue again");
    assert!(fixture.runs_until(TIMEOUT_MS, all_queues_have(0)), "a replica keeps the waiter");
    assert!(fixture.runs_until(TIMEOUT_MS, |fixture| fixture.cluster.agrees()), "the nodes differ");
    assert_eq!(fixture.violation(), None);
}

#[test]
fn quota_applies_after_upgrade_from_level_3() {
    let mut fixture = Fixture::new(&[(3, 3)]);
    assert!(fixture.runs_until(TIMEOUT_MS, |fixture| fixture.cluster.agrees()), "no node serves");
    assert!(matches!(fixture.run(&acquire(1)), Outcome::Granted(_)));
    let begins = fixture.runs_until(TIMEOUT_MS, |fixture| level_of_all(fixture) == Some(3));
    assert!(begins, "the log has another level");
    upgrade(&mut fixture, 3, 4);
    let risen = fixture.runs_until(TIMEOUT_MS, |fixture| level_of_all(fixture) == Some(4));
    assert!(risen, "the log stays at level 3");

    let account = Account { id: AccountId(7), leases_max: Some(1), sessions_max: None };
    let open = force_all(Some(LockDelay::NONE));
    assert!(matches!(fixture.run(&open), Outcome::ForceReleased(_)));
    let charged = |lease_id| acquire(lease_id).charged_to(account);
    assert!(matches!(fixture.run(&charged(2)), Outcome::Granted(_)));
    let refused = Outcome::Rejected(Rejection::OverQuota { limit: 1 });
    assert_eq!(fixture.run(&charged(3)), refused);
    assert!(fixture.runs_until(TIMEOUT_MS, |fixture| fixture.cluster.agrees()), "the nodes differ");
    assert_eq!(fixture.violation(), None);
}

fn upgrade_to_level_8(fixture: &mut Fixture) {
    assert!(fixture.runs_until(TIMEOUT_MS, |fixture| level_of_all(fixture) == Some(7)), "not at 7");
    upgrade(fixture, 3, 8);
    let risen = fixture.runs_until(TIMEOUT_MS, |fixture| level_of_all(fixture) == Some(8));
    assert!(risen, "the log stays at level 7");
}

#[test]
fn lease_from_level_7_can_be_kept_after_upgrade() {
    let mut fixture = Fixture::new(&[(3, 7)]);
    assert!(fixture.runs_until(TIMEOUT_MS, |fixture| fixture.cluster.agrees()), "no node serves");
    assert!(matches!(fixture.run(&acquire(1)), Outcome::Granted(_)));
    upgrade_to_level_8(&mut fixture);

    let report = Command::from(ReportFailure {
        lease_ids: vec![LeaseId(1)],
        failure: Failure::Failed,
        reason: Reason::new("exit code 1").expect("the reason is valid"),
        keeps_locks: true,
    });
    let Outcome::FailureReported(results) = fixture.run(&report) else {
        panic!("the report is rejected")
    };
    assert!(matches!(results[..], [FailedLease::Kept(_)]), "{results:?}");
    assert!(matches!(fixture.run(&acquire(2)), Outcome::Rejected(Rejection::LockHeld(_))));

    let release = ReleaseKept { name: lock_name(), identity: None, request_id: RequestId(100) };
    assert!(matches!(fixture.run(&release.into()), Outcome::HolderReleased { .. }));
    assert!(matches!(fixture.run(&acquire(3)), Outcome::Granted(_)));
    assert!(fixture.runs_until(TIMEOUT_MS, |fixture| fixture.cluster.agrees()), "the nodes differ");
    assert_eq!(fixture.violation(), None);
}

#[test]
#[ignore = "slow: simulates a rolling upgrade and a grace period"]
fn waiter_from_level_7_that_closes_after_upgrade_delays_next_one_for_three_seconds() {
    let mut fixture = Fixture::new(&[(3, 7)]);
    assert!(fixture.runs_until(TIMEOUT_MS, |fixture| fixture.cluster.agrees()), "no node serves");
    assert!(matches!(fixture.run(&acquire(1)), Outcome::Granted(_)));
    let waiter = |id| {
        let Operation::Acquire(plain) = acquire(id).operation else { panic!("not an acquire") };
        let wait = Wait::new(3_600_000).expect("the wait is valid");
        let grace = Grace::new(60_000).expect("the grace is valid");
        Acquire { wait, grace, request_id: Some(RequestId(id)), ..plain }
    };
    let close = fixture.start_closable(waiter(2));
    let is_queued = |fixture: &Fixture| {
        fixture
            .cluster
            .machines()
            .all(|machine| machine.with(|state| state.queue(&lock_name()).len()) == 1)
    };
    assert!(fixture.runs_until(TIMEOUT_MS, is_queued), "the request is not queued");
    upgrade_to_level_8(&mut fixture);

    // If the upgrade has replaced the leader, the first waiter attaches again in this time.
    let response = fixture.start(&waiter(3).into());
    let has_response = |_: &Fixture| lock(&response).is_some();
    assert!(!fixture.runs_until(500, has_response), "the lock is held");

    // The grant to the closed waiter comes one second into its grace period.
    close();
    assert!(!fixture.runs_until(1_000, has_response), "the lock is held");
    let release = Operation::Release { lease_id: LeaseId(1) };
    assert!(matches!(fixture.run(&release.into()), Outcome::Released(_)));
    assert!(!fixture.runs_until(1_500, has_response), "the closed waiter has lost its position");
    assert!(fixture.runs_until(1_000, has_response), "the closed waiter still blocks the lock");
    assert!(matches!(fixture.outcome(&response), Outcome::Granted(_)));
    assert_eq!(fixture.violation(), None);
}
