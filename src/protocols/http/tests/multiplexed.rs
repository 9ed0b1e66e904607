//! Multiplexed connections: ordering, batching, authentication and shutdown.

use std::sync::Arc;
use std::time::Duration;

use oarlock_core::ids::LeaseId;
use oarlock_service::REQUEST_DEADLINE;
use oarlock_service::gateway::forwarding::batching::CommandBatch;
use oarlock_service::replicator::Leadership;
use serde_json::{Value, json};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::task::yield_now;
use tokio::time::{sleep, timeout};

use super::Node;
use super::connections::{closed, post, read_response, start_server};
use super::half_closed::{TAKE, WAIT};
use crate::http::App;
use crate::net::listener::Limits;

const UPGRADE: &str =
    "GET /v1/calls HTTP/1.1\r\nhost: x\r\nconnection: upgrade\r\nupgrade: oarlock-calls\r\n\r\n";

pub(super) async fn upgrade(stream: &mut (impl AsyncRead + AsyncWrite + Unpin)) {
    upgrade_with(stream, UPGRADE).await;
}

/// Sends an upgrade request, and returns the head of the 101 response.
pub(super) async fn upgrade_with(
    stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
    request: &str,
) -> String {
    stream.write_all(request.as_bytes()).await.expect("the write succeeds");
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(stream.read_u8().await.expect("a byte arrives"));
    }
    let head = String::from_utf8(head).expect("the text is UTF-8");
    assert!(head.starts_with("HTTP/1.1 101 "), "{head}");
    head
}

/// An acquire with a request id. It is idempotent and can therefore be batched.
pub(super) fn acquire_request(lock: &str, number: usize) -> String {
    let id = format!("{{\"request_id\":\"8a4f31b4-5a5c-4a3a-9d50-{number:012x}\",");
    post(&format!("/v1/locks/{lock}"), &TAKE.replacen('{', &id, 1))
}

/// Reads `count` responses, and returns the status and body of each.
pub(super) async fn read_responses(
    stream: &mut (impl AsyncRead + Unpin),
    count: usize,
) -> Vec<(u16, String)> {
    let mut all = Vec::new();
    for _ in 0..count {
        let (head, body) = read_response(stream).await;
        all.push((head[9..12].parse().expect("the status parses"), body));
    }
    all
}

#[tokio::test]
async fn multiplexed_responses_keep_request_order() {
    let server = start_server(Limits::default()).await;
    let mut stream = server.connect().await;
    upgrade(&mut stream).await;
    let names: Vec<String> = (0..1_000).map(|number| format!("job/{number}")).collect();
    let requests = names.iter().enumerate().map(|(number, name)| match number % 3 {
        0 => post(&format!("/v1/locks/{name}"), TAKE),
        _ => acquire_request(name, number),
    });
    let requests: String = requests.collect();
    let (mut reader, mut writer) = stream.split();
    let writing = async { writer.write_all(requests.as_bytes()).await.expect("no I/O error") };
    let ((), responses) = tokio::join!(writing, read_responses(&mut reader, names.len()));
    for (name, (status, body)) in names.iter().zip(responses) {
        assert!(status == 200 && body.contains(&format!("\"lock\":\"{name}\"")), "{name}: {body}");
    }
}

#[tokio::test]
async fn unnumbered_request_never_waits_for_lock() {
    let server = start_server(Limits::default()).await;
    server.node.acquire("/v1/locks/a").await;
    let mut stream = server.connect().await;
    upgrade(&mut stream).await;
    let requests =
        [post("/v1/locks/a", WAIT), post("/v1/locks/b", WAIT), post("/v1/locks/c", "{}")];
    stream.write_all(requests.concat().as_bytes()).await.expect("the write succeeds");
    let responses = read_responses(&mut stream, 3).await;
    assert_eq!(responses.iter().map(|response| response.0).collect::<Vec<_>>(), [409, 200, 400]);
    assert!(responses[0].1.contains("lock-held"), "{responses:?}");
}

#[tokio::test]
async fn unnumbered_duplicate_of_queued_request_does_not_wait() {
    let server = start_server(Limits::default()).await;
    server.node.acquire("/v1/locks/a").await;
    let id = r#"{"request_id":"8a4f31b4-5a5c-4a3a-9d50-0a54f8f8a111","#;
    let request = post("/v1/locks/a", &WAIT.replacen('{', id, 1));
    let mut waiting = server.connect().await;
    waiting.write_all(request.as_bytes()).await.expect("the write succeeds");
    server.waiters(1).await;
    let mut stream = server.connect().await;
    upgrade(&mut stream).await;
    stream.write_all(request.as_bytes()).await.expect("the write succeeds");
    let responses = read_responses(&mut stream, 1).await;
    assert!(responses[0].0 == 409 && responses[0].1.contains("is already queued"), "{responses:?}");
}

