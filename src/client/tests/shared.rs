//! Tests of connection multiplexing, against nodes with and without support for it.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use oarlock_client::wire::{AcquireRequest, Problem};
use oarlock_client::{Client, ClientError, Identity, Options, since_boot};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;

/// Deadline of one request.
const DEADLINE: Duration = Duration::from_secs(5);
const NO_LEADER: &str =
    r#"{"type":"no-leader","title":"t","status":503,"detail":"d","outcome":"not_done"}"#;
const OTHER_LIMIT: &str =
    r#"{"type":"permit-limit-differs","title":"t","status":409,"detail":"d","outcome":"not_done"}"#;
const IN_QUEUE: &str =
    r#"{"type":"lock-held","title":"t","status":409,"detail":"d","outcome":"unknown"}"#;
const TOKEN_ENDED: &str =
    r#"{"type":"unauthenticated","title":"t","status":401,"detail":"d","outcome":"unknown"}"#;
const TOO_FAST: &str = r#"{"type":"quota-exceeded","title":"t","status":429,"detail":"d","outcome":"not_done","retry_after_ms":200}"#;
/// Generous time limit, even for a slow host.
const TIMEOUT: Duration = Duration::from_mins(1);

/// A fake node that grants every acquire and counts requests per connection. It withholds responses
/// until the client has requested an upgrade.
#[derive(Clone)]
struct Node {
    offers_shared: bool,
    /// Multiplexed connections support numbered requests.
    knows_numbers: Arc<AtomicBool>,
    /// Counts numbered requests. Each response is withheld until after the response to the next
    /// request.
    numbered: watch::Sender<usize>,
    /// Multiplexed connections hang, as behind a load balancer with a hung node.
    hangs: Arc<AtomicBool>,
    /// The error for the next request on a multiplexed connection.
    refusal: Arc<Mutex<Option<&'static str>>>,
    /// Other requests fail with `no-leader`.
    has_no_leader: Arc<AtomicBool>,
    was_asked: watch::Sender<bool>,
    received: Arc<Mutex<BTreeMap<usize, usize>>>,
}

impl Node {
    async fn start(offers_shared: bool) -> (Self, Client) {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port is free");
        let endpoints = vec![listener.local_addr().expect("the socket is bound").to_string()];
        let node = Self {
            offers_shared,
            knows_numbers: Arc::default(),
            numbered: watch::Sender::new(0),
            hangs: Arc::default(),
            refusal: Arc::default(),
            has_no_leader: Arc::default(),
            was_asked: watch::Sender::new(false),
            received: Arc::default(),
        };
        let serving = node.clone();
        tokio::spawn(async move {
            for connection in 0.. {
                let Ok((stream, _)) = listener.accept().await else { return };
                tokio::spawn(serving.clone().serve(connection, stream));
            }
        });
        // Its source of credentials never has new ones.
        let identity = Identity::default().renewed_by(|| None);
        (node, Client::new(Options { endpoints, deadline: DEADLINE, identity }))
    }

