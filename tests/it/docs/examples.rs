//! Runs the examples of the Rust client against a cluster.

use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::time::Duration;

use oarlock_client::{Client, Options};
use tokio::runtime::Runtime;
use tokio::sync::Barrier;
use tokio::time::sleep;

use crate::support::cluster::Cluster;

#[expect(dead_code, reason = "its `main` is for people")]
#[path = "../../../src/client/examples/election.rs"]
mod election;
#[expect(dead_code, reason = "its `main` is for people")]
#[path = "../../../src/client/examples/fenced_writer.rs"]
mod fenced_writer;
#[expect(dead_code, reason = "its `main` is for people")]
#[path = "../../../src/client/examples/migration.rs"]
mod migration;
#[expect(dead_code, reason = "its `main` is for people")]
#[path = "../../../src/client/examples/semaphore.rs"]
mod semaphore;
#[expect(dead_code, reason = "its `main` is for people")]
#[path = "../../../src/client/examples/single_worker.rs"]
mod single_worker;

fn client(cluster: &Cluster) -> Client {
    let endpoints = cluster.nodes.iter().map(|node| node.api.clone()).collect();
    Client::new(Options { endpoints, ..Options::default() })
}

fn runtime() -> Runtime {
    Runtime::new().expect("a runtime")
}

#[test]
fn single_worker_runs_one_instance_at_a_time() {
    let cluster = Cluster::shared();
    let (client, order) = (client(&cluster), Mutex::new(Vec::new()));
    let work = async |token| {
        let is_first = {
            let mut order = order.lock().expect("no panic");
            order.push(token);
            order.len() == 1
        };
        // The first worker works until the second one waits.
        if is_first {
            while client.inspect("worker/active", false).await.expect("no error").queue_length == 0
            {
                sleep(Duration::from_millis(20)).await;
            }
        }
        order.lock().expect("no panic").push(token);
        token
    };
    let (one, other) = runtime().block_on(async {
        tokio::join!(
            single_worker::stand_by_and_work(&client, work),
            single_worker::stand_by_and_work(&client, work)
        )
    });
    let [one, other] = [one, other].map(|it| it.expect("no error").expect("it was not lost"));
    let (first, second) = (one.min(other), one.max(other));
    assert!(first < second);
    assert_eq!(*order.lock().expect("no panic"), [first, first, second, second]);
}

#[test]
fn migration_runs_once_across_instances() {
    let cluster = Cluster::shared();
    let (client, runs) = (client(&cluster), AtomicUsize::new(0));
    let migrate = || {
        let work = |_token| assert_eq!(runs.fetch_add(1, SeqCst), 0);
        migration::migrate(&client, "7", work).expect("no error")
    };
    let done: Vec<bool> = std::thread::scope(|scope| {
        let instances: Vec<_> = (0..4).map(|_| scope.spawn(migrate)).collect();
        instances.into_iter().map(|it| it.join().expect("no panic")).collect()
    });
    assert_eq!(done.iter().filter(|is_mine| **is_mine).count(), 1);
    let lock = cluster.retry_request("GET", "/v1/locks/db/schema", "");
    assert_eq!(lock.body["held"], false, "a guard that is dropped waits for its release");
}

#[test]
fn semaphore_admits_three_holders() {
    let cluster = Cluster::shared();
    let (client, inside, most) = (client(&cluster), AtomicUsize::new(0), AtomicUsize::new(0));
    let three = Barrier::new(3);
    let work = || async {
        most.fetch_max(inside.fetch_add(1, SeqCst) + 1, SeqCst);
        // Each task keeps its permit until three tasks hold one.
        three.wait().await;
        inside.fetch_sub(1, SeqCst);
    };
    runtime().block_on(async {
        let all = (0..6).map(|_| semaphore::with_permit(&client, work()));
        for done in futures_util::future::join_all(all).await {
            done.expect("no error");
        }
    });
    assert_eq!(most.load(SeqCst), 3);
}

#[test]
fn election_followers_observe_each_leader() {
    let cluster = Cluster::shared();
    let client = client(&cluster);
    runtime().block_on(async {
        let (seen, mut leaders) = tokio::sync::mpsc::channel(8);
        let following = election::follow(&client, |leader| {
            let leader = leader.map(str::to_owned);
            let is_last = leader.as_deref() == Some("b");
            seen.try_send(leader).expect("few changes");
            !is_last
        });
        let leading = async {
            assert_eq!(leaders.recv().await, Some(None), "nobody leads at first");
            let first = election::lead(&client, "a").await?;
            assert_eq!(leaders.recv().await, Some(Some("a".to_owned())));
            let term = first.term();
            first.resign().await?;
            let second = election::lead(&client, "b").await?;
            assert!(second.term() > term);
            // The follower may see that there is no leader in between.
            while leaders.recv().await.expect("a leader") != Some("b".to_owned()) {}
            second.resign().await
        };
        let (followed, led) = tokio::join!(following, leading);
        followed.and(led).expect("no error");
    });
}

#[test]
fn fenced_writer_rejects_stale_token() {
    let cluster = Cluster::shared();
    let (client, mut store) = (client(&cluster), fenced_writer::Store::default());
    let taken = runtime().block_on(fenced_writer::two_writers(&client, &mut store));
    assert_eq!(taken.expect("no error"), [true, true, false]);
    assert_eq!(store.text, "by the second");
}
