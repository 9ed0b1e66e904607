//! Tests when a node sends `READY=1` to systemd.

use std::os::unix::net::UnixDatagram;

use crate::support::cluster::{Cluster, WAIT_TIMEOUT};

/// Reads notifications until one contains `words`, and returns it. Fails if an earlier one contains
/// `READY=1`.
fn next(systemd: &UnixDatagram, words: &str) -> String {
    loop {
        let mut bytes = [0; 1024];
        let length = match systemd.recv(&mut bytes) {
            Err(error) if error.kind() == std::io::ErrorKind::Interrupted => continue,
            read => read.unwrap_or_else(|error| panic!("{words}: {error}")),
        };
        let report = String::from_utf8_lossy(&bytes[..length]).into_owned();
        if report.contains(words) {
            return report;
        }
        assert!(!report.contains("READY=1"), "before `{words}`: {report}");
    }
}

#[test]
#[ignore = "slow: waits twice for a leader that does not come"]
fn ready_is_sent_when_caught_up_or_peers_are_down() {
    let mut cluster = Cluster::configured("");
    let listen = |cluster: &mut Cluster, name: &str| {
        let path = cluster.dir.path().join(name);
        let systemd = UnixDatagram::bind(&path).expect("the socket binds");
        systemd.set_read_timeout(Some(WAIT_TIMEOUT)).expect("the timeout is set");
        cluster.variables =
            vec![(1, vec![("NOTIFY_SOCKET".to_owned(), path.display().to_string())])];
        cluster.restart(1);
        systemd
    };
    let first = listen(&mut cluster, "first");
    assert!(next(&first, "READY=1").contains("join or bootstrap"), "the others start later");
    (2..=3).for_each(|id| cluster.restart(id));
    (1..=3).for_each(|id| cluster.wait_ready(id));

    // The peers accept connections but do not respond. The node must not report readiness, because
    // a rolling upgrade would then restart the next host.
    cluster.kill(1);
    (2..=3).for_each(|id| cluster.pause(id));
    let upgrade = listen(&mut cluster, "upgrade");
    assert!(!next(&upgrade, "cannot reach a leader").contains("READY=1"));
    (2..=3).for_each(|id| cluster.resume(id));
    assert!(next(&upgrade, "READY=1").contains("caught up"));

    (1..=3).for_each(|id| cluster.kill(id));
    let alone = listen(&mut cluster, "alone");
    assert!(next(&alone, "READY=1").contains("waiting for a quorum"));
    let log = cluster.log(1);
    let (_, since_start) =
        log.rsplit_once("this node is a member of a cluster").expect("the log records a start");
    assert!(
        !since_start.contains("leader elected: "),
        "the leader that it remembers is gone: {since_start}"
    );
}
