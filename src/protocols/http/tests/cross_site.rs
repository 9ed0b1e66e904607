//! Cross-site requests, which a web page of another site makes a browser send.

use axum::body::Body;
use axum::http::Request;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::{Node, all_operations};

#[tokio::test(start_paused = true)]
async fn cross_site_requests_are_rejected_on_every_route() {
    let node = Node::new().with_mirror();
    let calls = all_operations().await.into_iter().map(|(route, method)| (route.pattern, method));
    let others = [("/mirror/a", "GET"), ("/none", "POST"), ("/v1/locks/a", "OPTIONS")];
    let others = others.map(|(path, method)| (path, method.parse().expect("the method parses")));
    for (path, method) in calls.chain(others) {
        let path = path.replace("{name}", "a").replace("{id}", "1").replace("{file}", "main.js");
        for site in [("sec-fetch-site", "cross-site"), ("origin", "http://page.example")] {
            let request = Request::builder().method(&method).uri(&path).header("host", "node-1");
            let request =
                request.header(site.0, site.1).body(Body::empty()).expect("the request is valid");
            node.request(request).await.expect_error(403, "forbidden");
        }
    }
}

#[tokio::test]
async fn cross_site_check_cannot_be_bypassed_via_fast_path() {
    let node = Node::new();
    for (call, headers) in [
        ("POST /v1/locks/a", "host: 127.0.0.1:7400\r\norigin: http://page.example\r\n"),
        ("POST /v1/locks/a", "host: 127.0.0.1:7400\r\nsec-fetch-site: same-site\r\n"),
        ("POST /v1/locks/a", "host: page.example\r\norigin: http://page.example\r\n"),
        ("GET /v1/locks/a", "host: page.example\r\naccept-language: en\r\n"),
        ("GET /v1/hold/a?owner=me&request_id=1", "host: 10.0.0.1\r\naccept-language: en\r\n"),
    ] {
        let mut client = node.connect();
        let sent = format!("{call} HTTP/1.1\r\n{headers}connection: close\r\n\r\n");
        client.write_all(sent.as_bytes()).await.expect("the write succeeds");
        let mut response = String::new();
        client.read_to_string(&mut response).await.expect("the read succeeds");
        assert!(response.starts_with("HTTP/1.1 403"), "{sent}{response}");
    }
}
