//! Tests storage faults: a deleted state store, a torn or corrupt log, an emptied, rolled-back or
//! cloned data directory, and full or hanging disks.

use std::fs;
use std::ops::Range;
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::monitoring::alerts::slow_disk;
use crate::support::cluster::{Cluster, SMALL_RESERVE, STABLE_LEADER, eventually};
use crate::support::requires::{BTRFS, require};
use crate::support::small_disks::SmallDisks;

/// No disk has this much free space, so a node with it considers its disk nearly full.
const HUGE_RESERVE: &str = "reserve_bytes = 1000000000000000";

fn newest_segment(cluster: &Cluster, id: u64) -> PathBuf {
    let dir = fs::read_dir(cluster.data(id).join("log")).expect("the directory is listed");
    let mut paths: Vec<PathBuf> = dir.map(|entry| entry.expect("an entry").path()).collect();
    paths.retain(|path| path.extension().is_some_and(|end| end == "seg"));
    paths.sort();
    // The last segment may be prepared but still empty.
    let used =
        |path: &PathBuf| fs::read(path).expect("a readable file").iter().any(|byte| *byte != 0);
    paths.into_iter().rfind(used).expect("a segment in use")
}

fn length_in_use(path: &PathBuf) -> u64 {
    let bytes = fs::read(path).expect("the file is readable");
    bytes.iter().rposition(|byte| *byte != 0).expect("the segment has data") as u64 + 1
}

