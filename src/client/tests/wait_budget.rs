//! Tests waits beyond the budget of wait connections. The budget follows the descriptor limit of
//! the process, so these tests have a binary of their own.

use std::time::Duration;

use oarlock_client::testing::TestCluster;
use oarlock_client::{Client, ClientError, LockGuard};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

const LONG: Duration = Duration::from_mins(10);
const DESCRIPTORS: u64 = 64;

/// Occupies all wait connections with waits for a lock that is never released.
async fn use_up_budget(
    cluster: &TestCluster,
    client: &Client,
) -> JoinSet<Result<LockGuard, ClientError>> {
    cluster.hold("crowded", "ann").await;
    let (queued, mut reports) = mpsc::channel(1_000);
    let mut waiters = JoinSet::new();
    for queued in vec![queued; 100] {
        let report = move |_| queued.try_send(()).expect("the channel has room");
        waiters.spawn(client.lock("crowded").wait(LONG).on_queued(report).acquire());
    }
    for _ in 0..DESCRIPTORS / 4 {
        reports.recv().await;
    }
    waiters
}

#[tokio::test]
async fn waits_beyond_budget_are_granted_or_time_out() {
    // The first client of the process reads the limit.
    let limit = Rlimit { current: Some(DESCRIPTORS), ..getrlimit(Resource::Nofile) };
    setrlimit(Resource::Nofile, limit).expect("a lower limit");
    let cluster = TestCluster::in_memory();
    let client = cluster.client();
    let _waiters = use_up_budget(&cluster, &client).await;

    let free = client.lock("other").wait(LONG).acquire().await.expect("a free lock");
    let short = client.lock("other").wait(Duration::from_millis(50)).acquire().await;
    let error = short.expect_err("the lock is held");
    assert!(
        matches!(&error, ClientError::Refused(problem) if problem.kind == "wait-timeout"),
        "{error:?}"
    );
    assert!(error.is_held_by_caller(), "{error}");

    // No wait connection becomes free, so these waiters must poll.
    let mut starved = JoinSet::new();
    for client in vec![client.clone(); 5] {
        starved
            .spawn(async move { client.lock("other").wait(LONG).acquire().await?.release().await });
    }
    let crowded = client.inspect("crowded", false).await.expect("the lock is inspected");
    assert_eq!(crowded.queue_length, DESCRIPTORS / 4);
    free.release().await.expect("the lock is released");
    assert!(starved.join_all().await.iter().all(Result::is_ok));
}
