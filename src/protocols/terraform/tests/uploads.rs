//! Tests of concurrent writes: their memory, and their share of the log.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use futures_util::{StreamExt as _, stream};
use oarlock_service::REQUEST_DEADLINE;
use oarlock_service::single_node::SingleNode;
use tokio::sync::SetOnce;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use super::super::compression::STEP_BYTES;
use super::super::upload::{SHARED_BYTES, SLOTS, STALL_TIMEOUT, WORKING_BYTES};
use super::*;

/// The number of uploads that a node has memory for, if each has sent one step.
const STARTED_UPLOADS_MAX: usize = SHARED_BYTES / STEP_BYTES + SLOTS;
/// The same if each is complete, and compresses well.
const UPLOADS_MAX: usize = SHARED_BYTES / (WORKING_BYTES + STEP_BYTES) + SLOTS;

fn node_with_commit_delay(delay: Duration) -> (Arc<SingleNode>, Arc<Node>) {
    let replicator = SingleNode::new();
    let node = Node(Terraform::new(single_node::serve(&replicator)));
    replicator.delay_commits(delay);
    (replicator, Arc::new(node))
}

/// Lets the node work until it is idle. The paused clock does not advance before that.
async fn run_until_idle() {
    sleep(Duration::from_millis(1)).await;
}

/// Clients that each send the start of a state, and the rest once they are resumed.
#[derive(Default)]
struct StalledClients {
    resumed: Arc<SetOnce<()>>,
    writes: Vec<JoinHandle<u16>>,
}

impl StalledClients {
    async fn start(node: &Arc<Node>, count: usize, start: &str) -> Self {
        let mut clients = Self::default();
        let start = Bytes::from(start.to_owned());
        for number in 0..count {
            let resumed = Arc::clone(&clients.resumed);
            let end = stream::once(async move {
                resumed.wait().await;
                Bytes::from("end")
            });
            let frames = stream::iter([start.clone()]).chain(end).map(Ok::<_, std::io::Error>);

            let (node, path) = (Arc::clone(node), format!("/terraform/stalled-{number}"));
            let write = async move { node.send("POST", &path, Body::from_stream(frames)).await.0 };
            clients.writes.push(tokio::spawn(write));
        }
        run_until_idle().await;
        clients
    }

    async fn statuses(self) -> Vec<u16> {
        let _ = self.resumed.set(());
        let writes = join_all(self.writes).await;
        writes.into_iter().map(|status| status.expect("the write does not panic")).collect()
    }
}

/// Writes a state, and returns the time that this took.
async fn timed_write(node: &Node, name: usize, state: &str) -> Duration {
    let started_at = Instant::now();
    assert_eq!(node.send("POST", &format!("/terraform/{name}"), state.to_owned()).await.0, 200);
    started_at.elapsed()
}

#[tokio::test(start_paused = true)]
async fn upload_over_memory_bound_waits_beyond_body_timeout() {
    // Each upload holds its memory until its commit, so the last ones wait for 36 s.
    let (_, node) = node_with_commit_delay(Duration::from_secs(9));
    let state = "0".repeat(STEP_BYTES);
    let times = join_all((0..=4 * UPLOADS_MAX).map(|name| timed_write(&node, name, &state))).await;
    assert!(times.iter().max() >= Some(&Duration::from_secs(36 + 9)));
}

#[tokio::test(start_paused = true)]
async fn uploads_that_have_used_up_shared_memory_all_finish() {
    let (_, node) = node_with_commit_delay(Duration::ZERO);
    // Each of them needs more memory for its compressor.
    let clients = StalledClients::start(&node, STARTED_UPLOADS_MAX, &"0".repeat(STEP_BYTES)).await;
    assert!(clients.statuses().await.iter().all(|status| *status == 200));
}

#[tokio::test(start_paused = true)]
async fn stalled_uploads_within_memory_bound_delay_nobody_and_succeed() {
    for (count, sent_bytes) in [(4 * UPLOADS_MAX, 1_000), (2 * UPLOADS_MAX, STEP_BYTES)] {
        let (_, node) = node_with_commit_delay(Duration::ZERO);
        let clients = StalledClients::start(&node, count, &"0".repeat(sent_bytes)).await;
        sleep(2 * STALL_TIMEOUT).await;

        assert_eq!(timed_write(&node, 0, &noise(300_000)).await, Duration::ZERO);
        assert!(clients.statuses().await.iter().all(|status| *status == 200));
    }
}

#[tokio::test(start_paused = true)]
async fn stalled_uploads_lose_memory_to_waiting_upload_with_retryable_error() {
    let (_, node) = node_with_commit_delay(Duration::ZERO);
    let steps = 16;
    let count = SHARED_BYTES / (steps * STEP_BYTES) + SLOTS;
    let clients = StalledClients::start(&node, count, &"0".repeat(steps * STEP_BYTES)).await;

    assert_eq!(timed_write(&node, 0, "a small state").await, Duration::ZERO);
    assert!(timed_write(&node, 1, &noise(300_000)).await <= STALL_TIMEOUT);
    let statuses = clients.statuses().await;
    assert!(statuses.contains(&503) && statuses.iter().all(|status| matches!(status, 200 | 503)));
}

#[tokio::test(start_paused = true)]
async fn slow_link_carries_one_transaction_of_chunks_at_a_time() {
    let commit = Duration::from_secs(2);
    let (replicator, node) = node_with_commit_delay(Duration::ZERO);
    // A link that was fast for an earlier write gives the later ones no larger window.
    timed_write(&node, 0, &noise(1_000_000)).await;
    replicator.delay_commits(commit);

    // This compresses to four chunks, which take two transactions. A last commit replaces the state.
    let state = noise(300_000);
    let mut times = join_all((1..=8).map(|name| timed_write(&node, name, &state))).await;
    times.sort();
    assert_eq!(times, (10..=17).map(|commits| commits * commit).collect::<Vec<_>>());
    assert!(times[7] > REQUEST_DEADLINE, "the wait does not count toward a deadline");
}

#[tokio::test(start_paused = true)]
async fn distant_link_carries_chunks_of_several_writers_until_it_slows_down() {
    let (quick_commit, slow_commit) = (Duration::from_millis(100), Duration::from_secs(1));
    let (replicator, node) = node_with_commit_delay(quick_commit);

    // Each write has twelve chunks. In the smallest window, they would take 49 commits.
    let state = noise(1_000_000);
    let write_all = || join_all((0..8).map(|name| timed_write(&node, name, &state)));
    let slowest = write_all().await.into_iter().max();
    assert!(slowest <= Some(8 * quick_commit), "{slowest:?}");

    // The window has just reached its full size. The last 34 chunks then go two at a time.
    let slow_down = async {
        sleep(quick_commit * 7 / 2).await;
        replicator.delay_commits(slow_commit);
    };
    let (times, ()) = tokio::join!(write_all(), slow_down);
    assert!(times.iter().any(|time| *time > 16 * slow_commit), "{times:?}");
}
