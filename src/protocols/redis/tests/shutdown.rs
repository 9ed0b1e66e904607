//! A stopping node replies to every command that it executes, and never with an error of its own.

use std::time::Duration;

use oarlock_service::replicator::Leadership;
use tokio::io::duplex;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};

use super::{Client, Node, node, peer};
use crate::net::protocol::{CloseReason, LAST_REQUEST_WAIT, Protocol as _};

/// A node, and the signal with which its listener stops one connection.
struct Stoppable {
    node: Node,
    stop: oneshot::Sender<()>,
}

fn connect() -> (Stoppable, Client) {
    let node = node();
    let (client, server) = duplex(1 << 20);
    let (stop, stopped) = oneshot::channel();
    let end = async {
        let _ = stopped.await;
        CloseReason::Stop
    };
    tokio::spawn(node.redis.connection(Box::new(server), peer(), Box::pin(end)));
    (Stoppable { node, stop }, Client(client))
}

/// Lets all other tasks run until they wait.
async fn settle() {
    sleep(Duration::from_millis(1)).await;
}

impl Stoppable {
    async fn stop(self) -> Node {
        settle().await;
        self.node.service.enter_lame_duck();
        self.stop.send(()).expect("the connection is open");
        settle().await;
        self.node
    }
}

#[tokio::test(start_paused = true)]
async fn shutdown_closes_connection_at_rest_immediately() {
    let (server, mut client) = connect();
    client.assert_replies("set a 1\r\n", "+OK\r\n").await;
    let node = server.stop().await;
    let stopped = Instant::now();
    // The node reads this command, so that it causes no reset, but does not execute it.
    client.send(b"del a\r\n").await;
    assert_eq!(client.read_until_closed().await, "");
    assert_eq!(stopped.elapsed(), Duration::ZERO);
    node.connect().assert_replies("exists a\r\n", ":1\r\n").await;
}

#[tokio::test(start_paused = true)]
async fn shutdown_waits_for_the_rest_of_what_a_client_has_started() {
    for (before, after, replies) in [
        ("ping\r\n", "set a 1\r\n", "+PONG\r\n+OK\r\n"),
        ("set a 1\r\n*2\r\n$3\r\ndel\r\n", "$1\r\na\r\n", "+OK\r\n:1\r\n"),
        ("multi\r\n", "set a 1\r\nexec\r\n", "+OK\r\n+QUEUED\r\n*1\r\n+OK\r\n"),
        ("watch a\r\n", "multi\r\nexec\r\n", "+OK\r\n+OK\r\n*0\r\n"),
    ] {
        let (server, mut client) = connect();
        client.send(before.as_bytes()).await;
        let _node = server.stop().await;
        client.send(after.as_bytes()).await;
        assert_eq!(client.read_until_closed().await, replies, "{before}");
    }
}

#[tokio::test(start_paused = true)]
async fn shutdown_waits_for_first_command_after_any_handshake() {
    for handshake in [
        "client maint_notifications on moving-endpoint-type none\r\n",
        "info\r\n",
        "command docs\r\n",
        "config get timeout\r\n",
        "script load return\r\n",
        "unknown\r\n",
    ] {
        let (server, mut client) = connect();
        client.send(handshake.as_bytes()).await;
        let _node = server.stop().await;

        client.send(b"incrby a 42\r\n").await;
        let replies = client.read_until_closed().await;
        assert!(replies.ends_with(":42\r\n"), "{handshake}{replies}");
    }
}

#[tokio::test(start_paused = true)]
async fn shutdown_closes_unfinished_transaction_after_bounded_wait() {
    let (server, mut client) = connect();
    client.assert_replies("multi\r\n", "+OK\r\n").await;
    let _node = server.stop().await;
    let stopped = Instant::now();
    assert_eq!(client.read_until_closed().await, "");
    assert!(stopped.elapsed() <= LAST_REQUEST_WAIT);
}

#[tokio::test(start_paused = true)]
async fn shutdown_completes_pipeline_that_waits_for_the_new_leader() {
    let (server, mut client) = connect();
    let leadership = server.node.service.leadership();
    server.node.solo.set_leadership(Leadership { leader_id: None, term: 2, serving_here: false });
    client.send("set a 1\r\n".repeat(3_000).as_bytes()).await;
    let node = server.stop().await;
    node.solo.set_leadership(Leadership { term: 2, ..leadership });
    assert_eq!(client.read_until_closed().await, "+OK\r\n".repeat(3_000));
}

#[tokio::test(start_paused = true)]
async fn shutdown_ends_waits_without_a_reply() {
    for (before, after, replies) in [
        ("set a 1\r\nblpop list 0\r\ndel a\r\n", "", "+OK\r\n"),
        ("set a 1\r\nblpop li", "st 0\r\ndel a\r\n", "+OK\r\n"),
        ("set a 1\r\nsubscr", "ibe c\r\ndel a\r\n", "+OK\r\n"),
        ("set a 1\r\nsubscribe c\r\n", "", "+OK\r\n*3\r\n$9\r\nsubscribe\r\n$1\r\nc\r\n:1\r\n"),
    ] {
        let (server, mut client) = connect();
        client.send(before.as_bytes()).await;
        let node = server.stop().await;
        client.send(after.as_bytes()).await;
        assert_eq!(client.read_until_closed().await, replies, "{before}");
        node.connect().assert_replies("exists a\r\n", ":1\r\n").await;
    }
}

#[tokio::test(start_paused = true)]
async fn drained_node_closes_instead_of_rejecting_a_command() {
    let (server, mut client) = connect();
    server.stop().await.service.drain();
    client.send(b"ping\r\nset a 1\r\nping\r\n").await;
    assert_eq!(client.read_until_closed().await, "+PONG\r\n");
}