    async fn serve(self, connection: usize, stream: TcpStream) {
        let mut stream = BufReader::new(stream);
        let mut is_shared = false;
        let mut held_back = String::new();
        while let Some((head, path)) = read(&mut stream).await {
            let answer = if path == "/v1/calls" {
                self.was_asked.send_replace(true);
                is_shared = true;
                if self.knows_numbers.load(Relaxed) {
                    "HTTP/1.1 101 x\r\noarlock-call: numbered\r\n\r\n".to_owned()
                } else if self.offers_shared {
                    "HTTP/1.1 101 x\r\nupgrade: oarlock-calls\r\n\r\n".to_owned()
                } else {
                    "HTTP/1.1 404 x\r\ncontent-length: 0\r\n\r\n".to_owned()
                }
            } else if is_shared && self.hangs.load(Relaxed) {
                continue;
            } else if is_shared && let Some(problem) = self.next_refusal() {
                refused(problem)
            } else if self.has_no_leader.load(Relaxed) {
                refused(NO_LEADER)
            } else {
                assert!(!head.contains("upgrade"), "{head}");
                let mut was_asked = self.was_asked.subscribe();
                drop(was_asked.wait_for(|asked| *asked).await);
                *self.received.lock().expect("not poisoned").entry(connection).or_default() += 1;
                let lock = path.rsplit('/').next().expect("the path has a name");
                let lease = format!(
                    r#"{{"lease_id":"0","lock":"{lock}","mode":"exclusive","owner":"me","token":7,"ttl_ms":9000,"remaining_ms":9000,"waited_ms":0}}"#
                );
                format!("HTTP/1.1 200 x\r\ncontent-length: {}\r\n\r\n{lease}", lease.len())
            };
            if let Some(number) = head.lines().find(|line| line.starts_with("oarlock-call: ")) {
                held_back = answer.replacen("\r\n", &format!("\r\n{number}\r\n"), 1);
                self.numbered.send_modify(|count| *count += 1);
                continue;
            }
            let answer = answer + &std::mem::take(&mut held_back);
            if stream.get_mut().write_all(answer.as_bytes()).await.is_err() {
                return;
            }
        }
    }

    fn refuse_next(&self, problem: &'static str) {
        *self.refusal.lock().expect("no thread panicked") = Some(problem);
    }

    fn next_refusal(&self) -> Option<&'static str> {
        self.refusal.lock().expect("no thread panicked").take()
    }

    /// Acquires locks until the client multiplexes. Returns the number of its other connections.
    async fn shared_by(&self, client: &Client) -> usize {
        take(client, 8).await;
        let (_, connections) = self.received();
        while self.received().1 == connections {
            take(client, 1).await;
        }
        connections
    }

    /// The highest number of requests over one connection, and the number of connections.
    fn received(&self) -> (usize, usize) {
        let received = self.received.lock().expect("no thread panicked");
        (received.values().copied().max().unwrap_or(0), received.len())
    }
}

/// The response that carries a problem.
fn refused(problem: &str) -> String {
    let Problem { status, .. } = serde_json::from_str(problem).expect("the JSON parses");
    format!("HTTP/1.1 {status} x\r\ncontent-length: {}\r\n\r\n{problem}", problem.len())
}

/// Head and path of the next request.
async fn read(stream: &mut BufReader<TcpStream>) -> Option<(String, String)> {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        if stream.read_line(&mut head).await.ok()? == 0 {
            return None;
        }
    }
    let length = head.lines().find_map(|line| line.strip_prefix("content-length: "));
    let mut body = vec![0; length.map_or(0, |length| length.parse().expect("the length parses"))];
    stream.read_exact(&mut body).await.ok()?;
    let path = head.split(' ').nth(1)?.to_owned();
    Some((head, path))
}

