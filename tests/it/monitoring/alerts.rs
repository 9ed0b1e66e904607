//! Triggers the alerts that the soak test does not cover, and checks that every alert has a test.
//!
//! Most scenarios use metrics from real nodes. Synthetic series are used where a state takes too
//! long to reach, for example diverged replicas, mixed releases, an old certificate, a hung state
//! store, a log without snapshots, and cluster-wide limits.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicUsize, Ordering};

use serde_json::json;

use crate::cluster::soak;
use crate::support::cluster::{Cluster, STABLE_LEADER, eventually, free_address};
use crate::support::prometheus::{self, Scenario, Scrape, scrape, value};
use crate::support::requires::{MOUNTS, PROMTOOL, require};
use crate::support::small_disks::SmallDisks;
use crate::support::yaml;

/// Equals `limits::LEASES_PER_SESSION_MAX`, which is the easiest limit to reach.
const LEASES_PER_SESSION_MAX: usize = 1_000;
/// The number of locks per acquire request.
const LOCKS_PER_REQUEST: usize = 64;
/// The number of times that the disk of node 3 is made to hang before the test gives up.
const HANG_ATTEMPTS_MAX: usize = 5;

/// C source of a preload library that delays each `fdatasync`. The file at `$SYNC_MS` holds the
/// delay in milliseconds, and can be changed during a delay.
const SLOW_DISK: &str = r#"
#include <stdio.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>
int fdatasync(int file) {
    for (int waited = 0, wanted = 1; waited < wanted; waited += 10) {
        FILE *said = fopen(getenv("SYNC_MS"), "r");
        if (!said || fscanf(said, "%d", &wanted) != 1) wanted = 0;
        if (said) fclose(said);
        if (waited < wanted) usleep(10000);
    }
    return syscall(SYS_fdatasync, file);
}
"#;

/// Compiles [`SLOW_DISK`] into `dir`, and returns the environment variables that load it. Write the
/// delay to `dir/sync_ms`.
pub(crate) fn slow_disk(dir: &Path) -> Vec<(String, String)> {
    let (source, library) = (dir.join("slow.c"), dir.join("slow.so"));
    fs::write(&source, SLOW_DISK).expect("the file is written");
    let mut compiler = Command::new("cc");
    compiler.args(["-shared", "-fPIC", "-o"]).args([&library, &source]);
    assert!(compiler.status().expect("the command starts").success());
    let path = |path: &Path| path.display().to_string();
    vec![
        ("LD_PRELOAD".to_owned(), path(&library)),
        ("SYNC_MS".to_owned(), path(&dir.join("sync_ms"))),
    ]
}

