//! Requests that are cancelled while they wait for a leader or are in flight.

use std::sync::atomic::{AtomicUsize, Ordering};

use oarlock_core::command::{Mutation, NewTtl, Precondition, Put, Txn, TxnOp};
use oarlock_core::ids::Payload;

use super::*;
use crate::request::Cancellation;
use crate::telemetry::observer::{LateWriteReason, Observer};

#[derive(Default)]
struct UnreadGrants(AtomicUsize);

impl Observer for UnreadGrants {
    fn grant_unread(&self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }
}

#[derive(Default)]
struct LateWrites(Mutex<Vec<LateWriteReason>>);

impl Observer for LateWrites {
    fn late_write(&self, reason: LateWriteReason) {
        self.0.lock().expect("no test has panicked").push(reason);
    }
}

fn put(value: &str) -> Mutation {
    let (owner, payload) = (Owner::new("me").expect("the owner is valid"), payload(value));
    Mutation::Put(Put { lease_id: LeaseId(7), owner, payload, ttl: NewTtl::Never })
}

fn payload(value: &str) -> Payload {
    Payload::new(value.as_bytes()).expect("the payload is valid")
}

fn step(precondition: Precondition, mutation: Mutation) -> RpcRequest {
    let ops = vec![TxnOp { name: name(), precondition, mutation }];
    RpcRequest::Propose(Txn::new(ops).into())
}

pub(super) fn is_held(node: &SingleNode) -> bool {
    node.with_machine(|machine| machine.lock(&name(), 0, 0).holder_count > 0)
}

/// Sends a request while there is no leader, and cancels it before the election ends.
pub(super) async fn cancel_during_election(
    node: &SingleNode,
    service: &Service,
    request: RpcRequest,
) -> Result<(), ServiceError> {
    let cancellation = Cancellation::default();
    let context = RequestContext::default().until(&cancellation);
    node.set_leadership(Leadership { leader_id: None, term: 2, serving_here: false });
    let (result, ()) = tokio::join!(service.call_as(&context, request), async {
        sleep(Duration::from_millis(400)).await;
        cancellation.cancel();
        sleep(Duration::from_secs(1)).await;
        node.set_leadership(serves(3));
    });
    result.map(drop)
}

#[tokio::test(start_paused = true)]
async fn acquire_cancelled_during_election_is_not_sent() {
    let (node, service) = leader();
    for request in [
        acquire(101, 0, None),
        acquire(102, 0, Some(5)),
        acquire(103, 60_000, None),
        step(Precondition::Free, put("a")),
        step(Precondition::Anything, put("a")),
    ] {
        let result = cancel_during_election(&node, &service, request).await;
        assert_eq!(result, Err(ServiceError::NoLeader));
        assert!(!is_held(&node));
    }
}

#[tokio::test(start_paused = true)]
async fn cancelled_release_is_sent_unless_it_could_hit_later_holder() {
    let (node, service) = leader();
    let delete = |expect| step(expect, Mutation::Release);
    granted(&service, acquire(101, 0, None)).await;
    cancel_during_election(&node, &service, RpcRequest::Propose(release(101)))
        .await
        .expect("the lock is released");
    assert!(!is_held(&node));
    submit(&service, step(Precondition::Free, put("a"))).await.expect("the command has an outcome");
    for precondition in [Precondition::Anything, Precondition::Is(payload("a"))] {
        let result = cancel_during_election(&node, &service, delete(precondition)).await;
        assert_eq!(result, Err(ServiceError::NoLeader));
    }
    assert!(is_held(&node));
}

/// Another client has lost a conflict, so the leader keeps the latch of the key for its retry.
#[tokio::test(start_paused = true)]
async fn disconnect_drops_write_by_name_that_waits_at_leader() {
    for is_forwarded in [false, true] {
        let pair = follower_of(&[]);
        submit(&pair.leader, step(Precondition::Free, put("a"))).await.expect("the key is free");
        let RpcRequest::Propose(command) = step(Precondition::Free, put("b")) else {
            unreachable!()
        };
        let conflict = RpcRequest::LatchedTxn { latch_id: None, command };
        pair.leader
            .call(conflict, REQUEST_DEADLINE)
            .await
            .expect("the leader reports the conflict");

        let cancellation = Cancellation::default();
        let context = RequestContext::default().until(&cancellation);
        let gateway = if is_forwarded { &pair.local } else { &pair.leader };
        let delete = gateway.call_as(&context, step(Precondition::Anything, Mutation::Release));
        let (result, ()) = tokio::join!(delete, async {
            sleep(Duration::from_millis(100)).await;
            cancellation.cancel();
        });
        assert!(matches!(result, Err(ServiceError::Unknown(_))), "{result:?}");

        sleep(Duration::from_secs(2)).await;
        assert!(is_held(&pair.leader_node));
    }
}

