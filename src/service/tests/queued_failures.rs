//! Requests that fail or disconnect while they are queued for a lock.

use std::sync::MutexGuard;
use std::sync::atomic::{AtomicU16, Ordering};
use std::task::{Context, Waker};

use futures_util::future::BoxFuture;
use oarlock_core::command::{Command, LEVEL, Operation};
use oarlock_core::limits::EXPIRIES_PER_ADVANCE_MAX;
use oarlock_core::query::LeaseView;

use super::*;

type Hook = Box<dyn Fn(&Command) + Send + Sync>;

/// A leader that rejects, delays or drops proposals as scripted, and applies all others.
pub(super) struct ScriptedLeader {
    node: Arc<SingleNode>,
    /// One entry per proposal. `None` applies the proposal normally.
    script: Mutex<VecDeque<Option<Failure>>>,
    on_detached: Mutex<Option<Hook>>,
    detached: Mutex<Vec<Command>>,
    advances: Mutex<Advances>,
    /// The cluster's feature level.
    pub(super) level: AtomicU16,
}

/// The number of `Advance` proposals.
#[derive(Default)]
struct Advances {
    all: usize,
    under_way: usize,
    most_under_way: usize,
}

pub(super) enum Failure {
    Fails(ProposeError),
    Hangs,
    /// Applies the proposal immediately, and responds after this delay.
    Late(Duration),
    /// Applies the proposal after this time.
    Delayed(Duration),
}

impl ScriptedLeader {
    pub(super) fn new(script: Vec<Option<Failure>>) -> (Arc<Self>, Arc<Service>) {
        Self::with(script, Options::default())
    }

    fn with(script: Vec<Option<Failure>>, options: Options) -> (Arc<Self>, Arc<Service>) {
        let (replicator, service) = Self::without_expiry(script, options);
        let leader = Arc::clone(&service);
        tokio::spawn(async move { leader.run_leader_tasks().await });
        (replicator, service)
    }

    /// Creates a service without the expiry task.
    fn without_expiry(script: Vec<Option<Failure>>, options: Options) -> (Arc<Self>, Arc<Service>) {
        let replicator = Arc::new(Self {
            node: SingleNode::new(),
            script: Mutex::new(script.into()),
            on_detached: Mutex::default(),
            detached: Mutex::default(),
            advances: Mutex::default(),
            level: AtomicU16::new(LEVEL),
        });
        let local = Arc::clone(&replicator);
        let service = Service::new(local, Arc::new(NoopObserver), counting_ids(), options);
        let as_upcalls: Arc<dyn ReplicationCallbacks> = service.clone();
        let upcalls: Weak<dyn ReplicationCallbacks> = Arc::downgrade(&as_upcalls);
        replicator.node.attach(upcalls);
        (replicator, service)
    }

    fn next(&self) -> Option<Failure> {
        self.script.lock().unwrap_or_else(PoisonError::into_inner).pop_front().flatten()
    }

    fn advances(&self) -> MutexGuard<'_, Advances> {
        self.advances.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Proposes an `Advance` once all other ready tasks have run.
    async fn advance(&self) -> Result<Outcome, ProposeError> {
        {
            let mut advances = self.advances();
            advances.all += 1;
            advances.under_way += 1;
            advances.most_under_way = advances.most_under_way.max(advances.under_way);
        }
        tokio::task::yield_now().await;
        self.advances().under_way -= 1;
        self.node.propose(Operation::Advance.into()).await
    }

    /// Appends a failure to the script.
    pub(super) fn then(&self, failure: Failure) {
        self.script.lock().unwrap_or_else(PoisonError::into_inner).push_back(Some(failure));
    }

    fn detached(&self) -> Vec<Command> {
        self.detached.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

impl Replicator for ScriptedLeader {
    fn writes_level(&self, level: u16) -> bool {
        level <= self.level.load(Ordering::Relaxed)
    }

    fn propose(&self, command: Command) -> BoxFuture<'_, Result<Outcome, ProposeError>> {
        Box::pin(async move {
            if matches!(command.operation, Operation::Advance) {
                return self.advance().await;
            }
            match self.next() {
                None => self.node.propose(command).await,
                Some(Failure::Fails(error)) => Err(error),
                Some(Failure::Hangs) => std::future::pending().await,
                Some(Failure::Delayed(time)) => {
                    sleep(time).await;
                    self.node.propose(command).await
                }
                Some(Failure::Late(time)) => {
                    let outcome = self.node.propose(command).await;
                    sleep(time).await;
                    outcome
                }
            }
        })
    }

    fn propose_detached(&self, command: Command) {
        self.detached.lock().unwrap_or_else(PoisonError::into_inner).push(command.clone());
        if let Some(upon) = &*self.on_detached.lock().unwrap_or_else(PoisonError::into_inner) {
            upon(&command);
        }
        self.node.propose_detached(command);
    }

    fn read_barrier(&self) -> BoxFuture<'_, Result<(), ProposeError>> {
        self.node.read_barrier()
    }

