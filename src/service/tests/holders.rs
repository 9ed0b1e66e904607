//! Requests of named holders under lost responses, disconnects and leader changes.

use oarlock_core::command::{
    Acquire, AcquireExtras, Claim, Claims, Mutation, Precondition, Txn, TxnOp,
};
use oarlock_core::ids::HolderName;
use oarlock_core::named::{AsHolder, HolderId, LeaseKind, NewHolderTtl, ReleaseHolder};

use super::cancellation::{cancel_during_election, is_held};
use super::permissions::{enable_auth, new_credential};
use super::queued_failures::ScriptedLeader;
use super::*;
use crate::request::Cancellation;
use crate::telemetry::observer::Observer;
use crate::telemetry::traces::SpanAttribute;
use crate::telemetry::{labels, span_attributes};

pub(super) const KEPT: LeaseKind =
    LeaseKind::Persistent { ttl: NewHolderTtl::Never, is_background: false };

fn holder() -> HolderId {
    Caller::default().holder(HolderName::new("run 17").expect("the name is valid"))
}

/// Builds an acquire for the holder, without a request id.
pub(super) fn acquire_as(lease_id: u128, kind: LeaseKind) -> RpcRequest {
    let claim = Claim {
        lease_id: LeaseId(lease_id),
        name: name(),
        mode: Mode::Exclusive,
        lock_delay: LockDelay::NONE,
    };
    let ttl = LeaseLifetime::Ttl(Ttl::new(60_000).expect("the TTL is valid"));
    let request = Acquire {
        claims: Claims::List(vec![claim]),
        owner: Owner::new("me").expect("the owner is valid"),
        lifetime: if kind == LeaseKind::CommandScoped { ttl } else { LeaseLifetime::Forever },
        wait: Wait::NONE,
        grace: Grace::NONE,
        request_id: None,
        metadata: Metadata::default(),
        extras: None,
    };
    let holder = Some(AsHolder { id: holder(), kind, only_if_held: false });
    let extras = AcquireExtras { holder, ..AcquireExtras::default() };
    RpcRequest::Propose(request.with_extras(extras).into())
}

fn release_by_name(request_id: Option<RequestId>) -> RpcRequest {
    let release = ReleaseHolder { holder: holder(), lock: None, only_abandoned: false, request_id };
    RpcRequest::Propose(release.into())
}

fn release_all() -> RpcRequest {
    release_by_name(None)
}

fn lease_count(node: &SingleNode) -> usize {
    node.with_machine(|machine| machine.named_holder(&holder())).map_or(0, |view| view.leases.len())
}

#[tokio::test(start_paused = true)]
async fn persistent_acquire_is_retried_and_granted_once() {
    let pair = follower_of(&[ForwardFailure::BrokenAfter]);
    let follower = Arc::clone(&pair.follower);
    let local = Service::new(follower, Arc::new(NoopObserver), counting_ids(), Options::default());
    let response =
        local.call_as(&RequestContext::default(), acquire_as(101, KEPT)).await.expect("a response");
    assert!(matches!(response.body, ResponseBody::Outcome(Outcome::Granted(_))), "{response:?}");
    assert_eq!(lease_count(&pair.leader_node), 1);
}

