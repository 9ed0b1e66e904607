//! Tests backups of a running cluster, and restoring a new cluster from them.

use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpListener;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown};
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use oarlock_core::command::LEVEL;
use oarlock_storage::disk::{Disk, Files};
use oarlock_storage::snapshot::{Header, SnapshotWriter};
use oarlock_storage::types::SnapshotMeta;
use serde_json::Value;

use crate::support::cluster::{Cluster, eventually, free_address};
use crate::support::requires::{FAKETIME, ROOT, require};

fn oarlock(arguments: &[&str]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_oarlock"));
    command.args(arguments).output().expect("the command starts")
}

fn path(path: &Path) -> &str {
    path.to_str().expect("a path in UTF-8")
}

fn json_of(output: &Output) -> Value {
    assert!(output.status.success(), "{output:?}");
    serde_json::from_slice(&output.stdout).expect("the JSON parses")
}

fn stderr_of_failure(output: &Output) -> String {
    assert!(!output.status.success(), "the command fails: {output:?}");
    String::from_utf8_lossy(&output.stderr).into_owned()
}

fn back_up(cluster: &Cluster, node: u64) -> PathBuf {
    let file = cluster.dir.path().join("locks.backup");
    let endpoint = cluster.api(node);
    let done = oarlock(&["backup", path(&file), "--endpoint", endpoint, "--output", "json"]);
    assert!(json_of(&done)["locks"].as_u64() > Some(0), "{done:?}");
    let mode = file.metadata().expect("the file exists").permissions().mode();
    assert_eq!(mode & 0o777, 0o600, "a lease id in it is the right to release a lock");
    file
}

pub(crate) fn thaw_restored(cluster: &Cluster) {
    let thaw = ["thaw", "--restore", "--endpoint", cluster.api(1), "--output", "json"];
    assert_eq!(json_of(&oarlock(&thaw))["lifted"], 1);
}

/// Like [`restored_with`], but lifts the freeze, and returns the lower bound of new fencing tokens.
fn restored(nodes: u64, arguments: &[&str]) -> (Cluster, u64) {
    let (cluster, shown) = restored_with(nodes, arguments);
    thaw_restored(&cluster);
    (cluster, shown["tokens_go_on_above"].as_u64().expect("the output has the token floor"))
}

/// Runs `oarlock restore` with the given arguments and starts a new cluster of `nodes` nodes.
/// Returns the cluster and the command's JSON output.
pub(crate) fn restored_with(nodes: u64, arguments: &[&str]) -> (Cluster, Value) {
    let mut cluster = Cluster::of(nodes, "");
    let config = cluster.config(1);
    let command = [&["restore", "--config", path(&config), "--output", "json"], arguments];
    let shown = json_of(&oarlock(&command.concat()));
    cluster.start_all();
    (cluster, shown)
}