    fn transfer_leader(
        &self,
        to: Option<NodeId>,
    ) -> BoxFuture<'_, Result<TransferResult, ProposeError>> {
        self.node.transfer_leader(to)
    }

    fn change_members(
        &self,
        change: MemberChange,
    ) -> BoxFuture<'_, Result<Result<(), MembershipError>, ProposeError>> {
        self.node.change_members(change)
    }

    fn backup(&self, applied_index: u64) -> BoxFuture<'_, Result<Backup, ProposeError>> {
        self.node.backup(applied_index)
    }

    fn rows_to_back_up(&self) -> u64 {
        self.node.rows_to_back_up()
    }

    fn leadership(&self) -> watch::Receiver<Leadership> {
        self.node.leadership()
    }

    fn next_apply(&self) -> BoxFuture<'_, ()> {
        self.node.next_apply()
    }

    fn visit_machine(&self, visit: &mut dyn FnMut(&Machine)) {
        self.node.visit_machine(visit);
    }

    fn wall_ms(&self) -> u64 {
        self.node.wall_ms()
    }

    fn lease_now(&self) -> LeaseTime {
        self.node.lease_now()
    }

    fn forward(
        &self,
        _to: NodeId,
        _by: Option<String>,
        _call: RpcRequest,
    ) -> BoxFuture<'_, Result<RpcResponse, ForwardError>> {
        Box::pin(async move { Err(ForwardError::NotSent("it leads itself".to_owned())) })
    }

    fn status(&self) -> ClusterStatus {
        self.node.status()
    }

    fn staleness(&self) -> Option<Duration> {
        None
    }
}

#[tokio::test(start_paused = true)]
async fn queued_request_is_never_reported_as_not_applied() {
    let rejected = Failure::Fails(ProposeError::NotApplied("too many commands wait"));
    // The proposals: the holder, the waiter, its retry, and the retry's attach, which fails.
    let (replicator, service) = ScriptedLeader::new(vec![None, None, None, Some(rejected)]);
    granted(&service, acquire(101, 0, None)).await;
    let _first = start(&service, acquire(102, 60_000, Some(7)));
    settle().await;
    let retry = service.leader.serve_as(None, &acquire(103, 60_000, Some(7))).await;
    assert!(matches!(retry, Err(ServiceError::Unknown(_))), "{retry:?}");
    assert_eq!(queue_length(&replicator.node), 1);
}

#[tokio::test(start_paused = true)]
async fn retry_at_waiter_limit_does_not_dequeue_original() {
    let options = Options { waiting_calls_max: 2, ..Options::default() };
    let (replicator, service) = ScriptedLeader::with(vec![], options);
    granted(&service, acquire(101, 0, None)).await;
    let first = start(&service, acquire(102, 60_000, Some(7)));
    settle().await;
    first.abort();
    settle().await;
    let _other = start(&service, acquire(103, 60_000, None));
    settle().await;
    // The retry takes the last waiter slot, and reuses it when it switches to the original lease
    // id.
    let retry = start(&service, acquire(104, 60_000, Some(7)));
    settle().await;
    assert!(!retry.is_finished(), "the retry finds a free slot and waits");
    let late = service.leader.serve_as(None, &acquire(105, 60_000, Some(7))).await;
    assert!(matches!(late, Err(ServiceError::Overloaded(_))), "{late:?}");
    assert_eq!(queue_length(&replicator.node), 2);
}

#[tokio::test(start_paused = true)]
async fn detach_does_not_override_concurrent_attach() {
    let (replicator, service) = ScriptedLeader::new(vec![]);
    granted(&service, acquire(101, 0, None)).await;
    let first = start(&service, acquire(102, 60_000, Some(7)));
    settle().await;
    // A second connection registers at the moment when the first is detached.
    let again = Arc::clone(&service);
    let again: Hook = Box::new(move |command| {
        if matches!(command.operation, Operation::Detach { .. }) {
            let service = Arc::clone(&again);
            let retry = async move { submit(&service, acquire(103, 60_000, Some(7))).await };
            let mut retry = Box::pin(retry);
            let polled = retry.as_mut().poll(&mut Context::from_waker(Waker::noop()));
            assert!(polled.is_pending(), "the request waits");
            std::mem::forget(retry);
        }
    });
    *replicator.on_detached.lock().expect("no thread panicked") = Some(again);
    first.abort();
    settle().await;
    let lease_id = LeaseId(102);
    let said = [
        Command::from(Operation::Detach { lease_id }),
        Command::from(Operation::Attach { lease_id }),
    ];
    assert_eq!(replicator.detached(), said);
    sleep(Duration::from_secs(10)).await;
    assert_eq!(queue_length(&replicator.node), 1, "the retry was attached last");
}