/// Appends `count` log entries by acquiring new locks sequentially.
fn write_entries(cluster: &Cluster, count: usize) {
    static NEXT: AtomicUsize = AtomicUsize::new(0);
    for _ in 0..count {
        let n = NEXT.fetch_add(1, Ordering::Relaxed);
        let taken = cluster.acquire(&format!("entries/{n}"), r#"{"owner":"me","ttl_ms":600000}"#);
        assert_eq!(taken.status, 200, "{taken:?}");
    }
}

/// Opens a session with the maximum number of leases, and returns its id.
fn full_session(cluster: &Cluster) -> String {
    let session =
        cluster.retry_request("POST", "/v1/sessions", r#"{"owner":"me","ttl_ms":600000}"#);
    let session = session.text("session_id");
    let names: Vec<_> =
        (0..LEASES_PER_SESSION_MAX).map(|n| json!({ "name": format!("full/{n}") })).collect();
    for locks in names.chunks(LOCKS_PER_REQUEST) {
        let body = json!({ "session_id": session, "locks": locks }).to_string();
        let taken = cluster.retry_request("POST", "/v1/locks", &body);
        assert_eq!(taken.status, 200, "{taken:?}");
    }
    session
}

/// Returns a copy of `scrape` in which node 1 has the given series.
fn with(scrape: &Scrape, name: &str, label: &str, value: f64) -> Scrape {
    let mut scrape = scrape.clone();
    scrape.insert(format!("{name}{{job=\"oarlock\",instance=\"node1\"{label}}}"), value);
    scrape
}

/// Isolates a node from its peers while it still serves clients, by enabling peer TLS on that node
/// only.
fn isolate(cluster: &mut Cluster, id: u64) {
    let pki = cluster.dir.path().join("pki").display().to_string();
    for arguments in [&["pki", "init"][..], &["pki", "node", "3"]] {
        let mut program = Command::new(env!("CARGO_BIN_EXE_oarlock"));
        let made = program.args(arguments).args(["--dir", &pki]).output().expect("a process");
        assert!(made.status.success(), "{made:?}");
    }
    let config = fs::read_to_string(cluster.config(id)).expect("the config is readable");
    let tls = format!(
        "peer_tls_cert = \"{pki}/node-3.crt\"\npeer_tls_key = \"{pki}/node-3.key\"\npeer_tls_ca = \"{pki}/ca.crt\"\n"
    );
    fs::write(cluster.config(id), config + &tls).expect("the config is written");
    cluster.kill(id);
    cluster.restart(id);
    eventually("the node is not ready", || {
        (cluster.get(id, "/readyz").ok()?.status == 503).then_some(())
    });
}

fn make_node_1_leader(cluster: &Cluster) {
    let moved = cluster.retry_request("POST", "/v1/cluster/leader", r#"{"node_id":1}"#);
    assert_eq!(moved.status, 200, "{moved:?}");
}

/// Records the log of node 3 growing while none of its syncs completes, and then repairs its disk.
///
/// A node accepts no entry of a new term before it has synced its vote. An election during the hang
/// therefore stops the log of node 3 until the disk works again, and the scenario has to restart.
fn hung_disk_scenario(cluster: &Cluster, sync_ms: &Path) -> Scenario {
    for _ in 0..HANG_ATTEMPTS_MAX {
        // Start with node 3 as a follower that has synced the vote of the current term.
        make_node_1_leader(cluster);
        let term = eventually("node 1 responds", || sample(&scrape(cluster), 1, "oarlock_term"));
        write_entries(cluster, 1);
        eventually("node 3 has caught up", || {
            let now = scrape(cluster);
            let last_index = |id| sample(&now, id, "oarlock_log_last_index");
            (last_index(3)? >= last_index(1)?).then_some(())
        });

        fs::write(sync_ms, "1000000000").expect("the file is written");
        let scrapes = scrape_around_growth_without_sync(cluster, term);
        fs::write(sync_ms, "0").expect("the file is written");

        if let Some((before, after)) = scrapes {
            let fires = &["OarlockSlowSync"];
            return Scenario { name: "a disk hangs", before, after, minutes: 20, fires };
        }
    }
    panic!("an election interrupted each of {HANG_ATTEMPTS_MAX} attempts");
}

/// Records node 3 once it reports its disk as hung, and then repairs the disk.
fn lasting_hang_scenario(cluster: &Cluster, sync_ms: &Path) -> Scenario {
    let scrape_when = |what, is_hung: bool| {
        eventually(what, || {
            let now = scrape(cluster);
            ((sample(&now, 3, "oarlock_disk_hung")? > 0.5) == is_hung).then_some(now)
        })
    };

    fs::write(sync_ms, "1000000000").expect("the file is written");
    write_entries(cluster, 3);
    let mut hung = scrape_when("node 3 reports that its disk hangs", true);
    fs::write(sync_ms, "0").expect("the file is written");
    scrape_when("node 3 has recovered", false);
    cluster.wait_ready(3);

    // Whether the node is still ready depends on which of its writes wait for the disk.
    hung.remove("oarlock_ready{job=\"oarlock\",instance=\"node3\"}");
    let fires = &["OarlockDiskHung"];
    Scenario { name: "a disk stays hung", before: hung.clone(), after: hung, minutes: 20, fires }
}

/// Writes entries until the log of node 3 grows between two scrapes without a completed sync.
/// Returns these scrapes, or `None` if an election has ended `term`.
fn scrape_around_growth_without_sync(cluster: &Cluster, term: f64) -> Option<(Scrape, Scrape)> {
    eventually("the log of node 3 grows without a sync", || {
        let before = scrape(cluster);
        write_entries(cluster, 3);
        let after = scrape(cluster);
        if sample(&after, 1, "oarlock_term")? > term {
            return Some(None);
        }

        // A sync that began before the hang can still complete.
        let growth = |name| Some(sample(&after, 3, name)? - sample(&before, 3, name)?);
        let is_hung =
            growth("oarlock_log_last_index")? > 0.0 && growth("oarlock_fsync_seconds_count")? < 1.0;
        is_hung.then_some(Some((before, after)))
    })
}

/// Returns an unlabelled metric of one node, or `None` if the node did not respond to the scrape.
fn sample(scrape: &Scrape, id: u64, name: &str) -> Option<f64> {
    scrape.get(&format!("{name}{{job=\"oarlock\",instance=\"node{id}\"}}")).copied()
}

fn start(dir: &Path) -> (Cluster, SmallDisks) {
    let mut cluster = Cluster::configured(STABLE_LEADER);
    let audits = dir.join("audits");
    let disks = SmallDisks::mount(std::slice::from_ref(&audits), 1);
    let config = fs::read_to_string(cluster.config(1)).expect("the config is readable");
    let file = audits.join("audit.log").display().to_string();
    fs::write(cluster.config(1), format!("{config}audit_file = \"{file}\"\n"))
        .expect("the config is written");
    cluster.mount_namespace = Some(disks.namespace());
    // The disk of node 3 has no delay until the test writes `sync_ms`.
    cluster.variables = vec![(3, slow_disk(dir))];
    cluster.start_all();
    (cluster, disks)
}

#[test]
#[ignore = "needs root and promtool"]
fn every_alert_fires_only_in_its_scenario() {
    require(&[MOUNTS, PROMTOOL]);
    let dir = tempfile::tempdir().expect("a temp directory is created");
    let (cluster, disks) = start(dir.path());
    let mut scenarios = Vec::new();
    let mut record = |name, fires, minutes, work: &dyn Fn()| {
        let before = scrape(&cluster);
        work();
        let after = scrape(&cluster);
        scenarios.push(Scenario { name, before, after, minutes, fires });
    };

    let session = full_session(&cluster);
    record("a client takes locks without end", &["OarlockFull"], 20, &|| {
        let body = json!({ "session_id": session }).to_string();
        let rejected = cluster.acquire("full/one-more", &body);
        assert_eq!(rejected.text("type"), "session-leases-full", "{rejected:?}");
    });
    record("the leader changes again and again", &["OarlockElections"], 20, &|| {
        for _ in 0..2 {
            let moved = cluster.retry_request("POST", "/v1/cluster/leader", "{}");
            assert_eq!(moved.status, 200, "{moved:?}");
        }
    });
    let audits = dir.path().join("audits");
    disks.fill(&audits);
    record("the audit file cannot be written", &["OarlockAuditLacksLines"], 20, &|| {
        // The last allocated block of the file still has space for a few lines.
        write_entries(&cluster, 50);
        eventually("lines are missing", || {
            let missing = |(name, value): (&String, &f64)| {
                name.starts_with("oarlock_audit_entries_missing_total") && *value > 0.0
            };
            scrape(&cluster).iter().any(missing).then_some(())
        });
    });
    disks.clear(&audits);

    make_node_1_leader(&cluster);
    let sync_ms = dir.path().join("sync_ms");
    let grows = |name: &str, more: f64| {
        let before = value(&cluster, 3, name);
        write_entries(&cluster, 3);
        eventually(name, || (value(&cluster, 3, name) >= before + more).then_some(()));
    };
    fs::write(&sync_ms, "150").expect("the file is written");
    grows("oarlock_fsync_seconds_count", 2.0);
    record("a disk is slow", &["OarlockSlowSync"], 20, &|| {
        grows("oarlock_fsync_seconds_count", 2.0);
    });
    scenarios.push(lasting_hang_scenario(&cluster, &sync_ms));
    scenarios.push(hung_disk_scenario(&cluster, &sync_ms));
    let now = scrape(&cluster);

    let mut cluster = cluster;
    isolate(&mut cluster, 3);
    let before = scrape(&cluster);
    write_entries(&cluster, 50);
    scenarios.push(Scenario {
        name: "a node is cut off",
        before,
        after: scrape(&cluster),
        minutes: 400,
        fires: &["OarlockFarBehind", "OarlockLinkBlocked", "OarlockNotReady"],
    });

    let start_time = "process_start_time_seconds{job=\"oarlock\",instance=\"node3\"}";
    let mut after = now.clone();
    after.insert(start_time.to_owned(), scrape(&cluster)[start_time]);
    scenarios.push(Scenario {
        name: "a node crashes",
        before: now.clone(),
        after,
        minutes: 20,
        fires: &["OarlockRestarts"],
    });
    scenarios.extend(synthetic_scenarios(&now));

    let mut fired = prometheus::check(&scenarios);
    fired.extend(soak::ALERTS);
    let rules = &yaml::read("cluster/alerts.yml")[0]["groups"][0]["rules"];
    let all = rules.as_array().expect("an array").iter().filter_map(|rule| rule["alert"].as_str());
    assert_eq!(fired, all.collect::<BTreeSet<_>>(), "each alert has a state");
}

#[test]
fn link_metric_shows_link_that_is_blocked_in_one_direction() {
    let mut cluster = Cluster::with(STABLE_LEADER);
    make_node_1_leader(&cluster);

    // Node 3 still connects to the others, but no longer listens at the address that they dial.
    let config = fs::read_to_string(cluster.config(3)).expect("the config is readable");
    let listen = config.lines().find(|line| line.starts_with("peer_address ="));
    let listen = listen.expect("the config has a peer address");
    let moved = format!("peer_address = \"{}\"\nadvertise_{listen}", free_address());
    fs::write(cluster.config(3), config.replacen(listen, &moved, 1))
        .expect("the config is written");
    cluster.kill(3);
    cluster.restart(3);

    eventually("only the links to node 3 are down", || {
        let now = scrape(&cluster);
        let is_as_expected = |(from, to): (u64, u64)| {
            let labels = format!(r#"job="oarlock",instance="node{from}",from="{from}",to="{to}""#);
            let is_up = now.get(&format!("oarlock_link_up{{{labels}}}")).map(|up| *up > 0.5);
            is_up == Some(to != 3)
        };
        let links = [(1, 2), (1, 3), (2, 1), (2, 3), (3, 1), (3, 2)];
        links.into_iter().all(is_as_expected).then_some(())
    });
}

/// Returns synthetic scenarios, each of which changes a few series of a healthy scrape.
fn synthetic_scenarios(now: &Scrape) -> Vec<Scenario> {
    const DAY: f64 = 86_400.0;
    let certificate = |of: &str, left: f64, life: f64| {
        let of = format!(",of=\"{of}\"");
        let life = with(now, "oarlock_certificate_life_seconds", &of, life * DAY);
        with(&life, "oarlock_certificate_left_seconds", &of, left * DAY)
    };
    let client =
        |left| with(now, "oarlock_client_certificate_left_seconds", ",name=\"ci\"", left * DAY);
    let tokens = |used| with(now, "oarlock_limit_used", ",limit=\"access-tokens\"", used);
    let full = with(now, "oarlock_stoppage", ",reason=\"leases-full\"", 1.0);
    let upgrade = with(now, "oarlock_build", ",version=\"0.0.9\"", 1.0);
    let different = with(now, "oarlock_members_different", "", 1.0);
    let mut uncompared = now.clone();
    for (series, age) in &mut uncompared {
        if series.starts_with("oarlock_comparison_age_seconds") {
            *age += 61.0;
        }
    }
    let hangs = with(now, "oarlock_view_hangs", "", 1.0);
    let missing = with(now, "oarlock_freezes_missing", "", 1.0);
    let grows = with(now, "oarlock_log_bytes", "", 400e6);
    let of_node = &["OarlockCertificateRunsOut", "OarlockCertificateRunsOutSoon"];
    let of_client = &["OarlockClientCertificateRunsOut", "OarlockClientCertificateRunsOutSoon"];
    #[rustfmt::skip]
    let all: [(_, &'static [&'static str], _, _); 19] = [
        ("the cluster never had a backup", &["OarlockNoBackup"], 51 * 60, now.clone()),
        ("an upgrade is not finished", &["OarlockMixedBuilds"], 25 * 60, upgrade),
        ("a member has another state", &["OarlockStatesDiffer"], 20, different),
        ("a member cannot be compared", &["OarlockStatesNotCompared"], 20, uncompared),
        ("a clone connects", &["OarlockCopiedNode"], 20, with(now, "oarlock_peer_conflicts", "", 1.0)),
        ("a node has another cluster ID", &["OarlockMultipleClusters"], 20, with(now, "oarlock_cluster", ",id=\"0\"", 1.0)),
        ("a leader cannot commit", &["OarlockCommitStalled"], 20, with(now, "oarlock_commit_stalled", "", 1.0)),
        ("an authority runs out", &of_node[..1], 90, certificate("api-authority", 9.0, 3650.0)),
        ("a certificate runs out soon", of_node, 90, certificate("peers", 2.0, 365.0)),
        ("a program renews certificates daily", &[], 90, certificate("peers", 0.5, 1.0)),
        ("the certificate of a client runs out", &of_client[..1], 90, client(9.0)),
        ("the certificate of a client runs out soon", of_client, 90, client(2.0)),
        ("the keys of an issuer cannot be fetched", &["OarlockIssuerKeysStale"], 40, with(now, "oarlock_issuer_fetch_failing", ",name=\"ci\"", 1.0)),
        ("there are many tokens", &[], 20, tokens(3_999.0)),
        ("there are nearly too many tokens", &["OarlockNearLimit"], 20, tokens(4_000.0)),
        ("the cluster is full", &["OarlockGrantsNothing"], 20, full),
        ("the view of a node hangs", &["OarlockViewHangs"], 20, hangs),
        ("a planned freeze does not begin", &["OarlockFreezeMissing"], 20, missing),
        ("a node makes no snapshot", &["OarlockNoSnapshot"], 20, grows),
    ];
    let state = |(name, fires, minutes, scrape): (_, _, _, Scrape)| Scenario {
        name,
        before: scrape.clone(),
        after: scrape,
        minutes,
        fires,
    };
    let labels = ",identity=\"ci\",resource=\"locks\"";
    let rejections = |count| with(now, "oarlock_identity_rejections_total", labels, count);
    let rejected = Scenario {
        name: "an identity keeps being rejected",
        before: rejections(1.0),
        after: rejections(2.0),
        minutes: 30,
        fires: &["OarlockIdentityRejected"],
    };
    all.map(state).into_iter().chain([rejected]).collect()
}