fn take(cluster: &Cluster, name: &str) -> (u64, String) {
    let response = cluster.acquire(name, r#"{"owner":"me","ttl_ms":3600000}"#);
    assert_eq!(response.status, 200, "{response:?}");
    (response.number("token"), response.text("lease_id"))
}

#[test]
fn restore_keeps_locks_and_never_reissues_tokens() {
    let mut old = Cluster::start();
    let (first, lease) = take(&old, "deploy/prod");
    let set = format!(r#"{{"lease_id":"{lease}","value":"version 7"}}"#);
    assert_eq!(old.retry_request("PUT", "/v1/values/deploy/prod", &set).status, 200);
    let (_, released) = take(&old, "batch/nightly");
    assert_eq!(old.retry_request("DELETE", &format!("/v1/leases/{released}"), "").status, 200);
    let follower = (1..=3).find(|id| *id != old.leader(None)).expect("a follower exists");
    let backup = back_up(&old, follower);
    // The restore loses all grants after the backup, but clients have seen their tokens. The new
    // cluster must not issue those tokens again.
    let seen = (0..20).map(|n| take(&old, &format!("later/{n}")).0).max().expect("twenty tokens");
    assert!(seen > first);
    (1..=3).for_each(|id| old.kill(id));

    let (mut once, above) = restored(3, &[path(&backup), "--token-above", &seen.to_string()]);
    assert!((seen + 1..1 << 52).contains(&above), "{above}");
    for id in 1..=3 {
        let lock = once.get(id, "/v1/locks/deploy/prod").expect("the request is answered");
        assert_eq!(lock.body["holders"][0]["token"].as_u64(), Some(first), "{lock:?}");
    }
    let value = once.retry_request("GET", "/v1/values/deploy/prod", "");
    assert_eq!(value.text("value"), "version 7");
    assert_eq!(
        once.get(1, "/v1/locks/later/1").expect("the request is answered").body["holders"],
        Value::Array(vec![])
    );
    assert_eq!(
        once.retry_request("DELETE", &format!("/v1/leases/{lease}"), "").status,
        200,
        "still its right"
    );
    let (again, _) = take(&once, "deploy/prod");
    assert!(again > above, "{again}");
    let cluster_id = |cluster: &Cluster| {
        cluster.get(2, "/v1/cluster").expect("the node responds").text("cluster_id")
    };
    let its_id = cluster_id(&once);
    // The restored cluster survives a restart of all its nodes.
    (1..=3).for_each(|id| once.kill(id));
    (1..=3).for_each(|id| once.restart(id));
    let (more, _) = take(&once, "deploy/staging");
    assert!(more > again);
    (1..=3).for_each(|id| once.kill(id));

    // Tokens must increase even if the operator is unaware of the earlier restore.
    let (twice, above) = restored(3, &[path(&backup), "--first-restore"]);
    assert_ne!(cluster_id(&twice), its_id);
    let (last, _) = take(&twice, "deploy/staging");
    assert!(last > above && above > more, "{last} {above} {more}");
}

#[test]
fn restored_cluster_grants_nothing_until_its_own_freeze_is_lifted() {
    let mut old = Cluster::single();
    let (_, lease) = take(&old, "held");
    let freeze = r#"{"name":"/","owner":"anna","for_ms":null,"except":["open"]}"#;
    assert_eq!(old.retry_request("POST", "/v1/freezes", freeze).status, 200);
    let backup = back_up(&old, 1);
    old.kill(1);

    let (new, _) = restored_with(1, &[path(&backup), "--first-restore"]);
    let request = r#"{"owner":"me","ttl_ms":60000}"#;
    let rejection = new.acquire("open", request);
    assert!(rejection.text("detail").contains("oarlock thaw --restore"), "{rejection:?}");
    let urgent = r#"{"locks":[{"name":"open"}],"owner":"me","ttl_ms":60000,"override":"urgent"}"#;
    assert_eq!(new.retry_request("POST", "/v1/locks", urgent).status, 403);
    assert_eq!(new.retry_request("POST", &format!("/v1/leases/{lease}/renew"), "").status, 200);

    thaw_restored(&new);
    take(&new, "open");
    assert_eq!(new.acquire("other", request).text("type"), "frozen", "the backup's freeze stays");
}

#[test]
fn cluster_that_has_lost_all_disks_repeats_no_token() {
    let mut cluster = Cluster::start();
    let (old_token, _) = take(&cluster, "deploy");
    assert!(old_token > 1 << 50, "{old_token}");
    for id in 1..=3 {
        cluster.kill(id);
        fs::remove_dir_all(cluster.data(id)).expect("the directory is removed");
    }

    cluster.start_all();
    assert!(take(&cluster, "deploy").0 > old_token);
}

#[test]
fn backup_retention_keeps_latest_backups_and_unrelated_files() {
    let cluster = Cluster::single();
    take(&cluster, "deploy/prod");
    let dir = tempfile::tempdir().expect("a temp directory is created");
    let staying = [
        "oarlock-2021-01-01T030000Z.backup",
        "oarlock-9000-01-01T030000Z.backup",
        "oarlock-Mon.backup",
    ];
    let going = ["oarlock-2020-01-01T030000Z.backup", "oarlock-2022-01-01T030000Z.backup.part"];
    let earlier_backup = back_up(&cluster, 1);
    for name in staying.iter().chain(&going) {
        fs::copy(&earlier_backup, dir.path().join(name)).expect("the file is copied");
    }
    let files = || {
        let entries = fs::read_dir(dir.path()).expect("the directory is listed");
        entries.map(|entry| entry.expect("the entry is readable").path()).collect::<Vec<_>>()
    };
    let into = |folder: &Path, endpoint: &str, more: &[&str]| {
        oarlock(&[&["backup", path(folder), "--endpoint", endpoint], more].concat())
    };
    let endpoint = cluster.api(1);
    assert!(stderr_of_failure(&into(dir.path(), endpoint, &[])).contains("add --keep"));
    let missing = dir.path().join("missing");
    assert!(
        stderr_of_failure(&into(&missing, endpoint, &["--keep", "1"]))
            .contains("requires a directory")
    );
    let closed = free_address();
    let failed = into(dir.path(), &closed, &["--keep", "1", "--timeout", "100ms"]);
    assert_eq!((failed.status.success(), files().len()), (false, 5), "a failure deletes nothing");

    json_of(&into(dir.path(), endpoint, &["--keep", "3", "--output", "json"]));
    let (old, new): (Vec<_>, Vec<_>) =
        files().into_iter().partition(|file| staying.iter().any(|name| file.ends_with(name)));
    assert_eq!((old.len(), new.len()), (3, 1), "{old:?} {new:?}");
    let held = json_of(&oarlock(&["restore", path(&new[0]), "--inspect", "--output", "json"]));
    assert_eq!(held["locks"], 1);
    assert!(
        stderr_of_failure(&oarlock(&["restore", path(dir.path()), "--inspect"]))
            .contains(path(&new[0]))
    );

    let running = fs::File::create(dir.path().join(going[1])).expect("the file is created");
    running.lock().expect("locked as by a backup that runs");
    json_of(&into(dir.path(), endpoint, &["--keep", "1", "--output", "json"]));
    assert_eq!(files().len(), 3, "{:?}", files());
    assert!(dir.path().join(going[1]).exists(), "the part of a running backup stays");
    assert!(!dir.path().join(staying[1]).exists(), "a wrong date does not displace the new backup");
}

#[test]
fn backup_retention_deletes_no_backup_of_another_cluster() {
    let (lost, empty) = (Cluster::single(), Cluster::single());
    take(&lost, "deploy/prod");
    let dir = tempfile::tempdir().expect("a temp directory is created");
    let last_with_data = dir.path().join("oarlock-2020-01-01T030000Z.backup");
    fs::copy(back_up(&lost, 1), &last_with_data).expect("the file is copied");

    let arguments = ["backup", path(dir.path()), "--keep", "1", "--endpoint", empty.api(1)];
    assert!(oarlock(&arguments).status.success());
    assert!(last_with_data.exists());
}

#[test]
#[ignore = "slow: starts two clusters and waits out a quota"]
fn restore_keeps_permissions_quotas_and_expiry_of_access_tokens() {
    let mut old = Cluster::start();
    let run = |cluster: &Cluster, token: &str, arguments: &str| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_oarlock"));
        command.args(arguments.split(' ')).args(["--endpoint", cluster.api(2)]);
        command.env("OARLOCK_ACCESS_TOKEN", token).output().expect("the command starts")
    };
    let printed = |output: Output| {
        assert!(output.status.success(), "{output:?}");
        String::from_utf8_lossy(&output.stdout).trim().to_owned()
    };
    let admin = printed(oarlock(&["tokens", "init", "--endpoint", old.api(2)]));
    let ci = printed(run(&old, &admin, "tokens create ci --permission acquire:ci/ --locks 2"));
    let job = printed(run(&old, &admin, "tokens create job --permission acquire --ttl 1h"));
    printed(run(&old, &ci, "acquire ci/1 --ttl 1h"));
    let backup = old.dir.path().join("locks.backup");
    printed(run(&old, &admin, &format!("backup {}", path(&backup))));
    let file = fs::File::options().write(true).open(&backup).expect("the backup");
    let written = file
        .metadata()
        .and_then(|metadata| metadata.modified())
        .expect("the file has a modification time");
    file.set_modified(written - Duration::from_hours(2)).expect("the modification time is set");

    (1..=3).for_each(|id| old.kill(id));
    let (new, _) = restored_with(3, &[path(&backup), "--first-restore"]);
    eventually("the freeze is lifted", || {
        run(&new, &admin, "thaw --restore").status.success().then_some(())
    });
    eventually("node 2 knows the token", || {
        run(&new, &ci, "acquire ci/2 --ttl 1h").status.success().then_some(())
    });
    assert!(
        stderr_of_failure(&run(&new, &ci, "acquire ci/3 --ttl 1h --timeout 2s")).contains("quota")
    );
    assert!(
        stderr_of_failure(&run(&new, &ci, "acquire other --ttl 1h")).contains("permission denied")
    );
    assert!(stderr_of_failure(&run(&new, &job, "acquire other --ttl 1h")).contains("expired"));
}

#[test]
fn corrupt_or_truncated_backup_is_rejected() {
    let cluster = Cluster::single();
    (0..40).for_each(|n| drop(take(&cluster, &format!("some/{n}"))));
    let backup = back_up(&cluster, 1);
    let good = fs::read(&backup).expect("the backup");
    let bad = backup.with_extension("bad");
    let inspect = |file: &Path| oarlock(&["restore", path(file), "--inspect", "--output", "json"]);
    assert_eq!(json_of(&inspect(&backup))["locks"], 40);
    for part in 0..16 {
        let mut bytes = good.clone();
        let at = part * (good.len() - 1) / 15;
        bytes[at] ^= 1 << (part % 8);
        fs::write(&bad, &bytes).expect("the file is written");
        let why = stderr_of_failure(&inspect(&bad));
        assert!(
            why.contains("cannot be used") || why.contains("newer oarlock"),
            "byte {at}: {why}"
        );
    }
    for length in [0, 1, good.len() / 2, good.len() - 1] {
        fs::write(&bad, &good[..length]).expect("the file is written");
        assert!(stderr_of_failure(&inspect(&bad)).contains("cannot be used"), "{length} bytes");
    }
    let missing = inspect(&backup.with_extension("nowhere"));
    assert!(stderr_of_failure(&missing).contains("No such file"));
}

/// Writes a backup of this feature level, with valid checksums and a row of an unknown type.
fn backup_with_unknown_row(dir: &Path, level: u16) -> Vec<u8> {
    let files: Arc<dyn Files> = Arc::new(Disk::open(dir).expect("the directory opens"));
    let header = Header::new(7, SnapshotMeta::default(), 2);
    let writer = SnapshotWriter::create(&files, "made".to_owned(), header).expect("a new file");
    // A key is a variant number. A row is a version, a variant number and the fields of `Meta`.
    let row = |variant: u8| (variant, (1_u8, variant, level, 0_u8, 0_u8, 0_u8));
    let _file = writer.write_all([row(200), row(0)].into_iter()).expect("the rows");
    fs::read(dir.join("made")).expect("the backup")
}

/// Starts a fake node that serves this backup, and responds to other requests with an empty object.
fn serve_backup(backup: Vec<u8>) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port is free");
    let address = listener.local_addr().expect("the socket is bound").to_string();
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let reader = BufReader::new(stream.try_clone().expect("the handle is cloned"));
            let backup = backup.clone();
            std::thread::spawn(move || {
                for line in
                    reader.lines().map_while(Result::ok).filter(|line| line.ends_with("HTTP/1.1"))
                {
                    let (subtype, body) = if line.starts_with("POST /v1/backup ") {
                        ("octet-stream", &backup[..])
                    } else {
                        ("json", &b"{}"[..])
                    };
                    let head = format!(
                        "HTTP/1.1 200 OK\r\ncontent-type: application/{subtype}\r\n\
                         content-length: {}\r\n\r\n",
                        body.len()
                    );
                    let _ = stream.write_all(&[head.as_bytes(), body].concat());
                }
            });
        }
    });
    address
}

