//! Tests of `LockGuard` against a scriptable fake node.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use oarlock_client::wire::{AcquireRequest, TtlMs};
use oarlock_client::{Client, ClientError, Loss, Options};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};

/// Generous time limit for any condition, even on a slow host.
const TIMEOUT: Duration = Duration::from_mins(1);

#[derive(Default)]
struct Node {
    renewals: AtomicUsize,
    session_renewals: AtomicUsize,
    /// Renewals get no response.
    is_silent: AtomicBool,
    /// Releases are rejected for lack of a leader.
    has_no_leader: AtomicBool,
    /// Renewals are rejected as if the lease had been force-released.
    is_forced: AtomicBool,
    /// Acquires report a queue position and then hang.
    is_busy: AtomicBool,
    /// Locks are granted after a TTL has passed.
    is_slow: AtomicBool,
    /// Number of initial grants that are too short to be used. Their renewals are as short.
    late_grants: AtomicUsize,
    is_grant_late: AtomicBool,
    /// Acquires after the late grants are rejected, as during a minimum hold time.
    is_held_afterwards: AtomicBool,
    /// The request ids of the acquires.
    request_ids: Mutex<BTreeSet<String>>,
    released: Mutex<Vec<String>>,
}

fn lease(number: usize, ttl_ms: u64) -> String {
    format!(
        r#"{{"lease_id":"lease{number}","lock":"lock{number}","mode":"exclusive","owner":"me",
            "token":{},"ttl_ms":{ttl_ms},"remaining_ms":{ttl_ms},"waited_ms":0}}"#,
        number + 7
    )
}

impl Node {
    async fn start() -> (Arc<Self>, Client) {
        Self::start_with(Options::default().deadline).await
    }

