//! A soak test that compresses a year of operations into about a minute.
//!
//! Each round has rolling restarts, full disks, a dead host, a lost quorum and audit log rotation.
//! The module `dates` adds expiring tokens and certificates, and a restore. The test checks that
//! nodes log no error without a fault, that they log each event only once, and that the expected
//! Prometheus alerts fire.

mod dates;

use std::collections::{BTreeMap, BTreeSet};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::PathBuf;
use std::process::{Command, Output};
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::{Duration, Instant};

use crate::support::cluster::{Cluster, WAIT_TIMEOUT, eventually};
use crate::support::http::send_request;
use crate::support::prometheus::{self, Scenario, Scrape, scrape};
use crate::support::requires::{MOUNTS, PROMTOOL, require};
use crate::support::small_disks::SmallDisks;
use crate::support::stop_guard::StopGuard;

/// Environment variable for the duration in minutes. Without it, the test runs one round.
const MINUTES: &str = "OARLOCK_YEAR_MINUTES";

const SETTINGS: &str =
    "log_segment_bytes = 65536\nreserve_bytes = 8388608\nsnapshot_log_entries = 2000";
const DISK_MIB: u32 = 64;
/// Small enough that each round rotates the audit file.
const AUDIT_BYTES_MAX: u64 = 65_536;

/// The alerts that this test triggers. `monitoring::alerts` covers all others.
pub(crate) const ALERTS: &[&str] = &[
    "OarlockDiskFull",
    "OarlockLeaderDiskFull",
    "OarlockLockedOut",
    "OarlockNoLeader",
    "OarlockNodeDown",
    "OarlockNotReady",
    "OarlockRedisUnavailable",
    "OarlockServerErrors",
    "OarlockTokenRunsOut",
    "OarlockTokenRunsOutSoon",
    "OarlockCertificateRunsOut",
];

fn oarlock(arguments: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_oarlock")).args(arguments).output().expect("the CLI starts")
}

fn audit_file(cluster: &Cluster, id: u64) -> PathBuf {
    cluster.dir.path().join(format!("audit{id}.log"))
}

/// Returns pairs of log messages for the start and the end of a condition. Within one run of a
/// node, the two messages must alternate.
fn message_pairs() -> Vec<(String, String)> {
    let of_node =
        |id| (format!("lost connection to node {id}"), format!("reconnected to node {id}"));
    let mut pairs: Vec<_> = (1..=3).map(of_node).collect();
    pairs.push((
        "the disk is nearly full".to_owned(),
        "the disk has enough free space again".to_owned(),
    ));
    let majority = "leader that has a quorum was restored";
    pairs.push(("no leader with a quorum for".to_owned(), majority.to_owned()));
    pairs
}

struct Soak {
    cluster: Cluster,
    disks: SmallDisks,
    redis: Vec<String>,
    /// For each node and log message, the number of occurrences at the last check.
    log_counts: BTreeMap<(u64, String), usize>,
    scenarios: Vec<Scenario>,
}

impl Soak {
    fn begin() -> Self {
        let mut cluster = Cluster::configured(SETTINGS);
        let redis = (1..=3).map(|id| cluster.enable_redis(id)).collect();
        for id in 1..=3 {
            let audit = audit_file(&cluster, id);
            cluster.add_settings(id, &format!("audit_file = \"{}\"", audit.display()));
            cluster.add_settings(id, &format!("audit_bytes_max = {AUDIT_BYTES_MAX}"));
        }
        let dirs: Vec<_> = (1..=3).map(|id| cluster.data(id)).collect();
        let disks = SmallDisks::mount(&dirs, DISK_MIB);
        cluster.mount_namespace = Some(disks.namespace());
        cluster.start_all();
        Self { cluster, disks, redis, log_counts: BTreeMap::new(), scenarios: Vec::new() }
    }

    /// Waits until the node's log contains `text` more often than at the previous call.
    fn wait_for_log(&mut self, id: u64, text: &str) {
        let log_counts = self.log_counts.entry((id, text.to_owned())).or_default();
        *log_counts = eventually(&format!("node {id} says: {text}"), || {
            let count = self.cluster.log(id).matches(text).count();
            (count > *log_counts).then_some(count)
        });
    }