#[test]
fn backup_of_higher_level_is_kept_if_its_checksums_are_valid() {
    let dir = tempfile::tempdir().expect("a temp directory is created");
    let file = dir.path().join("locks.backup");
    let download = |backup| {
        oarlock(&["backup", path(&file), "--endpoint", &serve_backup(backup), "--output", "json"])
    };
    let newer = backup_with_unknown_row(dir.path(), LEVEL + 1);

    let mut corrupt = newer.clone();
    corrupt[newer.len() / 2] ^= 1;
    assert!(stderr_of_failure(&download(corrupt)).contains("cannot be used"));
    let invalid = backup_with_unknown_row(dir.path(), LEVEL);
    assert!(stderr_of_failure(&download(invalid)).contains("cannot decode"));
    assert!(!file.exists());

    let shown = json_of(&download(newer.clone()));
    assert_eq!((&shown["rows"], &shown["locks"]), (&2.into(), &Value::Null));
    assert_eq!(fs::read(&file).expect("the backup"), newer);

    // The restore procedure relies on this check before it stops the nodes.
    let why = stderr_of_failure(&oarlock(&["restore", path(&file), "--inspect"]));
    assert!(why.contains("valid checksums, but was written by a newer oarlock"), "{why}");
}

#[test]
fn unsafe_restore_is_rejected_with_advice() {
    let cluster = Cluster::start();
    take(&cluster, "deploy/prod");
    let backup = back_up(&cluster, 2);
    let fresh = Cluster::configured("");
    let restore = |config: &Path, more: &[&str]| {
        oarlock(&[&["restore", path(&backup), "--config", path(config)], more].concat())
    };
    let config = fresh.config(1);
    assert!(
        stderr_of_failure(&restore(&config, &[])).contains("--token-above"),
        "the restore asks for a token bound"
    );
    let both = restore(&config, &["--token-above", "7", "--first-restore"]);
    assert!(stderr_of_failure(&both).contains("cannot be used with"));
    let huge = (1_u64 << 53).to_string();
    assert!(stderr_of_failure(&restore(&config, &["--token-above", &huge])).contains("2^53"));
    let elsewhere = stderr_of_failure(&restore(&fresh.config(2), &["--first-restore"]));
    assert!(elsewhere.contains("restore on node 1"), "{elsewhere}");
    let running = stderr_of_failure(&restore(&cluster.config(1), &["--first-restore"]));
    assert!(running.contains("another oarlock process"), "{running}");
    let twice = [restore(&config, &["--first-restore"]), restore(&config, &["--first-restore"])];
    assert!(twice[0].status.success(), "{twice:?}");
    assert!(stderr_of_failure(&twice[1]).contains("already contains a restored state"));
    let existing = oarlock(&["backup", path(&backup), "--endpoint", cluster.api(1)]);
    assert!(
        stderr_of_failure(&existing).contains("--replace"),
        "a backup is not overwritten by accident"
    );
}