/// Acquires `count` locks concurrently, and checks that each task gets its own response.
async fn take(client: &Client, count: usize) {
    let mut tasks = JoinSet::new();
    for number in 0..count {
        let client = client.clone();
        tasks.spawn(async move {
            let request: AcquireRequest =
                serde_json::from_str(r#"{"owner":"me","ttl_ms":9000}"#).expect("the JSON parses");
            let (lease, _) = client.acquire(&format!("n{number}"), request).await.expect("a grant");
            assert_eq!(lease.lock, format!("n{number}"));
        });
    }
    let all = async {
        while let Some(done) = tasks.join_next().await {
            done.expect("the task succeeds");
        }
    };
    timeout(TIMEOUT, all).await.expect("the wait ends in time");
}

#[tokio::test]
async fn many_tasks_share_a_connection() {
    let (node, client) = Node::start(true).await;
    let connections = node.shared_by(&client).await;
    take(&client, 200).await;
    let (most, now) = node.received();
    assert!(most >= 200 && now == connections + 1, "{most} over one of {now}");
}

#[tokio::test]
async fn acquire_with_wait_uses_multiplexed_connection_for_free_lock() {
    let (node, client) = Node::start(true).await;
    let connections = node.shared_by(&client).await;
    let request = AcquireRequest { wait_ms: Some(60_000), ..AcquireRequest::default() };
    for _ in 0..100 {
        client.acquire("free", request.clone()).await.expect("the lock is granted");
    }
    let (most, now) = node.received();
    assert!(most >= 100 && now == connections + 1, "{most} over one of {now}");
    node.refuse_next(OTHER_LIMIT);
    client.acquire("resized", request).await.expect("a request that waits sets another limit");
}

#[tokio::test]
async fn first_wait_uses_numbered_request_if_supported() {
    for knows_numbers in [true, false] {
        let (node, client) = Node::start(true).await;
        node.knows_numbers.store(knows_numbers, Relaxed);
        node.shared_by(&client).await;
        let request = AcquireRequest { wait_ms: Some(60_000), ..AcquireRequest::default() };
        let (waited, ()) = tokio::join!(client.acquire("busy", request), async {
            let mut numbered = node.numbered.subscribe();
            let received = numbered.wait_for(|count| *count == usize::from(knows_numbers));
            drop(timeout(TIMEOUT, received).await.expect("the node has the request"));
            take(&client, 1).await;
        });
        assert_eq!(waited.expect("the lock is granted").0.lock, "busy");
        assert_eq!(*node.numbered.borrow(), usize::from(knows_numbers));
    }
}

#[tokio::test]
async fn node_without_multiplexing_gets_dedicated_connections() {
    let (node, client) = Node::start(false).await;
    for _ in 0..3 {
        take(&client, 8).await;
    }
    assert_eq!(node.received().1, 8);
}

#[tokio::test]
async fn stalled_multiplexed_connection_is_abandoned() {
    let (node, client) = Node::start(true).await;
    node.shared_by(&client).await;
    node.hangs.store(true, Relaxed);
    take(&client, 100).await;
    let (_, connections) = node.received();
    assert!(connections > 8 + 1, "the waiters open their own connections");
}

#[tokio::test]
async fn wait_after_unresponsive_attempt_is_unknown() {
    let (node, client) = Node::start(true).await;
    node.shared_by(&client).await;
    node.hangs.store(true, Relaxed);
    node.has_no_leader.store(true, Relaxed);
    let waited = client.lock("a").wait(Duration::from_millis(100)).acquire().await;
    assert!(matches!(waited, Err(ClientError::Unknown(_))), "{waited:?}");
}

#[tokio::test]
async fn queued_wait_that_cannot_fail_over_is_unknown() {
    let (node, client) = Node::start(true).await;
    node.shared_by(&client).await;
    node.refuse_next(IN_QUEUE);
    node.has_no_leader.store(true, Relaxed);
    let waited = client.lock("a").wait(Duration::from_millis(100)).acquire().await;
    assert!(matches!(waited, Err(ClientError::Unknown(_))), "{waited:?}");
}

#[tokio::test]
async fn brief_wait_is_retried_after_token_expiry() {
    let (node, client) = Node::start(true).await;
    node.shared_by(&client).await;
    node.refuse_next(TOKEN_ENDED);
    let request = AcquireRequest { wait_ms: Some(60_000), ..AcquireRequest::default() };
    client.acquire("a", request).await.expect("the request has kept its place");
    assert_eq!(node.next_refusal(), None, "the node has refused it once");
}

#[tokio::test]
async fn multiplexed_acquire_is_retried_after_pause_of_rate_rejection() {
    for wait_ms in [None, Some(60_000)] {
        let (node, client) = Node::start(true).await;
        node.shared_by(&client).await;
        node.refuse_next(TOO_FAST);

        let started_at = since_boot();
        let request = AcquireRequest { wait_ms, ..AcquireRequest::default() };
        client.acquire("a", request).await.expect("the lock is granted");
        assert!(since_boot() >= started_at + Duration::from_millis(200), "{wait_ms:?}");
    }
}
