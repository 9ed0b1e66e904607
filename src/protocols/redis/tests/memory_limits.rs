//! Tests of the limits on the memory that one connection can make a node use.

use bytes::Bytes;
use oarlock_service::gateway::kv::OneOrMany;

use super::large_values::{command, value};
use super::*;
use crate::redis::dispatch::transaction;
use crate::redis::output::Output;
use crate::redis::reply::Reply;
use crate::redis::session::{ListenerState, Session, Transaction};

const REPLY_TOO_LARGE: &str = "-ERR a reply must be at most 16777216 bytes long";
/// Returns three strings of 256 KiB.
const LARGE_REPLY: &str = "local s = 'x' for i = 1, 18 do s = s .. s end return {s, s, s}";

/// Returns the start of a command, followed by copies of one argument.
fn with_copies<'a>(start: &[&'a str], argument: &'a str, count: usize) -> Vec<&'a str> {
    start.iter().copied().chain(std::iter::repeat_n(argument, count)).collect()
}

fn large_reply() -> String {
    format!("*3\r\n{}", format!("$262144\r\n{}\r\n", "x".repeat(1 << 18)).repeat(3))
}

#[tokio::test(start_paused = true)]
async fn command_that_repeats_value_too_often_is_rejected() {
    let mut client = node().connect();
    assert_eq!(client.call(&["set", "k", &value(16_000)]).await, "+OK");
    assert_eq!(client.call(&["hset", "hash", "k", &value(16_000)]).await, ":1");

    for start in [&["mget"][..], &["hmget", "hash"]] {
        let reply = client.call(&with_copies(start, "k", 1_100)).await;
        assert!(reply.starts_with(REPLY_TOO_LARGE), "{start:?}: {reply}");
    }
    assert_eq!(client.call(&with_copies(&["mget"], "k", 1_000)).await, "*1000");
}

#[tokio::test(start_paused = true)]
async fn transaction_with_too_large_reply_writes_nothing() {
    let mut client = node().connect();
    assert_eq!(client.call(&["set", "k", &value(16_000)]).await, "+OK");
    let mget = with_copies(&["mget"], "k", 600);
    client
        .assert_replies("multi\r\ndel other\r\nincr other\r\n", "+OK\r\n+QUEUED\r\n+QUEUED\r\n")
        .await;
    client.assert_replies(&command(&mget).repeat(2), "+QUEUED\r\n+QUEUED\r\n").await;

    let reply = client.call(&["exec"]).await;
    assert!(reply.starts_with(REPLY_TOO_LARGE), "{reply}");
    assert_eq!(client.call(&["exists", "other"]).await, ":0");
}

#[tokio::test(start_paused = true)]
async fn pipeline_waits_until_client_reads_large_replies() {
    let node = node();
    let (mut client, mut other) = (node.connect(), node.connect());
    let pipeline = command(&["eval", LARGE_REPLY, "0"]).repeat(6) + "incr k\r\n*1\r\n:1\r\n";
    client.send(pipeline.as_bytes()).await;

    client.assert_receives(&large_reply(), "the first script").await;
    assert_eq!(other.call(&["exists", "k"]).await, ":0");

    let end = ":1\r\n-ERR Protocol error: expected '$', got ':'\r\n";
    client.assert_receives(&(large_reply().repeat(5) + end), "the rest").await;
}