/// Runs `oarlock restore` into the new directory `dir`, with a clock that shows `date`.
fn restore_at(date: &str, cluster: &Cluster, dir: &Path, arguments: &[&str]) -> Output {
    let mut command = Command::new("faketime");
    command.env("TZ", "UTC").env("DONT_FAKE_MONOTONIC", "1").env("NO_FAKE_STAT", "1");
    command.args([date, env!("CARGO_BIN_EXE_oarlock"), "restore", "--data-dir", path(dir)]);
    command.args(["--config", path(&cluster.config(1))]).args(arguments);
    command.output().expect("the command starts")
}

#[test]
#[ignore = "needs faketime"]
fn restore_with_unusable_clock_requires_token_bound() {
    require(&[FAKETIME]);
    let mut cluster = Cluster::start();
    take(&cluster, "deploy/prod");
    let backup = back_up(&cluster, 1);
    (1..=3).for_each(|id| cluster.kill(id));
    // Without a usable file time, only the grant in the backup shows that a clock is wrong.
    let file = fs::File::open(&backup).expect("the backup");
    file.set_modified(UNIX_EPOCH).expect("a file time");
    let stopped_node = cluster.data(1);

    for source in [&[path(&backup)][..], &["--from-node", path(&stopped_node)]] {
        for (date, reason) in [
            ("2000-01-01", "is before 2020"),
            ("1 hour ago", "is before the"),
            ("11 years", "more than ten years after"),
            ("2200-01-01", "is after 2099"),
        ] {
            let data = tempfile::tempdir().expect("a temp directory is created");
            let restore =
                |flags: &[&str]| restore_at(date, &cluster, data.path(), &[source, flags].concat());
            for flag in ["--first-restore", "--drill"] {
                let why = stderr_of_failure(&restore(&[flag]));
                assert!(why.contains(reason) && why.contains("--token-above"), "{why}");
            }

            let output = restore(&["--token-above", "48210", "--output", "json"]);
            assert!(String::from_utf8_lossy(&output.stderr).contains(reason), "{output:?}");
            let shown = json_of(&output);
            assert!(shown["clock_warning"].as_str().is_some_and(|text| text.contains(reason)));
            let floor = shown["tokens_go_on_above"].as_u64().expect("the token floor");
            assert!((48_210 + (1 << 40)..1 << 52).contains(&floor), "{date}: {floor}");
        }
    }
}

