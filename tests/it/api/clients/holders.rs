//! Checks mutual exclusion as the Rust and Python clients report it, over unreliable links.
//!
//! A client must stop reporting a lock as held before the cluster can grant it to another client.
//! To test this, 24 programs compete for one lock through proxies that delay, stall or drop
//! connections. Each program records the intervals in which its client reported the lock as held,
//! and no two intervals may overlap.
//!
//! A program reads the clock before it queries its client. If the scheduler delays the program, its
//! recorded interval gets shorter, never longer, so a slow host cannot cause a false failure.
//!
//! `just long holders 300` runs the test for 300 seconds.

use std::fs::{self, File};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use oarlock_client::{Client, LockGuard, Options, since_boot};
use oarlock_prove::random::Rng;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::time::{sleep, timeout};

use super::links::{Fault, Links};
use crate::support::PYTHON_BYTECODE_CACHE;
use crate::support::cluster::{Cluster, eventually};
use crate::support::requires::{PYTHON, require};

const HOLDERS_EACH: usize = 12;
const LOCK: &str = "turns";
const TTL: Duration = Duration::from_secs(3);
/// Interval at which a program checks whether it still holds the lock.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Time limit for the client to signal the loss of a lock. The signal normally comes much earlier.
const LOSS_SIGNAL_TIMEOUT: Duration = Duration::from_secs(30);
/// The modes of `holder.py`. Each Python program uses one of them.
const PYTHON_MODES: [&str; 4] = ["threads", "asyncio", "signals", "forks"];

/// An interval in which a client reported its lock as held, in milliseconds since boot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct HoldInterval {
    start_ms: u128,
    end_ms: u128,
    token: u64,
}

#[test]
#[ignore = "needs Python"]
fn rust_and_python_holders_never_overlap_on_faulty_links() {
    require(&[PYTHON]);
    let seconds = std::env::var("OARLOCK_HOLDERS_SECONDS")
        .map_or(20, |text| text.parse().expect("the text is a number"));
    let cluster = Cluster::start();
    let runtime = Runtime::new().expect("the runtime starts");
    let (mut rust, mut python) = (Vec::new(), Vec::new());
    // Python programs start more slowly and queue behind the Rust programs. On a slow host they may
    // not get the lock in the first round, so run longer rounds until both have held it.
    for round in 1.. {
        let (more_rust, more_python) = run_round(&cluster, &runtime, round * seconds);
        rust.extend(more_rust);
        python.extend(more_python);
        if !rust.is_empty() && !python.is_empty() {
            break;
        }
        assert!(round < 5, "only one of both had the lock: {rust:?} {python:?}");
    }
    let is_long = |hold: &&HoldInterval| hold.end_ms - hold.start_ms > TTL.as_millis() / 2;
    let long = rust.iter().chain(&python).filter(is_long).count();
    eprintln!(
        "{} grants to Rust, {} to Python, {long} for more than half of the TTL",
        rust.len(),
        python.len()
    );
    assert_no_overlap([rust, python].concat());
    eventually("no lock is left behind", || {
        (cluster.get(1, &format!("/v1/locks/{LOCK}")).ok()?.body["held"] == false).then_some(())
    });
}

/// Runs all programs for `seconds`. Returns the hold intervals of the Rust programs and those of
/// the Python programs.
fn run_round(
    cluster: &Cluster,
    runtime: &Runtime,
    seconds: u64,
) -> (Vec<HoldInterval>, Vec<HoldInterval>) {
    let until = since_boot() + Duration::from_secs(seconds);
    let nodes = cluster.endpoints();
    let links: Vec<_> =
        (0..2 * HOLDERS_EACH).map(|_| Arc::new(runtime.block_on(Links::start(&nodes)))).collect();
    for (number, links) in links.iter().enumerate() {
        runtime.spawn(inject_faults(Arc::clone(links), Rng::new(number as u64 + 1), until));
    }
    let (for_rust, for_python) = links.split_at(HOLDERS_EACH);
    let python: Vec<_> = for_python
        .iter()
        .enumerate()
        .map(|(number, links)| start_python(cluster, number, &links.endpoints, until))
        .collect();
    let other = runtime.handle();
    let rust: Vec<HoldInterval> = std::thread::scope(|scope| {
        let holders: Vec<_> = for_rust
            .iter()
            .enumerate()
            .map(|(number, links)| {
                scope.spawn(move || hold(number, &links.endpoints, until, other))
            })
            .collect();
        holders.into_iter().flat_map(|holder| holder.join().expect("the thread succeeds")).collect()
    });
    (rust, python.into_iter().flat_map(|(child, path)| read_intervals(child, &path)).collect())
}

