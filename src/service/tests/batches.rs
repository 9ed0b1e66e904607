//! Commands that travel to the leader as one call, and requests that wait for company in a log entry.

use oarlock_core::acquire_options::AcquireOptions;
use oarlock_core::command::{AcquireMany, AcquireWithOptions};

use super::*;
use crate::gateway::cancellation::acquiring_commands;

#[tokio::test(start_paused = true)]
async fn commands_that_may_be_repeated_are_proposed_together_again_after_a_lost_answer() {
    let pair = follower_of(&[ForwardFailure::BrokenAfter]);
    let RpcRequest::Propose(first) = acquire(101, 0, Some(5)) else { panic!("a command") };
    let call = RpcRequest::ProposeAll(vec![first, Command::Renew { lease_id: LeaseId(101) }]);
    let reply = pair.local.call(call, REQUEST_DEADLINE).await.expect("outcomes");
    let ResponseBody::Outcomes(all) = reply.body else { panic!("{reply:?}") };
    assert!(matches!(&all[0], Ok(Outcome::Granted(grant)) if grant.lease_id == LeaseId(101)));
}

#[test]
fn commands_travel_together_only_to_a_node_that_reads_each_of_them() {
    let renew = Command::Renew { lease_id: LeaseId(1) };
    let RpcRequest::Propose(Command::Acquire(one)) = acquire(101, 0, Some(5)) else {
        panic!("a command")
    };
    let request = AcquireMany {
        claims: Vec::new(),
        owner: one.owner,
        term: one.term,
        wait: one.wait,
        grace: one.grace,
        request_id: one.request_id,
        metadata: one.metadata,
    };
    let with_terms = Command::AcquireWithOptions(Box::new(AcquireWithOptions {
        request,
        terms: AcquireOptions::default(),
    }));
    let (newest, batch) = (with_terms.level(), RpcRequest::ProposeAll(vec![renew, with_terms]));
    assert!(newest > 3 && batch.level() == newest, "{newest}");
}

#[tokio::test(start_paused = true)]
async fn only_a_new_request_for_a_held_lock_finds_a_queue() {
    let (node, service) = leader();
    let ahead = |id| {
        let RpcRequest::Propose(Command::Acquire(request)) = acquire(id, 60_000, None) else {
            panic!("a command")
        };
        node.with_machine(|machine| machine.waiters_ahead(&request))
    };
    assert_eq!(ahead(102), None, "the lock is free");
    granted(&service, acquire(101, 0, None)).await;
    assert_eq!((ahead(102), ahead(101)), (Some(0), None), "the holder repeats its request");
}

#[test]
fn only_the_locks_that_may_be_held_count_after_a_client_left() {
    let commands =
        [acquire(101, 0, None), acquire(102, 0, None), RpcRequest::Propose(release(103))];
    let commands = commands.map(|call| match call {
        RpcRequest::Propose(command) => command,
        other => panic!("{other:?}"),
    });
    let call = RpcRequest::ProposeAll(commands.to_vec());
    let unknown = || Err(ServiceError::unknown("lost"));
    let results = vec![unknown(), Err(ServiceError::NoLeader), unknown()];
    let result =
        Ok(RpcResponse { now: LeaseTime::default(), body: ResponseBody::Outcomes(results) });
    assert_eq!(acquiring_commands(&call, Some(&result)), [&commands[0]]);
    assert_eq!(acquiring_commands(&call, None), [&commands[0], &commands[1]]);
}
