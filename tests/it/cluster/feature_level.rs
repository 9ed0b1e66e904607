//! Tests pinning the feature level with `behaviour_level_max`, which keeps a downgrade possible,
//! and the state of a cluster after its level has risen.

use std::process::Command;
use std::time::Duration;

use oarlock_core::command::LEVEL;
use serde_json::json;

use crate::support::cluster::{Cluster, eventually};
use crate::support::http::send_request;

fn status(cluster: &Cluster) -> String {
    let endpoints = [1, 2, 3].map(|id| cluster.api(id)).join(",");
    let mut command = Command::new(env!("CARGO_BIN_EXE_oarlock"));
    let output = command.args(["status", "--endpoint", &endpoints]).output().expect("a process");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// Returns the environment variables of a cluster in which one node pins the feature level.
fn pin_on_node_3(level: u16) -> Vec<(u64, Vec<(String, String)>)> {
    vec![(3, vec![("OARLOCK_BEHAVIOUR_LEVEL_MAX".to_owned(), level.to_string())])]
}

/// Waits until every node has applied an entry of this feature level.
fn wait_for_level(cluster: &Cluster, level: u16) {
    eventually(&format!("all nodes have level {level}"), || {
        // The level rises with the next log entry.
        cluster.acquire("probe", r#"{"owner":"me","ttl_ms":1000}"#);
        let has_level = |id| {
            cluster
                .get(id, "/v1/cluster/level")
                .is_ok_and(|response| response.body["level"] == level)
        };
        [1, 2, 3].into_iter().all(has_level).then_some(())
    });
}

fn release(cluster: &Cluster, lease_id: &str) {
    let released = cluster.retry_request("DELETE", &format!("/v1/leases/{lease_id}"), "");
    assert_eq!(released.status, 200, "{released:?}");
}

#[test]
fn pin_holds_feature_level_but_never_lowers_it() {
    let holding = pin_on_node_3(5);
    let named = r#"{"as":"run 17","ttl_ms":60000}"#;
    let mut cluster = Cluster::configured("");
    cluster.variables.clone_from(&holding);
    cluster.start_all();
    assert_eq!(cluster.acquire("plain", r#"{"owner":"me","ttl_ms":60000}"#).status, 200);
    let line = format!("feature level 5 of {LEVEL}, pinned by `behaviour_level_max` on node 3");
    eventually("status shows it", || status(&cluster).contains(&line).then_some(()));
    let rejected =
        send_request(cluster.api(1), "POST", "/v1/locks/new", named, Duration::from_secs(30));
    assert!(rejected.expect("a response").text("detail").contains("behaviour_level_max"));

    for variables in [Vec::new(), holding] {
        cluster.kill(3);
        cluster.variables = variables;
        cluster.restart(3);
        cluster.wait_ready(3);
        eventually("the lock is granted", || {
            (cluster.acquire("new", named).status == 200).then_some(())
        });
        wait_for_level(&cluster, LEVEL);
        assert!(!status(&cluster).contains("pinned by"));
    }
}

#[test]
fn state_of_level_7_continues_at_level_8() {
    let plain = r#"{"owner":"ci","ttl_ms":600000}"#;
    let scheduled = r#"{"owner":"ci","ttl_ms":600000,"once":{"period_ms":86400000}}"#;
    let build = |number: u64| json!({"owner": "ci", "ttl_ms": 600_000, "build": number});
    let mut cluster = Cluster::configured("");
    cluster.variables = pin_on_node_3(7);
    cluster.start_all();
    wait_for_level(&cluster, 7);

    release(&cluster, &cluster.acquire("deploy", &build(50).to_string()).text("lease_id"));
    release(&cluster, &cluster.acquire("nightly", scheduled).text("lease_id"));
    // Below level 8, a client keeps the lock of failed work by a hand-over.
    let failed_id = cluster.acquire("db/old", plain).text("lease_id");
    let path = format!("/v1/leases/{failed_id}/hand-over");
    let kept = cluster.retry_request("POST", &path, r#"{"as":"failed-1","ttl_ms":null}"#);
    assert_eq!(kept.status, 200, "{kept:?}");

    let running_id = cluster.acquire("db/new", plain).text("lease_id");
    let report =
        json!({"lease_ids": [running_id], "result": "failed", "reason": "exit 3", "keep": true});
    let report = report.to_string();
    eventually("the report is rejected at level 7", || {
        let timeout = Duration::from_secs(30);
        let response =
            send_request(cluster.api(1), "POST", "/v1/failures", &report, timeout).ok()?;
        assert_ne!(response.status, 200, "{response:?}");
        (response.body["type"] == "not-upgraded").then_some(())
    });

    cluster.kill(3);
    cluster.variables = Vec::new();
    cluster.restart(3);
    cluster.wait_ready(3);
    wait_for_level(&cluster, LEVEL);

    // The stored number has no pipeline, and orders only the builds without one.
    assert_eq!(cluster.acquire("deploy", &build(49).to_string()).text("type"), "superseded");
    let mut of_pipeline = build(3);
    of_pipeline["pipeline"] = json!("docs");
    assert_eq!(cluster.acquire("deploy", &of_pipeline.to_string()).status, 200);
    assert_eq!(cluster.acquire("nightly", scheduled).text("type"), "tick-done");

    let reported = cluster.retry_request("POST", "/v1/failures", &report);
    assert_eq!(reported.body["leases"][0]["status"], "kept", "{reported:?}");
    for lock in ["db/old", "db/new"] {
        assert_eq!(cluster.acquire(lock, plain).text("type"), "lock-held", "{lock}");
    }

    cluster.retry_request("POST", "/v1/holders/release", r#"{"as":"failed-1"}"#);
    cluster.retry_request("DELETE", "/v1/kept/db/new", "");
    for lock in ["db/old", "db/new"] {
        assert_eq!(cluster.acquire(lock, plain).status, 200, "{lock}");
    }
}
