//! Service tests, under paused time: on a single node, and on a follower with scripted forwarding
//! failures.

mod audit;
mod batches;
mod cancellation;
mod chunked;
mod closed_clients;
mod failures;
mod holders;
pub(crate) mod issuer;
mod key_conflicts;
mod members;
mod new_credentials;
mod permissions;
mod queued_failures;
mod quotas;
mod record_gc;
mod schedules;
mod shared_payloads;
mod workloads;

use std::collections::VecDeque;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use oarlock_core::command::{
    Acquire, Claim, Claims, Command, ForceTarget, LeaseLifetime, Mode, Operation,
};
use oarlock_core::ids::{LeaseId, LockName, Metadata, Owner, Reason, RequestId};
use oarlock_core::machine::Machine;
use oarlock_core::outcome::{EndReason, Grant, Outcome, Rejection};
use oarlock_core::time::{Grace, LeaseTime, LockDelay, Ttl, Wait};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use crate::access::caller::Caller;
use crate::replicator::{
    Backup, ClusterStatus, ForwardError, Leadership, MemberChange, ProposeError,
    ReplicationCallbacks, Replicator,
};
use crate::request::RequestContext;
use crate::rpc::error::ServiceError;
use crate::rpc::messages::{
    MembershipError, NodeId, Query, ResponseBody, RpcRequest, RpcResponse, TransferResult,
};
use crate::single_node::SingleNode;
use crate::telemetry::observer::NoopObserver;
use crate::{Options, Service};
use crate::{REQUEST_DEADLINE, deadline_of};

/// A scripted failure of one forwarded request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ForwardFailure {
    NotSent,
    /// The request is lost before it is applied.
    BrokenBefore,
    /// The request is applied, but its response is lost.
    BrokenAfter,
    Hangs,
}

/// A follower whose forwarded requests fail as scripted. Later requests reach the leader.
struct Follower {
    local: Arc<SingleNode>,
    leader: Arc<Service>,
    failures: Mutex<VecDeque<ForwardFailure>>,
    sent: Mutex<Vec<(NodeId, RpcRequest)>>,
    by: Mutex<Vec<Option<String>>>,
    /// Whether the follower is partitioned from all peers.
    is_cut_off: AtomicBool,
    /// Whether the follower receives heartbeats, but has no connection for its requests.
    is_behind_firewall: AtomicBool,
}

impl Follower {
    fn sent(&self) -> Vec<(NodeId, RpcRequest)> {
        self.sent.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

impl Replicator for Follower {
    fn propose(&self, command: Command) -> BoxFuture<'_, Result<Outcome, ProposeError>> {
        self.local.propose(command)
    }

    fn propose_detached(&self, command: Command) {
        self.local.propose_detached(command);
    }

    fn read_barrier(&self) -> BoxFuture<'_, Result<(), ProposeError>> {
        self.local.read_barrier()
    }

    fn transfer_leader(
        &self,
        to: Option<NodeId>,
    ) -> BoxFuture<'_, Result<TransferResult, ProposeError>> {
        self.local.transfer_leader(to)
    }

    fn change_members(
        &self,
        change: MemberChange,
    ) -> BoxFuture<'_, Result<Result<(), MembershipError>, ProposeError>> {
        self.local.change_members(change)
    }

    fn backup(&self, applied_index: u64) -> BoxFuture<'_, Result<Backup, ProposeError>> {
        self.local.backup(applied_index)
    }

    fn rows_to_back_up(&self) -> u64 {
        self.local.rows_to_back_up()
    }

    fn leadership(&self) -> watch::Receiver<Leadership> {
        self.local.leadership()
    }

    fn next_apply(&self) -> BoxFuture<'_, ()> {
        self.local.next_apply()
    }

    fn visit_machine(&self, visit: &mut dyn FnMut(&Machine)) {
        self.local.visit_machine(visit);
    }

    fn wall_ms(&self) -> u64 {
        self.local.wall_ms()
    }

    fn lease_now(&self) -> LeaseTime {
        self.local.lease_now()
    }

    fn forward(
        &self,
        to: NodeId,
        by: Option<String>,
        request: RpcRequest,
    ) -> BoxFuture<'_, Result<RpcResponse, ForwardError>> {
        Box::pin(async move {
            self.sent.lock().unwrap_or_else(PoisonError::into_inner).push((to, request.clone()));
            self.by.lock().unwrap_or_else(PoisonError::into_inner).push(by.clone());
            if !self.can_forward_to(to) {
                return Err(ForwardError::NotSent("no connection".to_owned()));
            }
            let failure = self.failures.lock().unwrap_or_else(PoisonError::into_inner).pop_front();
            match failure {
                Some(ForwardFailure::NotSent) => Err(ForwardError::NotSent("refused".to_owned())),
                Some(ForwardFailure::BrokenBefore) => Err(ForwardError::Broken("reset".to_owned())),
                Some(ForwardFailure::BrokenAfter) => {
                    let _lost = self.leader.call_of_peer(by, request).await;
                    Err(ForwardError::Broken("reset".to_owned()))
                }
                Some(ForwardFailure::Hangs) => std::future::pending().await,
                None => self.leader.call_of_peer(by, request).await.map_err(ForwardError::Remote),
            }
        })
    }

    fn status(&self) -> ClusterStatus {
        self.local.status()
    }

    fn can_forward_to(&self, _node: NodeId) -> bool {
        !self.is_cut_off.load(Ordering::Relaxed) && !self.is_behind_firewall.load(Ordering::Relaxed)
    }

    fn staleness(&self) -> Option<Duration> {
        (!self.is_cut_off.load(Ordering::Relaxed)).then_some(Duration::ZERO)
    }
}

