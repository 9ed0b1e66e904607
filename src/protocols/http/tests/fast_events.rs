//! Acquires with server-sent events on the fast path.

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream};

use super::Node;
use super::connections::{post, read_response};
use super::half_closed::WAIT;
use super::holders::text;
use super::multiplexed::upgrade;

fn acquire_with_events() -> String {
    post("/v1/locks/a", WAIT).replace("host: x", "accept: text/event-stream")
}

/// Returns what has arrived when the client wakes up next.
async fn next_input(client: &mut DuplexStream) -> String {
    let mut input = Vec::with_capacity(16 * 1024);
    client.read_buf(&mut input).await.expect("the read succeeds");
    String::from_utf8(input).expect("the text is UTF-8")
}

/// Only the fast path upgrades a connection.
async fn assert_on_fast_path(client: &mut DuplexStream) {
    upgrade(client).await;
}

#[tokio::test(start_paused = true)]
async fn grant_of_a_free_lock_arrives_with_the_head() {
    let node = Node::new();
    node.solo.delay_commits(std::time::Duration::from_millis(5));
    let mut client = node.connect();
    client.write_all(acquire_with_events().as_bytes()).await.expect("the write succeeds");

    let response = next_input(&mut client).await;
    assert!(response.starts_with("HTTP/1.1 200 OK\r\n"), "{response}");
    assert!(response.contains("content-type: text/event-stream\r\n"), "{response}");
    assert!(response.contains("\r\nevent: granted\ndata: {"), "{response}");
    assert!(response.ends_with("}\n\n\r\n0\r\n\r\n"), "{response}");
    assert_on_fast_path(&mut client).await;
}

#[tokio::test(start_paused = true)]
async fn waiter_gets_its_position_and_then_its_grant() {
    let node = Node::new();
    let holder = node.post("/v1/locks/a", r#"{"owner":"first","ttl_ms":60000}"#).await.ok();
    let mut client = node.connect();
    client.write_all(acquire_with_events().as_bytes()).await.expect("the write succeeds");

    let mut response = String::new();
    while !response.contains("event: queued\n") {
        response += &next_input(&mut client).await;
    }
    node.delete(&format!("/v1/leases/{}", text(&holder["lease_id"]))).await.ok();
    let rest = next_input(&mut client).await;
    assert!(rest.contains("event: granted\n") && rest.ends_with("\r\n0\r\n\r\n"), "{rest}");
    assert_on_fast_path(&mut client).await;
}

#[tokio::test(start_paused = true)]
async fn multiplexed_connection_rejects_a_request_for_events() {
    let node = Node::new();
    let mut client = node.connect();
    upgrade(&mut client).await;
    client.write_all(acquire_with_events().as_bytes()).await.expect("the write succeeds");
    assert!(read_response(&mut client).await.0.starts_with("http/1.1 400"));
}
