//! Protocol-level tests against an in-memory single-node cluster.

mod connection_limit;
mod disconnects;
mod fencing_tokens;
mod large_values;
mod memory_limits;
mod overload;
mod script_limits;
mod shutdown;
mod structures;
mod tenants;
mod transactions;
mod unauthenticated;

use std::sync::Arc;
use std::time::Duration;

use oarlock_service::Service;
use oarlock_service::access::caller::Caller;
use oarlock_service::single_node::{self, SingleNode};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, duplex};
use tokio::time::{sleep, timeout};

use super::*;
use crate::net::protocol::{CloseReason, Protocol as _};
use crate::net::test_clients::peer;

struct Node {
    solo: Arc<SingleNode>,
    service: Arc<Service>,
    redis: Redis,
}

/// Must be called in a runtime with paused time.
fn node() -> Node {
    let solo = SingleNode::new();
    let service = single_node::serve(&solo);
    let leader = Arc::clone(&service);
    tokio::spawn(async move { leader.run_leader_tasks().await });
    let redis = Redis::new(Arc::clone(&service));
    Node { solo, service, redis }
}

impl Node {
    fn connect(&self) -> Client {
        let (client, server) = duplex(1 << 20);
        let never = std::future::pending::<CloseReason>();
        tokio::spawn(self.redis.connection(Box::new(server), peer(), Box::pin(never)));
        Client(client)
    }
}

struct Client(DuplexStream);

impl Client {
    async fn send(&mut self, bytes: &[u8]) {
        self.0.write_all(bytes).await.expect("the connection is open");
    }

    /// Sends inline commands and asserts the exact bytes of the replies.
    async fn assert_replies(&mut self, commands: &str, replies: &str) {
        self.send(commands.as_bytes()).await;
        self.assert_receives(replies, commands).await;
    }

    async fn assert_receives(&mut self, replies: &str, to: &str) {
        let mut received = vec![0; replies.len()];
        let read = timeout(Duration::from_mins(1), self.0.read_exact(&mut received)).await;
        read.expect("a reply in time").expect("a whole reply");
        assert_eq!(String::from_utf8_lossy(&received), replies, "to {to}");
    }

    /// Reads until the node closes the connection.
    async fn read_until_closed(&mut self) -> String {
        let mut rest = String::new();
        self.0.read_to_string(&mut rest).await.expect("the read succeeds");
        rest
    }
}

#[tokio::test(start_paused = true)]
async fn set_nx_excludes_others_until_delete_or_expiry() {
    let node = node();
    let (mut one, mut other) = (node.connect(), node.connect());
    one.assert_replies("set job a nx px 30000\r\n", "+OK\r\n").await;
    other.assert_replies("set job b nx px 30000\r\n", "$-1\r\n").await;
    other.assert_replies("set job a nx ex 30\r\n", "$-1\r\n").await;
    other
        .assert_replies("get job\r\nttl job\r\nexists job job\r\n", "$1\r\na\r\n:30\r\n:2\r\n")
        .await;
    other
        .assert_replies("delifeq job b\r\ndelex job ifeq a\r\ndel job\r\n", ":0\r\n:1\r\n:0\r\n")
        .await;
    other.assert_replies("set job b nx px 500\r\n", "+OK\r\n").await;
    sleep(Duration::from_millis(501)).await;
    one.assert_replies("set job a nx\r\nttl job\r\n", "+OK\r\n:-1\r\n").await;
}

#[tokio::test(start_paused = true)]
async fn slow_pipeline_sends_replies_while_it_runs() {
    let node = node();
    node.solo.delay_commits(Duration::from_millis(300));
    let mut client = node.connect();
    client.send("incr n\r\n".repeat(20).as_bytes()).await;

    for count in 1..=20 {
        let reply = format!(":{count}\r\n");
        let received = timeout(Duration::from_secs(2), client.assert_receives(&reply, "incr"));
        received.await.expect("each reply arrives within a client's read timeout");
    }
}