impl Service {
    async fn call_of_peer(
        &self,
        by: Option<String>,
        request: RpcRequest,
    ) -> Result<RpcResponse, ServiceError> {
        ReplicationCallbacks::call(self, by, request).await
    }
}

fn counting_ids() -> Box<dyn Fn() -> u128 + Send + Sync> {
    let next = std::sync::atomic::AtomicU64::new(1);
    Box::new(move || u128::from(next.fetch_add(1, Ordering::Relaxed)))
}

fn leader_with(options: Options) -> (Arc<SingleNode>, Arc<Service>) {
    let node = SingleNode::new();
    let service = Service::new(node.clone(), Arc::new(NoopObserver), counting_ids(), options);
    let as_upcalls: Arc<dyn ReplicationCallbacks> = service.clone();
    let upcalls: Weak<dyn ReplicationCallbacks> = Arc::downgrade(&as_upcalls);
    node.attach(upcalls);
    let leader = Arc::clone(&service);
    tokio::spawn(async move { leader.run_leader_tasks().await });
    (node, service)
}

fn leader() -> (Arc<SingleNode>, Arc<Service>) {
    leader_with(Options::default())
}

fn leads(id: NodeId, term: u64) -> Leadership {
    Leadership { leader_id: Some(id), term, serving_here: false }
}

fn serves(term: u64) -> Leadership {
    Leadership { leader_id: Some(1), term, serving_here: true }
}

struct FollowerAndLeader {
    leader_node: Arc<SingleNode>,
    leader: Arc<Service>,
    follower: Arc<Follower>,
    local: Arc<Service>,
}

fn follower_of(failures: &[ForwardFailure]) -> FollowerAndLeader {
    let (leader_node, leader) = leader();
    let local = SingleNode::new();
    local.set_leadership(leads(2, 1));
    let follower = Arc::new(Follower {
        local,
        leader: Arc::clone(&leader),
        failures: Mutex::new(failures.iter().copied().collect()),
        sent: Mutex::default(),
        by: Mutex::default(),
        is_cut_off: AtomicBool::new(false),
        is_behind_firewall: AtomicBool::new(false),
    });
    let options = Options::default();
    let local = Service::new(follower.clone(), Arc::new(NoopObserver), counting_ids(), options);
    FollowerAndLeader { leader_node, leader, follower, local }
}

fn name() -> LockName {
    LockName::new("deploy").expect("the name is valid")
}

fn acquire(id: u128, wait_ms: u64, request: Option<u128>) -> RpcRequest {
    acquire_for(30_000, id, wait_ms, request)
}

fn acquire_for(ttl_ms: u64, id: u128, wait_ms: u64, request: Option<u128>) -> RpcRequest {
    RpcRequest::Propose(Command::from(Acquire {
        claims: Claims::One(Claim {
            lease_id: LeaseId(id),
            name: name(),
            mode: Mode::Exclusive,
            lock_delay: LockDelay::new(0).expect("the delay is valid"),
        }),
        owner: Owner::new("me").expect("the owner is valid"),
        lifetime: LeaseLifetime::Ttl(Ttl::new(ttl_ms).expect("the TTL is valid")),
        wait: Wait::new(wait_ms).expect("the wait is valid"),
        grace: Grace::new(2_000).expect("the grace is valid"),
        request_id: request.map(RequestId),
        metadata: Metadata::default(),
        extras: None,
    }))
}

