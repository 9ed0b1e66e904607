//! Tests the audit log. All nodes must record the same events, despite kills and file rotation.
//! Secrets must not appear in the audit log, nor in any other output or file outside of the
//! replicated state.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::time::Duration;

use serde_json::Value;

use crate::support::cluster::{Cluster, eventually};
use crate::support::http::get_text;

fn path(cluster: &Cluster, id: u64) -> PathBuf {
    cluster.dir.path().join(format!("node{id}.audit"))
}

/// Starts three nodes, each with its own audit file.
fn audited(settings: &str) -> Cluster {
    let mut cluster = Cluster::configured(settings);
    for id in 1..=3 {
        cluster.add_settings(id, &format!("audit_file = \"{}\"", path(&cluster, id).display()));
    }
    cluster.start_all();
    cluster
}

fn verify(files: &[&Path]) -> Output {
    let program = Command::new(env!("CARGO_BIN_EXE_oarlock"))
        .args(["audit", "verify", "--output", "json"])
        .args(files)
        .output();
    program.expect("the command starts")
}

fn lines(path: &Path) -> Vec<Value> {
    let text = fs::read_to_string(path).unwrap_or_default();
    text.lines().filter_map(|line| serde_json::from_str(line).ok()).collect()
}

/// Returns the audit events in a file, without the node-specific lines and hash chain fields.
fn events(path: &Path) -> Vec<Value> {
    let mut all = lines(path);
    all.retain(|line| !matches!(line["action"].as_str(), Some("began" | "stopped" | "gap")));
    for line in &mut all {
        let fields = line.as_object_mut().expect("the line is an object");
        for field in ["line", "previous", "hash", "more"] {
            fields.remove(field);
        }
    }
    all
}

fn has(events: &[Value], action: &str, lock: &str) -> bool {
    events.iter().any(|line| line["action"] == action && line["lock"] == lock)
}