#[tokio::test(start_paused = true)]
async fn pipelined_commands_reply_in_order() {
    let node = node();
    let mut client = node.connect();
    let commands = "set a 1\r\nget a\r\nincr a\r\nincr a\r\nget a\r\nsetnx a 2\r\nnone\r\ndel a b\r\nget a\r\n";
    let replies = "+OK\r\n$1\r\n1\r\n:2\r\n:3\r\n$1\r\n3\r\n:0\r\n\
                   -ERR unknown command 'none', with args beginning with: \r\n:1\r\n$-1\r\n";
    client.assert_replies(commands, replies).await;
    let many = "set k v\r\n".repeat(10_000);
    client.assert_replies(&many, &"+OK\r\n".repeat(10_000)).await;
    let keys: Vec<String> = (0..200).map(|key| format!("key-{key}")).collect();
    for key in &keys {
        client.assert_replies(&format!("set {key} v\r\n"), "+OK\r\n").await;
    }
    // This many keys need more than one read.
    let replies = format!("*201\r\n$-1\r\n{}", "$1\r\nv\r\n".repeat(200));
    client.assert_replies(&format!("mget none {}\r\n", keys.join(" ")), &replies).await;
    client
        .assert_replies(&format!("del {} k none\r\ndbsize\r\n", keys.join(" ")), ":201\r\n:0\r\n")
        .await;
}

#[tokio::test(start_paused = true)]
async fn protocol_error_closes_connection() {
    let node = node();
    for (bytes, reply) in [
        ("ping\r\n*1\r\n:1\r\n", "+PONG\r\n-ERR Protocol error: expected '$', got ':'\r\n"),
        ("*1\r\n$999999999\r\n", "-ERR Protocol error: invalid bulk length\r\n"),
        ("set a 1\r\nPOST / HTTP/1.1\r\n", ""),
        ("quit\r\nping\r\n", "+OK\r\n"),
    ] {
        let mut client = node.connect();
        client.send(bytes.as_bytes()).await;
        assert_eq!(client.read_until_closed().await, reply);
    }
    let mut silent = node.connect();
    silent.send(b"*2\r\n$3\r\nget\r\n").await;
    assert_eq!(silent.read_until_closed().await, "", "half a command has a deadline");
}

#[tokio::test(start_paused = true)]
async fn key_is_visible_as_native_lock() {
    let node = node();
    let mut client = node.connect();
    client.assert_replies("client setname me\r\nset a/b 1 nx ex 9\r\n", "+OK\r\n+OK\r\n").await;
    let name = oarlock_core::ids::LockName::new("redis/0/a/b").expect("the name is valid");
    let read = oarlock_service::rpc::typed::lock(name, 0);
    let lock = node.service.read_stale(&Caller::default(), read).await.expect("permission").0.body;
    assert_eq!(lock.holders[0].owner.as_str(), "me 127.0.0.1:5");
    let token = lock.holders[0].token.0;
    client.assert_replies("oarlock.token a/b 1\r\n", &format!(":{token}\r\n")).await;
    client.assert_replies("keys a*\r\nkeys a/*\r\n", &"*1\r\n$3\r\na/b\r\n".repeat(2)).await;
    client
        .assert_replies("scan 0 match a* count 1\r\n", "*2\r\n$1\r\n0\r\n*1\r\n$3\r\na/b\r\n")
        .await;
    client.assert_replies("flushdb\r\nkeys *\r\n", "+OK\r\n*0\r\n").await;
}

#[tokio::test(start_paused = true)]
async fn pattern_with_non_ascii_start_finds_plain_and_escaped_keys() {
    let node = node();
    let mut client = node.connect();
    for key in ["ä:1", "ä:%", "ö:1"] {
        assert_eq!(client.call(&["set", key, "1"]).await, "+OK");
    }

    let found = "*2\r\n$4\r\nä:%\r\n$4\r\nä:1\r\n";
    client.assert_replies("keys ä:*\r\n", found).await;
    client.assert_replies("scan 0 match ä:*\r\n", &format!("*2\r\n$1\r\n0\r\n{found}")).await;
}