#[tokio::test]
async fn unsupported_request_is_rejected_and_closes_connection() {
    let server = start_server(Limits::default()).await;
    let mut stream = server.connect().await;
    upgrade(&mut stream).await;
    let requests =
        [&post("/v1/locks/a", TAKE), "GET /v1/watch HTTP/1.1\r\n\r\n", &post("/v1/locks/b", TAKE)];
    stream.write_all(requests.concat().as_bytes()).await.expect("the write succeeds");
    let responses = read_responses(&mut stream, 2).await;
    assert_eq!((responses[0].0, responses[1].0), (200, 400), "{responses:?}");
    assert!(responses[1].1.contains("acquire, inspect, renew and release"), "{responses:?}");
    assert_eq!(closed(&mut stream).await, "");
}

#[tokio::test(start_paused = true)]
async fn disconnected_multiplexed_client_gets_no_locks() {
    let node = Node::new();
    let mut client = node.connect();
    upgrade(&mut client).await;
    node.solo.set_leadership(Leadership { leader_id: None, term: 2, serving_here: false });
    let requests = [post("/v1/locks/a", TAKE), post("/v1/locks/b", TAKE)];
    client.write_all(requests.concat().as_bytes()).await.expect("the write succeeds");
    sleep(Duration::from_millis(400)).await;
    drop(client);
    sleep(Duration::from_secs(1)).await;
    node.solo.set_leadership(Leadership { leader_id: Some(1), term: 3, serving_here: true });
    sleep(Duration::from_secs(1)).await;
    assert_eq!(node.service.node_state().totals.leases_held, 0);
}

#[tokio::test]
async fn batched_requests_get_individual_outcomes() {
    let server = start_server(Limits::default()).await;
    let (lease, _) = server.node.acquire("/v1/locks/held").await;
    let mut stream = server.connect().await;
    upgrade(&mut stream).await;
    let gone = format!("{:032x}", 7);
    let requests = [
        acquire_request("a", 1),
        acquire_request("held", 2),
        format!("POST /v1/leases/{lease}/renew HTTP/1.1\r\n\r\n"),
        format!("DELETE /v1/leases/{gone} HTTP/1.1\r\n\r\n"),
        acquire_request("a", 1),
        acquire_request("a", 3),
        format!("DELETE /v1/leases/{lease} HTTP/1.1\r\n\r\n"),
        acquire_request("held", 4),
    ];
    stream.write_all(requests.concat().as_bytes()).await.expect("the write succeeds");
    let responses = read_responses(&mut stream, requests.len()).await;
    let statuses: Vec<u16> = responses.iter().map(|response| response.0).collect();
    assert_eq!(statuses, [200, 409, 200, 404, 200, 409, 200, 200], "{responses:?}");
    assert!(
        responses[1].1.contains("lock-held") && responses[2].1.contains(&lease),
        "{responses:?}"
    );
    let lease_of =
        |nth: usize| serde_json::from_str::<Value>(&responses[nth].1).expect("the JSON parses");
    assert_eq!(lease_of(0)["lease_id"], lease_of(4)["lease_id"], "the retry gets the same lease");
}

