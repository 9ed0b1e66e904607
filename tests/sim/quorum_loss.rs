//! Tests of a leader that loses its quorum, and regains it in the same term.

use oarlock_core::command::Operation;
use oarlock_core::ids::LeaseId;
use oarlock_core::outcome::Outcome;

use crate::fault_coverage::HEALING;
use crate::faults::Step;
use crate::fixture::{Fixture, TIMEOUT_MS, waiting_acquire};

/// More than the batcher needs to propose an entry while another one is in flight.
const DEPARTED_WAITERS: u128 = 40;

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
    let leader = fixture.cluster.serving().expect("the node serves");
    assert_eq!(leader, 1, "the clients use node 1, so choose a seed in which it leads");
    let first_term = fixture.term(leader);
    assert!(matches!(fixture.run(&waiting_acquire(1).into()), Outcome::Granted(_)));

    let ids = 100..100 + DEPARTED_WAITERS;
    let closers: Vec<_> = ids.map(|id| fixture.start_closable(waiting_acquire(id))).collect();
    let all_queued = |fixture: &Fixture| fixture.queue(leader).len() == closers.len();
    assert!(fixture.runs_until(TIMEOUT_MS, all_queued), "the requests are not queued");
    let connected = fixture.start(&waiting_acquire(2).into());
    assert!(fixture.runs_until(TIMEOUT_MS, |fixture| fixture.queue(leader).contains(&LeaseId(2))));

    for node in [2, 3] {
        fixture.cluster.step(HEALING, &Step::Pause { node });
    }
    pass_outage(&mut fixture, 2_000);
    for close in closers {
        close();
    }
    pass_outage(&mut fixture, 1_000);
    fixture.cluster.step(HEALING, &Step::Resume { node: 2 });

    let has_only_connected = |fixture: &Fixture| fixture.queue(leader) == [LeaseId(2)];
    assert!(fixture.runs_until(5_000, has_only_connected), "departed waiters are still queued");
    assert_eq!(fixture.term(leader), first_term, "a new leader detaches all waiters anyway");
    assert!(
        !fixture.runs_until(3_000, |fixture| !has_only_connected(fixture)),
        "the waiter has not attached again"
    );

    let release = Operation::Release { lease_id: LeaseId(1) };
    assert!(matches!(fixture.run(&release.into()), Outcome::Released(_)));
    assert!(matches!(fixture.outcome(&connected), Outcome::Granted(_)));
    assert_eq!(fixture.violation(), None);
}