#[tokio::test(start_paused = true)]
async fn owner_from_another_protocol_is_escaped_in_replies() {
    use oarlock_core::command::{Acquire, Claim, Claims, LeaseLifetime, Mode};
    use oarlock_core::ids::{LockName, Metadata, Owner};
    use oarlock_core::time::{Grace, LockDelay, Ttl, Wait};
    use oarlock_service::REQUEST_DEADLINE;
    use oarlock_service::rpc::messages::RpcRequest;

    let node = node();
    let acquire = Acquire {
        claims: Claims::One(Claim {
            lease_id: node.service.mint_lease_id(),
            name: LockName::new("redis/0/job").expect("the name is valid"),
            mode: Mode::Exclusive,
            lock_delay: LockDelay::NONE,
        }),
        owner: Owner::new("a\u{202e} ##vso[task.complete]").expect("the owner is valid"),
        lifetime: LeaseLifetime::Ttl(Ttl::new(30_000).expect("the TTL is valid")),
        wait: Wait::new(0).expect("the wait is valid"),
        grace: Grace::new(0).expect("the grace is valid"),
        request_id: None,
        metadata: Metadata::default(),
        extras: None,
    };
    let call = RpcRequest::Propose(acquire.into());
    node.service.call(call, REQUEST_DEADLINE).await.expect("the lock is granted");
    let escaped = r"held by a\u{202e} #\#vso[task.complete]";
    let mut client = node.connect();
    let error = client.call(&["set", "job", "x"]).await;
    assert!(error.starts_with("-ERR") && error.contains(escaped), "{error}");
    let value = format!("oarlock: {escaped}");
    client.assert_replies("get job\r\n", &format!("${}\r\n{value}\r\n", value.len())).await;
}

#[tokio::test(start_paused = true)]
async fn release_script_keeps_pipeline_order() {
    let node = node();
    let mut client = node.connect();
    let release = "if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('del', KEYS[1]) else return 0 end";
    let wrong_type = format!(
        "-WRONGTYPE Operation against a key holding the wrong kind of value script: {}, on @user_script:1.",
        script::digest(release.as_bytes())
    );
    // The first call runs Lua. Later calls run it only if the key has a different value.
    for _ in 0..2 {
        let commands = format!(
            "set k a nx px 9000\r\neval \"{release}\" 1 k b\r\nset k b xx\r\neval \"{release}\" 1 k b\r\n\
             eval \"{release}\" 1 k b\r\nhset k f 1\r\neval \"{release}\" 1 k b\r\ndel k\r\n"
        );
        let replies = format!("+OK\r\n:0\r\n+OK\r\n:1\r\n:0\r\n:1\r\n{wrong_type}\r\n:1\r\n");
        client.assert_replies(&commands, &replies).await;
    }
    let commands =
        format!("set k a\r\neval \"{release}\" 1 k b\r\nset other a\r\nset k b xx\r\nget k\r\n");
    client.assert_replies(&commands, "+OK\r\n:0\r\n+OK\r\n+OK\r\n$1\r\nb\r\n").await;
}

#[tokio::test(start_paused = true)]
async fn long_key_is_distinct_and_addressable_by_shortened_form() {
    let node = node();
    let mut client = node.connect();
    let (one, other) = ("é/".repeat(1_000) + "1", "é/".repeat(1_000) + "2");
    client
        .assert_replies(&format!("set {one} a nx\r\nset {other} b nx\r\n"), "+OK\r\n+OK\r\n")
        .await;
    client.assert_replies(&format!("mget {one} {other}\r\n"), "*2\r\n$1\r\na\r\n$1\r\nb\r\n").await;
    let script_source =
        "for _, key in ipairs(KEYS) do if redis.call('get', key) then return key end end";
    client
        .assert_replies(
            &format!("eval \"{script_source}\" 1 {one}\r\n"),
            &format!("${}\r\n{one}\r\n", one.len()),
        )
        .await;
    client.send(b"del none\r\nkeys *\r\n").await;
    client.assert_receives(":0\r\n*2\r\n$", "keys").await;
    let mut line = Vec::new();
    while !line.ends_with(b"\r\n") {
        line.push(client.0.read_u8().await.expect("a byte arrives"));
    }
    let length = String::from_utf8_lossy(&line).trim().parse::<usize>().expect("the length parses");
    let mut key = vec![0; length];
    client.0.read_exact(&mut key).await.expect("the read succeeds");
    let key = String::from_utf8(key).expect("the text is UTF-8");
    assert!(key.starts_with("é/é/") && key.contains("~sha256:") && key.len() < 512, "{key}");
    client.assert_receives("\r\n$", "keys").await;
    while client.0.read_u8().await.expect("a byte arrives") != b'\n' {}
    while client.0.read_u8().await.expect("a byte arrives") != b'\n' {}
    client.assert_replies(&format!("del {key}\r\nexists {one} {other}\r\n"), ":1\r\n:1\r\n").await;
    let rejection = "-ERR a key must be at most 4096 bytes long, got 5000\r\n";
    client.assert_replies(&format!("get {}\r\n", "k".repeat(5_000)), rejection).await;
}

