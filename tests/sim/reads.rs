//! Tests that a leader confirms its leadership for every linearizable read (P6).
//!
//! Random faults rarely show a stale read, because that needs a second leader and a write within the
//! time for which the first one still serves.

use std::time::Duration;

use oarlock_core::ids::LockName;
use oarlock_service::rpc::messages::{Query, RpcRequest};

use crate::fault_coverage::HEALING;
use crate::faults::Step;
use crate::fixture::{Fixture, TIMEOUT_MS};
use crate::node::ELECTION_MAX_MS;

/// How long the followers are paused: too short for the leader to lose its lease.
const PAUSE_MS: u64 = ELECTION_MAX_MS / 4;

#[test]
fn leader_serves_read_only_after_quorum_has_confirmed_it() {
    let mut fixture = Fixture::new(&[]);
    assert!(fixture.runs_until(TIMEOUT_MS, |fixture| fixture.cluster.agrees()), "no node serves");
    let leader = fixture.cluster.serving().expect("a node serves");
    let followers = [leader % 3 + 1, (leader + 1) % 3 + 1];
    for node in followers {
        fixture.cluster.step(HEALING, &Step::Pause { node });
    }

    let (runtime, service) = fixture.cluster.listeners.service(leader).expect("the leader runs");
    let read = runtime.spawn(async move {
        let query =
            Query::Lock { name: LockName::new("a").expect("the name is valid"), waiters_max: 0 };
        let deadline = Duration::from_millis(TIMEOUT_MS);
        service.call(RpcRequest::Read(query), deadline).await.expect("the request is answered")
    });
    let is_served = |_: &Fixture| read.is_finished();
    assert!(!fixture.runs_until(PAUSE_MS, is_served), "the leader served a read without a quorum");
    assert_eq!(fixture.cluster.serving(), Some(leader), "the leader still has its lease");

    for node in followers {
        fixture.cluster.step(HEALING, &Step::Resume { node });
    }
    assert!(fixture.runs_until(PAUSE_MS, is_served), "the read still waits despite a quorum");
    assert_eq!(fixture.violation(), None);
}
