//! Tests `oarlock bench`: a short run of each workload, the JSON report, cleanup and argument
//! validation. The measurements have no performance thresholds, because the host may be slow.

use std::fs;
use std::process::{Command, Output, Stdio};

use oarlock_jepsen::machine;
use serde_json::Value;

use crate::support::cluster::{Cluster, STABLE_LEADER, WAIT_TIMEOUT, eventually, free_address};
use crate::support::http::get_text;
use crate::support::signals::with_default_signals;

fn bench(cluster: &Cluster, arguments: &[&str]) -> Command {
    let endpoints = cluster.endpoints();
    let mut command = with_default_signals(env!("CARGO_BIN_EXE_oarlock"));
    command.arg("bench").args(arguments).env("OARLOCK_ENDPOINTS", endpoints.join(","));
    command.stdin(Stdio::null());
    command
}

fn run(cluster: &Cluster, arguments: &[&str]) -> Output {
    bench(cluster, arguments).output().expect("the command starts")
}

/// Runs a short benchmark, and returns its report and progress output.
fn report(cluster: &Cluster, arguments: &[&str]) -> (Value, String) {
    let common = ["--output", "json", "--clients", "4", "--timeout", "60s"];
    let output = run(cluster, &[common.as_slice(), arguments].concat());
    let progress = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(output.status.success(), "{arguments:?}: {progress}");
    let report: Value = serde_json::from_slice(&output.stdout).expect("the JSON parses");
    assert_eq!(report["errors"], 0, "{report}");
    assert!(report.get("left_behind").is_none(), "{report}");
    (report, progress)
}

fn locks(cluster: &Cluster) -> usize {
    let page = cluster.retry_request("GET", "/v1/locks?prefix=bench/", "");
    page.body["locks"].as_array().expect("`locks` is an array").len()
}

fn sessions(cluster: &Cluster) -> String {
    let leader = cluster.api(cluster.leader(None));
    let page = get_text(leader, "/metrics", WAIT_TIMEOUT).expect("the metrics");
    let line = page.lines().find_map(|line| line.strip_prefix("oarlock_sessions "));
    line.expect("the line is present").to_owned()
}

#[test]
#[ignore = "slow: runs eight benchmarks"]
fn every_workload_reports_measurements_and_cleans_up() {
    let cluster = Cluster::with(STABLE_LEADER);
    for (workload, kinds) in [
        ("pairs", &["acquire", "release"][..]),
        ("contended", &["acquire", "release", "hand_over"]),
        ("renew", &["renew"]),
        ("renew-sessions", &["renew_session"]),
        ("mixed", &["acquire", "release", "renew", "renew_session", "read"]),
        ("failover", &["acquire", "release"]),
        ("names", &["acquire", "release"]),
    ] {
        // Limit the run by operation count, not by time. With 60 operations, at least one client
        // performs every operation of the mixed workload, however slow the host is.
        let (report, progress) = report(&cluster, &["--workload", workload, "--operations", "60"]);
        assert_eq!((&report["workload"], &report["clients"]), (&workload.into(), &4.into()));
        assert_eq!(report["operations"], 60, "{report}");
        for kind in kinds {
            let latency = &report["latency"][kind];
            let percentiles = ["p50_us", "p90_us", "p99_us", "p99_9_us", "p99_99_us", "max_us"];
            let us = percentiles.map(|name| latency[name].as_u64().expect(name));
            assert!(us[0] > 0 && us.is_sorted(), "{workload} {kind}: {us:?}");
        }
        let nodes = &report["nodes"];
        assert_eq!(nodes["processes"], 3, "the nodes are found by their ports: {report}");
        assert!(nodes["cpu_s_per_10000"].is_f64() && nodes["memory_mib"].as_f64() > Some(1.0));
        assert!(report["syncs_per_s"].as_f64() > Some(0.0), "{report}");
        assert!(report["longest_gap_ms"].as_f64() > Some(0.0), "{report}");
        assert!(progress.contains("measuring"), "{progress}");
        assert_eq!((locks(&cluster), sessions(&cluster)), (0, "0".to_owned()), "{workload}");
    }
    let (idle, _) =
        report(&cluster, &["--workload", "idle", "--duration", "500ms", "--warmup", "0s"]);
    assert_eq!((&idle["operations"], &idle["latency"]), (&0.into(), &serde_json::json!({})));
    assert!(idle["nodes"]["cpu_cores"].is_f64(), "{idle}");
}

#[test]
#[ignore = "slow: runs two benchmarks of 5 s"]
fn live_locks_are_held_during_run_and_released() {
    let cluster = Cluster::single();
    for in_sessions in [&[][..], &["--live-in-sessions"]] {
        let arguments = [&["--live", "2500", "--duration", "5s"], in_sessions].concat();
        let common = ["--clients", "2", "--output", "json"];
        let child = bench(&cluster, &[common.as_slice(), &arguments].concat())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .expect("the command starts");
        eventually("the locks are held", || {
            let page = cluster.get(1, "/v1/locks?prefix=bench/&limit=1000").ok()?;
            (page.body["locks"].as_array()?.len() == 1_000).then_some(())
        });
        let output = child.wait_with_output().expect("the process exits");
        let report: Value = serde_json::from_slice(&output.stdout).expect("the JSON parses");
        assert_eq!((&report["live_locks"], &report["errors"]), (&2_500.into(), &0.into()));
        assert!(report.get("left_behind").is_none(), "{report}");
        assert_eq!((locks(&cluster), sessions(&cluster)), (0, "0".to_owned()));
    }
}

