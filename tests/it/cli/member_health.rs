//! Tests that `status`, `members list` and `doctor` agree on each member, also behind a load
//! balancer, and that all commands show why a starting node waits.

use std::fs;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::thread;
use std::time::Duration;

use axum::Router;
use axum::http::Uri;
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::runtime::Runtime;

use crate::cli::named_holders::assert_contains;
use crate::support::cluster::{Cluster, eventually, free_address};
use crate::support::http::get_text;

/// Returns the exit code, and stdout followed by stderr.
fn oarlock(endpoints: &str, arguments: &str) -> (Option<i32>, String) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_oarlock"));
    command.env("OARLOCK_ENDPOINTS", endpoints).args(arguments.split(' '));
    let output = command.output().expect("the CLI starts");
    let text = String::from_utf8([output.stdout, output.stderr].concat()).expect("valid UTF-8");
    (output.status.code(), text)
}

fn json_of(endpoints: &str, arguments: &str) -> Option<Value> {
    let (_, text) = oarlock(endpoints, &format!("{arguments} --output json"));
    serde_json::from_str(text.lines().next()?).ok()
}

#[test]
#[ignore = "slow: waits until the leader misses a node"]
fn all_commands_mark_a_voter_that_restarts_without_peer_contact() {
    let mut cluster = Cluster::start();
    // Only node 3 gets peer TLS, so that no connection between it and its peers succeeds.
    let pki = cluster.dir.path().join("pki").display().to_string();
    for arguments in ["init --cluster-name oarlock", "node 3 --host 127.0.0.1"] {
        let (code, text) = oarlock("", &format!("pki {arguments} --dir {pki}"));
        assert_eq!(code, Some(0), "{text}");
    }
    cluster.kill(3);
    let settings = fs::read_to_string(cluster.config(3)).expect("the configuration is readable");
    let settings = format!(
        "peer_tls_cert = '{pki}/node-3.crt'\npeer_tls_key = '{pki}/node-3.key'\n\
         peer_tls_ca = '{pki}/ca.crt'\n{settings}"
    );
    fs::write(cluster.config(3), settings).expect("the configuration is writable");
    cluster.restart(3);

    for endpoints in [&cluster.endpoints().join(","), cluster.api(1), cluster.api(3)] {
        for command in ["status", "members list"] {
            eventually(&format!("`{command}` at {endpoints} marks only node 3"), || {
                let output = json_of(endpoints, command)?;
                let states = [0, 1, 2].map(|index| output["health"][index]["state"].as_str());
                (states == ["ok", "ok", "cut-off"].map(Some)).then_some(())
            });
        }
    }

    let endpoints = cluster.endpoints().join(",");
    for command in ["status", "members list", "doctor"] {
        eventually(&format!("`{command}` prints the mark, and succeeds"), || {
            let (code, text) = oarlock(&endpoints, command);
            (code == Some(0) && text.matches("cut off").count() == 1).then_some(())
        });
    }
    eventually("`status` lists the node as unreachable", || {
        (json_of(&endpoints, "status")?["unreachable"][0]["address"] == cluster.api(3))
            .then_some(())
    });
    eventually("`status` fails if that node is the only endpoint", || {
        let (code, text) = oarlock(cluster.api(3), "status");
        (code == Some(3) && text.contains("no node at the endpoints")).then_some(())
    });
}

/// Starts an HTTP load balancer, and returns its address. `pick` selects a backend by the path and
/// by the number of earlier requests for it. `rewrite` may change each response body.
fn balance(
    runtime: &Runtime,
    pick: impl Fn(&str, usize) -> String + Clone + Send + Sync + 'static,
    rewrite: impl Fn(String) -> String + Clone + Send + Sync + 'static,
) -> String {
    let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0")).expect("a port is free");
    let address = listener.local_addr().expect("the socket is bound").to_string();
    let status_requests = Arc::new(AtomicUsize::new(0));
    let router = Router::new().fallback(move |target: Uri| async move {
        let path = target.path().to_owned();
        let count = status_requests.fetch_add(usize::from(path == "/v1/cluster"), Relaxed);
        let backend = pick(&path, count);
        let request = move || get_text(&backend, &path, Duration::from_secs(10));
        let response = tokio::task::spawn_blocking(request).await.expect("the task ends");
        rewrite(response.unwrap_or_default())
    });
    runtime.spawn(async move { axum::serve(listener, router).await });
    address
}

