//! Pipelines leave room for the node's other work, and slow down with the cluster.

use std::future::poll_fn;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use futures_util::FutureExt as _;

use super::*;
use crate::net::test_clients::crowd;

/// The time that the test node needs for each command.
const COMMIT: Duration = Duration::from_millis(50);

fn sets(count: usize) -> String {
    (0..count).map(|key| format!("set {key} v nx\r\n")).collect::<Vec<_>>().concat()
}

#[tokio::test(start_paused = true)]
async fn pipeline_that_the_node_answers_by_itself_yields() {
    let node = node();
    let (client, server) = duplex(1 << 20);
    let never = Box::pin(std::future::pending());
    let mut connection = node.redis.connection(Box::new(server), peer(), never);
    let polls = Arc::<AtomicUsize>::default();
    let counter = Arc::clone(&polls);
    tokio::spawn(poll_fn(move |context| {
        counter.fetch_add(1, Relaxed);
        connection.poll_unpin(context)
    }));

    let (commands, replies) = ("ping\r\n".repeat(1_000), "+PONG\r\n".repeat(1_000));
    Client(client).assert_replies(&commands, &replies).await;
    assert!(polls.load(Relaxed) >= 20, "{polls:?}");
}

#[tokio::test(start_paused = true)]
async fn pipeline_is_slowed_by_a_full_window_and_misses_no_deadline() {
    // The commands take longer than one deadline together.
    let node = node();
    node.solo.delay_commits(COMMIT);
    let _others = crowd(&node.service.pipelines, 4);
    node.connect().assert_replies(&sets(60), &"+OK\r\n".repeat(60)).await;
}

#[tokio::test(start_paused = true)]
async fn disconnect_stops_a_pipeline_that_is_slowed() {
    let node = node();
    node.solo.delay_commits(COMMIT);
    let _others = crowd(&node.service.pipelines, 4);
    let mut client = node.connect();
    client.send(sets(200).as_bytes()).await;

    sleep(COMMIT * 8 + COMMIT / 2).await;
    drop(client);
    sleep(COMMIT * 100).await;
    node.connect().assert_replies("exists 0\r\nexists 20\r\n", ":1\r\n:0\r\n").await;
}