#[test]
fn fixed_rate_is_kept_and_plotted() {
    let cluster = Cluster::single();
    let out = tempfile::tempdir().expect("a temp directory is created");
    let svg = out.path().join("latency.svg");
    // A busy host may complete no operation in a fixed time, and the costs are per operation.
    let arguments =
        ["--rate", "100", "--operations", "50", "--svg", svg.to_str().expect("the path is UTF-8")];
    let short = ["--rate", "100", "--duration", "500ms", "--warmup", "100ms"];
    let (report, _) = report(&cluster, &short);
    assert_eq!(report["rate_per_s"], 100);
    let all = report["operations"]
        .as_u64()
        .zip(report["missed"].as_u64())
        .expect("the counts are numbers");
    assert_eq!(all.0 + all.1, 50, "half a second: {report}");
    let text = run(&cluster, &[&["-c", "4", "--timeout", "60s"], arguments.as_slice()].concat());
    let printed = String::from_utf8_lossy(&text.stdout).into_owned();
    for word in ["operations/s", "acquire", "p99.9", "longest gap", "CPU s per 10,000", "fsyncs"] {
        assert!(printed.contains(word), "{word} is not in:\n{printed}");
    }
    let picture = fs::read_to_string(svg).expect("the file is readable");
    assert!(picture.starts_with("<svg") && picture.contains("acquire: p50"), "{picture}");
    assert!(picture.contains("target rate 100 operations/s"), "{picture}");
}

#[test]
#[ignore = "slow: runs a benchmark of 12 s"]
fn failover_workload_reports_gap_and_cleans_up() {
    let mut cluster = Cluster::start();
    let out = tempfile::tempdir().expect("a temp directory is created");
    let progress = out.path().join("progress");
    let child = bench(
        &cluster,
        &["--workload", "failover", "-c", "8", "--duration", "12s", "--leader-only"],
    )
    .args(["--output", "json"])
    .stdout(Stdio::piped())
    .stderr(fs::File::create(&progress).expect("the file is created"))
    .spawn()
    .expect("the command starts");
    let read_progress = || fs::read_to_string(&progress).expect("the file is readable");
    eventually("the benchmark asks for the kill", || {
        read_progress().contains("kill the leader now").then_some(())
    });
    let leader = cluster.leader(None);
    cluster.kill(leader);
    let output = child.wait_with_output().expect("the process exits");
    assert!(output.status.success(), "{}", read_progress());
    let report: Value = serde_json::from_slice(&output.stdout).expect("the JSON parses");
    assert!(report["errors"].as_u64() > Some(0), "connections broke: {report}");
    assert!(report["longest_gap_ms"].as_f64() > Some(100.0), "{report}");
    assert!(report.get("left_behind").is_none(), "{report}");
    assert!(report.get("nodes").is_none(), "one of them is gone: {report}");
    assert_eq!(locks(&cluster), 0);
}

#[test]
#[ignore = "slow: runs a benchmark at full load"]
fn interrupted_bench_reports_partial_results_and_cleans_up() {
    let cluster = Cluster::single();
    let out = tempfile::tempdir().expect("a temp directory is created");
    let progress = out.path().join("progress");
    let child = bench(&cluster, &["--duration", "10m", "--live", "500", "--output", "json"])
        .stdout(Stdio::piped())
        .stderr(fs::File::create(&progress).expect("the file is created"))
        .spawn()
        .expect("the command starts");
    let read_progress = || fs::read_to_string(&progress).expect("the file is readable");
    eventually("a second of work", || read_progress().contains("1 of 600 s").then_some(()));
    machine::signal(child.id(), "INT").expect("the signal is sent");
    let output = child.wait_with_output().expect("the process exits");
    assert!(output.status.success(), "{}", read_progress());
    let report: Value = serde_json::from_slice(&output.stdout).expect("the JSON parses");
    assert!(report["operations"].as_u64() > Some(0) && report["seconds"].as_f64() < Some(300.0));
    assert_eq!(locks(&cluster), 0);
}

#[test]
fn invalid_bench_arguments_are_rejected() {
    let assert_fails = |arguments: &[&str], code: i32, word: &str| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_oarlock"));
        command.arg("bench").args(arguments).args(["--timeout", "1s"]);
        let output = command.env("OARLOCK_ENDPOINTS", free_address()).output().expect("a process");
        let why = String::from_utf8_lossy(&output.stderr).into_owned();
        assert_eq!(output.status.code(), Some(code), "{arguments:?}: {why}");
        assert!(why.contains(word), "{word} is not in: {why}");
    };
    assert_fails(&["--duration", "1h"], 2, "10 minutes");
    assert_fails(&["--duration", "soon"], 2, "--duration");
    assert_fails(&["--clients", "0"], 2, "1..=8192");
    assert_fails(&["--live", "9000000"], 2, "--live");
    assert_fails(&["--live-in-sessions"], 2, "--live");
    assert_fails(&["--rate", "0"], 2, "--rate");
    assert_fails(&["--workload", "idle", "--rate", "5"], 2, "idle");
    assert_fails(&["--workload", "tea"], 2, "contended");
    assert_fails(&["--operations", "5", "--duration", "5s"], 2, "cannot be used with");
    assert_fails(&["--svg", "/nonexistent/a.svg"], 2, "/nonexistent/a.svg");
    assert_fails(&[], 3, "no node could serve");
}