#[test]
fn all_nodes_record_same_events_despite_kill_and_rotation() {
    let mut cluster = audited("");
    let lease = cluster.acquire("audit/a", r#"{"owner":"ann","ttl_ms":600000}"#);
    let rejected = cluster.acquire("audit/a", r#"{"owner":"bob","ttl_ms":600000}"#);
    assert_eq!(rejected.status, 409);
    let force = "/v1/locks/audit/a?all=true&reason=she%20left&lock_delay_ms=0";
    assert_eq!(cluster.retry_request("DELETE", force, "").status, 200);
    assert_eq!(cluster.retry_request("POST", "/v1/members", r#"{"ttl_ms":60000}"#).status, 200);

    // The leader is killed and restarted. Meanwhile another node's file is rotated.
    let leader = cluster.leader(None);
    let other = leader % 3 + 1;
    let rotated = cluster.dir.path().join("rotated");
    cluster.kill(leader);
    fs::rename(path(&cluster, other), &rotated).expect("the file is renamed");
    assert_eq!(cluster.acquire("audit/b", r#"{"owner":"cid","ttl_ms":600000}"#).status, 200);
    cluster.restart(leader);
    cluster.wait_ready(leader);
    assert_eq!(cluster.acquire("audit/c", r#"{"owner":"dan","ttl_ms":600000}"#).status, 200);
    eventually("all have written", || {
        (1..=3).all(|id| has(&events(&path(&cluster, id)), "granted", "audit/c")).then_some(())
    });

    let third = path(&cluster, other % 3 + 1);
    let whole = events(&third);
    for (action, field, value) in [
        ("granted", "actor", "ann"),
        ("refused", "actor", "bob"),
        ("forced", "reason", "she left"),
        ("ended", "detail", "forced"),
        ("record", "detail", "invite/4 written"),
    ] {
        let recorded = whole.iter().any(|line| line["action"] == action && line[field] == value);
        assert!(recorded, "{action} {value} is not in {whole:?}");
    }
    assert!(!format!("{whole:?}").contains(&lease.text("lease_id")));

    let mut all_events = Vec::new();
    for id in 1..=3 {
        let file = path(&cluster, id);
        let mut files = vec![file.as_path()];
        if id == other {
            files.insert(0, &rotated);
        }
        let verified = verify(&files);
        assert!(verified.status.success(), "node {id}: {verified:?}");
        let mut recorded: Vec<Value> = files.iter().flat_map(|file| events(file)).collect();
        // The nodes may have applied different numbers of entries, so only the events of this test
        // are compared.
        recorded.retain(|line| {
            let is_start =
                line["detail"].as_str().is_some_and(|detail| detail.starts_with("started/"));
            !is_start && line["lock"].as_str().is_none_or(|lock| lock.starts_with("audit/"))
        });
        all_events.push(recorded);
    }
    // The killed node may lack lines, and must then record a gap.
    let killed = &all_events[leader as usize - 1];
    let rest: Vec<&Vec<Value>> =
        (1..=3).filter(|id| *id != leader).map(|id| &all_events[id as usize - 1]).collect();
    assert_eq!(rest[0], rest[1]);
    assert!(killed.iter().all(|line| rest[0].contains(line)), "{killed:?}");
    let has_gap = lines(&path(&cluster, leader)).iter().any(|line| line["action"] == "gap");
    assert!(has_gap || killed == rest[0], "{killed:?}");

    // The verification finds a changed line.
    let changed = cluster.dir.path().join("changed");
    let text = fs::read_to_string(third).expect("the file is readable");
    fs::write(&changed, text.replacen("she left", "he  left", 1)).expect("the file is written");
    let broken = verify(&[&changed]);
    let printed = String::from_utf8_lossy(&broken.stderr).into_owned();
    assert!(
        broken.status.code() == Some(1) && printed.contains("first invalid record"),
        "{printed}"
    );
}

#[test]
fn gateway_node_records_caller_identity_and_denials() {
    let cluster = audited("");
    let secret = cluster.dir.path().join("secret");
    let at = |id: u64, token: &str, command: &[&str]| {
        fs::write(&secret, token).expect("the file is written");
        let output = Command::new(env!("CARGO_BIN_EXE_oarlock"))
            .args(["--endpoint", cluster.api(id), "--output", "json", "--token-file"])
            .arg(&secret)
            .args(command)
            .output()
            .expect("the CLI starts");
        let made = serde_json::from_slice::<Value>(&output.stdout).ok();
        made.filter(|_| output.status.success())
    };
    let secret_of = |made: &Value| made["access_token"].as_str().expect("a string").to_owned();
    let id_of = |made: &Value| made["token_id"].as_str().expect("a string").to_owned();
    let root = eventually("a first token", || at(1, "", &["tokens", "init"]));
    let create = ["tokens", "create", "ci", "--permission", "acquire:ci/"];
    let ci = eventually("a second token is created", || at(1, &secret_of(&root), &create));
    let acquire =
        |name| at(2, &secret_of(&ci), &["acquire", name, "--owner", "me", "--ttl", "10m"]);
    let lease = eventually("the lock is granted", || acquire("ci/a"));
    assert!(acquire("other").is_none(), "the permission is missing");
    let lease_id = lease["lease_id"].as_str().expect("`lease_id` is a string");
    at(2, &secret_of(&ci), &["renew", lease_id]).expect("the lease is renewed");
    at(2, &secret_of(&ci), &["release", lease_id]).expect("the lock is released");
    assert!(at(2, "oarkey1-0-0", &["inspect", "ci/a"]).is_none(), "an unknown token is rejected");

    let identity = format!("ci/{}", id_of(&ci));
    let of_calls = |id: u64| -> Vec<Value> {
        let all = lines(&path(&cluster, id)).into_iter();
        all.filter(|line| matches!(line["action"].as_str(), Some("called" | "denied"))).collect()
    };
    let by_it = eventually("the calls are audited", || {
        let mut all = of_calls(2);
        let has_unknown = all.iter().any(|line| line["identity"] == "an unknown token");
        all.retain(|line| line["identity"] == identity.as_str());
        (has_unknown && all.len() >= 3).then_some(all)
    });
    let recorded: Vec<_> = by_it
        .iter()
        .map(|line| ["action", "detail", "lock"].map(|field| line[field].as_str().unwrap_or("")))
        .collect();
    assert!(recorded.contains(&["called", "acquire: granted", "ci/a"]), "{recorded:?}");
    assert!(recorded.contains(&["denied", "acquire: forbidden", "other"]), "{recorded:?}");
    assert!(recorded.contains(&["called", "release: released", "ci/a"]), "{recorded:?}");
    assert!(!recorded.iter().any(|line| line[1].starts_with("renew")), "{recorded:?}");
    let granted = by_it.iter().find(|line| line["detail"] == "acquire: granted");
    let granted = granted.expect("the lock is granted");
    assert_eq!(granted["token"], lease["token"], "the token leads to what every node wrote");
    assert!(granted["wall_ms"].as_u64().is_some_and(|ms| ms > 0), "{granted}");
    // Only the node that received a request records the caller's identity.
    assert!(of_calls(3).iter().all(|line| line["identity"] != identity.as_str()));
    let create = format!("create-token {}: done", id_of(&ci));
    assert!(of_calls(1).iter().any(|line| line["detail"] == create.as_str()));
    for id in 1..=3 {
        let file = path(&cluster, id);
        assert!(verify(&[&file]).status.success(), "node {id}");
        let text = fs::read_to_string(file).expect("the file is readable");
        for secret in [lease_id, &secret_of(&root), &secret_of(&ci)] {
            assert!(!text.contains(secret), "a secret is in the audit of node {id}");
        }
    }
}

/// Collects all files below a directory, except the log, snapshots and state, which must contain
/// lease ids.
fn stored(dir: &Path, found: &mut Vec<PathBuf>) {
    for entry in fs::read_dir(dir).expect("the directory is listed") {
        let path = entry.expect("the entry is readable").path();
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        if !path.is_dir() {
            found.push(path);
        } else if name != "log" && !name.starts_with("snapshot") && !name.starts_with("state") {
            stored(&path, found);
        }
    }
}

#[test]
fn secrets_appear_in_no_output_or_auxiliary_file() {
    let mut cluster = audited("log_level = \"debug\"");
    let mut secrets = Vec::new();
    let session =
        cluster.retry_request("POST", "/v1/sessions", r#"{"owner":"ann","ttl_ms":60000}"#);
    secrets.push(session.text("session_id"));
    let in_session = format!(r#"{{"session_id":"{}"}}"#, session.text("session_id"));
    secrets.push(cluster.acquire("secret/session", &in_session).text("lease_id"));
    let held = cluster.acquire("secret/a", r#"{"owner":"ann","ttl_ms":600000}"#);
    secrets.push(held.text("lease_id"));
    for (lock, ttl_ms) in [("secret/b", 600_000), ("secret/c", 300)] {
        let body = format!(r#"{{"owner":"bob","ttl_ms":{ttl_ms}}}"#);
        secrets.push(cluster.acquire(lock, &body).text("lease_id"));
    }
    let many =
        r#"{"owner":"cid","ttl_ms":60000,"locks":[{"name":"secret/x"},{"name":"secret/y"}]}"#;
    let many = cluster.retry_request("POST", "/v1/locks", many);
    let leases = many.body["leases"].as_array().expect("`leases` is an array").iter();
    secrets.extend(leases.map(|lease| lease["lease_id"].as_str().expect("a string").to_owned()));
    let invited = cluster.retry_request("POST", "/v1/members", r#"{"ttl_ms":60000}"#);
    secrets.push(invited.text("join_token"));
    // Rejections, renewals, a release, an expiry, a force release, and the loss of a leader.
    let mut responses = vec![cluster.acquire("secret/a", r#"{"owner":"dan","ttl_ms":1000}"#)];
    let lease = |secret: &str, rest: &str| format!("/v1/leases/{secret}{rest}");
    assert_eq!(cluster.retry_request("POST", &lease(&secrets[2], "/renew"), "").status, 200);
    assert_eq!(cluster.retry_request("DELETE", &lease(&secrets[3], ""), "").status, 200);
    let force = "/v1/locks/secret/a?all=true&reason=test";
    responses.push(cluster.retry_request("DELETE", force, ""));
    eventually("the lease expires", || {
        (cluster.retry_request("GET", "/v1/locks/secret/c", "").body["held"] == false).then_some(())
    });
    let leader = cluster.leader(None);
    cluster.kill(leader);
    assert_eq!(cluster.acquire("secret/d", r#"{"owner":"eve","ttl_ms":0}"#).status, 400);
    cluster.restart(leader);
    cluster.wait_ready(leader);
    for path in
        ["/v1/locks?prefix=secret", "/v1/locks/secret/x", "/v1/history/secret/a", "/v1/cluster"]
    {
        responses.push(cluster.retry_request("GET", path, ""));
    }

    let mut texts: Vec<(String, String)> = responses
        .into_iter()
        .map(|body| ("an answer to others".to_owned(), body.body.to_string()))
        .collect();
    for node in &cluster.nodes {
        let metrics = get_text(&node.api, "/metrics", Duration::from_secs(30))
            .expect("the metrics are served");
        texts.push((format!("metrics of {}", node.id), metrics));
    }
    for arguments in [&["list"][..], &["list", "--graph"], &["status"], &["doctor"]] {
        let output = Command::new(env!("CARGO_BIN_EXE_oarlock"))
            .args(arguments)
            .args(["--endpoint", cluster.api(1)])
            .output()
            .expect("the CLI starts");
        let printed = [output.stdout, output.stderr].concat();
        texts.push((arguments.join(" "), String::from_utf8_lossy(&printed).into_owned()));
    }
    let seen = cluster.dir.path().join("watched");
    let out = fs::File::create(&seen).expect("the file is created");
    let mut watch = Command::new(env!("CARGO_BIN_EXE_oarlock"))
        .args(["watch", "--endpoint", cluster.api(2)])
        .stdout(out)
        .spawn()
        .expect("the CLI starts");
    let mut round = 0;
    eventually("the watch receives an event", || {
        round += 1;
        let body = r#"{"owner":"fay","ttl_ms":200}"#;
        secrets
            .push(cluster.acquire_briefly(&format!("secret/watch/{round}"), body).text("lease_id"));
        (fs::metadata(&seen).ok()?.len() > 1_000).then_some(())
    });
    watch.kill().expect("the process is killed");
    watch.wait().expect("the process exits");
    assert!(texts.iter().all(|(_, text)| !text.is_empty()), "{texts:?}");

    let mut files = Vec::new();
    stored(cluster.dir.path(), &mut files);
    let named =
        |end: &str| files.iter().filter(|path| path.to_string_lossy().ends_with(end)).count();
    assert_eq!((named(".log"), named(".audit")), (3, 3), "{files:?}");
    for file in files {
        let bytes = fs::read(&file).expect("the file is readable");
        texts.push((file.display().to_string(), String::from_utf8_lossy(&bytes).into_owned()));
    }
    secrets.retain(|secret| !secret.is_empty());
    assert!(secrets.len() > 9, "{}", secrets.len());
    for (place, text) in &texts {
        for secret in &secrets {
            assert!(!text.contains(secret.as_str()), "a secret is in {place}");
        }
    }
}
