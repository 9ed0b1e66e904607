//! The text of one client in the responses to another: escaped in sentences, and exact in fields.

use serde_json::{Value, json};

use super::Node;

const TEXT: &str = "##vso[a] section_end:b\u{202e}\u{2028}";
const ESCAPED: &str = r"#\#vso[a] section_end\:b\u{202e}\u{2028}";

#[track_caller]
fn assert_quoted(sentence: &Value, times: usize) {
    let sentence = sentence.as_str().expect("the sentence is a string");
    assert_eq!(sentence.matches(ESCAPED).count(), times, "{sentence}");
    assert!(!sentence.contains("##"), "{sentence}");
}

#[tokio::test(start_paused = true)]
async fn owner_and_reason_are_escaped_in_sentences() {
    let node = Node::new();
    let holder = json!({ "owner": TEXT, "ttl_ms": 60_000, "metadata": { "reason": TEXT } });
    node.post("/v1/locks/a", &holder.to_string()).await.ok();
    let acquire = r#"{"owner":"me","ttl_ms":60000}"#;
    let held = node.post("/v1/locks/a", acquire).await.expect_error(409, "lock-held");
    assert_quoted(&held["detail"], 2);
    assert_quoted(&held["why"]["text"], 2);
    assert_eq!(held["holders"][0]["owner"], TEXT);
    assert_eq!(held["holders"][0]["metadata"]["reason"], TEXT);

    let freeze = json!({ "name": "a", "owner": TEXT, "reason": TEXT, "for_ms": 60_000 });
    node.post("/v1/freezes", &freeze.to_string()).await.ok();
    let frozen = node.post("/v1/locks/a", acquire).await.json();
    assert_quoted(&frozen["detail"], 3);
    assert_eq!(frozen["freezes"][0]["reason"], TEXT);
    assert_quoted(&node.get("/v1/locks/a").await.ok()["why"]["text"], 4);
}

#[tokio::test(start_paused = true)]
async fn force_reason_is_escaped_in_sentences() {
    let node = Node::new();
    let lease = node.post("/v1/locks/a", r#"{"owner":"me","ttl_ms":60000}"#).await.ok();
    let reason = percent_encoding::utf8_percent_encode(TEXT, percent_encoding::NON_ALPHANUMERIC);
    node.delete(&format!("/v1/locks/a?all=true&reason={reason}")).await.ok();
    let lease_id = lease["lease_id"].as_str().expect("`lease_id` is a string");
    let gone = node.post(&format!("/v1/leases/{lease_id}/renew"), "").await.json();
    assert_quoted(&gone["detail"], 1);
    assert_eq!(gone["reason"], TEXT);
    assert_quoted(&node.get("/v1/locks/a").await.ok()["why"]["text"], 1);
}