#[tokio::test(start_paused = true)]
async fn write_by_name_is_forwarded_once_and_before_an_immediate_disconnect() {
    let pair = follower_of(&[]);
    submit(&pair.leader, step(Precondition::Free, put("a"))).await.expect("the key is free");

    let cancellation = Cancellation::default();
    let context = RequestContext::default().until(&cancellation);
    let delete = pair.local.call_as(&context, step(Precondition::Anything, Mutation::Release));
    let _any_result = tokio::join!(biased; delete, async { cancellation.cancel() });
    assert!(!is_held(&pair.leader_node));
    assert_eq!(pair.follower.sent().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn force_release_ends_all_holders_despite_a_disconnect_between_its_commands() {
    let (node, service) = leader();
    for id in 1..=300 {
        let (lease_id, lock_delay) = (LeaseId(id), LockDelay::NONE);
        let claim = Claim { lease_id, name: name(), mode: Mode::Shared, lock_delay };
        let owner = Owner::new("me").expect("the owner is valid");
        let acquire = Acquire::new(Claims::One(claim), owner, LeaseLifetime::Forever);
        node.apply(acquire.into()).expect("the command has an outcome");
    }
    node.delay_commits(Duration::from_millis(10));

    let reason = Reason::new("stuck").expect("the reason is valid");
    let force_release = Operation::ForceRelease {
        name: name(),
        target: ForceTarget::All,
        reason,
        lock_delay: None,
    };
    let cancellation = Cancellation::default();
    let context = RequestContext::default().until(&cancellation);
    let call = service.call_as(&context, RpcRequest::Propose(force_release.into()));
    let _any_result = tokio::join!(biased; call, async { cancellation.cancel() });
    assert!(!is_held(&node));
}

#[tokio::test(start_paused = true)]
async fn stopped_writes_are_counted_by_reason() {
    let pair = follower_of(&[ForwardFailure::Hangs]);
    let late_writes = Arc::new(LateWrites::default());
    let (follower, observer) = (Arc::clone(&pair.follower), Arc::clone(&late_writes));
    let local = Service::new(follower, observer, counting_ids(), Options::default());
    let cancellation = Cancellation::default();
    let context = RequestContext::default().until(&cancellation);
    let delete = || local.call_as(&context, step(Precondition::Anything, Mutation::Release));

    let _interrupted = tokio::join!(biased; delete(), async { cancellation.cancel() });
    let _not_sent = delete().await;
    assert!(local.watch_pauses().now_or_never().is_none(), "the startup counts as a pause");
    let _not_sent = delete().await;

    let reasons = late_writes.0.lock().expect("no test has panicked");
    let expected =
        [LateWriteReason::Interrupted, LateWriteReason::Disconnected, LateWriteReason::Paused];
    assert_eq!(*reasons, expected);
}

/// The node resumes in the middle of a request, and runs it before the connection's reader.
#[tokio::test(start_paused = true)]
async fn write_after_process_pause_waits_for_unread_disconnect() {
    let (node, service) = leader();
    assert!(
        service.watch_pauses().now_or_never().is_none(),
        "the detector has read the clock once"
    );
    let cancellation = Cancellation::default();
    let context = RequestContext::default().until(&cancellation);
    sleep(Duration::from_secs(1)).await;

    let (result, ()) = tokio::join!(service.call_as(&context, acquire(101, 0, None)), async {
        settle().await;
        cancellation.cancel();
    });
    assert_eq!(result, Err(ServiceError::NoLeader));
    assert!(!is_held(&node));
}

/// The leader grants a lock, the response is lost, and the client disconnects.
#[tokio::test(start_paused = true)]
async fn undelivered_grant_is_released_or_counted() {
    for (request, is_released) in [
        (acquire(101, 0, None), true),
        (acquire(101, 0, Some(5)), false),
        (step(Precondition::Free, put("a")), false),
    ] {
        let pair = follower_of(&[ForwardFailure::BrokenAfter]);
        let unread = Arc::new(UnreadGrants::default());
        let observer = Arc::clone(&unread);
        let follower = Arc::clone(&pair.follower);
        let local = Service::new(follower, observer, counting_ids(), Options::default());
        let cancellation = Cancellation::default();
        let context = RequestContext::default().until(&cancellation);
        let (result, ()) = tokio::join!(local.call_as(&context, request), async {
            cancellation.cancel();
        });
        assert!(!result.is_err_and(|error| error.is_not_applied()), "the lock was granted");
        assert_eq!(is_held(&pair.leader_node), !is_released);
        assert_eq!(unread.0.load(Ordering::Relaxed), usize::from(!is_released));
    }
}

#[tokio::test(start_paused = true)]
async fn acquire_dropped_in_flight_is_counted_as_undelivered() {
    let pair = follower_of(&[ForwardFailure::Hangs]);
    let unread = Arc::new(UnreadGrants::default());
    let (follower, observer) = (Arc::clone(&pair.follower), Arc::clone(&unread));
    let local = Service::new(follower, observer, counting_ids(), Options::default());
    let request = RequestContext::default().until(&Cancellation::default());
    let call = local.call_as(&request, acquire(101, 0, None));
    let _given_up = tokio::time::timeout(Duration::from_millis(400), call).await;
    assert_eq!(unread.0.load(Ordering::Relaxed), 1);
}

#[tokio::test(start_paused = true)]
async fn series_fails_fast_after_first_missed_deadline() {
    let (node, service) = leader();
    let timeout = Duration::from_secs(2);
    let mut request = RequestContext::default().within(timeout);
    request.begin_series();
    node.set_leadership(Leadership { leader_id: None, term: 2, serving_here: false });
    let started = Instant::now();
    for id in 101..110 {
        let result = service.call_as(&request, acquire(id, 0, None)).await;
        assert_eq!(result.map(drop), Err(ServiceError::NoLeader));
    }
    assert_eq!(started.elapsed(), timeout);
    request.begin_series();
    node.set_leadership(serves(3));
    service.call_as(&request, acquire(101, 0, None)).await.expect("the next request");
    assert!(is_held(&node));
}
