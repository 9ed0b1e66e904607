//! Tests of clients that time out and disconnect during a failover or a process pause.
//!
//! Common client libraries give up sooner than an election may take. If the node still submitted
//! such a request later, the lock would be held by a client that does not know about it. These
//! tests check two rules. A client that disconnected before its command could reach a leader holds
//! no lock. In any other case the outcome is ambiguous, and if the lock was granted, a node log
//! identifies the lock or the client.

use std::io::{ErrorKind, Write};
use std::net::TcpStream;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use crate::protocols::compatibility::{ALL_PROTOCOLS, TIMEOUT};
use crate::support::cluster::{Cluster, STABLE_LEADER, WAIT_TIMEOUT, eventually};
use crate::support::http::{read_some, send_request};
use crate::support::stop_guard::StopGuard;

/// The timeouts of redsync, redis-rb and Jedis, in milliseconds.
const CLIENT_TIMEOUTS_MS: [u64; 3] = [400, 1_000, 2_000];
/// Interval between kills when `OARLOCK_KILLS` requests a long run. The default run kills the
/// next leader as soon as the previous one has restarted.
const KILL_EVERY: Duration = Duration::from_secs(10);
/// A busy host can keep all clients from timing out within one election. The test then kills up to
/// this many additional leaders.
const EXTRA_KILLS_MAX: usize = 10;
/// Settings that make an election outlast the timeout of most clients.
const SLOW_ELECTIONS: &str = "election_timeout_min_ms = 1500\nelection_timeout_max_ms = 2000";
/// Delay between two requests of one client.
const PAUSE: Duration = Duration::from_millis(200);

/// Template of an acquire request in one protocol.
struct AcquireTemplate {
    /// Prefix of the resulting lock name in the native API.
    prefix: &'static str,
    is_redis: bool,
    /// HTTP method and path, empty for Redis. Here and in `body`, `NAME` is replaced by the lock
    /// name.
    path: &'static str,
    body: &'static str,
}

const TEMPLATES: [AcquireTemplate; 7] = [
    AcquireTemplate {
        prefix: "redis/0/",
        is_redis: true,
        path: "",
        body: "SET NAME me NX PX 3600000\r\n",
    },
    AcquireTemplate {
        prefix: "redis/0/script/",
        is_redis: true,
        path: "",
        body: "EVAL \"return redis.call('set', KEYS[1], 'me', 'nx', 'ex', 3600)\" 1 script/NAME\r\n",
    },
    AcquireTemplate {
        prefix: "native/",
        is_redis: false,
        path: "POST /v1/locks/native/NAME",
        body: r#"{"owner":"me","ttl_ms":3600000}"#,
    },
    AcquireTemplate {
        prefix: "waits/",
        is_redis: false,
        path: "POST /v1/locks/waits/NAME",
        body: r#"{"owner":"me","ttl_ms":3600000,"wait_ms":60000}"#,
    },
    AcquireTemplate {
        prefix: "lockgate/ci/",
        is_redis: false,
        path: "POST /lockgate/ci/acquire",
        body: r#"{"lockName":"NAME","opts":{"shared":false,"acquirerId":""}}"#,
    },
    AcquireTemplate {
        prefix: "terraform/",
        is_redis: false,
        path: "LOCK /terraform/NAME",
        body: r#"{"ID":"me"}"#,
    },
    AcquireTemplate {
        prefix: "tracker/",
        is_redis: false,
        path: "POST /api/v1alpha1/lock",
        body: r#"{"service":"NAME"}"#,
    },
];

/// The HTTP and Redis addresses of a node.
struct Addresses {
    id: u64,
    api: String,
    redis: String,
}

/// A client that timed out and disconnected without a response.
#[derive(Clone)]
struct Disconnect {
    /// The node that the client had connected to.
    node: u64,
    lock: String,
    /// The client's socket address, as it appears in node logs.
    address: String,
    sent_at: Instant,
    closed_at: Instant,
}