#[test]
fn restore_prints_date_that_it_used() {
    let cluster = Cluster::single();
    take(&cluster, "deploy/prod");
    let backup = back_up(&cluster, 1);
    let config = cluster.config(1);
    let restore = |format: &str| {
        let data = cluster.dir.path().join(format);
        let target = ["--config", path(&config), "--data-dir", path(&data)];
        oarlock(&[&["restore", path(&backup), "--drill", "--output", format], &target[..]].concat())
    };

    let shown = json_of(&restore("json"));
    let date = shown["restored_at"].as_str().expect("the date");
    let floor = shown["tokens_go_on_above"].as_u64().expect("the token floor");
    let floor_time = UNIX_EPOCH + Duration::from_millis(floor / 1_024);
    assert_eq!(date, humantime::format_rfc3339_seconds(floor_time).to_string());
    assert_eq!(shown["clock_warning"], Value::Null);

    let printed = String::from_utf8(restore("text").stdout).expect("the text is UTF-8");
    assert!(printed.contains("the date on this host is 20"), "{printed}");
}

#[test]
fn restore_over_existing_data_is_rejected() {
    let mut cluster = Cluster::start();
    take(&cluster, "deploy/prod");
    let backup = back_up(&cluster, 1);
    (1..=3).for_each(|id| cluster.kill(id));
    let config = cluster.config(1);
    let why = stderr_of_failure(&oarlock(&[
        "restore",
        path(&backup),
        "--config",
        path(&config),
        "--first-restore",
    ]));
    assert!(why.contains("is in use"), "{why}");
    cluster.restart(1);
    cluster.restart(2);
    eventually("the old cluster still has its lock", || {
        let lock = cluster.get(1, "/v1/locks/deploy/prod").ok()?;
        (lock.body["holders"][0]["owner"] == "me").then_some(())
    });
}