fn fill(cluster: &Cluster, numbers: Range<usize>) {
    for n in numbers {
        let response = cluster.acquire(&format!("filled/{n}"), r#"{"owner":"f","ttl_ms":600000}"#);
        assert_eq!(response.status, 200);
    }
}

#[test]
fn follower_behind_purged_log_catches_up_by_snapshot() {
    let mut cluster = Cluster::with("snapshot_log_entries = 20\nlog_segment_bytes = 65536");
    let leader = cluster.leader(None);
    let follower = leader % 3 + 1;
    cluster.kill(follower);
    fill(&cluster, 0..150);
    eventually("a snapshot covers it", || {
        let status = cluster.get(leader, "/v1/cluster").ok()?;
        (status.number("snapshot_index") > 100).then_some(())
    });
    cluster.restart(follower);
    cluster.wait_ready(follower);
    eventually("the follower has every lock", || {
        let page =
            cluster.get(follower, "/v1/locks?prefix=filled/&limit=1000&consistency=stale").ok()?;
        (page.body["locks"].as_array()?.len() == 150).then_some(())
    });
    let status = cluster.get(follower, "/v1/cluster").expect("the request is answered");
    assert!(status.number("snapshot_index") > 0, "the follower installed a snapshot: {status:?}");
}

#[test]
#[ignore = "slow: restarts a node and transfers snapshots"]
fn leader_reports_and_replaces_corrupt_snapshot() {
    let settings = "snapshot_log_entries = 100000\nlog_segment_bytes = 65536";
    let mut cluster = Cluster::with(&format!("{STABLE_LEADER}\n{settings}"));
    let leader = cluster.leader(None);
    let follower = leader % 3 + 1;
    cluster.kill(follower);

    // These entries fill the last segment from which the follower could catch up.
    let needed_segment = newest_segment(&cluster, leader);
    let note = "x".repeat(3_000);
    let request = format!(r#"{{"owner":"f","ttl_ms":600000,"metadata":{{"note":"{note}"}}}}"#);
    for n in 0..40 {
        assert_eq!(cluster.acquire(&format!("large/{n}"), &request).status, 200);
    }

    // Each backup writes a snapshot, and the log is purged up to the previous one.
    for round in 0..2 {
        fill(&cluster, round * 10..round * 10 + 10);
        let mut backup = Command::new(env!("CARGO_BIN_EXE_oarlock"));
        backup.arg("backup").arg(cluster.dir.path().join(format!("{round}.backup")));
        let output = backup.args(["--endpoint", cluster.api(leader)]).output().expect("a process");
        assert!(output.status.success(), "{output:?}");
    }
    // openraft postpones the purge until its next attempt to reach the follower has failed.
    eventually("the leader purges its log", || (!needed_segment.exists()).then_some(()));

    let snapshots = fs::read_dir(cluster.data(leader).join("snapshots")).expect("a listing");
    let paths = snapshots.map(|entry| entry.expect("the entry is readable").path());
    let latest =
        paths.max_by_key(|path| fs::metadata(path).and_then(|metadata| metadata.modified()).ok());
    let file = fs::File::options()
        .write(true)
        .open(latest.expect("a snapshot exists"))
        .expect("the file opens");
    let middle = file.metadata().expect("the size is known").len() / 2;
    file.write_all_at(b"corrupt", middle).expect("the write succeeds");

    cluster.restart(follower);
    cluster.wait_ready(follower);
    eventually("the leader logs the fault", || {
        cluster.log(leader).contains("snapshot is corrupt or unreadable").then_some(())
    });
}

#[test]
fn deleted_state_store_is_rebuilt() {
    let mut cluster = Cluster::with("snapshot_log_entries = 20");
    fill(&cluster, 0..50);
    for id in 1..=3 {
        cluster.kill(id);
        fs::remove_dir_all(cluster.data(id).join("state")).expect("the view is removed");
        cluster.restart(id);
        cluster.wait_ready(id);
        let page = cluster.retry_request("GET", "/v1/locks?prefix=filled/&limit=1000", "");
        assert_eq!(page.body["locks"].as_array().map(Vec::len), Some(50));
    }
    for id in 1..=3 {
        eventually("every node has everything", || {
            let page =
                cluster.get(id, "/v1/locks?prefix=filled/&limit=1000&consistency=stale").ok()?;
            (page.body["locks"].as_array()?.len() == 50).then_some(())
        });
    }
}

#[test]
fn log_level_for_oarlock_includes_storage_messages() {
    let cluster = Cluster::single_with("log_level = \"warn,oarlock=info\"");
    eventually("the line appears", || {
        cluster.log(1).contains("created a new state store").then_some(())
    });
}

#[test]
fn node_recovers_from_torn_log_tail() {
    let mut cluster = Cluster::start();
    fill(&cluster, 0..20);
    let follower = cluster.leader(None) % 3 + 1;
    cluster.kill(follower);
    let segment = newest_segment(&cluster, follower);
    let end = length_in_use(&segment);
    let file = fs::File::options().write(true).open(&segment).expect("the file opens");
    file.write_all_at(&[0; 5], end - 5).expect("the write succeeds");
    cluster.restart(follower);
    cluster.wait_ready(follower);
    assert_eq!(cluster.acquire("after", r#"{"owner":"a","ttl_ms":1000}"#).status, 200);
}

#[test]
fn node_exits_on_corruption_in_middle_of_log() {
    let mut cluster = Cluster::start();
    fill(&cluster, 0..20);
    let follower = cluster.leader(None) % 3 + 1;
    cluster.kill(follower);
    let segment = newest_segment(&cluster, follower);
    let middle = length_in_use(&segment) / 2;
    let file = fs::File::options().read(true).write(true).open(&segment).expect("the file opens");
    let mut byte = [0; 1];
    file.read_exact_at(&mut byte, middle).expect("the read succeeds");
    file.write_all_at(&[byte[0] ^ 0x10], middle).expect("the write succeeds");
    let before = fs::read(&segment).expect("the file is readable");
    cluster.restart(follower);
    assert_ne!(cluster.wait_exit(follower), 0);
    let log = cluster.log(follower);
    assert!(log.contains("corrupt") && log.contains("new ID"), "{log}");
    assert_eq!(fs::read(&segment).expect("the file is readable"), before, "nothing was cut away");
    assert_eq!(cluster.acquire("after", r#"{"owner":"a","ttl_ms":1000}"#).status, 200);
}

#[test]
fn emptied_node_does_not_vote_and_explains_rejoin() {
    let mut cluster = Cluster::start();
    fill(&cluster, 0..5);
    let follower = cluster.leader(None) % 3 + 1;
    cluster.kill(follower);
    fs::remove_dir_all(cluster.data(follower)).expect("the directory is removed");
    cluster.restart(follower);
    assert_ne!(cluster.wait_exit(follower), 0);
    let log = cluster.log(follower);
    assert!(log.contains("must not vote") && log.contains("new ID"), "{log}");
    assert_eq!(cluster.acquire("after", r#"{"owner":"a","ttl_ms":1000}"#).status, 200);
}

fn copy(from: &Path, to: &Path) {
    let status = Command::new("cp").arg("-r").args([from, to]).status();
    assert!(status.expect("cp runs").success());
}

#[test]
fn rolled_back_disk_is_rejected_by_peers() {
    let mut cluster = Cluster::start();
    fill(&cluster, 0..5);
    let follower = cluster.leader(None) % 3 + 1;
    cluster.kill(follower);
    let (data, image) = (cluster.data(follower), cluster.dir.path().join("image"));
    copy(&data, &image);
    cluster.restart(follower);
    cluster.wait_ready(follower);
    fill(&cluster, 5..30);
    eventually("the follower has what is new", || {
        let page =
            cluster.get(follower, "/v1/locks?prefix=filled/&limit=1000&consistency=stale").ok()?;
        (page.body["locks"].as_array()?.len() == 30).then_some(())
    });
    cluster.kill(follower);
    let newest = cluster.dir.path().join("newest");
    fs::rename(&data, &newest).expect("the file is renamed");
    fs::rename(&image, &data).expect("the old image");
    cluster.restart(follower);
    assert_ne!(cluster.wait_exit(follower), 0);
    let log = cluster.log(follower);
    assert!(log.contains("went back") && log.contains("new ID"), "{log}");
    assert_eq!(cluster.acquire("after", r#"{"owner":"a","ttl_ms":1000}"#).status, 200);

    // The rejection is stored on disk, so it applies even when no peer is running.
    let peers: Vec<u64> = (1..=3).filter(|id| *id != follower).collect();
    for id in &peers {
        cluster.kill(*id);
    }
    cluster.restart(follower);
    assert_eq!(cluster.wait_exit(follower), 2);
    assert!(cluster.log(follower).contains("rejected exists"), "{}", cluster.log(follower));
    for id in &peers {
        cluster.restart(*id);
    }
    fs::remove_dir_all(&data).expect("the old image goes");
    fs::rename(&newest, &data).expect("the newest comes back");
    cluster.restart(follower);
    cluster.wait_ready(follower);
}

#[test]
fn cloned_node_exits_and_original_continues() {
    let mut cluster = Cluster::start();
    let follower = cluster.leader(None) % 3 + 1;
    cluster.kill(follower);
    let twin = cluster.add_host(follower);
    copy(&cluster.data(follower), &cluster.data(twin));
    cluster.restart(follower);
    cluster.wait_ready(follower);
    cluster.restart(twin);
    // No client writes here, but the leader has recorded the restart of the original.
    assert_eq!(cluster.wait_exit(twin), 2);
    let log = cluster.log(twin);
    assert!(log.contains("it is a copy") && log.contains("new ID"), "{log}");
    cluster.wait_ready(follower);
    cluster.kill(follower);
    cluster.restart(follower);
    cluster.wait_ready(follower);
    assert_eq!(cluster.acquire("after", r#"{"owner":"a","ttl_ms":1000}"#).status, 200);
}

#[test]
fn new_data_directory_has_mode_700() {
    let mut cluster = Cluster::configured("");
    cluster.restart(1);
    let made = eventually("the directory is made", || fs::metadata(cluster.data(1)).ok());
    assert_eq!(made.permissions().mode() & 0o777, 0o700);
}

#[test]
fn second_process_on_data_directory_is_rejected() {
    let cluster = Cluster::single();
    let output = Command::new(env!("CARGO_BIN_EXE_oarlock"))
        .args(["serve", "--config"])
        .arg(cluster.dir.path().join("node1.toml"))
        .stdin(std::process::Stdio::null())
        .output()
        .expect("the CLI starts");
    assert!(!output.status.success());
    let text = String::from_utf8_lossy(&output.stderr);
    assert!(text.contains("another oarlock process is using"), "{text}");
}

#[test]
fn leader_with_full_disk_transfers_to_node_with_space() {
    let mut cluster = Cluster::configured("");
    for id in [1, 2] {
        let text = fs::read_to_string(cluster.config(id)).expect("the config is readable");
        fs::write(cluster.config(id), text.replace(SMALL_RESERVE, HUGE_RESERVE))
            .expect("the config is written");
    }
    cluster.start_all();
    for full in [1, 2] {
        let body = format!(r#"{{"node_id":{full}}}"#);
        let moved = cluster.retry_request("POST", "/v1/cluster/leader", &body);
        assert_eq!(moved.status, 200, "{moved:?}");
        eventually("node 3 leads again", || (cluster.leader(None) == 3).then_some(()));
        let taken = cluster.acquire(&format!("after/{full}"), r#"{"owner":"me","ttl_ms":9000}"#);
        assert_eq!(taken.status, 200, "{taken:?}");
    }
}

#[test]
fn full_disk_allows_releases_but_rejects_new_locks() {
    let mut cluster = Cluster::start();
    let known =
        r#"{"owner":"h","ttl_ms":600000,"request_id":"5e2f6a5c-8d0b-4b9e-9a43-0b6d5a2f7c11"}"#;
    let held = cluster.acquire("held", known);
    let restart_all = |cluster: &mut Cluster, change: &dyn Fn(String) -> String| {
        for id in 1..=3 {
            cluster.kill(id);
            let path = cluster.dir.path().join(format!("node{id}.toml"));
            let text = change(fs::read_to_string(&path).expect("the file is readable"));
            fs::write(&path, text).expect("the file is written");
        }
        (1..=3).for_each(|id| cluster.restart(id));
        (1..=3).for_each(|id| cluster.wait_ready(id));
    };
    restart_all(&mut cluster, &|text| text.replace(SMALL_RESERVE, HUGE_RESERVE));
    let path = "/v1/locks/new";
    let rejected = eventually("a rejection that gives the reason", || {
        let body = r#"{"owner":"n","ttl_ms":1000}"#;
        let response = crate::support::http::send_request(
            cluster.api(1),
            "POST",
            path,
            body,
            crate::support::cluster::WAIT_TIMEOUT,
        )
        .ok()?;
        assert_ne!(response.status, 200, "{response:?}");
        response.text("detail").contains("disk").then_some(response)
    });
    assert_eq!((rejected.status, rejected.text("outcome").as_str()), (503, "not_done"));
    let repeated = cluster.acquire("held", known);
    assert_eq!(repeated.number("token"), held.number("token"), "a repeat is told what was done");
    let released =
        cluster.retry_request("DELETE", &format!("/v1/leases/{}", held.text("lease_id")), "");
    assert_eq!(released.status, 200);
    restart_all(&mut cluster, &|text| text.replace(HUGE_RESERVE, SMALL_RESERVE));
    assert_eq!(cluster.acquire("new", r#"{"owner":"n","ttl_ms":1000}"#).status, 200);
}

#[test]
#[ignore = "needs root and btrfs-progs"]
fn locks_can_be_released_on_full_btrfs_disk() {
    require(&[BTRFS]);
    let mut cluster = Cluster::configured("log_segment_bytes = 16777216");
    let dirs: Vec<PathBuf> = (1..=3).map(|id| cluster.data(id)).collect();
    let disks = SmallDisks::btrfs(&dirs, 256);
    cluster.mount_namespace = Some(disks.namespace());
    cluster.start_all();
    let take = |n| cluster.acquire(&format!("held/{n}"), r#"{"owner":"me","ttl_ms":600000}"#);
    let held: Vec<String> = (0..20).map(|n| take(n).text("lease_id")).collect();
    for lease_id in &held {
        for dir in &dirs {
            disks.fill_up(dir);
        }
        let released = cluster.retry_request("DELETE", &format!("/v1/leases/{lease_id}"), "");
        assert_eq!(released.status, 200, "{released:?}");
    }
    (1..=3).for_each(|id| cluster.kill(id));
    (1..=3).for_each(|id| cluster.restart(id));
    (1..=3).for_each(|id| cluster.wait_ready(id));
}

#[test]
#[ignore = "slow: waits for two shutdown deadlines"]
fn node_with_hung_disk_serves_stale_reads_and_shuts_down() {
    // A node with one worker uses a different runtime.
    for workers in ["worker_threads = 1", "worker_threads = 2"] {
        hang_and_stop(workers);
    }
}

fn hang_and_stop(settings: &str) {
    let dir = tempfile::tempdir().expect("a temp directory is created");
    let mut cluster = Cluster::configured(settings);
    cluster.variables = vec![(3, slow_disk(dir.path()))];
    cluster.start_all();
    fill(&cluster, 0..3);
    fs::write(dir.path().join("sync_ms"), "1000000000").expect("the file is written");
    fill(&cluster, 3..6);
    let read = cluster.get(3, "/v1/locks/filled/0?consistency=stale").expect("a response");
    assert_eq!(read.status, 200, "{read:?}");
    cluster.signal(3, "-TERM");
    assert_eq!(cluster.wait_exit(3), 70, "{}", cluster.log(3));
    fs::remove_file(dir.path().join("sync_ms")).expect("the file is removed");
    cluster.restart(3);
    cluster.wait_ready(3);
}