/// The kill of a leader, and an interval after it in which no node could forward a command to a
/// leader.
struct Failover {
    killed: u64,
    start: Instant,
    end: Instant,
}

/// Sends one acquire request. If it times out, disconnects and returns the details of the attempt.
fn try_acquire(
    template: &AcquireTemplate,
    node: &Addresses,
    name: &str,
    timeout: Duration,
) -> Option<Disconnect> {
    let request = if template.is_redis {
        template.body.replace("NAME", name)
    } else {
        let body = template.body.replace("NAME", name);
        let (path, length) = (template.path.replace("NAME", name), body.len());
        format!("{path} HTTP/1.1\r\nhost: x\r\ncontent-length: {length}\r\n\r\n{body}")
    };
    let mut stream =
        TcpStream::connect(if template.is_redis { &node.redis } else { &node.api }).ok()?;
    let address = stream.local_addr().ok()?.to_string();
    stream.set_read_timeout(Some(timeout)).ok()?;
    let sent_at = Instant::now();
    stream.write_all(request.as_bytes()).ok()?;
    match read_some(&mut stream, &mut [0; 1024]) {
        Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => {}
        // The node responded, or it was killed.
        Ok(_) | Err(_) => return None,
    }
    let closed_at = Instant::now();
    drop(stream);
    let lock = format!("{}{name}", template.prefix);
    Some(Disconnect { node: node.id, lock, address, sent_at, closed_at })
}

/// Acquires a new lock in each round, rotating through the nodes, and records the timeouts.
fn client(
    number: usize,
    nodes: &[Addresses],
    disconnects: &Mutex<Vec<Disconnect>>,
    stop: &AtomicBool,
) {
    let template = &TEMPLATES[number % TEMPLATES.len()];
    let timeout = Duration::from_millis(CLIENT_TIMEOUTS_MS[number / TEMPLATES.len()]);
    for round in 0.. {
        if stop.load(Ordering::Relaxed) {
            return;
        }
        let node = &nodes[(number + round) % nodes.len()];
        let name = format!("{number}-{round}");
        if let Some(disconnect) = try_acquire(template, node, &name, timeout) {
            disconnects.lock().expect("no client panicked").push(disconnect);
        }
        std::thread::sleep(PAUSE);
    }
}

/// Kills the leader, and waits for the next one.
fn kill_leader(cluster: &mut Cluster) -> Failover {
    let killed = cluster.leader(None);
    cluster.kill(killed);
    let start = Instant::now();
    let mut end = start;
    eventually("another node leads", || {
        let sent_at = Instant::now();
        let others = cluster.nodes.iter().filter(|node| node.id != killed);
        let found = others
            .map(|node| send_request(&node.api, "GET", "/v1/cluster", "", TIMEOUT))
            .any(|response| {
                let leader = response.expect("the node responds").body["leader_id"].as_u64();
                leader.is_some_and(|leader| leader != killed)
            });
        if !found {
            end = sent_at;
        }
        found.then_some(())
    });
    Failover { killed, start, end }
}

/// Starts a cluster with all protocols enabled.
fn cluster_with_all_protocols(settings: &str) -> (Cluster, Vec<Addresses>) {
    let mut cluster = Cluster::configured(&format!("{ALL_PROTOCOLS}\n{settings}"));
    let addresses =
        |id| Addresses { id, api: cluster.api(id).to_owned(), redis: cluster.enable_redis(id) };
    let nodes = (1..=3).map(addresses).collect();
    cluster.start_all();
    (cluster, nodes)
}

