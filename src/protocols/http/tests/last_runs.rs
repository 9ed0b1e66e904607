//! The last runs of locks, as `/v1/metrics` and `/v1/overview` report them.

use std::time::Duration;

use oarlock_service::gateway::reads::SUMMARIZED_LOCKS_MAX;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::Node;

async fn release(node: &Node, lock: &str) {
    let (lease_id, _) = node.acquire(&format!("/v1/locks/{lock}")).await;
    node.delete(&format!("/v1/leases/{lease_id}")).await.ok();
}

async fn fail(node: &Node, lock: &str, result: &str, keep: bool) {
    let (lease_id, _) = node.acquire(&format!("/v1/locks/{lock}")).await;
    let report = json!({"lease_ids": [lease_id], "result": result, "reason": "why", "keep": keep});
    node.post("/v1/failures", &report.to_string()).await.ok();
}

/// Creates a lock for each result. All but `jobs/kept` are free.
async fn node_with_runs() -> Node {
    let node = Node::new();
    node.acquire("/v1/locks/jobs/expired").await;
    sleep(Duration::from_secs(31)).await;
    node.acquire("/v1/locks/jobs/forced").await;
    node.delete("/v1/locks/jobs/forced?all=true&lock_delay_ms=0").await.ok();
    release(&node, "jobs/failed").await;
    fail(&node, "jobs/failed", "failed", false).await;
    fail(&node, "jobs/stopped", "stopped", false).await;
    fail(&node, "jobs/kept", "failed", true).await;
    fail(&node, "jobs/released", "failed", false).await;
    release(&node, "jobs/released").await;
    release(&node, "other/released").await;
    node
}

/// Returns the samples of one metric, without its name.
fn samples<'a>(metrics: &'a str, name: &str) -> Vec<&'a str> {
    let samples = metrics.lines().filter_map(|line| line.strip_prefix(name));
    samples.filter(|rest| rest.starts_with(['{', ' '])).collect()
}

async fn listed(node: &Node, query: &str) -> Vec<String> {
    let overview = node.get(&format!("/v1/overview?prefix=jobs/&{query}")).await.ok();
    let locks = overview["locks"].as_array().expect("the overview has locks");
    let names = locks.iter().filter_map(|lock| lock["lock"].as_str()?.strip_prefix("jobs/"));
    names.map(str::to_owned).collect()
}

#[tokio::test(start_paused = true)]
async fn only_release_without_failure_counts_as_success() {
    let metrics = node_with_runs().await.get("/v1/metrics?prefix=jobs/").await.text;
    assert_eq!(
        samples(&metrics, "oarlock_lock_last_run_result"),
        [
            r#"{lock="jobs/expired",result="expired"} 1.0"#,
            r#"{lock="jobs/failed",result="failed"} 1.0"#,
            r#"{lock="jobs/forced",result="forced"} 1.0"#,
            r#"{lock="jobs/kept",result="failed"} 1.0"#,
            r#"{lock="jobs/released",result="released"} 1.0"#,
            r#"{lock="jobs/stopped",result="stopped"} 1.0"#,
        ]
    );
    let successes = samples(&metrics, "oarlock_lock_last_success_timestamp_seconds");
    let succeeded: Vec<_> = successes.iter().filter_map(|line| line.split('"').nth(1)).collect();
    assert_eq!(succeeded, ["jobs/failed", "jobs/released"]);
    assert!(metrics.contains("oarlock_lock_kept{lock=\"jobs/kept\"} 1.0\n"), "{metrics}");
}

#[tokio::test(start_paused = true)]
async fn metrics_show_holder_waiters_and_freeze_under_escaped_name() {
    let node = Node::new();
    let path = "/v1/locks/jobs/a%22b%5C%7D";
    node.acquire(path).await;
    node.post(path, r#"{"as":"bob","ttl_ms":null,"background":true}"#).await;
    node.post("/v1/freezes", r#"{"name":"jobs/","owner":"eve","for_ms":null}"#).await.ok();

    let metrics = node.get("/v1/metrics").await.text;
    for (name, value) in [("held", 1), ("waiters", 1), ("frozen", 1), ("kept", 0)] {
        let expected = format!(r#"{{lock="jobs/a\"b\\}}"}} {value}.0"#);
        assert_eq!(samples(&metrics, &format!("oarlock_lock_{name}")), [expected]);
    }
    assert_eq!(samples(&metrics, "oarlock_lock_held_since_timestamp_seconds").len(), 1);
    assert_eq!(samples(&metrics, "oarlock_lock_last_run_result"), [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn metrics_of_too_many_locks_are_marked_as_truncated() {
    let node = Node::new();
    for first in (0..SUMMARIZED_LOCKS_MAX).step_by(50) {
        let names = (first..first + 50).map(|number| json!({"name": format!("many/{number}")}));
        let locks: Vec<_> = names.collect();
        let request = json!({"owner": "me", "ttl_ms": 600_000, "locks": locks});
        node.post("/v1/locks", &request.to_string()).await.ok();
    }
    for is_truncated in [" 0.0", " 1.0"] {
        let metrics = node.get("/v1/metrics?prefix=many/").await.text;
        assert_eq!(samples(&metrics, "oarlock_lock_held").len(), SUMMARIZED_LOCKS_MAX);
        assert_eq!(samples(&metrics, "oarlock_lock_metrics_truncated"), [is_truncated]);
        release(&node, "many/only-in-the-history").await;
    }
}

#[tokio::test(start_paused = true)]
async fn metrics_need_the_permission_for_the_whole_prefix() {
    let node = node_with_runs().await;
    let admin = node.enable_auth().await;
    let (token, _) = node.token(&admin, &["inspect:jobs/kept"], json!({})).await;
    let (status, _) = node.send_json("GET", "/v1/metrics?prefix=jobs/", Value::Null, &token).await;
    assert_eq!(status, 403);
}

#[tokio::test(start_paused = true)]
async fn overview_with_runs_lists_free_locks_and_filters_failed_ones() {
    let node = node_with_runs().await;
    assert_eq!(listed(&node, "").await, ["kept"]);
    let all = listed(&node, "runs=true").await;
    assert_eq!([&all[0], &all[5]], ["kept", "released"], "failed runs come first: {all:?}");

    let failed = listed(&node, "state=failed&sort=name").await;
    assert_eq!(failed, ["expired", "failed", "forced", "kept", "stopped"]);
    let overview = node.get("/v1/overview?runs=true&find=stopped").await.ok();
    let run = &overview["locks"][0]["last_run"];
    assert_eq!([&run["result"], &run["grant"]["reason"]], ["stopped", "why"]);
}

#[tokio::test(start_paused = true)]
async fn overview_is_sorted_before_it_is_paged() {
    let node = Node::new();
    for lock in ["b", "c", "a"] {
        node.acquire(&format!("/v1/locks/jobs/{lock}")).await;
        sleep(Duration::from_secs(1)).await;
    }
    node.post("/v1/locks/jobs/c", r#"{"as":"bob","ttl_ms":null,"background":true}"#).await;
    release(&node, "jobs/free").await;

    for (query, expected) in [
        ("sort=-name&skip=1&limit=2", &["c", "b"][..]),
        ("sort=age", &["a", "c", "b", "free"]),
        ("sort=-age", &["b", "c", "a", "free"]),
        ("sort=-queue&limit=1", &["c"]),
        ("sort=-last-run", &["free", "a", "b", "c"]),
    ] {
        assert_eq!(listed(&node, &format!("runs=true&{query}")).await, expected, "{query}");
    }
    node.get("/v1/overview?sort=owner").await.expect_error(400, "bad-request");
}