#[tokio::test(start_paused = true)]
async fn command_accepts_thousands_of_keys() {
    let node = node();
    let mut client = node.connect();
    let keys = (0..1_500).map(|key| format!("key-{key}")).collect::<Vec<_>>().join(" ");
    client.assert_replies("set key-7 a\r\nset key-1400 a\r\n", "+OK\r\n+OK\r\n").await;
    client.assert_replies(&format!("exists {keys}\r\n"), ":2\r\n").await;
    let count = "return #ARGV + select('#', unpack(ARGV))";
    client.assert_replies(&format!("eval \"{count}\" 0 {keys}\r\n"), ":3000\r\n").await;
    client.send(b"*1501\r\n$3\r\nDEL\r\n").await;
    for key in keys.split(' ') {
        client.send(format!("${}\r\n{key}\r\n", key.len()).as_bytes()).await;
    }
    client.assert_receives(":2\r\n", "DEL").await;
}

#[tokio::test(start_paused = true)]
async fn scan_cursor_of_another_process_is_rejected() {
    let first = node();
    let (solo, service) = (Arc::clone(&first.solo), Arc::clone(&first.service));
    let second = Node { solo, redis: Redis::new(Arc::clone(&service)), service };
    let sets: String =
        (0..10_500).flat_map(|key| ["set ".to_owned(), format!("k{key} 1\r\n")]).collect();
    first.connect().assert_replies(&sets, &"+OK\r\n".repeat(10_500)).await;

    // Each listener starts a scan, whose reply has its cursor in the third line.
    let mut cursors = Vec::new();
    for node in [&first, &second] {
        let mut client = node.connect();
        client.send(b"scan 0 match *none\r\nquit\r\n").await;
        cursors.push(
            client
                .read_until_closed()
                .await
                .lines()
                .nth(2)
                .expect("the reply has a cursor")
                .to_owned(),
        );
    }
    let reply = second.connect().call(&["scan", &cursors[0]]).await;
    assert!(reply.starts_with("-ERR invalid cursor"), "{cursors:?}: {reply}");

    // With a literal prefix, one call suffices for the last key.
    let last_key = "*2\r\n$1\r\n0\r\n*1\r\n$5\r\nk9999\r\n";
    first.connect().assert_replies("scan 0 match k9999*\r\n", last_key).await;
    first
        .connect()
        .assert_replies("dbsize\r\ndel k1\r\ndbsize\r\n", ":10500\r\n:1\r\n:10499\r\n")
        .await;
}

#[tokio::test(start_paused = true)]
async fn free_lock_that_stores_value_is_no_key() {
    use oarlock_core::command::{Acquire, Claim, Claims, LeaseLifetime, Mode, Operation};
    use oarlock_core::ids::{LockName, Metadata, Owner, Value};
    use oarlock_core::time::{Grace, LockDelay, Wait};

    let node = node();
    let mut client = node.connect();
    let name = LockName::new("redis/0/job").expect("the name is valid");
    let lease_id = node.service.mint_lease_id();
    let claim =
        Claim { lease_id, name: name.clone(), mode: Mode::Exclusive, lock_delay: LockDelay::NONE };
    let acquire = Acquire {
        claims: Claims::One(claim),
        owner: Owner::new("me").expect("the owner is valid"),
        lifetime: LeaseLifetime::Forever,
        wait: Wait::NONE,
        grace: Grace::NONE,
        request_id: None,
        metadata: Metadata::default(),
        extras: None,
    };
    let value = Some(Value::new("v1").expect("the value is valid"));
    let set_value = Operation::SetValue { name, lease_id, value };
    node.solo.apply(acquire.into()).expect("the entry is applied");
    node.solo.apply(set_value.into()).expect("the entry is applied");
    client.assert_replies("exists job\r\nkeys *\r\n", ":1\r\n*1\r\n$3\r\njob\r\n").await;

    node.solo.apply(Operation::Release { lease_id }.into()).expect("the entry is applied");
    client.assert_replies("exists job\r\nkeys *\r\n", ":0\r\n*0\r\n").await;
    client.assert_replies("scan 0\r\ndbsize\r\n", "*2\r\n$1\r\n0\r\n*0\r\n:0\r\n").await;
}
