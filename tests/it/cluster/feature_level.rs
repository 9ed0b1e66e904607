//! Tests pinning the feature level with `behaviour_level_max`, which keeps a downgrade possible.

use std::process::Command;
use std::time::Duration;

use crate::support::cluster::{Cluster, eventually};
use crate::support::http::send_request;

fn status(cluster: &Cluster) -> String {
    let endpoints = [1, 2, 3].map(|id| cluster.api(id)).join(",");
    let mut command = Command::new(env!("CARGO_BIN_EXE_oarlock"));
    let output = command.args(["status", "--endpoint", &endpoints]).output().expect("it runs");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

#[test]
fn pin_holds_feature_level_but_never_lowers_it() {
    let holding = vec![(3, vec![("OARLOCK_BEHAVIOUR_LEVEL_MAX".to_owned(), "5".to_owned())])];
    let named = r#"{"as":"run 17","ttl_ms":60000}"#;
    let mut cluster = Cluster::configured("");
    cluster.variables.clone_from(&holding);
    cluster.start_all();
    assert_eq!(cluster.acquire("plain", r#"{"owner":"me","ttl_ms":60000}"#).status, 200);
    let line = "feature level 5 of 7, pinned by `behaviour_level_max` on node 3";
    eventually("status shows it", || status(&cluster).contains(line).then_some(()));
    let rejected =
        send_request(cluster.api(1), "POST", "/v1/locks/new", named, Duration::from_secs(30));
    assert!(rejected.expect("a response").text("detail").contains("behaviour_level_max"));

    for variables in [Vec::new(), holding] {
        cluster.kill(3);
        cluster.variables = variables;
        cluster.restart(3);
        cluster.wait_ready(3);
        eventually("it is granted", || (cluster.acquire("new", named).status == 200).then_some(()));
        eventually("node 3 has level 7", || {
            (cluster.get(3, "/v1/cluster/level").ok()?.body["level"] == 7).then_some(())
        });
        assert!(!status(&cluster).contains("pinned by"));
    }
}