/// Executes inline commands, and returns their replies as the connection holds them.
async fn unsent_replies(session: &mut Session, commands: &[&'static str]) -> Output {
    let parse = |command: &&'static str| command.split(' ').map(Bytes::from).collect();
    let requests: OneOrMany<_> = commands.iter().map(parse).collect();
    let mut out = Output::default();
    session.execute(&mut requests.into_iter(), &mut out).await;
    out
}

/// Asserts that two connections hold more than `bytes_min` of replies, but no copies of the values.
fn assert_values_are_shared(one: &Output, other: &Output, bytes_min: usize) {
    assert!(one.len() > bytes_min && one.len() == other.len(), "{} bytes", one.len());
    let pairs = one.parts().into_iter().zip(other.parts());
    let copies = pairs.filter(|(left, right)| !std::ptr::eq(*left, *right));
    let copied_bytes: usize = copies.map(|(part, _)| part.len()).sum();
    assert!(copied_bytes < 100, "{copied_bytes} bytes are copied");
}

#[tokio::test(start_paused = true)]
async fn unsent_replies_share_stored_values() {
    let node = node();
    let mut client = node.connect();
    assert_eq!(client.call(&["set", "large", &value(1_000_000)]).await, "+OK");
    assert_eq!(client.call(&["set", "k", &value(16_000)]).await, "+OK");

    let listener = Arc::new(ListenerState::new(node.service));
    let mut session = Session::new(listener, peer()).await;
    for (commands, bytes_min) in [
        (&["get large", "get large"][..], 2_000_000),
        (&["mget k k k"], 48_000),
        (&["multi", "get k", "get k", "exec"], 32_000),
    ] {
        let one = unsent_replies(&mut session, commands).await;
        let other = unsent_replies(&mut session, commands).await;
        assert_values_are_shared(&one, &other, bytes_min);
    }
}

#[tokio::test(start_paused = true)]
async fn subscribers_share_unsent_message() {
    let node = node();
    let listener = Arc::new(ListenerState::new(Arc::clone(&node.service)));
    let mut subscribers = Vec::new();
    for _ in 0..2 {
        let mut session = Session::new(Arc::clone(&listener), peer()).await;
        unsent_replies(&mut session, &["subscribe c"]).await;
        subscribers.push((session, Output::default()));
    }

    node.connect().call(&["publish", "c", &value(4_000)]).await;
    for (session, out) in &mut subscribers {
        session.messages(out).await.expect("the message arrives");
    }
    assert_values_are_shared(&subscribers[0].1, &subscribers[1].1, 4_000);
}

#[tokio::test(start_paused = true)]
async fn batch_of_release_scripts_has_bounded_replies() {
    let mut client = node().connect();
    let script = format!(
        "if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('del', KEYS[1]) end \
         {LARGE_REPLY}"
    );
    let release = |number: usize| command(&["eval", &script, "1", &format!("k{number}"), "me"]);
    client.assert_replies(&release(0), &large_reply()).await;

    // 22 replies exceed 16 MiB.
    let pipeline: String = (0..23).map(release).collect();
    client.assert_replies(&pipeline, &(large_reply().repeat(22) + "-LOADING")).await;
}

#[tokio::test(start_paused = true)]
async fn empty_arguments_count_toward_size_of_transaction() {
    let mut client = node().connect();
    let exists = with_copies(&["exists"], "", 16_000);
    assert_eq!(client.call(&["multi"]).await, "+OK");
    for _ in 0..8 {
        assert_eq!(client.call(&exists).await, "+QUEUED");
    }
    assert_eq!(client.call(&exists).await, "-ERR a transaction must be at most 2097152 bytes long");
}

#[test]
fn queued_command_does_not_retain_input_buffer() {
    let mut transaction = Transaction::default();
    let input = Bytes::from(b"multi ping".to_vec());
    transaction.intercept(&[input.slice(..5)]);
    transaction.intercept(&[input.slice(6..)]);

    assert!(input.is_unique());
    assert_eq!(transaction.queue.expect("the transaction is open").requests, [["ping"]]);
}

#[tokio::test(start_paused = true)]
async fn watch_records_only_enough_keys_to_fail_exec() {
    let listener = Arc::new(ListenerState::new(node().service));
    let mut session = Session::new(listener, peer()).await;
    for prefix in ["a", "b"] {
        let keys = (0..200).map(|number| Bytes::from(format!("{prefix}{number}")));
        let watch: Vec<Bytes> = std::iter::once(Bytes::from("watch")).chain(keys).collect();
        assert_eq!(transaction::handle(&mut session, &watch).await, Some(Ok(Reply::ok())));
    }
    assert_eq!(session.transaction.watched.len(), 257);

    let reply = transaction::handle(&mut session, &["exec".into()]).await;
    assert!(matches!(&reply, Some(Err(Reply::Error(text))) if text.contains("256")), "{reply:?}");
}

#[tokio::test(start_paused = true)]
async fn script_exists_finds_scripts_of_another_node_among_many_digests() {
    let node = node();
    let mut client = node.connect();
    let digest = script::digest(b"return 1");
    let load = command(&["script", "load", "return 1"]);
    client.assert_replies(&load, &format!("$40\r\n{digest}\r\n")).await;

    // A second listener has an empty cache.
    let redis = Redis::new(Arc::clone(&node.service));
    let mut other = Node { redis, ..node }.connect();
    let unknown = "0".repeat(40);
    let digests = [unknown.as_str(), &digest, "invalid"].repeat(30);
    let exists = command(&[vec!["script", "exists"], digests].concat());
    other.assert_replies(&exists, &format!("*90\r\n{}", ":0\r\n:1\r\n:0\r\n".repeat(30))).await;
}
