//! Batches of commands that are sent to the leader as one request.

use oarlock_core::acquire_options::AcquireOptions;
use oarlock_core::command::{Command, Operation};
use oarlock_core::outcome::PerLock;

use super::*;
use crate::gateway::forwarding::batching::CommandBatch;
use crate::gateway::forwarding::cancellation::acquiring_commands;
use crate::rpc::batch::split_response;

#[tokio::test(start_paused = true)]
async fn idempotent_batch_is_retried_after_lost_response() {
    let pair = follower_of(&[ForwardFailure::BrokenAfter]);
    let RpcRequest::Propose(first) = acquire(101, 0, Some(5)) else { panic!("expected a command") };
    let request = RpcRequest::ProposeAll(vec![
        first,
        Command::from(Operation::Renew { lease_id: LeaseId(101) }),
    ]);
    let response = pair.local.call(request, REQUEST_DEADLINE).await.expect("the call succeeds");
    let ResponseBody::Outcomes(all) = response.body else { panic!("{response:?}") };
    assert!(matches!(&all[0], Ok(Outcome::Granted(grants)) if grants[0].lease_id == LeaseId(101)));
}

#[test]
fn batch_requires_highest_level_of_its_commands() {
    let renew = Command::from(Operation::Renew { lease_id: LeaseId(1) });
    let plain = acquire_in(acquire(101, 0, Some(5)));
    let with_options = Command::from(plain.with_options(AcquireOptions::default()));
    let (newest, batch) = (with_options.level(), RpcRequest::ProposeAll(vec![renew, with_options]));
    assert!(newest > 3 && batch.level() == newest, "{newest}");
}

#[tokio::test(start_paused = true)]
async fn waiters_ahead_is_reported_only_for_new_request_on_held_lock() {
    let (node, service) = leader();
    let ahead = |id| {
        let request = acquire_in(acquire(id, 60_000, None));
        node.with_machine(|machine| machine.waiters_ahead(&request))
    };
    assert_eq!(ahead(102), None, "the lock is free");
    granted(&service, acquire(101, 0, None)).await;
    assert_eq!((ahead(102), ahead(101)), (Some(0), None), "the holder repeats its request");
}

#[test]
fn only_possible_grants_in_batch_count_as_undelivered() {
    let commands =
        [acquire(101, 0, None), acquire(102, 0, None), RpcRequest::Propose(release(103))];
    let commands = commands.map(|request| match request {
        RpcRequest::Propose(command) => command,
        other => panic!("{other:?}"),
    });
    let request = RpcRequest::ProposeAll(commands.to_vec());
    let unknown = || Err(ServiceError::unknown("lost"));
    let results = vec![unknown(), Err(ServiceError::NoLeader), unknown()];
    let result =
        Ok(RpcResponse { now: LeaseTime::default(), body: ResponseBody::Outcomes(results) });
    assert_eq!(acquiring_commands(&request, Some(&result)), [&commands[0]]);
    assert_eq!(acquiring_commands(&request, None), [&commands[0], &commands[1]]);
}

#[tokio::test(start_paused = true)]
async fn expired_grant_in_batch_has_unknown_outcome() {
    let (_node, service) = leader();
    let grant = granted(&service, acquire(101, 0, None)).await;
    let deadline = grant.deadline.expect("the lease has a TTL");

    for outcome in
        [Outcome::granted(Box::new(grant.clone())), Outcome::Granted(PerLock::list(vec![grant]))]
    {
        let body = ResponseBody::Outcomes(vec![Ok(outcome.clone())]);
        let in_time = RpcResponse { now: LeaseTime::default(), body: body.clone() };
        assert_eq!(split_response(Ok(in_time), 1).body, [Ok(outcome)]);

        let results = split_response(Ok(RpcResponse { now: deadline, body }), 1).body;
        assert!(matches!(results[..], [Err(ServiceError::Unknown(_))]), "{results:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn plain_acquire_overtakes_crowd_of_multi_lock_acquires() {
    const REQUESTS: u64 = 200;
    let (node, service) = leader();
    node.delay_commits(Duration::from_millis(10));
    let mut crowd = Vec::new();
    for request in 1..=u128::from(REQUESTS) {
        let claims = (0..64).map(|number| Claim {
            lease_id: LeaseId(request * 1_000 + number),
            name: LockName::new(&format!("crowd/{number}")).expect("the name is valid"),
            mode: Mode::Shared,
            lock_delay: LockDelay::NONE,
        });
        let claims = Claims::List(claims.collect());
        let command = Command::from(Acquire { claims, ..acquire_in(acquire(0, 0, None)) });
        let service = Arc::clone(&service);
        crowd.push(tokio::spawn(
            async move { submit(&service, RpcRequest::Propose(command)).await },
        ));
    }
    sleep(Duration::from_millis(1)).await;

    granted(&service, acquire(1, 0, None)).await;
    let leases_held = || node.with_machine(Machine::totals).leases_held;
    assert!(leases_held() < REQUESTS * 64 / 2, "{} leases came first", leases_held());

    futures_util::future::join_all(crowd).await;
    assert_eq!(leases_held(), REQUESTS * 64 + 1);
}

#[tokio::test(start_paused = true)]
async fn large_acquire_of_multiplexed_connection_bypasses_its_batch() {
    for (lock_count, expected_in_batch) in [(8, 1), (9, 0)] {
        let (_node, service) = leader();
        let claims = (1..=lock_count).map(|number| Claim {
            lease_id: LeaseId(number),
            name: LockName::new(&format!("part/{number}")).expect("the name is valid"),
            mode: Mode::Exclusive,
            lock_delay: LockDelay::NONE,
        });
        let claims = Claims::List(claims.collect());
        let command = Command::from(Acquire { claims, ..acquire_in(acquire(0, 0, Some(5))) });
        let (context, batch) = (RequestContext::default(), CommandBatch::default());

        let never_abandoned = std::future::pending::<ServiceError>();
        let request = RpcRequest::Propose(command);
        let call = service.call_in_batch(&context, Some(&batch), request, never_abandoned);
        let drain = async {
            let batched = batch.take();
            assert_eq!(batched.len(), expected_in_batch, "{lock_count} locks");
            service.propose_batch(batched).await;
        };
        let (response, ()) = tokio::join!(biased; call, drain);

        let body = response.expect("the call succeeds").body;
        assert!(matches!(body, ResponseBody::Outcome(Outcome::Granted(_))), "{body:?}");
    }
}
