//! Tests the web UI in Chromium. The test cases are in `tests/clients/page`.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};

use crate::protocols::compatibility::ALL_PROTOCOLS;
use crate::support::cluster::{Cluster, free_ports};
use crate::support::host_network;
use crate::support::requires::{CHROMIUM, PYTHON, SIGNALS, is_missing};

/// Runs one Python test class against a dedicated cluster.
fn passes(class: &str) {
    if !is_missing(&[CHROMIUM, PYTHON, SIGNALS]) {
        let cluster = Cluster::start();
        passes_at(cluster.api(cluster.leader(None)), class, &[]);
    }
}

fn passes_at(node: &str, class: &str, variables: &[(&str, &str)]) {
    let _network = host_network::prevent_changes();
    let output = Command::new("python3")
        .args(["-m", "unittest", class])
        .current_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/clients/page"))
        .env("PYTHONDONTWRITEBYTECODE", "1")
        .env("OARLOCK_NODE", node)
        .env("OARLOCK_BIN", env!("CARGO_BIN_EXE_oarlock"))
        .envs(variables.iter().copied())
        .stdin(Stdio::null())
        .output()
        .expect("python3 runs");
    let report = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && report.contains("\nOK\n"), "{report}");
}

#[test]
fn web_ui_shows_live_locks_and_force_releases() {
    passes("test_page.Locks");
}

#[test]
fn web_ui_draws_timeline_of_holders_and_waiters() {
    passes("test_timeline.Timeline");
}

#[test]
fn web_ui_works_with_access_token() {
    passes("test_page.AccessTokens");
}

#[test]
fn web_ui_shows_usage_against_quota_by_identity() {
    passes("test_usage.Usage");
}

#[test]
fn web_ui_is_accessible_and_responsive() {
    passes("test_looks.Looks");
}

#[test]
fn web_ui_reports_quorum_loss() {
    if is_missing(&[CHROMIUM, PYTHON, SIGNALS]) {
        return;
    }
    let cluster = Cluster::start();
    let leader = cluster.leader(None);
    let others = (1..).zip(cluster.pids()).filter(|(id, _)| *id != leader);
    let pids: Vec<String> = others.map(|(_, pid)| pid.to_string()).collect();
    passes_at(cluster.api(leader), "test_page.Outage", &[("OARLOCK_OTHERS", &pids.join(" "))]);
}

#[test]
fn cross_site_page_cannot_read_or_write() {
    if is_missing(&[CHROMIUM, PYTHON, SIGNALS]) {
        return;
    }
    let mut cluster = Cluster::configured(0, ALL_PROTOCOLS);
    let redis = format!("127.0.0.1:{}", free_ports(1)[0]);
    let config = fs::read_to_string(cluster.config(1)).expect("it is there");
    let config = format!("{config}redis_address = \"{redis}\"\n");
    fs::write(cluster.config(1), config).expect("written");
    cluster.start_all();
    passes_at(cluster.api(1), "test_foreign.ForeignPages", &[("OARLOCK_REDIS", &redis)]);
}
