//! Commands that a follower forwards together.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::join_all;
use oarlock_core::command::{Acquire, Command, LeaseTerm, Mode};
use oarlock_core::ids::{LeaseId, LockName, Metadata, Owner, Token};
use oarlock_core::outcome::{Grant, Outcome};
use oarlock_core::time::{Grace, LeaseTime, LockDelay, Wait};
use oarlock_service::call::{Call, Reply, ReplyBody};
use oarlock_service::error::ServiceError;
use oarlock_service::replicator::ForwardError;
use oarlock_storage::mutex::lock;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

use super::fake::{Node, peers};

/// Leases whose command is refused, has to wait, or is granted for a time that is over.
const REFUSED: u128 = 10_000;
const QUEUED: u128 = 10_001;
const EXPIRED: u128 = 10_002;

fn expired() -> Outcome {
    Outcome::Granted(Box::new(Grant {
        lease_id: LeaseId(EXPIRED),
        name: LockName::new("a").expect("a name"),
        mode: Mode::Exclusive,
        owner: Owner::new("me").expect("an owner"),
        token: Token(1),
        session_id: None,
        ttl_ms: Some(1),
        granted_at: LeaseTime(0),
        waited_ms: 0,
        deadline: Some(LeaseTime(1)),
        metadata: Metadata::default(),
    }))
}

fn release(lease: u128) -> Call {
    Call::Propose(Command::Release { lease_id: LeaseId(lease) })
}

fn acquire(lease: u128) -> Call {
    Call::Propose(Command::Acquire(Acquire {
        lease_id: LeaseId(lease),
        name: LockName::new("a").expect("a name"),
        owner: Owner::new("me").expect("an owner"),
        mode: Mode::Exclusive,
        term: LeaseTerm::Forever,
        wait: Wait::new(0).expect("a wait"),
        grace: Grace::new(1_000).expect("a grace"),
        request_id: None,
        metadata: Metadata::default(),
        lock_delay: LockDelay::new(0).expect("a lock-delay"),
    }))
}

/// Answers with the number of commands of a call as the time. A client called `denied` may not propose several.
fn answer(by: Option<&str>, call: Call) -> Result<Reply, ServiceError> {
    let (now, body) = match call {
        Call::Propose(_) => (1, ReplyBody::Outcome(Outcome::Done)),
        Call::ProposeAll(_) if by == Some("denied") => {
            return Err(ServiceError::Forbidden("one of them".into()));
        }
        Call::ProposeAll(commands) => {
            let outcome = |command: &Command| match command {
                Command::Release { lease_id: LeaseId(REFUSED) } => Err(ServiceError::NoLeader),
                Command::Release { lease_id: LeaseId(QUEUED) } => {
                    Ok(Outcome::QueuedMany(Vec::new()))
                }
                Command::Release { lease_id: LeaseId(EXPIRED) } => Ok(expired()),
                _ => Ok(Outcome::Done),
            };
            let outcomes = commands.iter().map(outcome).collect();
            (commands.len() as u64, ReplyBody::Outcomes(outcomes))
        }
        _ => return Err(ServiceError::NoLeader),
    };
    Ok(Reply { now: LeaseTime(now), body })
}

/// The calls that arrived: for whom, and with how many commands.
type Calls = Arc<Mutex<Vec<(Option<String>, usize)>>>;

fn calls(node: &Node) -> Calls {
    let seen = Calls::default();
    let calls = Arc::clone(&seen);
    let handler = move |by: Option<String>, call: Call| {
        let count = if let Call::ProposeAll(commands) = &call { commands.len() } else { 1 };
        lock(&calls).push((by.clone(), count));
        async move { answer(by.as_deref(), call) }.boxed()
    };
    assert!(node.handlers.call.set(Box::new(handler)).is_ok());
    seen
}

fn done(now: u64) -> Reply {
    Reply { now: LeaseTime(now), body: ReplyBody::Outcome(Outcome::Done) }
}

