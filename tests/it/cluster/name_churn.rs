//! Tests that released lock names leak neither memory nor disk space, and that the memory per held
//! lock is bounded.
//!
//! `OARLOCK_NAMES` sets the number of names. The default only exercises the test itself. A
//! meaningful run needs ten million:
//!
//! ```sh
//! OARLOCK_NAMES=10000000 cargo test --release --test it released_names_leak -- --ignored --nocapture
//! ```

use std::fs;
use std::path::Path;
use std::process::Command;

use serde_json::Value;

use crate::support::cluster::{Cluster, eventually};

const NAMES: u64 = 5_000;
const PHASES: u64 = 10;
/// Number of warm-up phases, in which caches and buffers reach their limits. Later phases must not
/// need more. The test compares the peaks of the two groups, because the log grows between
/// snapshots and single phases are not comparable.
const WARM_UP_PHASES: usize = 6;
const MIB: u64 = 1024 * 1024;

/// The number of locks to acquire in a burst, and the memory limit per lock and node. The limit
/// includes caches that fill during the burst.
const HELD: u64 = 40_000;
const BYTES_PER_HELD_LOCK_MAX: u64 = 3_600;

#[derive(Debug, Clone, Copy)]
struct Footprint {
    memory_mib: u64,
    disk_mib: u64,
}

fn bytes_on_disk(path: &Path) -> u64 {
    let Ok(entries) = fs::read_dir(path) else {
        // The path is a regular file, or it was just purged.
        return fs::metadata(path)
            .map_or(0, |data| std::os::unix::fs::MetadataExt::blocks(&data) * 512);
    };
    entries.filter_map(Result::ok).map(|entry| bytes_on_disk(&entry.path())).sum()
}

fn resident_bytes(pid: u32) -> u64 {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).expect("the file is readable");
    let line =
        status.lines().find_map(|line| line.strip_prefix("VmRSS:")).expect("the status has VmRSS");
    line.trim().trim_end_matches(" kB").parse::<u64>().expect("the text is a number") * 1024
}

/// Acquires and releases this many locks with new names. Returns the memory and disk space of all
/// nodes afterwards.
fn run_phase(cluster: &Cluster, names: u64) -> Footprint {
    let endpoints = cluster.endpoints();
    let output = Command::new(env!("CARGO_BIN_EXE_oarlock"))
        .args(["bench", "--workload", "names", "--clients", "64", "--leader-only"])
        .args(["--operations", &names.to_string()])
        .args(["--endpoint", &endpoints.join(","), "--output", "json"])
        .output()
        .expect("the CLI starts");
    let report: Value = serde_json::from_slice(&output.stdout).expect("the JSON parses");
    assert_eq!((&report["operations"], &report["errors"]), (&names.into(), &0.into()));
    let memory_mib = cluster.pids().iter().map(|pid| resident_bytes(*pid)).sum::<u64>() / MIB;
    let disk_mib = (1..=3).map(|id| bytes_on_disk(&cluster.data(id))).sum::<u64>() / MIB;
    Footprint { memory_mib, disk_mib }
}

#[test]
#[ignore = "slow: acquires 5,000 locks"]
fn released_names_leak_no_memory_or_disk_space() {
    let names: u64 = std::env::var("OARLOCK_NAMES")
        .map_or(NAMES, |text| text.parse().expect("the text is a number"));
    let cluster = Cluster::with("worker_threads = 1\n");
    let before = cluster.acquire("again", r#"{"owner":"me","ttl_ms":60000}"#);
    cluster.retry_request("DELETE", &format!("/v1/leases/{}", before.text("lease_id")), "");
    let mut footprints = Vec::new();
    for number in 1..=PHASES {
        let footprint = run_phase(&cluster, names / PHASES);
        eprintln!("{} names: {footprint:?} of three nodes", number * names / PHASES);
        footprints.push(footprint);
    }
    let (warm_up, after) = footprints.split_at(WARM_UP_PHASES);
    let flat = |size: fn(&Footprint) -> u64| {
        let (full, later) = (warm_up.iter().map(size).max(), after.iter().map(size).max());
        // Allows for the allocator and for partly filled segments.
        full.zip(later).is_some_and(|(full, later)| later <= full + full / 8 + 64)
    };
    assert!(flat(|footprint| footprint.memory_mib), "memory grew: {footprints:?}");
    assert!(flat(|footprint| footprint.disk_mib), "the disk filled: {footprints:?}");
    eventually("no lock is left", || {
        let page = cluster.get(1, "/v1/locks?limit=1").ok()?;
        page.body["locks"].as_array().is_some_and(Vec::is_empty).then_some(())
    });
    let after = cluster.acquire("again", r#"{"owner":"me","ttl_ms":60000}"#);
    assert_eq!(after.number("token"), before.number("token") + PHASES * (names / PHASES) + 1);
}

#[test]
#[ignore = "slow: acquires 40,000 locks"]
fn memory_per_held_lock_is_bounded() {
    let cluster = Cluster::with("worker_threads = 1\n");
    let resident = || -> Vec<u64> { cluster.pids().into_iter().map(resident_bytes).collect() };
    let before = resident();
    let names: Vec<u64> = (0..HELD).collect();
    let take = |names: &[u64]| {
        for names in names.chunks(64) {
            let claims: Vec<String> =
                names.iter().map(|number| format!(r#"{{"name":"many/{number:06}"}}"#)).collect();
            let body =
                format!(r#"{{"owner":"me","ttl_ms":600000,"locks":[{}]}}"#, claims.join(","));
            let response = cluster.retry_request("POST", "/v1/locks", &body);
            assert_eq!(response.status, 200, "{}", response.body);
        }
    };
    std::thread::scope(|scope| {
        names.chunks(names.len() / 4).for_each(|part| {
            scope.spawn(|| take(part));
        });
    });
    let after = resident();
    let grown = before.iter().zip(&after).map(|(before, after)| after.saturating_sub(*before));
    let each: Vec<u64> = grown.map(|bytes| bytes / HELD).collect();
    eprintln!("bytes per lock of each node: {each:?}");
    assert!(each.iter().all(|bytes| *bytes < BYTES_PER_HELD_LOCK_MAX), "{each:?} bytes a lock");
}
