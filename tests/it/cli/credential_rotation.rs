//! Tests the rotation of an access token while `oarlock run` holds or waits for a lock.

use std::fs;
use std::process::{Child, Command, Output, Stdio};

use serde_json::Value;

use crate::support::cluster::{Cluster, eventually};

fn oarlock(cluster: &Cluster, token: &str, arguments: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_oarlock"));
    command.args(arguments).env("OARLOCK_TOKEN_FILE", cluster.dir.path().join(token));
    command.env("OARLOCK_ENDPOINTS", cluster.api(1)).stdin(Stdio::null());
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

/// Runs a command as the administrator. Returns its JSON output, or `None` if it fails.
fn run_as_admin(cluster: &Cluster, arguments: &[&str]) -> Option<Value> {
    let ran = oarlock(cluster, "admin", &[&["--output", "json"], arguments].concat()).output();
    let Output { status, stdout, .. } = ran.expect("the command starts");
    status.success().then(|| serde_json::from_slice(&stdout).expect("the JSON parses"))
}

/// Creates an access token, writes it to the jobs' token file, and returns its id.
fn rotate_token(cluster: &Cluster, name: &str) -> String {
    let made = run_as_admin(cluster, &["tokens", "create", name, "--permission", "acquire"])
        .expect("the token is created");
    let text = |field: &str| made[field].as_str().expect("the value is a string").to_owned();
    fs::write(cluster.dir.path().join("job"), text("access_token")).expect("the file is written");
    text("token_id")
}

fn code(child: Child) -> (Option<i32>, String) {
    let Output { status, stderr, .. } = child.wait_with_output().expect("the process exits");
    (status.code(), String::from_utf8_lossy(&stderr).into_owned())
}

#[test]
#[ignore = "slow: holds a lock for 8 s"]
fn token_rotation_keeps_lock_and_queue_position() {
    let cluster = Cluster::single();
    let at = |name: &str| cluster.dir.path().join(name);
    fs::write(at("admin"), "").expect("the file is written");
    let first = eventually("the first token", || run_as_admin(&cluster, &["tokens", "init"]));
    fs::write(at("admin"), first["access_token"].as_str().expect("`access_token` is a string"))
        .expect("the file is written");
    let old = rotate_token(&cluster, "old");
    let work = format!("until [ -e {} ]; do sleep 0.05; done", at("done").display());
    let job = ["run", "web", "--ttl", "3s", "--wait", "1m", "--", "sh", "-c", &work];
    let lock = || run_as_admin(&cluster, &["inspect", "web"]);
    let holder = oarlock(&cluster, "job", &job).spawn().expect("the CLI starts");
    let held = eventually("the first job works", || lock().filter(|lock| lock["held"] == true));
    let next = oarlock(&cluster, "job", &job).spawn().expect("the CLI starts");
    eventually("the next one waits", || lock().filter(|lock| lock["queue_length"] == 1));

    rotate_token(&cluster, "new");
    run_as_admin(&cluster, &["tokens", "revoke", &old]).expect("the token is revoked");
    let outlived = eventually("the lock outlives its last renewal with the old token", || {
        lock().filter(|lock| lock["holders"][0]["held_ms"].as_u64().is_none_or(|ms| ms > 8_000))
    });
    assert_eq!(outlived["holders"][0]["token"], held["holders"][0]["token"]);
    assert_eq!(outlived["queue_length"], 1);
    fs::write(at("done"), "").expect("the file is written");
    for job in [holder, next] {
        let (code, why) = code(job);
        assert_eq!(code, Some(0), "{why}");
    }
}