fn finding(report: &Value, check: &str) -> Option<Value> {
    report["findings"].as_array()?.iter().find(|finding| finding["check"] == check).cloned()
}

#[test]
fn doctor_behind_load_balancer_reads_the_metrics_of_each_node() {
    let cluster = Cluster::start();
    let runtime = Runtime::new().expect("a runtime starts");
    // Every status names node 1, but the metrics are from elsewhere, and show a fault.
    let [first, second] = [1, 2].map(|id| cluster.api(id).to_owned());
    let pick = move |path: &str, _| if path == "/metrics" { second.clone() } else { first.clone() };
    let rewrite = |body: String| body.replace("oarlock_disk_low 0", "oarlock_disk_low 1");
    let balancer = balance(&runtime, pick, rewrite);

    eventually("every node is checked at its own address", || {
        let report = json_of(&balancer, "doctor")?;
        let is_complete = !report.to_string().contains("not checked");
        (is_complete && finding(&report, "disks")?["verdict"] == "pass").then_some(())
    });
}

#[test]
fn doctor_discards_metrics_of_load_balancer_if_node_is_unreachable() {
    let cluster = Cluster::start();
    let runtime = Runtime::new().expect("a runtime starts");
    let endpoints = cluster.endpoints();
    // Only the balancer leads to node 1, but it sends further requests to other nodes.
    let (advertised, closed) = (cluster.api(1).to_owned(), free_address());

    eventually("only node 1 is not checked", || {
        let (endpoints, advertised, closed) =
            (endpoints.clone(), advertised.clone(), closed.clone());
        let pick = move |_: &str, count: usize| endpoints[count % 3].clone();
        let balancer = balance(&runtime, pick, move |body| body.replace(&advertised, &closed));
        let disks = finding(&json_of(&balancer, "doctor")?, "disks")?;
        assert_ne!(disks["verdict"], "pass", "{disks}");
        (disks["found"] == "not checked on node 1").then_some(())
    });
}

#[test]
#[ignore = "slow: waits until a node notices the lost quorum"]
fn checks_that_could_not_run_share_one_line_for_each_reason() {
    let mut cluster = Cluster::start();
    (1..=2).for_each(|id| cluster.kill(id));
    let endpoints = cluster.endpoints().join(",");
    eventually("one line is about the leader, and one about the stopped nodes", || {
        let (_, text) = oarlock(&endpoints, "doctor");
        let lines: Vec<_> = text.lines().filter(|line| line.contains("not checked")).collect();
        let [leader, stopped] = lines[..] else { return None };
        let is_expected = leader.ends_with("with a leader (grants, states, quotas)")
            && stopped.contains("not checked on node 1, 2 (")
            && stopped.contains("disks");
        is_expected.then_some(())
    });

    let report = json_of(&endpoints, "doctor").expect("the output is JSON");
    assert_eq!(
        finding(&report, "disks").map(|found| found["verdict"].clone()),
        Some(json!("warn"))
    );
}

#[test]
#[ignore = "slow: waits for the timeouts of requests"]
fn commands_show_why_nodes_wait_to_bootstrap() {
    let mut cluster = Cluster::configured("");
    (1..=2).for_each(|id| cluster.restart(id));
    for id in 1..=2 {
        eventually("the node responds", || cluster.get(id, "/readyz").ok());
    }

    let endpoints = &cluster.endpoints().join(",");
    let backup = format!("backup --timeout 3s {}", cluster.dir.path().join("backup").display());
    thread::scope(|scope| {
        for (arguments, expected_code) in [
            ("status", 3),
            ("doctor", 1),
            ("members list --timeout 3s", 3),
            ("tokens init --timeout 3s", 3),
            (&backup, 3),
            ("run job --timeout 3s -- true", 69),
        ] {
            scope.spawn(move || {
                // On a busy host, the last attempt can end without a response.
                let text = eventually(&format!("`{arguments}` shows the reason"), || {
                    let (code, text) = oarlock(endpoints, arguments);
                    (code == Some(expected_code) && text.contains("waiting")).then_some(text)
                });
                assert_contains(&text, "bootstrap");
                assert!(
                    !text.contains("--endpoint") && !text.contains("nodes are running"),
                    "{text}"
                );
            });
        }
    });
}