/// Asserts that no two intervals overlap and that fencing tokens increase from one to the next.
fn assert_no_overlap(mut intervals: Vec<HoldInterval>) {
    intervals.sort();
    for pair in intervals.windows(2) {
        let [one, next] = pair else { continue };
        assert!(
            one.end_ms <= next.start_ms && one.token < next.token,
            "at once: {one:?} and {next:?}"
        );
    }
}

/// Injects random faults into the links of one program until the deadline.
async fn inject_faults(links: Arc<Links>, mut rng: Rng, until: Duration) {
    while since_boot() < until {
        sleep(Duration::from_millis(rng.below(20_000))).await;
        links.set(match rng.below(3) {
            0 => Fault::Delay(Duration::from_millis(rng.below(800))),
            1 => Fault::Stall,
            _ => Fault::Cut,
        });
        sleep(Duration::from_millis(rng.below(4_000))).await;
        links.set(Fault::None);
    }
}

/// Repeatedly acquires the lock with the Rust client and returns the hold intervals.
///
/// Programs with an odd `number` do their work on the runtime `other`. This stalls the runtime that
/// renews the lease, and the client must still signal the loss.
fn hold(number: usize, endpoints: &[String], until: Duration, other: &Handle) -> Vec<HoldInterval> {
    let client = Client::new(Options { endpoints: endpoints.to_vec(), ..Options::default() });
    let own = Builder::new_current_thread().enable_all().build().expect("the runtime starts");
    let mut rng = Rng::new(number as u64 + 1);
    let mut intervals = Vec::new();
    while since_boot() < until {
        let wait = until.saturating_sub(since_boot()).min(Duration::from_secs(10));
        let Ok(lock) = own.block_on(client.lock(LOCK).ttl(TTL).wait(wait).acquire()) else {
            continue;
        };
        // Most holds are brief, but some last longer than the TTL.
        let longest_ms = 2 * TTL.as_millis() as u64;
        let span = Duration::from_millis(longest_ms * rng.below(1_000).pow(5) / 1_000_u64.pow(5));
        let work = work_under_lock(&lock, span);
        let interval =
            if number.is_multiple_of(2) { own.block_on(work) } else { other.block_on(work) };
        intervals.extend(interval);
        let _lost_before = own.block_on(lock.release());
    }
    intervals
}

/// Simulates work for `span`, or until the lock is lost. Returns `None` if the lock was already
/// lost at the first check.
async fn work_under_lock(lock: &LockGuard, span: Duration) -> Option<HoldInterval> {
    let (start, lost) = (since_boot(), lock.lost());
    let mut ended = None;
    loop {
        let moment = since_boot();
        if !lock.is_held() {
            timeout(LOSS_SIGNAL_TIMEOUT, lost).await.expect("the client signals the loss");
            break;
        }
        ended = Some(moment);
        if moment >= start + span {
            break;
        }
        tokio::select! {
            _ = lost.clone() => {}
            () = sleep(POLL_INTERVAL) => {}
        }
    }
    let (start_ms, token) = (start.as_millis(), lock.token());
    ended.map(|ended| HoldInterval { start_ms, end_ms: ended.as_millis(), token })
}

fn start_python(
    cluster: &Cluster,
    number: usize,
    endpoints: &[String],
    until: Duration,
) -> (Child, std::path::PathBuf) {
    let root = env!("CARGO_MANIFEST_DIR");
    let path = cluster.dir.path().join(format!("holder{number}"));
    let child = Command::new("python3")
        .arg(format!("{root}/tests/clients/conformance/python/holder.py"))
        .args([PYTHON_MODES[number % PYTHON_MODES.len()], &endpoints.join(","), LOCK])
        .args([TTL.as_secs().to_string(), until.as_secs().to_string()])
        .env("PYTHONPATH", format!("{root}/clients/python/src"))
        .envs(PYTHON_BYTECODE_CACHE)
        .stdin(Stdio::null())
        .stdout(File::options().create(true).append(true).open(&path).expect("the file opens"))
        .stderr(Stdio::null())
        .spawn();
    (child.expect("python3 runs"), path)
}

/// Waits for a Python program to exit and parses the intervals that it recorded.
fn read_intervals(mut child: Child, path: &std::path::Path) -> Vec<HoldInterval> {
    let status = child.wait().expect("the process exits");
    let text = fs::read_to_string(path).expect("the file is readable");
    fs::remove_file(path).expect("the file is removed");
    assert!(status.success(), "{status}: {text}");
    let interval = |line: &str| {
        let mut numbers =
            line.split(' ').map(|text| text.parse::<u64>().expect("the text is a number"));
        let mut next = || numbers.next().expect("three numbers");
        HoldInterval { start_ms: next().into(), end_ms: next().into(), token: next() }
    };
    text.lines().map(interval).collect()
}