#[test]
#[ignore = "needs root"]
fn restore_as_root_keeps_directory_owner() {
    require(&[ROOT]);
    let cluster = Cluster::single();
    take(&cluster, "deploy/prod");
    let backup = back_up(&cluster, 1);
    let data = cluster.dir.path().join("new");
    fs::create_dir(&data).expect("the directory is created");
    chown(&data, Some(65_534), Some(65_534)).expect("root changes the owner");
    let config = cluster.config(1);
    let restore = ["restore", path(&backup), "--config", path(&config), "--data-dir", path(&data)];
    json_of(&oarlock(&[&restore[..], &["--first-restore", "--output", "json"]].concat()));
    for file in ["LOCK", "restore", "restore/seed.osnap"] {
        let owner = fs::metadata(data.join(file)).expect(file).uid();
        assert_eq!(owner, 65_534, "{file}");
    }
}

#[test]
fn restore_reports_missing_flags_before_writing() {
    let dir = tempfile::tempdir().expect("a temp directory is created");
    let config = dir.path().join("node.toml");
    fs::write(&config, "node_id = 1").expect("the file is written");
    let restore = ["restore", "none.backup", "--config", path(&config)];
    let printed = stderr_of_failure(&oarlock(&restore));
    assert!(printed.contains("--token-above") && printed.contains("--first-restore"), "{printed}");
    // The restore requires an explicit data directory. The service might use a different default,
    // and would then start without the restored state.
    let printed = stderr_of_failure(&oarlock(&[&restore[..], &["--first-restore"]].concat()));
    assert!(printed.contains("--data-dir"), "{printed}");
}
