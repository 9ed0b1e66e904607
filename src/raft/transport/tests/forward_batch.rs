//! Tests of the batching of forwarded commands.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::join_all;
use oarlock_core::command::{Acquire, Claim, Claims, Command, LeaseLifetime, Mode, Operation};
use oarlock_core::ids::{LeaseId, LockName, Metadata, Owner, Token};
use oarlock_core::outcome::{Grant, Outcome, PerLock};
use oarlock_core::time::{Grace, LeaseTime, LockDelay, Wait};
use oarlock_service::replicator::ForwardError;
use oarlock_service::rpc::error::ServiceError;
use oarlock_service::rpc::messages::{ResponseBody, RpcRequest, RpcResponse};
use oarlock_storage::mutex::lock;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

use super::fake::{Node, peers};

/// Lease ids whose command is rejected, queued, or granted with a deadline that has passed.
const REJECTED: u128 = 10_000;
const QUEUED: u128 = 10_001;
const EXPIRED: u128 = 10_002;

fn expired() -> Outcome {
    Outcome::granted(Box::new(Grant {
        lease_id: LeaseId(EXPIRED),
        name: LockName::new("a").expect("the name is valid"),
        mode: Mode::Exclusive,
        owner: Owner::new("me").expect("the owner is valid"),
        token: Token(1),
        session_id: None,
        ttl_ms: Some(1),
        granted_at: LeaseTime(0),
        waited_ms: 0,
        deadline: Some(LeaseTime(1)),
        metadata: Metadata::default(),
    }))
}

fn release(lease: u128) -> RpcRequest {
    RpcRequest::Propose(Operation::Release { lease_id: LeaseId(lease) }.into())
}

fn acquire(lease: u128) -> RpcRequest {
    RpcRequest::Propose(Command::from(Acquire {
        claims: Claims::One(Claim {
            lease_id: LeaseId(lease),
            name: LockName::new("a").expect("the name is valid"),
            mode: Mode::Exclusive,
            lock_delay: LockDelay::new(0).expect("the delay is valid"),
        }),
        owner: Owner::new("me").expect("the owner is valid"),
        lifetime: LeaseLifetime::Forever,
        wait: Wait::new(0).expect("the wait is valid"),
        grace: Grace::new(1_000).expect("the grace is valid"),
        request_id: None,
        metadata: Metadata::default(),
        extras: None,
    }))
}

/// Responds with the size of the batch as the lease time. The client `denied` may not send batches.
fn respond(by: Option<&str>, request: RpcRequest) -> Result<RpcResponse, ServiceError> {
    let (now, body) = match request {
        RpcRequest::Propose(_) => (1, ResponseBody::Outcome(Outcome::Done)),
        RpcRequest::ProposeAll(_) if by == Some("denied") => {
            return Err(ServiceError::Forbidden("one of them".into()));
        }
        RpcRequest::ProposeAll(commands) => {
            let outcome = |command: &Command| match command.operation {
                Operation::Release { lease_id: LeaseId(REJECTED) } => Err(ServiceError::NoLeader),
                Operation::Release { lease_id: LeaseId(QUEUED) } => {
                    Ok(Outcome::Queued(PerLock::list(Vec::new())))
                }
                Operation::Release { lease_id: LeaseId(EXPIRED) } => Ok(expired()),
                _ => Ok(Outcome::Done),
            };
            let outcomes = commands.iter().map(outcome).collect();
            (commands.len() as u64, ResponseBody::Outcomes(outcomes))
        }
        _ => return Err(ServiceError::NoLeader),
    };
    Ok(RpcResponse { now: LeaseTime(now), body })
}

/// The credential and the number of commands of each RPC that arrived.
type Calls = Arc<Mutex<Vec<(Option<String>, usize)>>>;

fn calls(node: &Node) -> Calls {
    let seen = Calls::default();
    let calls = Arc::clone(&seen);
    let handler = move |by: Option<String>, request: RpcRequest| {
        let count =
            if let RpcRequest::ProposeAll(commands) = &request { commands.len() } else { 1 };
        lock(&calls).push((by.clone(), count));
        async move { respond(by.as_deref(), request) }.boxed()
    };
    assert!(node.handlers.call.set(Box::new(handler)).is_ok());
    seen
}

fn done(now: u64) -> RpcResponse {
    RpcResponse { now: LeaseTime(now), body: ResponseBody::Outcome(Outcome::Done) }
}

