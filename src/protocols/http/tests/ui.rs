//! Serving the web UI: content negotiation, the Content Security Policy and the assets.

use axum::body::Body;
use axum::http::Request;

use super::{Node, TestResponse};

async fn index(node: &Node, accept: &str) -> TestResponse {
    let request = Request::builder().uri("/").header("accept", accept);
    node.request(request.body(Body::empty()).expect("the request is valid")).await
}

#[tokio::test]
async fn index_serves_html_to_browsers_and_plain_text_to_others() {
    let node = Node::new();
    // The header of Chromium and Firefox, and a list with spaces.
    for browser in ["text/html,application/xhtml+xml,*/*;q=0.8", "image/png, TEXT/HTML; q=0.9"] {
        let page = index(&node, browser).await;
        assert_eq!(page.headers["content-type"], "text/html; charset=utf-8");
        assert!(page.text.starts_with("<!doctype html>"));
        assert_eq!(page.headers["vary"], "accept");
    }
    for other in ["*/*", "text/plain", "application/json", ""] {
        let calls = index(&node, other).await;
        assert_eq!(calls.headers["content-type"], "text/plain; charset=utf-8", "{other}");
        assert!(calls.text.contains("GET    /v1/locks/{name}"));
    }
}

#[tokio::test]
async fn web_ui_has_no_inline_code_and_references_only_served_assets() {
    let node = Node::new();
    let page = index(&node, "text/html").await;
    let policy = page.headers["content-security-policy"].to_str().expect("the header is text");
    assert!(
        policy.starts_with("default-src 'none'; script-src 'self';") && !policy.contains("unsafe")
    );
    assert!(
        !page.text.contains("<style")
            && !page.text.contains("style=")
            && !page.text.contains("://")
    );
    let mut files = 0;
    for name in page.text.split("=\"/page/").skip(1).filter_map(|rest| rest.split('"').next()) {
        let file = node.get(&format!("/page/{name}")).await;
        assert_eq!(
            (file.status.as_u16(), &file.headers["x-content-type-options"]),
            (200, &"nosniff".parse().expect("the value parses"))
        );
        files += 1;
        for import in file.text.split("from './").skip(1).filter_map(|rest| rest.split('\'').next())
        {
            assert_eq!(node.get(&format!("/page/{import}")).await.status, 200, "{import}");
            files += 1;
        }
    }
    assert!(files > 6, "{files}");
    assert!(node.get("/page/version.js").await.text.contains(env!("CARGO_PKG_VERSION")));
    for unknown in ["page.rs", "../page.rs", "%2e%2e/page.rs", ""] {
        assert_eq!(node.get(&format!("/page/{unknown}")).await.status, 404, "{unknown}");
    }
}
