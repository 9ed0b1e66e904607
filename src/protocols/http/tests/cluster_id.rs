//! The header `Oarlock-Cluster` in requests and responses, in every mode of a connection.

use axum::body::Body;
use axum::http::Request;
use oarlock_service::Options;
use oarlock_service::restore::record_replaced_cluster;
use tokio::io::AsyncWriteExt as _;

use super::connections::{closed, post, read_response, start_server};
use super::half_closed::TAKE;
use super::multiplexed::{read_responses, upgrade, upgrade_with};
use super::{Node, TestResponse};
use crate::http::Api;
use crate::net::listener::Limits;

const OWN: &str = "00000000000000000000000000000001";
const ANCESTOR: &str = "000000000000000000000000000000ab";
const FOREIGN: &str = "00000000000000000000000000000002";

async fn acquire_for(node: &Node, cluster_ids: &[&str]) -> TestResponse {
    let mut request = Request::post("/v1/locks/a");
    for id in cluster_ids {
        request = request.header("oarlock-cluster", *id);
    }
    node.request(request.body(Body::from(TAKE)).expect("the request is valid")).await
}

fn raw_acquire_for(cluster_id: &str) -> String {
    let length = TAKE.len();
    format!(
        "POST /v1/locks/a HTTP/1.1\r\nOarlock-Cluster: {cluster_id}\r\n\
         content-length: {length}\r\n\r\n{TAKE}"
    )
}

fn raw_upgrade_for(cluster_id: &str) -> String {
    format!(
        "GET /v1/calls HTTP/1.1\r\nconnection: upgrade\r\nupgrade: oarlock-calls\r\n\
         oarlock-cluster: {cluster_id}\r\n\r\n"
    )
}

/// Applies an entry, after which the node knows the ancestors of its cluster.
async fn give_state(node: &Node) {
    node.acquire("/v1/locks/other").await;
}

async fn is_held(node: &Node) -> bool {
    node.get("/v1/locks/a").await.ok()["held"] == true
}

#[tokio::test]
async fn every_response_has_cluster_id() {
    let node = Node::with(Options { auth_required: true, ..Options::default() });
    for (method, path, status) in [
        ("GET", "/readyz", 200),
        ("GET", "/v1/locks/a", 401),
        ("GET", "/nowhere", 404),
        ("BREW", "/livez", 405),
    ] {
        let response = node.send(method, path, "").await;
        assert_eq!(response.status, status, "{path}");
        assert_eq!(response.headers["oarlock-cluster"], OWN, "{path}");
    }
}

#[tokio::test]
async fn own_or_empty_cluster_id_is_accepted() {
    for id in [OWN, ""] {
        let response = acquire_for(&Node::new(), &[id]).await;
        response.ok();
        assert!(!response.headers.contains_key("oarlock-restored-from"));
    }
}

#[tokio::test]
async fn foreign_cluster_id_is_rejected_and_not_executed() {
    let node = Node::new();
    give_state(&node).await;
    for ids in [&[FOREIGN][..], &["production"], &[OWN, FOREIGN], &[FOREIGN, OWN]] {
        let response = acquire_for(&node, ids).await;
        response.expect_error(421, "wrong-cluster");
        assert_eq!(response.headers["oarlock-cluster"], OWN);
    }
    assert!(!is_held(&node).await);
}

#[tokio::test]
async fn foreign_cluster_id_is_rejected_before_authentication() {
    let node = Node::with(Options { auth_required: true, ..Options::default() });
    node.solo.restore_with(|_| {});
    let problem = acquire_for(&node, &[FOREIGN]).await.expect_error(421, "wrong-cluster");
    let detail = problem["detail"].as_str().expect("`detail` is a string");
    assert!(detail.contains(OWN) && detail.contains(FOREIGN), "{detail}");
}