#[tokio::test]
async fn batched_commands_get_individual_outcomes() {
    let node = Node::start(2).await;
    let seen = calls(&node);
    let peers = peers(&node);
    let leases = (0..140).chain([REJECTED, QUEUED, EXPIRED]);
    let results = join_all(leases.map(|lease| peers.forward(2, None, release(lease)))).await;
    assert_eq!(results[0], Ok(done(64)));
    assert_eq!(results[139], Ok(done(15)));
    assert_eq!(results[140], Err(ForwardError::Remote(ServiceError::NoLeader)));
    assert_eq!(results[141], Ok(done(1)), "the request is forwarded again, alone");
    let in_doubt = matches!(results[142], Err(ForwardError::Broken(_)));
    assert!(in_doubt, "the lock was held for a moment: {:?}", results[142]);
    let mut counts: Vec<usize> = lock(&seen).iter().map(|(_, count)| *count).collect();
    counts.sort_unstable();
    assert_eq!(counts, [1, 15, 64, 64]);
}

/// An acquire of this many locks, with the form of a list even for one.
fn acquire_list(locks: u128, has_option: bool) -> RpcRequest {
    let RpcRequest::Propose(Command { operation: Operation::Acquire(mut list), .. }) = acquire(1)
    else {
        unreachable!("the command is an acquire");
    };
    let claim = |lease| Claim { lease_id: LeaseId(lease), ..list.claims()[0].clone() };
    list.claims = Claims::List((0..locks).map(claim).collect());
    if has_option {
        list.extras_mut().options.build = Some(1);
    }
    RpcRequest::Propose(list.into())
}

/// Forwards the requests together to a leader, and returns the sizes of its RPCs.
async fn batch_sizes(requests: Vec<RpcRequest>) -> Vec<usize> {
    let node = Node::start(2).await;
    let seen = calls(&node);
    let peers = peers(&node);
    join_all(requests.into_iter().map(|request| peers.forward(2, None, request))).await;
    let mut sizes: Vec<usize> = lock(&seen).iter().map(|(_, count)| *count).collect();
    sizes.sort_unstable();
    sizes
}

#[tokio::test]
async fn acquire_with_option_is_batched() {
    let forms = vec![acquire(1), acquire_list(1, false), acquire_list(1, true)];
    assert_eq!(batch_sizes(forms).await, [3]);
}

#[tokio::test]
async fn batch_of_acquires_is_limited_by_their_locks() {
    let requests = (0..11).map(|_| acquire_list(8, false)).collect();
    assert_eq!(batch_sizes(requests).await, [3, 8]);
}

#[tokio::test]
async fn large_acquires_are_not_batched() {
    let requests = (0..3).map(|_| acquire_list(9, false)).collect();
    assert_eq!(batch_sizes(requests).await, [1, 1, 1]);
}

#[tokio::test]
async fn batches_are_split_by_credential_and_denied_batch_is_retried_singly() {
    let node = Node::start(2).await;
    let seen = calls(&node);
    let peers = peers(&node);
    let by = ["one", "denied", "one", "denied"];
    let forward = |(lease, by): (u128, &str)| peers.forward(2, Some(by.to_owned()), release(lease));
    let results = join_all((0..).zip(by).map(forward)).await;
    assert_eq!(results, [Ok(done(2)), Ok(done(1)), Ok(done(2)), Ok(done(1))]);
    let mut seen = lock(&seen).clone();
    seen.sort();
    let call = |by: &str, count| (Some(by.to_owned()), count);
    assert_eq!(seen, [call("denied", 1), call("denied", 1), call("denied", 2), call("one", 2)]);
}

#[tokio::test]
async fn disconnected_client_drops_only_its_acquire_from_batch() {
    let node = Node::start(2).await;
    let seen = calls(&node);
    let peers = peers(&node);
    // A release is sent although its client has disconnected.
    let calls = [acquire(0), release(1), acquire(2), acquire(3)];
    let mut all: Vec<_> =
        calls.into_iter().map(|request| Box::pin(peers.forward(2, None, request))).collect();
    for forwarded in &mut all {
        assert!(forwarded.now_or_never().is_none());
    }
    drop(all.drain(..2));
    assert_eq!(join_all(all).await, [Ok(done(3)), Ok(done(3))]);
    assert_eq!(lock(&seen).as_slice(), [(None, 3)]);
}

#[tokio::test]
async fn batch_is_cancelled_when_all_clients_disconnect() {
    let node = Node::start(2).await;
    let (begun, mut calls) = mpsc::channel(1);
    let handler = move |_by: Option<String>, _call: RpcRequest| {
        let begun = begun.clone();
        async move {
            // The sender is dropped with this handler, which the test detects.
            let (_held, ended) = oneshot::channel::<()>();
            begun.send(ended).await.expect("the test runs");
            std::future::pending().await
        }
        .boxed()
    };
    assert!(node.handlers.call.set(Box::new(handler)).is_ok());
    let peers = peers(&node);
    let clients = tokio::spawn({
        let peers = Arc::clone(&peers);
        async move { join_all((0..3).map(|lease| peers.forward(2, None, acquire(lease)))).await }
    });
    let ended = calls.recv().await.expect("the call arrives");
    clients.abort();
    let ended = timeout(Duration::from_secs(5), ended).await;
    assert!(ended.expect("the call is cancelled").is_err());
}