#[tokio::test]
async fn commands_of_many_clients_are_one_call_and_each_has_its_own_outcome() {
    let node = Node::start(2).await;
    let seen = calls(&node);
    let peers = peers(&node);
    assert_eq!(peers.forward(2, None, release(0)).await, Ok(done(1)), "its build is not known yet");
    peers.local.levels.announced(2, 3);
    let leases = (0..140).chain([REFUSED, QUEUED, EXPIRED]);
    let answers = join_all(leases.map(|lease| peers.forward(2, None, release(lease)))).await;
    assert_eq!(answers[0], Ok(done(64)));
    assert_eq!(answers[139], Ok(done(15)));
    assert_eq!(answers[140], Err(ForwardError::Remote(ServiceError::NoLeader)));
    assert_eq!(answers[141], Ok(done(1)), "it was forwarded again, alone");
    let in_doubt = matches!(answers[142], Err(ForwardError::Broken(_)));
    assert!(in_doubt, "the lock was held for a moment: {:?}", answers[142]);
    let mut counts: Vec<usize> = lock(&seen).iter().map(|(_, count)| *count).collect();
    counts.sort_unstable();
    assert_eq!(counts, [1, 1, 15, 64, 64]);
}

#[tokio::test]
async fn clients_with_other_credentials_travel_apart_and_a_denied_one_harms_no_other() {
    let node = Node::start(2).await;
    let seen = calls(&node);
    let peers = peers(&node);
    peers.local.levels.announced(2, 3);
    let by = ["one", "denied", "one", "denied"];
    let forward = |(lease, by): (u128, &str)| peers.forward(2, Some(by.to_owned()), release(lease));
    let answers = join_all((0..).zip(by).map(forward)).await;
    assert_eq!(answers, [Ok(done(2)), Ok(done(1)), Ok(done(2)), Ok(done(1))]);
    let mut seen = lock(&seen).clone();
    seen.sort();
    let call = |by: &str, count| (Some(by.to_owned()), count);
    assert_eq!(seen, [call("denied", 1), call("denied", 1), call("denied", 2), call("one", 2)]);
}

#[tokio::test]
async fn a_client_that_hangs_up_before_its_command_is_sent_holds_up_no_other() {
    let node = Node::start(2).await;
    let seen = calls(&node);
    let peers = peers(&node);
    peers.local.levels.announced(2, 3);
    // What a client gives back is sent although it has hung up.
    let calls = [acquire(0), release(1), acquire(2), acquire(3)];
    let mut all: Vec<_> =
        calls.into_iter().map(|call| Box::pin(peers.forward(2, None, call))).collect();
    for forwarded in &mut all {
        assert!(forwarded.now_or_never().is_none());
    }
    drop(all.drain(..2));
    assert_eq!(join_all(all).await, [Ok(done(3)), Ok(done(3))]);
    assert_eq!(lock(&seen).as_slice(), [(None, 3)]);
}

#[tokio::test]
async fn a_call_is_cancelled_once_all_its_clients_have_hung_up() {
    let node = Node::start(2).await;
    let (begun, mut calls) = mpsc::channel(1);
    let handler = move |_by: Option<String>, _call: Call| {
        let begun = begun.clone();
        async move {
            // Dropped with this call, which the test notices.
            let (_held, ended) = oneshot::channel::<()>();
            begun.send(ended).await.expect("the test runs");
            std::future::pending().await
        }
        .boxed()
    };
    assert!(node.handlers.call.set(Box::new(handler)).is_ok());
    let peers = peers(&node);
    peers.local.levels.announced(2, 3);
    let clients = tokio::spawn({
        let peers = Arc::clone(&peers);
        async move { join_all((0..3).map(|lease| peers.forward(2, None, acquire(lease)))).await }
    });
    let ended = calls.recv().await.expect("it arrives");
    clients.abort();
    let ended = timeout(Duration::from_secs(5), ended).await;
    assert!(ended.expect("it is cancelled").is_err());
}