#[tokio::test]
async fn restored_cluster_accepts_and_confirms_id_of_ancestor() {
    let node = Node::new();
    node.solo.restore_with(|machine| record_replaced_cluster(machine, 0xab));
    let response = acquire_for(&node, &[&ANCESTOR.to_uppercase()]).await;
    response.ok();
    assert_eq!(response.headers["oarlock-cluster"], OWN);
    assert_eq!(response.headers["oarlock-restored-from"], ANCESTOR);
}

#[tokio::test]
async fn restored_cluster_lists_ancestors_if_gateway_drops_id_of_request() {
    let server = start_server(Limits::default()).await;
    server.node.solo.restore_with(|machine| {
        record_replaced_cluster(machine, 0xab);
        record_replaced_cluster(machine, 2);
    });
    let list = format!("{:032x},{ANCESTOR}", 2);
    assert_eq!(acquire_for(&server.node, &[]).await.headers["oarlock-restored-from"], list);
    assert_eq!(
        acquire_for(&server.node, &[ANCESTOR]).await.headers["oarlock-restored-from"],
        ANCESTOR
    );

    let mut fast_path = server.connect().await;
    fast_path.write_all(post("/v1/locks/b", TAKE).as_bytes()).await.expect("the write succeeds");
    let (head, _) = read_response(&mut fast_path).await;
    assert!(head.contains(&format!("\r\noarlock-restored-from: {list}\r\n")), "{head}");
}

#[tokio::test]
async fn node_without_state_neither_accepts_nor_disowns_unknown_cluster_id() {
    let response = acquire_for(&Node::new(), &[ANCESTOR]).await;
    response.expect_error(503, "not-ready");
    assert!(!response.headers.contains_key("oarlock-cluster"));
}

#[tokio::test]
async fn dev_node_sends_no_cluster_id_but_rejects_foreign_one() {
    let mut node = Node::new();
    node.api = Api::new(node.api.app.clone().without_cluster_id());
    give_state(&node).await;
    for (ids, status) in [(&[FOREIGN][..], 421), (&[], 200)] {
        let response = acquire_for(&node, ids).await;
        assert_eq!(response.status, status);
        assert!(!response.headers.contains_key("oarlock-cluster"));
    }
}

#[tokio::test]
async fn fast_path_sends_cluster_id_and_rejects_foreign_one() {
    let server = start_server(Limits::default()).await;
    give_state(&server.node).await;
    let own_header = format!("\r\noarlock-cluster: {OWN}\r\n");

    for (request, status) in [
        (raw_acquire_for(FOREIGN), 421),
        (raw_upgrade_for(FOREIGN), 421),
        (raw_acquire_for(OWN), 200),
        (raw_acquire_for(OWN), 409),
    ] {
        let mut stream = server.connect().await;
        stream.write_all(request.as_bytes()).await.expect("the write succeeds");
        let (head, _) = read_response(&mut stream).await;
        assert!(head.starts_with(&format!("http/1.1 {status} ")), "{head}");
        assert!(head.contains(&own_header), "{head}");
        if status == 421 {
            closed(&mut stream).await;
        }
    }
}

#[tokio::test]
async fn multiplexed_connection_sends_cluster_id_and_rejects_foreign_one() {
    let server = start_server(Limits::default()).await;
    server.node.solo.restore_with(|machine| record_replaced_cluster(machine, 0xab));
    for id in [OWN, ANCESTOR, ""] {
        let head = upgrade_with(&mut server.connect().await, &raw_upgrade_for(id)).await;
        assert!(head.contains(&format!("\r\noarlock-cluster: {OWN}\r\n")), "{head}");
        assert!(head.contains(&format!("\r\noarlock-restored-from: {ANCESTOR}\r\n")), "{head}");
    }

    let mut stream = server.connect().await;
    upgrade(&mut stream).await;
    let requests = raw_acquire_for(FOREIGN) + &raw_acquire_for(OWN);
    stream.write_all(requests.as_bytes()).await.expect("the write succeeds");
    let responses = read_responses(&mut stream, 2).await;
    assert_eq!((responses[0].0, responses[1].0), (421, 200));
}