    async fn start_with(deadline: Duration) -> (Arc<Self>, Client) {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port is free");
        let endpoints = vec![listener.local_addr().expect("the socket is bound").to_string()];
        let node = Arc::new(Self::default());
        let serving = Arc::clone(&node);
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(Arc::clone(&serving).serve(stream));
            }
        });
        (node, Client::new(Options { endpoints, deadline, ..Options::default() }))
    }

    async fn serve(self: Arc<Self>, mut stream: TcpStream) {
        let mut text = String::new();
        loop {
            let mut bytes = [0; 4096];
            let Ok(count @ 1..) = stream.read(&mut bytes).await else { return };
            text.push_str(&String::from_utf8_lossy(&bytes[..count]));
            let Some((head, body)) = text.split_once("\r\n\r\n") else { continue };
            let length = head.lines().find_map(|line| line.strip_prefix("content-length: "));
            if body.len() < length.map_or(0, |length| length.parse().expect("the length parses")) {
                continue;
            }
            let answer = self.answer(head, body);
            if head.contains(" /v1/locks") && self.is_slow.load(Relaxed) {
                sleep(TTL).await;
            }
            text.clear();
            if let Some(answer) = answer {
                stream.write_all(answer.as_bytes()).await.expect("the write succeeds");
            }
        }
    }

    fn answer(&self, head: &str, body: &str) -> Option<String> {
        let json = |status: u16, body: &str| {
            Some(format!("HTTP/1.1 {status} x\r\ncontent-length: {}\r\n\r\n{body}", body.len()))
        };
        let path = head.split(' ').nth(1).expect("the request has a path");
        let lease_id = path.split('/').nth(3).unwrap_or_default();
        if path.starts_with("/v1/locks") && self.is_busy.load(Relaxed) {
            return Some(
                "HTTP/1.1 200 x\r\ncontent-type: text/event-stream\r\n\r\nevent: queued\ndata: \
                 {\"lease_id\":\"lease0\",\"lock\":\"lock0\",\"position\":1,\"estimate_ms\":null,\
                 \"freezes\":[],\"why\":{\"cause\":\"held\",\"text\":\"\",\"holders\":[],\
                 \"ahead\":0,\"reopens_in_ms\":null,\"estimate_ms\":null}}\n\n"
                    .to_owned(),
            );
        }
        if path.starts_with("/v1/locks") {
            let request: serde_json::Value = serde_json::from_str(body).expect("the JSON parses");
            let ttl_ms = request["ttl_ms"].as_u64().expect("`ttl_ms` is a number");
            let request_id = request["request_id"].to_string();
            let mut request_ids = self.request_ids.lock().expect("no thread panicked");
            if request_ids.insert(request_id) {
                self.is_grant_late
                    .store(request_ids.len() <= self.late_grants.load(Relaxed), Relaxed);
            }
            if self.is_held_afterwards.load(Relaxed) && !self.is_grant_late.load(Relaxed) {
                let rest = r#""title":"t","detail":"in its minimum hold","outcome":"not_done""#;
                return json(409, &format!(r#"{{"type":"lock-held","status":409,{rest}}}"#));
            }
            let ttl_ms = if self.is_grant_late.load(Relaxed) { LATE_MS } else { ttl_ms };
            if path != "/v1/locks" {
                return json(200, &lease(0, ttl_ms));
            }
            let count = request["locks"].as_array().map_or(0, Vec::len);
            let leases: Vec<_> = (0..count).map(|number| lease(number, ttl_ms)).collect();
            return json(200, &format!(r#"{{"leases":[{}]}}"#, leases.join(",")));
        }
        if path.starts_with("/v1/sessions/") {
            self.session_renewals.fetch_add(1, Relaxed);
            let session =
                r#"{"session_id":"s","owner":"me","ttl_ms":100,"remaining_ms":100,"leases":1}"#;
            return json(200, session);
        }
        if head.starts_with("DELETE") && self.has_no_leader.load(Relaxed) {
            let rest = r#""title":"t","detail":"no leader","outcome":"not_done""#;
            return json(503, &format!(r#"{{"type":"no-leader","status":503,{rest}}}"#));
        }
        if head.starts_with("DELETE") {
            self.released.lock().expect("no thread panicked").push(lease_id.to_owned());
            return json(200, r#"{"released":true,"lease_id":"0","lock":"a","token":7}"#);
        }
        if self.is_forced.load(Relaxed) {
            let how =
                r#""title":"t","detail":"forced out by ann","outcome":"not_done","how":"forced""#;
            return json(410, &format!(r#"{{"type":"lease-gone","status":410,{how}}}"#));
        }
        self.renewals.fetch_add(1, Relaxed);
        if self.is_silent.load(Relaxed) {
            return None;
        }
        json(200, &lease(0, if self.is_grant_late.load(Relaxed) { LATE_MS } else { 1_000 }))
    }

    async fn until(&self, what: &str, condition: impl Fn(&Self) -> bool) {
        let waited = timeout(TIMEOUT, async {
            while !condition(self) {
                sleep(Duration::from_millis(5)).await;
            }
        });
        waited.await.unwrap_or_else(|_| panic!("waited in vain: {what}"));
    }

    fn released(&self) -> Vec<String> {
        let mut released = self.released.lock().expect("no thread panicked").clone();
        released.sort();
        released
    }
}

const TTL: Duration = Duration::from_secs(1);
/// A remaining time that is within the safety margin of the local deadline.
const LATE_MS: u64 = 10;

#[tokio::test]
async fn locks_are_renewed_until_they_are_released() {
    let (node, client) = Node::start().await;
    let lock = client.locks(["lock0", "lock1"]).ttl(TTL).acquire().await.expect("a grant");
    assert_eq!((lock.token(), lock.leases().len()), (7, 2));
    let lost = lock.lost();
    let mut renewals = lock.renewals();
    assert!(renewals.next().await.is_some_and(|trust| trust.left() > Some(Duration::ZERO)));
    node.until("two locks are renewed", |node| node.renewals.load(Relaxed) >= 4).await;
    assert!(lock.is_held());
    lock.release().await.expect("the lock is released");
    assert_eq!(node.released(), ["lease0", "lease1"]);
    assert!(matches!(lost.await, Loss::Released), "work without the lock has to stop");
    while renewals.next().await.is_some() {}
}

#[tokio::test]
async fn late_grant_is_renewed_before_use() {
    let (node, client) = Node::start().await;
    node.is_slow.store(true, Relaxed);
    let lock = client.lock("lock0").ttl(TTL).acquire().await.expect("the lock is granted");
    assert!(node.renewals.load(Relaxed) > 0);
    lock.release().await.expect("the lock is still held");
}

#[tokio::test]
async fn lost_grant_is_released_and_acquired_again() {
    let (node, client) = Node::start_with(TIMEOUT).await;
    node.late_grants.store(2, Relaxed);
    let lock = client.lock("lock0").ttl(60 * TTL).acquire().await.expect("the lock is granted");
    assert!(lock.is_held());
    assert_eq!(node.request_ids.lock().expect("no thread panicked").len(), 3);
    assert!(node.released().len() >= 2, "{:?}", node.released());
}

#[tokio::test]
async fn lost_grants_end_in_unknown_outcome_after_timeout() {
    for is_forced in [false, true] {
        let (node, client) = Node::start_with(2 * TTL).await;
        node.late_grants.store(usize::MAX, Relaxed);
        node.is_forced.store(is_forced, Relaxed);
        let result = client.lock("lock0").acquire().await;
        let Err(ClientError::Unknown(reason)) = result else { panic!("{result:?}") };
        let reason = reason.to_string();
        assert!(reason.contains("no work has started; use a longer TTL"), "{reason}");
        node.until("the lock is released", |node| !node.released().is_empty()).await;
    }
}

#[tokio::test]
async fn call_that_its_own_lost_grant_blocks_ends_in_unknown_outcome() {
    for is_named in [false, true] {
        let (node, client) = Node::start_with(TIMEOUT).await;
        node.late_grants.store(1, Relaxed);
        node.is_held_afterwards.store(true, Relaxed);
        let result = if is_named {
            client.holder("run 17").acquire("lock0", 60 * TTL, Duration::ZERO).await.map(drop)
        } else {
            client.lock("lock0").ttl(60 * TTL).acquire().await.map(drop)
        };
        let Err(ClientError::Unknown(reason)) = result else { panic!("{result:?}") };
        let reason = reason.to_string();
        assert!(reason.contains("in its minimum hold"), "{reason}");
    }
}

#[tokio::test]
async fn grant_with_enough_time_left_survives_failed_initial_renewal() {
    let (node, client) = Node::start_with(TTL).await;
    node.is_silent.store(true, Relaxed);
    let request = AcquireRequest { ttl_ms: TtlMs::Ms(480_000), ..AcquireRequest::default() };
    let (mut granted, deadline) = client.acquire("lock0", request).await.expect("a grant");

    // The deadline covers only four fifths of the lease, so the client renews it first.
    granted.remaining_ms = Some(600_000);
    let lock = client.keep(vec![granted], deadline, None).await.expect("the lock is held");
    assert!(lock.is_held());
    assert!(node.renewals.load(Relaxed) > 0);
}

#[tokio::test]
async fn campaign_continues_after_lost_grants() {
    let (node, client) = Node::start_with(2 * TTL).await;
    node.late_grants.store(usize::MAX, Relaxed);
    let campaign = tokio::spawn(client.lock("lock0").ttl(60 * TTL).campaign());

    // The client waits at least 100 ms between attempts, so these outlast its timeout.
    node.until("the client retries", |node| {
        node.request_ids.lock().expect("no thread panicked").len() > 21
    })
    .await;
    node.late_grants.store(0, Relaxed);
    assert!(campaign.await.expect("no panic").expect("the campaign wins").lock().is_held());
}

#[tokio::test]
async fn lost_grant_of_named_holder_is_acquired_again_without_release() {
    let (node, client) = Node::start_with(TIMEOUT).await;
    node.late_grants.store(1, Relaxed);
    let holder = client.holder("run 17");
    let lease = holder.acquire("lock0", 60 * TTL, Duration::ZERO).await.expect("a grant");
    assert_eq!((lease.remaining_ms, node.released()), (Some(60_000), Vec::new()));
}

#[tokio::test]
async fn a_guard_that_is_dropped_releases() {
    let (node, client) = Node::start().await;
    drop(client.lock("lock0").acquire().await.expect("the lock is granted"));
    node.until("the lock is released", |node| node.released() == ["lease0"]).await;
}

#[tokio::test]
async fn undelivered_release_is_retried_without_delaying_the_exit() {
    let (node, client) = Node::start_with(2 * TTL).await;
    let lock = client.lock("lock0").acquire().await.expect("the lock is granted");
    node.has_no_leader.store(true, Relaxed);
    lock.release().await.expect_err("no node has a leader");
    timeout(TIMEOUT, client.given_back()).await.expect("no cleanup is pending");

    node.has_no_leader.store(false, Relaxed);
    node.until("the lock is released", |node| !node.released().is_empty()).await;
}

#[tokio::test]
async fn loss_is_reported_before_local_deadline() {
    let (node, client) = Node::start().await;
    node.is_silent.store(true, Relaxed);
    let began = Instant::now();
    let lock = client.lock("lock0").ttl(3 * TTL).acquire().await.expect("the lock is granted");
    let (lost, again) = (lock.lost(), lock.lost().clone());
    let lost = tokio::spawn(lost).await.expect("the task succeeds");
    let took = began.elapsed();
    // On a busy host, the timer reports the loss before the task that knows the reason.
    let Loss::NotRenewed(reason) = lost else { panic!("{lost:?}") };
    assert!(reason.contains("lost its quorum") || reason.contains("was paused"), "{reason}");
    assert!(matches!(again.await, Loss::NotRenewed(_)));
    assert!(took > TTL, "the guard retries until the TTL ends: {took:?}");
    assert!(node.renewals.load(Relaxed) > 1, "one silent try does not hold up the next");
    // The time left for work is bounded by the TTL, which a slow machine may use up.
    assert!(took > 3 * TTL || lock.trust().left() > Some(Duration::ZERO), "{took:?}");
    assert!(!lock.is_held());
    lock.release().await.expect("the cluster still had it");
}

#[tokio::test]
async fn lost_completes_while_the_runtime_that_renews_is_busy() {
    let (_node, client) = Node::start().await;
    let (pass, passed) = oneshot::channel();
    let (go_on, busy) = std::sync::mpsc::sync_channel::<()>(1);
    let holder = std::thread::spawn(move || {
        Builder::new_current_thread().enable_all().build().expect("a runtime").block_on(async {
            let lock = client.lock("lock0").ttl(2 * TTL).acquire().await.expect("a grant");
            pass.send((lock.lost(), lock.renewals())).expect("the test waits");
            // Blocks the only thread of this runtime.
            busy.recv().expect("the test goes on");
            assert!(!lock.is_held());
        });
    });
    let (lost, _renewals) = passed.await.expect("the lock is granted");
    let (tell, told) = oneshot::channel();
    std::thread::spawn(move || {
        // An executor without timers.
        let executor = Builder::new_current_thread().build().expect("the runtime starts");
        let _given_up = tell.send(executor.block_on(lost));
    });
    let lost = timeout(TIMEOUT, told).await.expect("no timeout").expect("no panic");
    assert!(lost.to_string().contains("blocked"), "{lost}");
    go_on.send(()).expect("the receiver waits");
    holder.join().expect("the thread succeeds");
}

#[tokio::test]
async fn a_session_is_renewed_while_its_lock_is_waited_for() {
    let (node, client) = Node::start().await;
    node.is_busy.store(true, Relaxed);
    let acquire = tokio::spawn(client.lock("lock0").session("s").wait(TIMEOUT).acquire());
    node.until("the session is renewed", |node| node.session_renewals.load(Relaxed) > 2).await;
    acquire.abort();
}

#[tokio::test]
async fn force_release_is_detected_at_next_renewal() {
    let (node, client) = Node::start().await;
    let lock = client.lock("lock0").ttl(TTL).acquire().await.expect("the lock is granted");
    node.is_forced.store(true, Relaxed);
    let lost = timeout(TIMEOUT, lock.lost()).await.expect("the wait ends in time");
    let Loss::Ended(problem) = &lost else { panic!("{lost:?}") };
    assert_eq!(problem.how.as_deref(), Some("forced"));
    assert!(lost.to_string().contains("ann"));
}

#[tokio::test]
async fn cancelled_acquire_leaves_queue() {
    let (node, client) = Node::start().await;
    node.is_busy.store(true, Relaxed);
    let (sender, mut queued) = tokio::sync::mpsc::channel(1);
    let lock = client.lock("lock0").wait(TIMEOUT).on_queued(move |place| {
        let _full = sender.try_send(place);
    });
    let acquire = tokio::spawn(lock.acquire());
    assert!(queued.recv().await.is_some());
    acquire.abort();
    node.until("the waiter leaves the queue", |node| node.released() == ["lease0"]).await;
}

#[test]
fn given_back_waits_for_background_releases() {
    let runtime = Runtime::new().expect("the runtime starts");
    let (node, client) = runtime.block_on(Node::start());
    // The node has a runtime of its own, and outlives that of the program.
    let program = Runtime::new().expect("the runtime starts");
    program.block_on(async {
        let held = client.lock("lock0").acquire().await.expect("the lock is granted");
        node.is_busy.store(true, Relaxed);
        let (sender, mut queued) = tokio::sync::mpsc::channel(1);
        let lock = client.lock("lock0").wait(TIMEOUT).on_queued(move |place| {
            let _full = sender.try_send(place);
        });
        tokio::select! {
            _ = lock.acquire() => panic!("another client holds the lock"),
            _ = queued.recv() => {}
        }
        drop(held);
        timeout(TIMEOUT, client.given_back()).await.expect("the wait ends in time");
    });
    drop(program);
    assert_eq!(node.released().len(), 2, "{:?}", node.released());
}

#[tokio::test]
async fn acquire_cancelled_before_response_is_released() {
    let (node, client) = Node::start().await;
    node.is_slow.store(true, Relaxed);
    let request = serde_json::from_str(r#"{"owner":"me","ttl_ms":30000}"#).expect("valid JSON");
    let dropped = timeout(Duration::from_millis(1), client.acquire("lock0", request)).await;
    assert!(dropped.is_err(), "the node answers later");
    timeout(TIMEOUT, client.given_back()).await.expect("the wait ends in time");
    assert_eq!(node.released(), ["lease0"]);
}

#[tokio::test]
async fn a_lock_of_an_unreachable_cluster_is_an_error() {
    let options = Options { endpoints: Vec::new(), ..Options::default() };
    let refused = Client::new(options).lock("a").acquire().await;
    assert!(matches!(refused, Err(ClientError::Unreachable(_))), "{refused:?}");
}
