//! Tests `oarlock watch` while its node restarts. `jepsen/rolling.rs` tests restarts under load.

use std::fs::{self, File};
use std::process::{Command, Stdio};

use oarlock_jepsen::machine;

use crate::support::cluster::{Cluster, eventually};

#[test]
fn watch_command_reports_gap_and_continues_after_restart() {
    let mut cluster = Cluster::single();
    let output = cluster.dir.path().join("watch.out");
    let mut command = Command::new(env!("CARGO_BIN_EXE_oarlock"));
    command.args(["watch", "quiet/", "--from-revision", "1", "--timeout", "10m"]);
    command.args(["--endpoint", cluster.api(1)]).stdin(Stdio::null());
    let mut watch =
        command.stdout(File::create(&output).expect("a new file")).spawn().expect("a process");
    let pid = watch.id();
    let mut wait_for = |text: &str| {
        eventually(&format!("the watch prints {text}"), || {
            assert_eq!(
                watch.try_wait().expect("the process is polled"),
                None,
                "the watch has ended"
            );
            fs::read_to_string(&output).ok()?.contains(text).then_some(())
        });
    };
    let acquire =
        |cluster: &Cluster, name| cluster.acquire(name, r#"{"owner":"me","ttl_ms":600000}"#);
    let restart = |cluster: &mut Cluster| {
        cluster.signal(1, "-TERM");
        assert_eq!(cluster.wait_exit(1), 0, "{}", cluster.log(1));
        cluster.restart(1);
        cluster.wait_ready(1);
    };
    acquire(&cluster, "quiet/first");
    wait_for("quiet/first");

    // The watch reconnects only after the second restart, when the node has lost an event.
    machine::signal(pid, "STOP").expect("the signal is sent");
    eventually("the watch has stopped", || machine::is_stopped(pid).then_some(()));
    restart(&mut cluster);
    acquire(&cluster, "busy");
    restart(&mut cluster);
    acquire(&cluster, "quiet/second");
    machine::signal(pid, "CONT").expect("the signal is sent");
    wait_for("missed the events before revision");
    wait_for("quiet/second");

    watch.kill().expect("the process is killed");
    watch.wait().expect("the process exits");
}