#[tokio::test(start_paused = true)]
async fn cancellation_releases_command_scoped_but_not_persistent_lease() {
    for kind in [KEPT, LeaseKind::CommandScoped] {
        // Also covers a second request with the same lease id, as in a retry by the gateway.
        for lease_id in if kind == KEPT { [101, 102] } else { [102, 103] } {
            let pair = follower_of(&[ForwardFailure::BrokenAfter]);
            let RpcRequest::Propose(earlier) = acquire_as(101, KEPT) else { unreachable!() };
            pair.leader_node.apply(earlier).expect("the earlier job holds the lock");
            let follower = Arc::clone(&pair.follower);
            let local =
                Service::new(follower, Arc::new(NoopObserver), counting_ids(), Options::default());
            let cancellation = Cancellation::default();
            let request = RequestContext::default().until(&cancellation);
            let call = local.call_as(&request, acquire_as(lease_id, kind.clone()));
            let _ = tokio::join!(call, async { cancellation.cancel() });
            assert_eq!(lease_count(&pair.leader_node), 1, "{kind:?} {lease_id}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn release_by_name_with_request_id_is_retried_after_lost_response() {
    let pair = follower_of(&[ForwardFailure::BrokenAfter]);
    let RpcRequest::Propose(acquire) = acquire_as(101, KEPT) else { unreachable!() };
    pair.leader_node.apply(acquire).expect("the pipeline holds the lock");
    let follower = Arc::clone(&pair.follower);
    let local = Service::new(follower, Arc::new(NoopObserver), counting_ids(), Options::default());
    let request = release_by_name(Some(RequestId(7)));
    let response = local.call_as(&RequestContext::default(), request).await.expect("a response");
    let ResponseBody::Outcome(Outcome::HolderReleased { ended, .. }) = response.body else {
        panic!("{response:?}")
    };
    assert_eq!((ended.len(), pair.follower.sent().len()), (1, 2));
}

#[tokio::test(start_paused = true)]
async fn release_by_name_without_request_id_is_not_retried() {
    let pair = follower_of(&[ForwardFailure::BrokenAfter]);
    let follower = Arc::clone(&pair.follower);
    let local = Service::new(follower, Arc::new(NoopObserver), counting_ids(), Options::default());
    let result = local.call_as(&RequestContext::default(), release_all()).await;
    assert!(matches!(result, Err(ServiceError::Unknown(_))), "{result:?}");
    assert_eq!(pair.follower.sent().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn release_by_name_is_not_sent_after_cancellation() {
    let (node, service) = leader();
    service.call_as(&RequestContext::default(), acquire_as(101, KEPT)).await.expect("a grant");
    assert_eq!(
        cancel_during_election(&node, &service, release_all()).await,
        Err(ServiceError::NoLeader)
    );
    assert!(is_held(&node), "a later job may rely on the lock");
}

#[tokio::test(start_paused = true)]
async fn holder_commands_are_rejected_below_their_feature_level() {
    let (replicator, service) = ScriptedLeader::new(Vec::new());
    replicator.level.store(5, Ordering::Relaxed);
    for request in [acquire_as(101, KEPT), release_all()] {
        assert!(request.level() > 5, "an older leader could not read {request:?}");
        let result = service.call_as(&RequestContext::default(), request).await;
        assert_eq!(result, Err(ServiceError::NotUpgraded));
    }
    assert!(ServiceError::NotUpgraded.to_string().contains("upgrade all nodes"));
}

#[tokio::test(start_paused = true)]
async fn narrow_credential_cannot_end_other_locks_of_its_holder_in_batch() {
    let (node, service) = leader();
    let (admin, broad, _) = enable_auth(&service, &["acquire"]).await;
    let narrow = new_credential(&["acquire:other/"], None);
    let created = service.create_credential(&RequestContext::new(admin), narrow, false).await;
    let (narrow, _) = created.expect("the request is answered").expect("the token is created");
    service.call_of_peer(Some(broad.clone()), acquire_as(101, KEPT)).await.expect("a grant");

    let RpcRequest::Propose(release_holder) = release_all() else { unreachable!() };
    let batch = RpcRequest::ProposeAll(vec![release_holder, release(7)]);
    let response = service.call_of_peer(Some(narrow), batch.clone()).await.expect("a response");
    let ResponseBody::Outcomes(results) = response.body else { panic!("{response:?}") };
    assert!(matches!(results[..], [Err(ServiceError::Forbidden(_)), Ok(_)]), "{results:?}");
    assert_eq!(lease_count(&node), 1);

    service.call_of_peer(Some(broad), batch).await.expect("the request is answered");
    assert_eq!(lease_count(&node), 0);
}

#[tokio::test(start_paused = true)]
async fn batched_command_is_rejected_below_its_feature_level() {
    let (replicator, service) = ScriptedLeader::new(Vec::new());
    replicator.level.store(5, Ordering::Relaxed);
    let RpcRequest::Propose(acquire) = acquire_as(101, KEPT) else { unreachable!() };
    let batch = RpcRequest::ProposeAll(vec![acquire, release(7)]);
    let response = service.call(batch, REQUEST_DEADLINE).await.expect("the request is answered");
    let ResponseBody::Outcomes(results) = response.body else { panic!("{response:?}") };
    assert!(matches!(results[..], [Err(ServiceError::NotUpgraded), Ok(_)]), "{results:?}");
}

#[tokio::test(start_paused = true)]
async fn transaction_of_holder_waits_for_parked_latches() {
    let (_node, service) = leader();
    let txn = |precondition| {
        Txn::new(vec![TxnOp { name: name(), precondition, mutation: Mutation::Release }])
    };
    let latched =
        RpcRequest::LatchedTxn { latch_id: None, command: txn(Precondition::Held).into() };
    let response = service.call(latched, REQUEST_DEADLINE).await.expect("the request is answered");
    assert!(matches!(response.body, ResponseBody::Conflict { .. }), "{response:?}");

    let bound = Txn { holder: Some(Box::new(holder())), ..txn(Precondition::Anything) };
    let proposal = start(&service, RpcRequest::Propose(bound.into()));
    settle().await;
    assert!(!proposal.is_finished(), "the latch is parked for the first client");
    proposal.await.expect("the task succeeds").expect("an outcome after the latch has timed out");
}

#[derive(Default)]
struct OutcomeLabels(Mutex<Vec<&'static str>>);

impl Observer for OutcomeLabels {
    fn outcome(&self, outcome: &Outcome) {
        self.0.lock().expect("no test has panicked").push(labels::outcome(outcome));
    }
}

#[tokio::test(start_paused = true)]
async fn wait_timeout_is_counted_although_the_holder_stays_queued() {
    let node = SingleNode::new();
    let observer = Arc::new(OutcomeLabels::default());
    let service = Service::new(node.clone(), observer.clone(), counting_ids(), Options::default());
    let waiting_as = |lease_id, wait_ms| {
        let RpcRequest::Propose(mut command) = acquire_as(lease_id, KEPT) else { unreachable!() };
        let Operation::Acquire(request) = &mut command.operation else { unreachable!() };
        request.wait = Wait::new(wait_ms).expect("the wait is valid");
        command
    };
    service.call(acquire(100, 0, None), REQUEST_DEADLINE).await.expect("the lock is granted");
    node.apply(waiting_as(101, 60_000)).expect("the entry is applied");

    let impatient = RpcRequest::Propose(waiting_as(102, 1_000));
    service.call(impatient, REQUEST_DEADLINE).await.expect("a response");

    let counted = observer.0.lock().expect("no test has panicked").clone();
    assert_eq!(counted.last(), Some(&"wait-timeout"), "{counted:?}");
}

#[test]
fn span_of_acquire_with_options_names_its_lock() {
    let locks = Mutex::new(Vec::new());
    span_attributes::of_call(&acquire_as(101, KEPT), |attribute| {
        if let SpanAttribute::Lock(lock) = attribute {
            locks.lock().expect("no test has panicked").push(lock.clone());
        }
    });
    assert_eq!(locks.into_inner().expect("no test has panicked"), [name()]);
}
