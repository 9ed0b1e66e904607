//! Tests of a leader that loses its quorum, and regains it in the same term.

use std::collections::BTreeMap;

use oarlock_core::command::{Acquire, Claim, Claims, LeaseLifetime, Mode, Operation};
use oarlock_core::ids::{LeaseId, LockName, Metadata, Owner};
use oarlock_core::outcome::Outcome;
use oarlock_core::time::{Grace, LockDelay, Ttl, Wait};
use oarlock_service::replicator::Replicator as _;

use crate::fault_coverage::HEALING;
use crate::faults::Step;
use crate::fixture::{Fixture, TIMEOUT_MS};
use crate::invariants::LABEL_KEY;

/// More than the batcher needs to propose an entry while another one is in flight.
const DEPARTED_WAITERS: u128 = 40;

fn lock_name() -> LockName {
    LockName::new("deploy").expect("a name")
}

fn acquire(id: u128) -> Acquire {
    let claim = Claim {
        lease_id: LeaseId(id),
        name: lock_name(),
        mode: Mode::Exclusive,
        lock_delay: LockDelay::NONE,
    };
    let owner = Owner::new(&format!("runner-{id}")).expect("an owner");
    let label = BTreeMap::from([(LABEL_KEY.to_owned(), owner.as_str().to_owned())]);
    let lifetime = LeaseLifetime::Ttl(Ttl::new(600_000).expect("a TTL"));
    Acquire {
        wait: Wait::new(600_000).expect("a wait"),
        grace: Grace::new(1_000).expect("a grace period"),
        metadata: Metadata::try_from(label).expect("metadata"),
        ..Acquire::new(Claims::One(claim), owner, lifetime)
    }
}

fn queue(fixture: &Fixture, leader: u64) -> Vec<LeaseId> {
    fixture.cluster.process(leader).machine.with(|machine| machine.queue(&lock_name()))
}

fn term(fixture: &Fixture, leader: u64) -> u64 {
    fixture.cluster.process(leader).replicator.leadership().borrow().term
}

fn pass_outage(fixture: &mut Fixture, ms: u64) {
    let until = fixture.cluster.now.ms() + ms;
    while fixture.cluster.now.ms() < until {
        fixture.cluster.tick_in_outage();
    }
}

#[test]
fn waiters_that_disconnect_during_quorum_loss_leave_queue() {
    let mut fixture = Fixture::new(&[]);
    assert!(fixture.runs_until(TIMEOUT_MS, |fixture| fixture.cluster.agrees()), "no node serves");
    let leader = fixture.cluster.serving().expect("it serves");
    assert_eq!(leader, 1, "the clients use node 1, so choose a seed in which it leads");
    let first_term = term(&fixture, leader);
    assert!(matches!(fixture.run(&acquire(1).into()), Outcome::Granted(_)));

    let ids = 100..100 + DEPARTED_WAITERS;
    let closers: Vec<_> = ids.map(|id| fixture.start_closable(acquire(id))).collect();
    let all_queued = |fixture: &Fixture| queue(fixture, leader).len() == closers.len();
    assert!(fixture.runs_until(TIMEOUT_MS, all_queued), "the requests are not queued");
    let connected = fixture.start(&acquire(2).into());
    assert!(fixture.runs_until(TIMEOUT_MS, |it| queue(it, leader).contains(&LeaseId(2))));

    for node in [2, 3] {
        fixture.cluster.step(HEALING, &Step::Pause { node });
    }
    pass_outage(&mut fixture, 2_000);
    for close in closers {
        close();
    }
    pass_outage(&mut fixture, 1_000);
    fixture.cluster.step(HEALING, &Step::Resume { node: 2 });

    let has_only_connected = |fixture: &Fixture| queue(fixture, leader) == [LeaseId(2)];
    assert!(fixture.runs_until(5_000, has_only_connected), "departed waiters are still queued");
    assert_eq!(term(&fixture, leader), first_term, "a new leader detaches all waiters anyway");
    assert!(!fixture.runs_until(3_000, |it| !has_only_connected(it)), "it has not attached again");

    let release = Operation::Release { lease_id: LeaseId(1) };
    assert!(matches!(fixture.run(&release.into()), Outcome::Released(_)));
    assert!(matches!(fixture.outcome(&connected), Outcome::Granted(_)));
    assert_eq!(fixture.violation(), None);
}
