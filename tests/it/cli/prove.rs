//! Tests `oarlock prove`. It must check the client history while nodes fail, handle interrupts,
//! clean up its locks, and leave other locks untouched.

use std::fs;
use std::path::Path;
use std::process::{Child, Output, Stdio};
use std::time::Duration;

use oarlock_jepsen::machine;
use serde_json::Value;

use crate::support::cluster::{Cluster, eventually};
use crate::support::signals::with_default_signals;

fn prove(cluster: &Cluster, out: &Path, arguments: &[&str]) -> Child {
    let endpoints = cluster.endpoints();
    let progress = fs::File::create(out.join("progress")).expect("the file is created");
    with_default_signals(env!("CARGO_BIN_EXE_oarlock"))
        .arg("prove")
        .args(arguments)
        .args(["--output", "json", "--out"])
        .arg(out.join("report"))
        .env("OARLOCK_ENDPOINTS", endpoints.join(","))
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(progress)
        .spawn()
        .expect("the CLI starts")
}

fn progress(out: &Path) -> String {
    fs::read_to_string(out.join("progress")).expect("the file is readable")
}

/// Waits for the process, asserts its exit code, and returns its JSON output, if any.
fn end(child: Child, out: &Path, code: i32) -> Option<Value> {
    let Output { status, stdout, .. } = child.wait_with_output().expect("the process exits");
    assert_eq!(
        status.code(),
        Some(code),
        "{}\n{}",
        String::from_utf8_lossy(&stdout),
        progress(out)
    );
    serde_json::from_slice(&stdout).ok()
}

fn names_below(cluster: &Cluster, prefix: &str) -> usize {
    let page = cluster.retry_request("GET", &format!("/v1/locks?prefix={prefix}"), "");
    assert_eq!(page.status, 200);
    page.body["locks"].as_array().expect("`locks` is an array").len()
}

#[test]
#[ignore = "slow: runs the workload for 12 s"]
fn prove_passes_during_failover_and_cleans_up() {
    let mut cluster = Cluster::start();
    let out = tempfile::tempdir().expect("a temp directory is created");
    let arguments = ["--for", "12s", "--prefix", "scratch/", "--clients", "12"];
    let child = prove(&cluster, out.path(), &arguments);
    eventually("a few seconds of work", || progress(out.path()).contains("  2 s  ").then_some(()));
    let leader = cluster.leader(None);
    cluster.kill(leader);
    let api = cluster.api(leader).to_owned();
    eventually("the dead node is named", || {
        progress(out.path()).contains(&format!("not ready: {api}")).then_some(())
    });
    cluster.restart(leader);
    let summary = end(child, out.path(), 0).expect("the run prints a summary");
    assert_eq!(summary["verdict"], "ok", "{summary}");
    assert!(summary["grants"].as_u64() > Some(50), "{summary}");
    assert!(summary["expiries"].as_u64() > Some(0), "{summary}");
    assert!(summary["longest_outage_ms"].as_u64() > Some(100), "{summary}");
    let report = fs::read_to_string(out.path().join("report/report.html")).expect("the report");
    assert!(report.contains("No violation found") && report.contains("scratch/lock-"));
    let history = fs::read_to_string(out.path().join("report/history.edn")).expect("the history");
    let calls = usize::try_from(summary["calls"].as_u64().expect("a number")).expect("no overflow");
    assert_eq!(history.lines().count(), 2 * calls, "a call and its completion each");
    assert_eq!(names_below(&cluster, "scratch/"), 0, "something is left behind");
}

#[test]
fn prove_rejects_prefix_in_use() {
    let cluster = Cluster::shared();
    let body = r#"{"owner": "somebody", "ttl_ms": 600000}"#;
    assert_eq!(cluster.acquire("in-use/prod", body).status, 200);
    let out = tempfile::tempdir().expect("a temp directory is created");
    end(prove(&cluster, out.path(), &["--for", "5s", "--prefix", "in-use/"]), out.path(), 2);
    let why = progress(out.path());
    assert!(why.contains("in-use/prod") && why.contains("--prefix"), "{why}");
    assert!(!out.path().join("report").exists(), "nothing was proved");
    assert_eq!(names_below(&cluster, "in-use/"), 1, "the prefix in use is unchanged");
    end(prove(&cluster, out.path(), &["--prefix", "/"]), out.path(), 2);
    end(prove(&cluster, out.path(), &["--prefix", "a//b"]), out.path(), 2);
    end(prove(&cluster, out.path(), &["--for", "1h", "--rate", "5000"]), out.path(), 2);
}

#[test]
fn prove_rejects_unusable_report_directory_before_it_starts() {
    let cluster = Cluster::shared();
    let out = tempfile::tempdir().expect("a temp directory is created");
    fs::write(out.path().join("report"), "a file").expect("the file is written");
    end(prove(&cluster, out.path(), &["--for", "5s"]), out.path(), 2);
    let why = progress(out.path());
    assert!(why.contains("--out") && !why.contains("started"), "{why}");
}

fn interrupt(child: &Child) {
    machine::signal(child.id(), "INT").expect("the signal is sent");
}

#[test]
#[ignore = "slow: runs the workload for 2 s"]
fn second_interrupt_aborts_prove_and_prints_prefix() {
    let mut cluster = Cluster::single();
    let out = tempfile::tempdir().expect("a temp directory is created");
    let child = prove(&cluster, out.path(), &["--for", "30m", "--prefix", "twice/"]);
    eventually("a few seconds of work", || progress(out.path()).contains("  2 s  ").then_some(()));
    // Without a cluster, the cleanup would take minutes.
    cluster.kill(1);
    interrupt(&child);
    eventually("the run stops early", || {
        progress(out.path()).contains("stopping early").then_some(())
    });
    // The process may not have installed its handler for the second signal yet, so resend the
    // signal until it exits.
    let pid = child.id();
    let again = std::thread::spawn(move || {
        while machine::signal(pid, "INT").is_ok() {
            std::thread::sleep(Duration::from_millis(50));
        }
    });
    end(child, out.path(), 130);
    again.join().expect("the thread succeeds");
    let why = progress(out.path());
    assert!(
        why.contains("history was not checked") && why.contains("oarlock list twice/"),
        "{why}"
    );
    assert!(!out.path().join("report").exists(), "a report without a verdict");
}

#[test]
fn interrupted_prove_checks_partial_history() {
    let cluster = Cluster::single();
    let out = tempfile::tempdir().expect("a temp directory is created");
    let child = prove(&cluster, out.path(), &["--for", "30m", "--prefix", "early/"]);
    eventually("a few seconds of work", || progress(out.path()).contains("  3 s  ").then_some(()));
    interrupt(&child);
    let summary = end(child, out.path(), 0).expect("the run prints a summary");
    assert_eq!(summary["verdict"], "ok", "{summary}");
    assert!(summary["seconds"].as_f64() < Some(Duration::from_mins(3).as_secs_f64()), "{summary}");
    assert_eq!(names_below(&cluster, "early/"), 0, "something is left behind");
}
