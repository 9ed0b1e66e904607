//! One running cluster for all tests that need no more than locks of their own: starting three nodes takes longer than
//! most of these tests. It is started on first use, and it ends with the process of the tests.
//!
//! A test may use it if it takes only locks with names that no other test uses, and asks only about them. A test that
//! stops nodes, moves the leader, makes tokens, freezes everything or counts everything starts a cluster of its own.

use std::io::ErrorKind;
use std::ops::Deref;
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command, Stdio};
use std::sync::OnceLock;

use crate::protocols::compatibility::ALL;
use crate::support::cluster::{Cluster, eventually};

/// Waits for the end of the tests, however they end, and removes what they cannot remove themselves. The arguments
/// are the directory of the cluster and the processes of its nodes.
const CLEAN_UP: &str = r#"read -r _; kill -KILL "$@"; rm -rf "$0" || rm -rf "$0""#;

/// The shared cluster, as one test sees it.
pub(crate) struct Shared {
    /// A directory for files of this test.
    pub(crate) dir: tempfile::TempDir,
    cluster: &'static Cluster,
}

impl Cluster {
    /// The cluster that this test shares with others. Fails if an earlier test has damaged it.
    pub(crate) fn shared() -> Shared {
        static STARTED: OnceLock<(Cluster, Child)> = OnceLock::new();
        let (cluster, _) = STARTED.get_or_init(|| {
            let cluster = Cluster::with(ALL);
            let cleaner = clean_up_after(&cluster);
            (cluster, cleaner)
        });
        for id in 1..=3 {
            eventually("the shared cluster is ready", || match cluster.get(id, "/readyz") {
                Err(error) if error.kind() == ErrorKind::ConnectionRefused => {
                    panic!("node {id} of the shared cluster has ended during an earlier test")
                }
                answer => (answer.ok()?.status == 200).then_some(()),
            });
        }
        Shared { dir: tempfile::tempdir().expect("a directory"), cluster }
    }
}

impl Deref for Shared {
    type Target = Cluster;

    fn deref(&self) -> &Cluster {
        self.cluster
    }
}

impl Drop for Shared {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.cluster.show_logs();
        }
    }
}

/// Starts the process that cleans up. It notices the end of this one by its standard input.
fn clean_up_after(cluster: &Cluster) -> Child {
    let mut cleaner = Command::new("sh");
    cleaner.args(["-c", CLEAN_UP]).arg(cluster.dir.path());
    cleaner.args(cluster.pids().iter().map(u32::to_string));
    // Ctrl-C at a terminal goes to the process group of the tests.
    cleaner.process_group(0).stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
    cleaner.spawn().expect("a shell")
}