fn release(id: u128) -> Command {
    Command::from(Operation::Release { lease_id: LeaseId(id) })
}

async fn submit(service: &Service, request: RpcRequest) -> Result<Outcome, ServiceError> {
    let deadline = deadline_of(&request);
    match service.call(request, deadline).await?.body {
        ResponseBody::Outcome(outcome) => Ok(outcome),
        other => panic!("not an outcome: {other:?}"),
    }
}

async fn granted(service: &Service, request: RpcRequest) -> Grant {
    match submit(service, request).await {
        Ok(Outcome::Granted(grants)) => grants[0].clone(),
        other => panic!("not granted: {other:?}"),
    }
}

fn start(service: &Arc<Service>, request: RpcRequest) -> JoinHandle<Result<Outcome, ServiceError>> {
    let service = Arc::clone(service);
    tokio::spawn(async move { submit(&service, request).await })
}

/// Lets every task run until it waits. Takes one millisecond of paused time.
async fn settle() {
    sleep(Duration::from_millis(1)).await;
}

fn queue_length(node: &SingleNode) -> u64 {
    node.with_machine(|machine| machine.lock(&name(), 0, 0).queue_length)
}

fn token(outcome: &Result<Outcome, ServiceError>) -> u64 {
    match outcome {
        Ok(Outcome::Granted(grants)) => grants[0].token.0,
        other => panic!("not granted: {other:?}"),
    }
}

#[tokio::test(start_paused = true)]
async fn waiter_is_granted_when_holder_releases() {
    let (node, service) = leader();
    granted(&service, acquire(101, 0, None)).await;
    let waiter = start(&service, acquire(102, 60_000, None));
    settle().await;
    assert!(!waiter.is_finished());
    node.apply(release(101)).expect("the release succeeds");
    assert_eq!(token(&waiter.await.expect("the task succeeds")), 2);
}

#[tokio::test(start_paused = true)]
async fn waiter_is_granted_promptly_after_holder_expires() {
    let (_solo, service) = leader();
    granted(&service, acquire(101, 0, None)).await;
    let started = Instant::now();
    let grant = granted(&service, acquire(102, 60_000, None)).await;
    assert_eq!(grant.token.0, 2);
    let took = started.elapsed();
    assert!(took >= Duration::from_secs(30) && took < Duration::from_millis(30_200), "{took:?}");
}

