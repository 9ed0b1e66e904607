//! Tests `oarlock dev` and the commands that it suggests.

use std::io::{BufRead, BufReader, Read};
use std::net::TcpListener;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use oarlock_jepsen::machine;

use crate::cli::run;
use crate::support::cluster::{eventually, free_address, free_ports};
use crate::support::http::send_request;
use crate::support::requires::{CURL, REDIS_CLI, require};

struct Dev {
    child: Child,
    port: u16,
    pids: Vec<u32>,
    /// The example shell commands that `oarlock dev` printed at startup.
    suggested: Vec<String>,
    _dir: tempfile::TempDir,
}

impl Drop for Dev {
    fn drop(&mut self) {
        let _may_have_ended = self.child.kill();
        let _may_have_ended = self.child.wait();
    }
}

fn oarlock() -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_oarlock"));
    command.env("OARLOCK_PROOF", "1");
    command
}

/// Returns a value for `--port-base` with which the ports of three nodes are free.
fn free_base() -> u16 {
    free_ports(23)[0]
}

fn start_dev() -> Dev {
    let port = free_base();
    let dir = tempfile::tempdir().expect("a temp directory is created");
    let mut child = oarlock()
        .args(["dev", "--port-base", &port.to_string()])
        // `dev` cannot remove its temporary directory if it is killed.
        .env("TMPDIR", dir.path())
        // The container image sets such variables for a single node. The three nodes must not
        // inherit them.
        .envs([("OARLOCK_DATA_DIR", "/dev/null/data"), ("OARLOCK_NODE_ID", "7")])
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .spawn()
        .expect("dev starts");
    let mut lines = BufReader::new(child.stdout.take().expect("stdout is piped")).lines();
    let (mut pids, mut suggested) = (Vec::new(), Vec::new());
    for line in lines.by_ref() {
        let line = line.expect("the line is present");
        if !line.contains("   pid ") && line.starts_with("  ") {
            suggested.push(line.trim().to_owned());
        }
        if let Some((_, pid)) = line.split_once("   pid ") {
            pids.push(pid.trim().parse().expect("a process id"));
        }
        if line.contains("Ctrl-C") {
            break;
        }
    }
    assert_eq!(pids.len(), 3, "three nodes were announced");
    Dev { child, port, pids, suggested, _dir: dir }
}

fn is_running(pid: u32) -> bool {
    run::is_running(&pid.to_string())
}

#[test]
fn dev_exits_with_reason_when_node_cannot_start() {
    let dir = tempfile::tempdir().expect("a temp directory is created");
    std::fs::write(dir.path().join("node2"), "no directory").expect("the file is written");
    let port = free_base().to_string();
    let mut dev = oarlock();
    dev.args(["dev", "--port-base", &port, "--data-dir"]).arg(dir.path()).stdin(Stdio::null());
    let output = dev.output().expect("the command starts");
    let printed = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(3), "{printed}");
    assert!(
        printed.contains("node 2 exited (exit status: ") && printed.contains("node2"),
        "{printed}"
    );
}

#[test]
fn dev_cluster_serves_locks_and_stops_on_sigterm() {
    let mut dev = start_dev();
    let api = format!("127.0.0.1:{}", dev.port);
    // `dev` has the default election timeout, so a busy host causes elections, which fail requests.
    let body =
        r#"{"owner":"me","ttl_ms":600000,"request_id":"0b7c6a52-3f0e-4d19-9a41-6e2d8c5f7b13"}"#;
    eventually("the lock is granted", || {
        let response =
            send_request(&api, "POST", "/v1/locks/deploy/prod", body, Duration::from_secs(30));
        (response.expect("the request is answered").status == 200).then_some(())
    });
    let endpoints = format!("{api},127.0.0.1:{}", dev.port + 10);
    eventually("the cluster is healthy", || {
        let status = oarlock().args(["status", "--endpoint", &endpoints]).output();
        status.expect("the command starts").status.success().then_some(())
    });
    let rejected = oarlock().args(["acquire", "deploy/prod", "--endpoint", &endpoints]).output();
    let rejected = rejected.expect("the command starts");
    assert_eq!(rejected.status.code(), Some(1));
    assert!(String::from_utf8_lossy(&rejected.stderr).contains("held by me"));
    let began = Instant::now();
    machine::signal(dev.child.id(), "TERM").expect("the signal is sent");
    assert!(dev.child.wait().expect("the process exits").success());
    assert!(began.elapsed() < Duration::from_secs(30));
    assert!(dev.pids.iter().all(|pid| !is_running(*pid)));
}