#[tokio::test(start_paused = true)]
async fn batched_requests_wait_for_leader() {
    let node = Node::new();
    let mut client = node.connect();
    upgrade(&mut client).await;
    node.solo.set_leadership(Leadership { leader_id: None, term: 2, serving_here: false });
    client
        .write_all([acquire_request("a", 1), acquire_request("b", 2)].concat().as_bytes())
        .await
        .expect("the write succeeds");
    sleep(Duration::from_secs(3)).await;
    node.solo.set_leadership(Leadership { leader_id: Some(1), term: 3, serving_here: true });
    let responses = read_responses(&mut client, 2).await;
    assert_eq!((responses[0].0, responses[1].0), (200, 200), "{responses:?}");
    // If no leader is elected, all requests fail at the request deadline.
    node.solo.set_leadership(Leadership { leader_id: None, term: 4, serving_here: false });
    client
        .write_all([acquire_request("c", 3), acquire_request("d", 4)].concat().as_bytes())
        .await
        .expect("the write succeeds");
    sleep(REQUEST_DEADLINE).await;
    let responses =
        timeout(Duration::from_secs(1), read_responses(&mut client, 2)).await.expect("no timeout");
    assert!(
        responses.iter().all(|response| response.0 == 503 && response.1.contains("not_done")),
        "{responses:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn lost_batch_response_keeps_outcome_unknown_after_failed_retry() {
    let node = Node::new();
    let batch = Arc::<CommandBatch>::default();
    let app = App::new(Arc::clone(&node.service), Arc::new(|_: &_| String::new()));
    let app = app.batching(&batch);
    node.solo.set_leadership(Leadership { leader_id: None, term: 2, serving_here: false });
    let lose = async {
        while batch.take().is_empty() {
            yield_now().await;
        }
    };
    let renew = oarlock_service::rpc::typed::renew(LeaseId(7));
    let (result, ()) = tokio::join!(app.call_leader(renew), lose);
    let error = result.expect_err("there is no leader");
    let problem = serde_json::to_value(error.problem()).expect("the value serializes");
    assert_eq!(problem["outcome"], "unknown", "{problem}");
}

#[tokio::test]
async fn shutdown_closes_multiplexed_connection_after_responding() {
    let mut server = start_server(Limits::default()).await;
    let mut stream = server.connect().await;
    upgrade(&mut stream).await;
    stream.write_all(post("/v1/locks/a", TAKE).as_bytes()).await.expect("the write succeeds");
    assert_eq!(read_responses(&mut stream, 1).await[0].0, 200);
    server.stop();
    assert_eq!(closed(&mut stream).await, "");
    server.ended().await;
}

#[tokio::test]
async fn upgrade_token_is_default_credential_until_revoked() {
    let server = start_server(Limits::default()).await;
    let admin = server.node.enable_auth().await;
    let (token, id) = server.node.token(&admin, &["acquire:team/"], json!({})).await;
    let mut stream = server.connect().await;
    let with_token = format!("upgrade\r\nauthorization: Bearer {token}\r\n");
    upgrade_with(&mut stream, &UPGRADE.replacen("upgrade\r\n", &with_token, 1)).await;
    let as_admin = format!(" HTTP/1.1\r\nauthorization: Bearer {admin}\r\n");
    let requests = [
        acquire_request("team/a", 1),
        acquire_request("other", 2),
        acquire_request("other", 3).replacen(" HTTP/1.1\r\n", &as_admin, 1),
        acquire_request("other", 4),
    ];
    stream.write_all(requests.concat().as_bytes()).await.expect("the write succeeds");
    let responses = read_responses(&mut stream, 4).await;
    let statuses: Vec<u16> = responses.iter().map(|response| response.0).collect();
    assert_eq!(statuses, [200, 403, 200, 403], "{responses:?}");
    let path = format!("/v1/tokens/{id}");
    assert_eq!(server.node.send_json("DELETE", &path, Value::Null, &admin).await.0, 200);
    stream.write_all(post("/v1/locks/team/b", TAKE).as_bytes()).await.expect("the write succeeds");
    assert_eq!(read_responses(&mut stream, 1).await[0].0, 401);
}

#[tokio::test]
async fn named_holder_waits_only_in_background_on_unnumbered_request() {
    let server = start_server(Limits::default()).await;
    server.node.acquire("/v1/locks/a").await;
    let id = r#""request_id":"8a4f31b4-5a5c-4a3a-9d50-000000000001""#;
    let background =
        post("/v1/locks/a", &format!(r#"{{"as":"anna","ttl_ms":null,"background":true,{id}}}"#));
    let waits = post("/v1/locks/a", r#"{"as":"anna","ttl_ms":null,"wait_ms":60000}"#);
    let mut plain = server.connect().await;
    plain.write_all(background.as_bytes()).await.expect("the write succeeds");
    assert_eq!(read_responses(&mut plain, 1).await[0].0, 202);
    let mut stream = server.connect().await;
    upgrade(&mut stream).await;
    stream.write_all((background + &waits).as_bytes()).await.expect("the write succeeds");
    let statuses: Vec<u16> =
        read_responses(&mut stream, 2).await.iter().map(|response| response.0).collect();
    assert_eq!(statuses, [202, 409]);
    assert_eq!(server.node.get("/v1/locks/a").await.ok()["queue_length"], 1);
}

#[tokio::test(start_paused = true)]
async fn multiplexed_request_rejected_after_pause_names_the_pause() {
    let node = Node::new();
    let service = Arc::clone(&node.service);
    tokio::spawn(async move { service.watch_pauses().await });
    let mut client = node.connect();
    upgrade(&mut client).await;
    sleep(Duration::from_secs(1)).await;

    let acquire = post("/v1/locks/a", TAKE);
    client.write_all(acquire.as_bytes()).await.expect("the write succeeds");
    tokio::time::advance(Duration::from_secs(3)).await;
    let (status, problem) = read_responses(&mut client, 1).await.remove(0);
    assert_eq!(status, 503);
    assert!(problem.contains("this node was paused"), "{problem}");
}