#[tokio::test(start_paused = true)]
async fn retry_dropped_in_flight_leaves_grace_period_running() {
    // The proposals: the holder, the waiter, its retry, and the retry's attach, which hangs.
    let (replicator, service) = ScriptedLeader::new(vec![None, None, None, Some(Failure::Hangs)]);
    granted(&service, acquire(101, 0, None)).await;
    let first = start(&service, acquire(102, 60_000, Some(7)));
    settle().await;
    first.abort();
    sleep(Duration::from_millis(1_500)).await;
    let retry = start(&service, acquire(103, 60_000, Some(7)));
    settle().await;
    retry.abort();
    sleep(Duration::from_millis(3_600)).await;
    assert_eq!(queue_length(&replicator.node), 0);
}

#[tokio::test(start_paused = true)]
async fn long_wait_without_leader_fails_at_default_deadline() {
    let pair = follower_of(&[]);
    pair.follower.local.set_leadership(Leadership::default());
    let started = Instant::now();
    let result = submit(&pair.local, acquire(101, 600_000, None)).await;
    assert_eq!(result, Err(ServiceError::NoLeader));
    assert_eq!(started.elapsed().as_secs(), REQUEST_DEADLINE.as_secs());
}

#[tokio::test(start_paused = true)]
async fn gateway_retry_does_not_extend_wait() {
    let pair = follower_of(&[]);
    granted(&pair.local, acquire(101, 0, None)).await;
    let started = Instant::now();
    let waiter = start(&pair.local, acquire(102, 5_000, Some(7)));
    sleep(Duration::from_secs(3)).await;
    pair.follower.local.set_leadership(leads(3, 2));
    match waiter.await.expect("the task succeeds") {
        Ok(Outcome::Rejected(Rejection::LeaseGone(ended))) => {
            assert_eq!(ended.end_reason, EndReason::WaitTimeout);
        }
        other => panic!("{other:?}"),
    }
    assert_eq!(started.elapsed().as_secs(), 5);
    assert_eq!(pair.follower.sent().last().map(|(to, _)| *to), Some(3));
}

#[tokio::test(start_paused = true)]
async fn late_grant_is_expired_in_log_before_response() {
    let late = Failure::Late(Duration::from_mins(2));
    let (replicator, service) =
        ScriptedLeader::without_expiry(vec![Some(late)], Options::default());
    let response = service.leader.serve_as(None, &acquire(101, 0, None)).await.expect("a response");
    let ResponseBody::Outcome(Outcome::Rejected(Rejection::LeaseGone(ended))) = response.body
    else {
        panic!("{response:?}");
    };
    assert_eq!(ended.end_reason, EndReason::Expired);
    let known = replicator.node.with_machine(|machine| machine.lease(ended.lease_id));
    assert_eq!(known, LeaseView::Ended(ended));
}

#[tokio::test(start_paused = true)]
async fn late_grants_share_sequential_advance_proposals() {
    let count = EXPIRIES_PER_ADVANCE_MAX + 36;
    let late = || Some(Failure::Late(Duration::from_secs(1)));
    let script = (0..count).map(|_| late()).collect();
    let (replicator, service) = ScriptedLeader::without_expiry(script, Options::default());
    let acquire_own = |id: usize| {
        // The response arrives after the lease's TTL, but before the request's deadline.
        let mut acquire = acquire_in(acquire_for(100, id as u128, 0, None));
        claim_of(&mut acquire).name = LockName::new(&format!("own/{id}")).expect("a valid name");
        start(&service, RpcRequest::Propose(acquire.into()))
    };
    let calls: Vec<_> = (1..=count).map(acquire_own).collect();
    for call in calls {
        let result = call.await.expect("the task succeeds");
        let over = matches!(&result, Ok(Outcome::Rejected(Rejection::LeaseGone(ended)))
            if ended.end_reason == EndReason::Expired);
        assert!(over, "{result:?}");
    }
    let advances = replicator.advances();
    assert_eq!(
        (advances.all, advances.most_under_way),
        (2, 1),
        "as many ends as fit into one each"
    );
}
