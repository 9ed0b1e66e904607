//! One cluster that many tests share, because starting three nodes takes longer than most tests do.
//! It starts on first use and stops when the test process exits.
//!
//! A test may use it if it only acquires and queries locks whose names no other test uses. A test
//! that stops nodes, transfers leadership, creates access tokens, freezes all locks or checks
//! cluster-wide counts needs a dedicated cluster.

use std::io::ErrorKind;
use std::ops::Deref;
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command, Stdio};
use std::sync::OnceLock;

use crate::protocols::compatibility::ALL_PROTOCOLS;
use crate::support::cluster::{Cluster, STABLE_LEADER, eventually};

/// A script that waits for the test process to exit, then kills the nodes and deletes their
/// directory. It is needed because the cluster is in a static, which is never dropped. Its
/// arguments are the directory and the process ids of the nodes.
const CLEAN_UP: &str = r#"read -r _; kill -KILL "$@"; rm -rf "$0" || rm -rf "$0""#;

/// One test's handle to the shared cluster.
pub(crate) struct SharedCluster {
    /// A temporary directory that is private to this test.
    pub(crate) dir: tempfile::TempDir,
    cluster: &'static Cluster,
}

impl Cluster {
    /// Returns the shared cluster, once all its nodes are ready. Panics if a node has exited during
    /// an earlier test.
    pub(crate) fn shared() -> SharedCluster {
        static STARTED: OnceLock<(Cluster, Child)> = OnceLock::new();
        let (cluster, _) = STARTED.get_or_init(|| {
            let cluster = Cluster::with(&format!("{ALL_PROTOCOLS}\n{STABLE_LEADER}"));
            let cleaner = clean_up_after(&cluster);
            (cluster, cleaner)
        });
        for id in 1..=3 {
            eventually("the shared cluster is ready", || match cluster.get(id, "/readyz") {
                Err(error) if error.kind() == ErrorKind::ConnectionRefused => {
                    panic!("node {id} of the shared cluster has ended during an earlier test")
                }
                response => (response.ok()?.status == 200).then_some(()),
            });
        }
        SharedCluster { dir: tempfile::tempdir().expect("a temp directory is created"), cluster }
    }
}

impl Deref for SharedCluster {
    type Target = Cluster;

    fn deref(&self) -> &Cluster {
        self.cluster
    }
}

impl Drop for SharedCluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.cluster.show_logs();
        }
    }
}

/// Starts the cleanup process. Its standard input closes when the test process exits, whatever the
/// cause.
fn clean_up_after(cluster: &Cluster) -> Child {
    let mut cleaner = Command::new("sh");
    cleaner.args(["-c", CLEAN_UP]).arg(cluster.dir.path());
    cleaner.args(cluster.pids().iter().map(u32::to_string));
    // Use a separate process group, so that Ctrl-C in a terminal does not kill the cleanup process
    // too.
    cleaner.process_group(0).stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
    cleaner.spawn().expect("the command starts")
}