#[test]
fn clients_that_time_out_at_paused_node_hold_no_lock() {
    let (cluster, nodes) = cluster_with_all_protocols(STABLE_LEADER);
    let follower = cluster.leader(None) % 3 + 1;
    let node = &nodes[follower as usize - 1];
    cluster.pause(follower);
    let timeout = Duration::from_millis(CLIENT_TIMEOUTS_MS[0]);
    let disconnects: Vec<_> = TEMPLATES
        .iter()
        .filter_map(|template| try_acquire(template, node, "first", timeout))
        .collect();
    assert_eq!(disconnects.len(), TEMPLATES.len(), "a suspended node answers nobody");
    cluster.resume(follower);
    // The node reads these requests after those that were buffered during the pause.
    for template in &TEMPLATES {
        assert!(
            try_acquire(template, node, "second", WAIT_TIMEOUT).is_none(),
            "the node responds again"
        );
    }
    for client in &disconnects {
        let lock = cluster.retry_request("GET", &format!("/v1/locks/{}", client.lock), "");
        assert_eq!(lock.body["held"], false, "{}: {:?}", client.lock, lock.body);
    }
}

#[test]
#[ignore = "slow: waits for two slow elections"]
fn disconnects_during_failover_leave_no_unlogged_lock() {
    let long_run = std::env::var("OARLOCK_KILLS").ok();
    let kills = long_run.as_ref().map_or(2, |kills| kills.parse().expect("the text is a number"));
    let (mut cluster, nodes) = cluster_with_all_protocols(SLOW_ELECTIONS);
    let disconnects = Mutex::new(Vec::new());
    let recorded = || disconnects.lock().expect("no client panicked").clone();
    let stop = AtomicBool::new(false);
    let mut failovers = Vec::new();

    std::thread::scope(|scope| {
        let _stop_guard = StopGuard(&stop);
        for number in 0..TEMPLATES.len() * CLIENT_TIMEOUTS_MS.len() {
            let (nodes, disconnects, stop) = (&nodes, &disconnects, &stop);
            scope.spawn(move || client(number, nodes, disconnects, stop));
        }
        for round in 1..=kills + EXTRA_KILLS_MAX {
            let next = Instant::now() + KILL_EVERY;
            let failover = kill_leader(&mut cluster);
            cluster.restart(failover.killed);
            cluster.wait_ready(failover.killed);
            failovers.push(failover);

            // Check after each round, because the next kill exempts the clients of one node.
            let certain = check_disconnects(&cluster, &recorded(), &failovers);
            if round >= kills && certain > 0 {
                break;
            }
            if long_run.is_some() {
                std::thread::sleep(next.saturating_duration_since(Instant::now()));
            }
        }
    });
    let certain = check_disconnects(&cluster, &recorded(), &failovers);
    assert!(certain > 0, "the test has to see clients that hang up without a leader");
}

/// Checks the two rules, and returns the number of clients that came and left without a leader.
fn check_disconnects(
    cluster: &Cluster,
    disconnects: &[Disconnect],
    failovers: &[Failover],
) -> usize {
    let mut certain = 0;
    let mut ambiguous = 0;
    for client in disconnects {
        let lock = cluster.retry_request("GET", &format!("/v1/locks/{}", client.lock), "");
        let is_held = lock.body["held"].as_bool().expect("`held` is a boolean");

        let had_no_leader = |failover: &Failover| {
            failover.start <= client.sent_at && client.closed_at <= failover.end
        };
        if failovers.iter().any(had_no_leader) {
            certain += 1;
            assert!(!is_held, "{} was taken after its client had left", client.lock);
            continue;
        }

        // A node that is killed may not have noticed the disconnect yet.
        let lost_its_node =
            |failover: &Failover| failover.killed == client.node && client.sent_at < failover.start;
        if is_held && !failovers.iter().any(lost_its_node) {
            ambiguous += 1;
            let names = [format!("\"{}\"", client.lock), format!("peer={}", client.address)];
            eventually(&format!("a log has one of {names:?}"), || {
                let mut logs = (1..=3).map(|id| cluster.log(id));
                logs.any(|log| names.iter().any(|name| log.contains(name))).then_some(())
            });
        }
    }

    let count = disconnects.len();
    eprintln!(
        "{count} clients hung up, {certain} without a leader; {ambiguous} locks are in doubt"
    );
    certain
}