#[tokio::test(start_paused = true)]
async fn minimum_ttl_lease_expires_on_time_in_idle_cluster() {
    let (node, service) = leader();
    let held = || node.with_machine(|machine| machine.totals().leases_held);
    for id in [101, 102] {
        sleep(Duration::from_millis(700)).await;
        granted(&service, acquire_for(100, id, 0, None)).await;
        sleep(Duration::from_millis(99)).await;
        assert_eq!(held(), 1);
        sleep(Duration::from_millis(21)).await;
        assert_eq!(held(), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn wait_timeout_is_reported_after_waiter_is_dequeued() {
    let (node, service) = leader();
    granted(&service, acquire(101, 0, None)).await;
    match submit(&service, acquire(102, 1_000, None)).await {
        Ok(Outcome::Rejected(Rejection::LeaseGone(ended))) => {
            assert_eq!(ended.end_reason, EndReason::WaitTimeout);
        }
        other => panic!("{other:?}"),
    }
    assert_eq!(queue_length(&node), 0);
}

#[tokio::test(start_paused = true)]
async fn disconnected_waiter_is_dequeued_after_grace() {
    let (node, service) = leader();
    granted(&service, acquire(101, 0, None)).await;
    let waiter = start(&service, acquire(102, 60_000, None));
    settle().await;
    waiter.abort();
    settle().await;
    assert_eq!(queue_length(&node), 1);
    sleep(Duration::from_millis(1_900)).await;
    assert_eq!(queue_length(&node), 1);
    sleep(Duration::from_millis(1_200)).await;
    assert_eq!(queue_length(&node), 0);
}

#[tokio::test(start_paused = true)]
async fn retry_keeps_queue_position_when_first_connection_closes() {
    let (node, service) = leader();
    granted(&service, acquire(101, 0, None)).await;
    let first = start(&service, acquire(102, 60_000, Some(7)));
    settle().await;
    let second = start(&service, acquire(103, 60_000, Some(7)));
    settle().await;
    first.abort();
    sleep(Duration::from_secs(10)).await;
    assert_eq!(queue_length(&node), 1);
    node.apply(release(101)).expect("the release succeeds");
    let grant = second.await.expect("the task succeeds");
    assert_eq!(token(&grant), 2);
}

#[tokio::test(start_paused = true)]
async fn original_and_retry_receive_same_grant() {
    let (node, service) = leader();
    granted(&service, acquire(101, 0, None)).await;
    let first = start(&service, acquire(102, 60_000, Some(7)));
    settle().await;
    let second = start(&service, acquire(103, 60_000, Some(7)));
    settle().await;
    node.apply(release(101)).expect("the release succeeds");
    assert_eq!(token(&first.await.expect("the task succeeds")), 2);
    assert_eq!(token(&second.await.expect("the task succeeds")), 2);
}

#[tokio::test(start_paused = true)]
async fn detached_but_connected_waiter_gets_full_ttl() {
    let (node, service) = leader();
    granted(&service, acquire(101, 0, None)).await;
    let waiter = start(&service, acquire(102, 60_000, None));
    settle().await;
    node.apply(Operation::DetachAll.into()).expect("the waiters are detached");
    node.apply(release(101)).expect("the release succeeds");
    match waiter.await.expect("the task succeeds") {
        Ok(Outcome::Granted(grants)) => {
            let left =
                grants[0].deadline.expect("the grant has a deadline").ms_since(node.lease_now());
            assert!(left > 29_000, "the lease lasts for its TTL, not for its grace: {left}");
        }
        other => panic!("{other:?}"),
    }
}

#[tokio::test(start_paused = true)]
async fn waiter_over_limit_is_rejected_as_not_applied() {
    let (node, service) = leader_with(Options { waiting_calls_max: 1, ..Options::default() });
    granted(&service, acquire(101, 0, None)).await;
    let _waiter = start(&service, acquire(102, 60_000, None));
    settle().await;
    match submit(&service, acquire(103, 60_000, None)).await {
        Err(error @ ServiceError::Overloaded(_)) => assert!(error.is_not_applied()),
        other => panic!("{other:?}"),
    }
    assert_eq!(queue_length(&node), 1);
}

#[tokio::test(start_paused = true)]
async fn drain_fails_waiters_but_keeps_queue_position() {
    let (node, service) = leader();
    granted(&service, acquire(101, 0, None)).await;
    let waiter = start(&service, acquire(102, 60_000, Some(7)));
    settle().await;
    service.drain();
    assert_eq!(waiter.await.expect("the task succeeds"), Err(ServiceError::Leaving));
    assert_eq!(queue_length(&node), 1, "the waiter stays queued for its grace");
    let rejected = submit(&service, acquire(103, 0, None)).await;
    assert_eq!(rejected, Err(ServiceError::ShuttingDown));
}

#[tokio::test(start_paused = true)]
async fn lame_duck_serves_only_requests_that_do_not_wait() {
    let (_node, service) = leader();
    granted(&service, acquire(101, 0, None)).await;
    let waiter = start(&service, acquire(102, 60_000, Some(7)));
    settle().await;
    service.enter_lame_duck();
    assert_eq!(waiter.await.expect("the task succeeds"), Err(ServiceError::Leaving));
    assert_eq!(service.readiness(), Err("this node is shutting down"));
    let rejected = submit(&service, acquire(103, 60_000, Some(8))).await;
    assert_eq!(rejected, Err(ServiceError::ShuttingDown));
    let served = submit(&service, acquire(104, 0, None)).await;
    assert!(served.is_ok(), "{served:?}");
}

#[tokio::test(start_paused = true)]
async fn follower_retries_unsent_request() {
    let pair = follower_of(&[ForwardFailure::NotSent, ForwardFailure::NotSent]);
    assert_eq!(granted(&pair.local, acquire(101, 0, None)).await.token.0, 1);
    assert_eq!(pair.follower.sent().len(), 3);
}

#[tokio::test(start_paused = true)]
async fn follower_retries_at_leader_elected_just_before_the_retry() {
    let pair = follower_of(&[ForwardFailure::NotSent]);
    let recipients = || pair.follower.sent().into_iter().map(|(to, _)| to).collect::<Vec<_>>();
    let mut acquiring = pin!(granted(&pair.local, acquire(101, 0, None)));
    assert!(acquiring.as_mut().now_or_never().is_none());

    // After its backoff, the follower selects node 2 again, and yields before it sends.
    sleep(Duration::from_millis(100)).await;
    assert!(acquiring.as_mut().now_or_never().is_none());
    assert_eq!(recipients(), [2]);

    pair.follower.local.set_leadership(leads(3, 2));
    acquiring.await;
    assert_eq!(recipients(), [2, 3]);
}

#[tokio::test(start_paused = true)]
async fn retried_acquire_with_request_id_is_granted_once() {
    let pair = follower_of(&[ForwardFailure::BrokenAfter, ForwardFailure::BrokenBefore]);
    assert_eq!(granted(&pair.local, acquire(101, 0, Some(7))).await.token.0, 1);
}

#[tokio::test(start_paused = true)]
async fn acquire_without_request_id_is_resumed_by_lease_id() {
    let pair = follower_of(&[ForwardFailure::BrokenAfter]);
    assert_eq!(granted(&pair.local, acquire(101, 0, None)).await.token.0, 1);
    let attach = RpcRequest::Propose(Operation::Attach { lease_id: LeaseId(101) }.into());
    assert_eq!(pair.follower.sent()[1], (2, attach));
}

#[tokio::test(start_paused = true)]
async fn resumed_acquire_without_lease_in_same_term_is_unknown() {
    let pair = follower_of(&[ForwardFailure::BrokenBefore]);
    let result = submit(&pair.local, acquire(101, 0, None)).await;
    assert!(matches!(result, Err(ServiceError::Unknown(_))), "{result:?}");
}

#[tokio::test(start_paused = true)]
async fn resumed_acquire_without_lease_at_new_leader_is_resent() {
    let pair = follower_of(&[ForwardFailure::Hangs]);
    let call = start(&pair.local, acquire(101, 0, None));
    settle().await;
    pair.follower.local.set_leadership(leads(3, 2));
    assert_eq!(token(&call.await.expect("the task succeeds")), 1);
    let sent: Vec<_> = pair.follower.sent().into_iter().map(|(to, _)| to).collect();
    assert_eq!(sent, [2, 3, 3], "the acquire, the question for its lease, the acquire");
}

#[tokio::test(start_paused = true)]
async fn resumed_acquire_without_lease_at_reelected_leader_is_unknown() {
    let pair = follower_of(&[ForwardFailure::Hangs, ForwardFailure::BrokenBefore]);
    let call = start(&pair.local, acquire(101, 0, None));
    settle().await;
    // Node 3 becomes the leader, and then node 2 is elected again.
    pair.follower.local.set_leadership(leads(3, 2));
    settle().await;
    pair.follower.local.set_leadership(leads(2, 3));
    assert!(matches!(call.await.expect("the task succeeds"), Err(ServiceError::Unknown(_))));
}

#[tokio::test(start_paused = true)]
async fn rejection_after_ambiguous_attempt_is_unknown() {
    let pair = follower_of(&[ForwardFailure::NotSent, ForwardFailure::BrokenBefore]);
    granted(&pair.leader, acquire(100, 0, None)).await;
    let result = submit(&pair.local, acquire(101, 0, Some(7))).await;
    assert!(matches!(result, Err(ServiceError::Unknown(_))), "{result:?}");
    let result = submit(&pair.local, acquire(102, 0, Some(8))).await;
    assert!(matches!(result, Ok(Outcome::Rejected(Rejection::LockHeld(_)))), "{result:?}");
    // In a batch, each command is judged separately.
    pair.follower.failures.lock().expect("not poisoned").push_back(ForwardFailure::BrokenBefore);
    let RpcRequest::Propose(held) = acquire(103, 0, Some(9)) else { panic!("expected a command") };
    let request = RpcRequest::ProposeAll(vec![held, release(100)]);
    let response = pair.local.call(request, REQUEST_DEADLINE).await.expect("the call succeeds");
    let ResponseBody::Outcomes(all) = response.body else { panic!("{response:?}") };
    assert!(
        matches!(&all[..], [Err(ServiceError::Unknown(_)), Ok(Outcome::Released(_))]),
        "{all:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn partitioned_follower_fails_waiting_requests() {
    let pair = follower_of(&[]);
    let forever = acquire_for(86_400_000, 100, 0, None);
    granted(&pair.leader, forever).await;
    let call = start(&pair.local, acquire(101, 3_600_000, Some(7)));
    sleep(Duration::from_mins(1)).await;
    assert!(!call.is_finished(), "a long wait is no reason to end it");
    let started = Instant::now();
    pair.follower.is_cut_off.store(true, Ordering::Relaxed);
    assert!(matches!(call.await.expect("the task succeeds"), Err(ServiceError::Unknown(_))));
    assert!(started.elapsed() < Duration::from_secs(15), "{:?}", started.elapsed());
}

#[tokio::test(start_paused = true)]
async fn follower_that_cannot_forward_is_not_ready_and_ends_waits() {
    let pair = follower_of(&[]);
    pair.follower.is_behind_firewall.store(true, Ordering::Relaxed);
    assert_eq!(pair.local.readiness(), Err("this node cannot connect to the leader"));

    let started = Instant::now();
    let result = submit(&pair.local, acquire(101, 3_600_000, Some(7))).await;
    assert_eq!(result, Err(ServiceError::NoLeader));
    assert!(started.elapsed() < Duration::from_secs(15), "{:?}", started.elapsed());
}

#[tokio::test(start_paused = true)]
async fn force_release_of_all_holders_is_not_retried() {
    let pair = follower_of(&[ForwardFailure::BrokenAfter]);
    let command = Command::from(Operation::ForceRelease {
        name: name(),
        target: ForceTarget::All,
        lock_delay: None,
        reason: Reason::new("stuck").expect("the reason is valid"),
    });
    let result = submit(&pair.local, RpcRequest::Propose(command)).await;
    assert!(matches!(result, Err(ServiceError::Unknown(_))), "{result:?}");
    assert_eq!(pair.follower.sent().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn follower_retries_renew_and_release_after_lost_response() {
    let pair = follower_of(&[]);
    granted(&pair.local, acquire(101, 0, None)).await;
    pair.follower.failures.lock().expect("not poisoned").push_back(ForwardFailure::BrokenAfter);
    let renew = Command::from(Operation::Renew { lease_id: LeaseId(101) });
    let renewed = submit(&pair.local, RpcRequest::Propose(renew)).await;
    assert!(matches!(renewed, Ok(Outcome::Renewed(_))), "{renewed:?}");
    pair.follower.failures.lock().expect("not poisoned").push_back(ForwardFailure::BrokenAfter);
    let released = submit(&pair.local, RpcRequest::Propose(release(101))).await;
    assert!(matches!(released, Ok(Outcome::Released(_))), "{released:?}");
}

#[tokio::test(start_paused = true)]
async fn request_without_leader_is_not_applied_at_deadline() {
    let pair = follower_of(&[]);
    pair.follower.local.set_leadership(Leadership::default());
    let started = Instant::now();
    let result = submit(&pair.local, acquire(101, 0, None)).await;
    assert_eq!(result, Err(ServiceError::NoLeader));
    assert_eq!(started.elapsed().as_secs(), REQUEST_DEADLINE.as_secs());
}

#[tokio::test(start_paused = true)]
async fn unsent_request_is_not_applied_after_leader_loss() {
    let pair = follower_of(&[ForwardFailure::NotSent]);
    let call = start(&pair.local, acquire(101, 0, None));
    settle().await;
    pair.follower.local.set_leadership(Leadership::default());
    assert_eq!(call.await.expect("the task succeeds"), Err(ServiceError::NoLeader));
}

#[tokio::test(start_paused = true)]
async fn shutdown_does_not_wait_for_leader() {
    let pair = follower_of(&[]);
    pair.follower.local.set_leadership(Leadership::default());
    let call = start(&pair.local, acquire(101, 0, None));
    settle().await;
    pair.local.drain();
    settle().await;
    assert!(call.is_finished());
    assert_eq!(call.await.expect("the task succeeds"), Err(ServiceError::ShuttingDown));
}

#[tokio::test(start_paused = true)]
async fn hung_leader_makes_write_unknown_and_read_not_applied() {
    let pair = follower_of(&[ForwardFailure::Hangs, ForwardFailure::Hangs]);
    let started = Instant::now();
    let result = submit(&pair.local, acquire(101, 0, Some(7))).await;
    assert!(matches!(result, Err(ServiceError::Unknown(_))), "{result:?}");
    assert_eq!(started.elapsed().as_secs(), REQUEST_DEADLINE.as_secs());
    let read = RpcRequest::Read(Query::Lock { name: name(), waiters_max: 1 });
    let result = pair.local.call(read, REQUEST_DEADLINE).await;
    assert_eq!(result, Err(ServiceError::NoLeader));
}

#[tokio::test(start_paused = true)]
async fn follower_abandons_hung_leader_for_new_leader() {
    let pair = follower_of(&[ForwardFailure::Hangs]);
    let call = start(&pair.local, acquire(101, 0, Some(7)));
    settle().await;
    pair.follower.local.set_leadership(leads(3, 2));
    assert_eq!(token(&call.await.expect("the task succeeds")), 1);
    assert_eq!(pair.follower.sent()[1].0, 3);
}

#[tokio::test(start_paused = true)]
async fn waiter_keeps_queue_position_across_leader_change() {
    let pair = follower_of(&[]);
    granted(&pair.local, acquire(101, 0, None)).await;
    let waiter = start(&pair.local, acquire(102, 60_000, None));
    settle().await;
    assert_eq!(queue_length(&pair.leader_node), 1);
    pair.leader_node.set_leadership(Leadership { leader_id: None, term: 2, serving_here: false });
    sleep(Duration::from_millis(500)).await;
    assert!(!waiter.is_finished());
    pair.leader_node.set_leadership(serves(3));
    pair.leader_node.apply(Operation::DetachAll.into()).expect("the waiters are detached");
    sleep(Duration::from_millis(500)).await;
    pair.leader_node.apply(release(101)).expect("the release succeeds");
    assert_eq!(token(&waiter.await.expect("the task succeeds")), 2);
}

#[tokio::test(start_paused = true)]
async fn follower_resumes_waiter_of_draining_leader() {
    let pair = follower_of(&[]);
    granted(&pair.local, acquire(101, 0, None)).await;
    let waiter = start(&pair.local, acquire(102, 60_000, None));
    settle().await;
    pair.leader.drain();
    sleep(Duration::from_secs(1)).await;
    assert!(!waiter.is_finished());
    let attach = RpcRequest::Propose(Operation::Attach { lease_id: LeaseId(102) }.into());
    assert!(pair.follower.sent().contains(&(2, attach)));
}

#[tokio::test(start_paused = true)]
async fn stale_read_on_partitioned_follower_has_unknown_age() {
    let pair = follower_of(&[]);
    pair.follower.is_cut_off.store(true, Ordering::Relaxed);
    let read = crate::rpc::typed::lock(name(), 0);
    let (response, age) =
        pair.local.read_stale(&Caller::default(), read).await.expect("the request is answered");
    assert_eq!((response.body.name, age), (name(), None));
}

#[tokio::test(start_paused = true)]
async fn fence_check_follows_log_not_leader_clock() {
    // No `Advance` is committed, as on a leader that is about to lose its quorum.
    let (node, ids) = (SingleNode::new(), counting_ids());
    let service = Service::new(node.clone(), Arc::new(NoopObserver), ids, Options::default());
    let grant = granted(&service, acquire_for(100, 101, 0, None)).await;
    sleep(Duration::from_millis(150)).await;
    let fence = || RpcRequest::Read(Query::Fence { name: name(), token: grant.token });
    let answered = |response: RpcResponse| match response.body {
        ResponseBody::Fence(held) => held.is_some(),
        other => panic!("not a fence: {other:?}"),
    };
    // The clock of the next leader starts at the last log entry, so the lease may continue.
    let due = service.call(fence(), REQUEST_DEADLINE).await.expect("the request is answered");
    assert!(answered(due), "due, and not ended");
    node.apply(Operation::Advance.into()).expect("the end");
    let ended = service.call(fence(), REQUEST_DEADLINE).await.expect("the request is answered");
    assert!(!answered(ended));
}

/// Returns the acquire that a request proposes.
fn acquire_in(request: RpcRequest) -> Acquire {
    let RpcRequest::Propose(Command { operation: Operation::Acquire(acquire), .. }) = request
    else {
        panic!("the request is not an acquire")
    };
    acquire
}

/// Returns the claim of a plain acquire for modification.
fn claim_of(acquire: &mut Acquire) -> &mut Claim {
    let Claims::One(claim) = &mut acquire.claims else {
        panic!("the acquire has a list of claims")
    };
    claim
}
