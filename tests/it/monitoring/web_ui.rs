//! The page for browsers, in a real one. `tests/clients/page` drives it.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};

use crate::protocols::compatibility::ALL;
use crate::support::cluster::{Cluster, free_ports};
use crate::support::requires::{CHROMIUM, PYTHON, SIGNALS, lacks};

/// Runs one class of tests against a cluster of its own.
fn passes(class: &str) {
    if !lacks(&[CHROMIUM, PYTHON, SIGNALS]) {
        let cluster = Cluster::start();
        passes_at(cluster.api(cluster.leader(None)), class, &[]);
    }
}

fn passes_at(node: &str, class: &str, variables: &[(&str, &str)]) {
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
fn the_page_shows_locks_live_and_takes_them_from_their_holders() {
    passes("test_page.Locks");
}

#[test]
fn the_page_draws_who_held_and_who_waited() {
    passes("test_timeline.Timeline");
}

#[test]
fn the_page_works_with_an_access_token() {
    passes("test_page.AccessTokens");
}

#[test]
fn the_page_suits_screen_readers_weak_eyes_and_phones() {
    passes("test_looks.Looks");
}

#[test]
fn the_page_says_that_nothing_is_granted_without_a_majority() {
    if lacks(&[CHROMIUM, PYTHON, SIGNALS]) {
        return;
    }
    let cluster = Cluster::start();
    let leader = cluster.leader(None);
    let others = (1..).zip(cluster.pids()).filter(|(id, _)| *id != leader);
    let pids: Vec<String> = others.map(|(_, pid)| pid.to_string()).collect();
    passes_at(cluster.api(leader), "test_page.Outage", &[("OARLOCK_OTHERS", &pids.join(" "))]);
}

#[test]
fn a_page_of_another_site_reads_and_changes_nothing() {
    if lacks(&[CHROMIUM, PYTHON, SIGNALS]) {
        return;
    }
    let mut cluster = Cluster::configured(0, ALL);
    let redis = format!("127.0.0.1:{}", free_ports(1)[0]);
    let config = fs::read_to_string(cluster.config(1)).expect("it is there");
    let config = format!("{config}redis_address = \"{redis}\"\n");
    fs::write(cluster.config(1), config).expect("written");
    cluster.start_all();
    passes_at(cluster.api(1), "test_foreign.ForeignPages", &[("OARLOCK_REDIS", &redis)]);
}