#[test]
#[ignore = "needs curl and redis-cli"]
fn suggested_commands_work_in_another_directory() {
    require(&[CURL, REDIS_CLI]);
    let dev = start_dev();
    let elsewhere = tempfile::tempdir().expect("a temp directory is created");
    let lines = &dev.suggested;
    assert!(lines.len() >= 8, "{lines:?}");
    // `set -e` makes the shell stop at the first command that fails.
    let script = format!("set -e\n{}\n", lines.join("\n"));
    let mut shell = Command::new("sh");
    shell.args(["-c", &script]).current_dir(elsewhere.path()).env("OARLOCK_PROOF", "1");
    let output = shell.stdin(Stdio::null()).output().expect("the command starts");
    let printed = [output.stdout, output.stderr].concat();
    let printed = String::from_utf8_lossy(&printed).into_owned();
    assert!(output.status.success(), "{script}\n{printed}");
    assert!(printed.contains("deploy/prod is yours"), "{printed}");
    assert!(!is_running(dev.pids[0]), "a suggested command kills node 1");
}

#[test]
fn nodes_exit_when_dev_is_killed() {
    let mut dev = start_dev();
    dev.child.kill().expect("the process is killed");
    dev.child.wait().expect("the process exits");
    eventually("the nodes end", || dev.pids.iter().all(|pid| !is_running(*pid)).then_some(()));
}

/// If transparent huge pages are enabled system-wide, a node would otherwise use about 50 % more
/// memory. The command of `oarlock run` may depend on them for its speed.
#[test]
fn only_serve_disables_transparent_huge_pages() {
    let status_of = |pid: u32| {
        std::fs::read_to_string(format!("/proc/{pid}/status")).expect("the file is readable")
    };
    let setting_in = |status: &str| {
        let line = status.lines().find_map(|line| line.strip_prefix("THP_enabled:"));
        line.expect("Linux 5.0 or later has the field").trim().to_owned()
    };
    // The test's own process is no reference, because it has the same allocator as oarlock.
    let inherited = setting_in(&status_of(std::os::unix::process::parent_id()));

    let dev = start_dev();
    assert_eq!(setting_in(&status_of(dev.pids[0])), "0");

    let output = oarlock()
        .args(["run", "huge-pages", "--", "cat", "/proc/self/status"])
        .env("OARLOCK_ENDPOINTS", format!("127.0.0.1:{}", dev.port))
        .output()
        .expect("the CLI starts");
    assert!(output.status.success(), "{output:?}");
    assert_eq!(setting_in(&String::from_utf8_lossy(&output.stdout)), inherited);
}

#[test]
fn dev_reports_port_in_use() {
    let port = free_base();
    let _busy = TcpListener::bind(("127.0.0.1", port + 10)).expect("a port is free");
    let output = oarlock()
        .args(["dev", "--port-base", &port.to_string()])
        .stdin(Stdio::null())
        .output()
        .expect("the CLI starts");
    assert_eq!(output.status.code(), Some(2));
    let text = String::from_utf8_lossy(&output.stderr);
    assert!(text.contains(&(port + 10).to_string()) && text.contains("--port-base"), "{text}");
}

#[test]
fn unreachable_node_and_bad_config_have_distinct_exit_codes() {
    let address = free_address();
    let output =
        oarlock().args(["acquire", "a", "--timeout", "2s", "--endpoint", &address]).output();
    let output = output.expect("the command starts");
    assert_eq!(output.status.code(), Some(3), "{output:?}");
    let mut child = oarlock()
        .args(["serve", "--config", "/nonexistent.toml"])
        .stderr(Stdio::piped())
        .spawn()
        .expect("the CLI starts");
    assert_eq!(child.wait().expect("the process exits").code(), Some(2));
    let mut text = String::new();
    child.stderr.take().expect("stderr is piped").read_to_string(&mut text).expect("no read error");
    assert!(text.contains("nonexistent.toml"), "{text}");
}
