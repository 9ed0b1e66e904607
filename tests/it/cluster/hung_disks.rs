//! Tests that a node names its hung disk, and that only a leader with healthy followers hands over.

use std::fs;
use std::time::Duration;

use tempfile::TempDir;

use crate::monitoring::alerts::slow_disk;
use crate::support::cluster::{Cluster, STABLE_LEADER, eventually};
use crate::support::http::{send_only, send_request};

const BODY: &str = r#"{"owner":"me","ttl_ms":600000}"#;
const TIMEOUT: Duration = Duration::from_secs(15);

/// A cluster whose disks can hang.
struct Disks {
    cluster: Cluster,
    dirs: Vec<TempDir>,
}

impl Disks {
    fn start() -> Self {
        let dirs: Vec<_> = (0..3).map(|_| TempDir::new().expect("a temp directory")).collect();
        let mut cluster = Cluster::configured(STABLE_LEADER);
        cluster.variables = (1..).zip(dirs.iter().map(|dir| slow_disk(dir.path()))).collect();
        cluster.start_all();
        Self { cluster, dirs }
    }

    fn set_sync_ms(&self, id: u64, delay_ms: &str) {
        let file = self.dirs[id as usize - 1].path().join("sync_ms");
        fs::write(file, delay_ms).expect("the file is written");
    }

    fn wait_for_log(&self, id: u64, phrase: &str) {
        eventually(phrase, || self.cluster.log(id).contains(phrase).then_some(()));
    }
}

#[test]
#[ignore = "slow: a disk counts as hung after 10 s"]
fn leader_with_hung_disk_hands_over() {
    let disks = Disks::start();
    let cluster = &disks.cluster;
    let leader = cluster.leader(None);
    disks.set_sync_ms(leader, "1000000000");
    assert_eq!(cluster.acquire("before", BODY).status, 200);

    disks.wait_for_log(leader, "the disk of this node is hung");
    disks.wait_for_log(leader, "transferring leadership: hung disk");
    cluster.leader(Some(leader));
    eventually("the former leader forwards requests", || {
        let response = send_request(cluster.api(leader), "POST", "/v1/sessions", BODY, TIMEOUT);
        (response.ok()?.status < 300).then_some(())
    });

    disks.set_sync_ms(leader, "0");
    disks.wait_for_log(leader, "completes syncs again");
    cluster.wait_ready(leader);
}

#[test]
#[ignore = "slow: a disk counts as hung after 10 s"]
fn leader_does_not_hand_over_to_a_follower_that_needs_its_vote() {
    let mut disks = Disks::start();
    let leader = disks.cluster.leader(None);
    disks.set_sync_ms(leader, "1000000000");
    assert_eq!(disks.cluster.acquire("before", BODY).status, 200);
    disks.cluster.kill(leader % 3 + 1);

    disks.wait_for_log(leader, "the disk of this node is hung");
    disks.set_sync_ms(leader, "0");
    disks.wait_for_log(leader, "completes syncs again");
    assert!(!disks.cluster.log(leader).contains("transferring leadership"));
}

#[test]
#[ignore = "slow: a disk counts as hung after 10 s"]
fn leader_does_not_hand_over_to_followers_with_slow_disks() {
    let disks = Disks::start();
    let leader = disks.cluster.leader(None);
    // That is more than half of the leader lease.
    (1..=3).for_each(|id| disks.set_sync_ms(id, if id == leader { "1000000000" } else { "4000" }));
    assert_eq!(disks.cluster.acquire("before", BODY).status, 200);

    disks.wait_for_log(leader, "the disk of this node is hung");
    (1..=3).for_each(|id| disks.set_sync_ms(id, "0"));
    disks.wait_for_log(leader, "completes syncs again");
    assert!(!disks.cluster.log(leader).contains("transferring leadership"));
}

#[test]
#[ignore = "slow: a disk counts as hung after 10 s"]
fn leader_does_not_hand_over_if_all_disks_hang() {
    let disks = Disks::start();
    let cluster = &disks.cluster;
    let leader = cluster.leader(None);
    (1..=3).for_each(|id| disks.set_sync_ms(id, "1000000000"));
    let _request = send_only(cluster.api(leader), "POST", "/v1/locks/a", BODY);

    (1..=3).for_each(|id| disks.wait_for_log(id, "the disk of this node is hung"));
    assert!(!cluster.log(leader).contains("transferring leadership"));
    (1..=3).for_each(|id| disks.set_sync_ms(id, "0"));
}
