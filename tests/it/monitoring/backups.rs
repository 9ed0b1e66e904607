//! The metric of the last backup counts only backups that their client has stored.

use std::process::Command;
use std::time::{SystemTime, UNIX_EPOCH};

use crate::support::cluster::Cluster;
use crate::support::prometheus::value;

fn last_backup(cluster: &Cluster, node: u64) -> f64 {
    value(cluster, node, "oarlock_last_backup_timestamp_seconds")
}

fn backup_command(cluster: &Cluster, node: u64) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_oarlock"));
    command.args(["backup", "--endpoint", cluster.api(node)]);
    command
}

fn unix_seconds() -> f64 {
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).expect("a date after 1970");
    since_epoch.as_secs_f64().floor()
}

#[test]
fn stored_backup_sets_timestamp_metric() {
    let cluster = Cluster::start();
    let started = unix_seconds();

    let file = cluster.dir.path().join("locks.backup");
    let to_file = backup_command(&cluster, 1).arg(file).output().expect("run oarlock");
    let to_stdout = backup_command(&cluster, 2).arg("-").output().expect("run oarlock");

    for (node, output) in [(1, to_file), (2, to_stdout)] {
        assert!(output.status.success(), "{output:?}");
        let timestamp = last_backup(&cluster, node);
        assert!((started..=unix_seconds()).contains(&timestamp), "node {node}: {timestamp}");
    }
}

/// The node sends the whole backup in both cases, because it fits into the socket's buffer.
#[test]
fn backup_that_cannot_be_written_leaves_timestamp_metric_at_zero() {
    let cluster = Cluster::start();

    let file = cluster.dir.path().join("missing/locks.backup");
    let to_file = backup_command(&cluster, 1).arg(file).output().expect("run oarlock");

    let (reader, closed_pipe) = std::io::pipe().expect("create a pipe");
    drop(reader);
    let to_pipe = backup_command(&cluster, 1).arg("-").stdout(closed_pipe).output();

    for output in [to_file, to_pipe.expect("run oarlock")] {
        let message = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success() && message.contains("cannot write"), "{output:?}");
    }
    assert!(last_backup(&cluster, 1) < 1.0);
}