    /// Records an alert scenario from one scrape before `work` and one after it.
    fn record(&mut self, name: &'static str, fires: &'static [&'static str], work: impl Fn(&Self)) {
        // A node is briefly not ready during a leader change. Retry in that case, because the
        // scenario would extrapolate the transient state.
        let may_differ = fires.contains(&"OarlockNotReady");
        let lasts = |moment: &Scrape| {
            let mut ready =
                moment.iter().filter(|(series, _)| series.starts_with("oarlock_ready{"));
            may_differ || ready.all(|(_, value)| *value > 0.5)
        };
        let leader = |moment: &Scrape| {
            let mut all =
                moment.iter().filter(|(series, _)| series.starts_with("oarlock_is_leader{"));
            all.find(|(_, value)| **value > 0.5).map(|(series, _)| series.clone())
        };
        let (before, after) = eventually(&format!("this lasts: {name}"), || {
            let before = scrape(&self.cluster);
            work(self);
            let after = scrape(&self.cluster);
            let has_one_leader = leader(&before).is_some() && leader(&before) == leader(&after);
            let is_steady = lasts(&before) && lasts(&after) && (may_differ || has_one_leader);
            is_steady.then_some((before, after))
        });
        self.scenarios.push(Scenario { name, before, after, minutes: 20, fires });
    }

    /// Tries to acquire a new lock at node `id`, and returns the HTTP status.
    fn try_lock(&self, id: u64) -> u16 {
        static TRIED: AtomicU32 = AtomicU32::new(0);
        let path = format!("/v1/locks/tried/{}", TRIED.fetch_add(1, Ordering::Relaxed));
        let body = r#"{"owner":"me","ttl_ms":1000}"#;
        let response = send_request(self.cluster.api(id), "POST", &path, body, WAIT_TIMEOUT);
        response.expect("the request is answered").status
    }

    /// Restarts each node gracefully, under load.
    fn planned_restarts(&mut self) {
        let apis = self.cluster.endpoints();
        let stop = AtomicBool::new(false);
        std::thread::scope(|scope| {
            for client in 0..4 {
                let (apis, stop) = (&apis, &stop);
                scope.spawn(move || {
                    for turn in 0.. {
                        if stop.load(Ordering::Relaxed) {
                            return;
                        }
                        let path = format!("/v1/locks/work/{client}-{turn}");
                        let body = r#"{"owner":"work","ttl_ms":500}"#;
                        let _node_may_be_down = send_request(
                            &apis[(client + turn) % 3],
                            "POST",
                            &path,
                            body,
                            Duration::from_secs(5),
                        );
                    }
                });
            }
            let _stop_guard = StopGuard(&stop);
            for id in 1..=3 {
                let leads = self.cluster.leader(None) == id;
                self.cluster.signal(id, "-TERM");
                assert_eq!(self.cluster.wait_exit(id), 0, "{}", self.cluster.log(id));
                self.wait_for_log(id, "stopping");
                if leads {
                    self.wait_for_log(id, "transferring leadership: this node is shutting down");
                }
                self.cluster.restart(id);
                self.cluster.wait_ready(id);
            }
        });
    }

    /// Fills the leader's disk, then the other disks, and finally frees the space again.
    fn full_disks(&mut self) {
        let leader = self.cluster.leader(None);
        self.disks.fill(&self.cluster.data(leader));
        self.wait_for_log(leader, "the disk is nearly full");
        self.wait_for_log(leader, "transferring leadership: low disk space");
        let next = self.cluster.leader(Some(leader));
        self.cluster.wait_ready(leader);
        self.record("one disk is full", &["OarlockDiskFull"], |soak| {
            assert_eq!(soak.try_lock(next), 200, "the others have room");
        });
        let others: Vec<u64> = (1..=3).filter(|id| *id != leader).collect();
        for id in &others {
            self.disks.fill(&self.cluster.data(*id));
            self.wait_for_log(*id, "the disk is nearly full");
        }
        eventually("no node grants a lock", || {
            (1..=3).all(|id| self.try_lock(id) == 503).then_some(())
        });
        let fires = &["OarlockDiskFull", "OarlockLeaderDiskFull", "OarlockServerErrors"];
        self.record("all disks are full", fires, |soak| assert_eq!(soak.try_lock(next), 503));
        for id in 1..=3 {
            self.wait_for_disk_alarm(id, true);
        }
        for id in 1..=3 {
            self.disks.clear(&self.cluster.data(id));
            self.wait_for_log(id, "the disk has enough free space again");
        }
        assert_eq!(self.cluster.acquire("after", r#"{"owner":"me","ttl_ms":1000}"#).status, 200);
        self.wait_for_disk_alarm(leader, false);
    }

    /// Waits until `status` and `doctor` at this node report a full leader disk if `is_full`, or
    /// succeed otherwise.
    fn wait_for_disk_alarm(&self, id: u64, is_full: bool) {
        for command in ["status", "doctor"] {
            eventually(&format!("{command} at node {id} fails: {is_full}"), || {
                let done = oarlock(&[command, "--endpoint", self.cluster.api(id)]);
                let shown = String::from_utf8_lossy(&done.stdout);
                let names_disk = shown.contains("the leader's disk is nearly full");
                (done.status.code() == Some(is_full.into()) && names_disk == is_full).then_some(())
            });
        }
    }

    /// Generates events until each node has deleted old audit files, and verifies the hash chain of
    /// the remaining ones.
    fn audit_rotations(&self) {
        for id in 1..=3 {
            let file = audit_file(&self.cluster, id).display().to_string();
            let summary = eventually("old lines are deleted", || {
                (0..20).for_each(|_| _ = self.try_lock(id));
                // Verification can fail while the node is writing a line, so retry.
                let verified = oarlock(&["audit", "verify", &file, "--output", "json"]);
                let summary: serde_json::Value = serde_json::from_slice(&verified.stdout).ok()?;
                (summary["first_line"].as_u64()? > 1).then_some(summary)
            });
            let line = |name: &str| summary[name].as_u64().expect("the value is a number");
            let kept = line("last_line") - line("first_line");
            assert!((50..1_000).contains(&kept), "several files within their bound: {summary}");
        }
    }

    /// Kills one follower, then the other, and restarts both.
    fn dead_machines(&mut self) {
        let leader = self.cluster.leader(None);
        let others: Vec<u64> = (1..=3).filter(|id| *id != leader).collect();
        let lost = format!("lost connection to node {}", others[0]);
        self.cluster.kill(others[0]);
        self.wait_for_log(leader, &lost);
        self.record("a machine is dead", &["OarlockNodeDown"], |soak| {
            assert_eq!(soak.try_lock(leader), 200, "the others are a majority");
        });
        self.cluster.kill(others[1]);
        self.wait_for_log(leader, "no leader with a quorum for");
        eventually("the leader is not ready", || {
            (self.cluster.get(leader, "/readyz").ok()?.status == 503).then_some(())
        });
        let fires = &[
            "OarlockNoLeader",
            "OarlockNodeDown",
            "OarlockNotReady",
            "OarlockRedisUnavailable",
            "OarlockServerErrors",
        ];
        self.record("the leader has lost its majority", fires, |soak| {
            assert!(soak.try_lock(leader) >= 500);
            // Retry, because a command that the leader has already tried to replicate gets an
            // unknown outcome instead.
            eventually("the leader rejects Redis commands", || {
                let mut redis = TcpStream::connect(&soak.redis[leader as usize - 1]).ok()?;
                redis.write_all(b"SET tried me NX PX 1000\r\n").ok()?;
                let mut reply = [0; 8];
                redis.read_exact(&mut reply).ok()?;
                (&reply == b"-LOADING").then_some(())
            });
        });
        let members = oarlock(&["members", "list", "--endpoint", self.cluster.api(leader)]);
        let printed = String::from_utf8_lossy(&members.stderr).into_owned();
        assert!(printed.contains("leader with a quorum"), "{printed}");
        assert!(!String::from_utf8_lossy(&members.stdout).contains("leader"), "{members:?}");
        for id in &others {
            self.cluster.restart(*id);
        }
        for id in &others {
            self.cluster.wait_ready(*id);
        }
        self.wait_for_log(leader, "leader that has a quorum was restored");
        self.wait_for_log(leader, &format!("reconnected to node {}", others[0]));
    }

    /// Asserts that a node logged no unexpected error and no event twice.
    fn check_log(&self, id: u64) {
        let log = self.cluster.log(id);
        let mut begun = BTreeSet::new();
        let mut leaders = BTreeSet::new();
        for line in log.lines() {
            let is_error = line.contains(" ERROR ");
            assert!(!is_error || line.contains("the disk is nearly full"), "node {id}: {line}");
            if line.contains("this node is a member of a cluster") {
                (begun, leaders) = (BTreeSet::new(), BTreeSet::new());
            }
            if let Some((_, leader)) = line.split_once("leader elected: ") {
                assert!(leaders.insert(leader), "node {id} says twice: {line}");
            }
            for (start, end) in message_pairs() {
                if line.contains(&start) {
                    assert!(begun.insert(start), "node {id} says it again: {line}");
                } else if line.contains(&end) {
                    assert!(begun.remove(&start), "node {id} says it without need: {line}");
                }
            }
        }
        assert!(log.contains("leader elected: "), "node {id} names no leader:\n{log}");
    }
}

#[test]
#[ignore = "needs root and promtool"]
fn simulated_year_has_expected_logs_and_alerts() {
    require(&[MOUNTS, PROMTOOL]);
    let minutes =
        std::env::var(MINUTES).map_or(0, |text| text.parse().expect("a number of minutes"));
    let until = Instant::now() + Duration::from_mins(minutes);
    let mut soak = Soak::begin();
    soak.record("nothing is wrong", &[], |soak| assert_eq!(soak.try_lock(1), 200));
    let mut fired = BTreeSet::new();
    for round in 1.. {
        soak.planned_restarts();
        soak.full_disks();
        soak.dead_machines();
        soak.audit_rotations();
        soak.scenarios.extend(dates::scenarios());
        (1..=3).for_each(|id| soak.check_log(id));
        fired.extend(prometheus::check(&std::mem::take(&mut soak.scenarios)));
        eprintln!("round {round} is over");
        if Instant::now() >= until {
            break;
        }
    }
    assert_eq!(fired, ALERTS.iter().copied().collect());
}
