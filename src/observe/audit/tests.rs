//! Tests of the audit log: the hash chain, restarts, rotation and write failures.

use std::fs;
use std::io::BufReader;
use std::path::Path;
use std::sync::Arc;

use oarlock_core::command::{
    Acquire, Claim, Claims, Command, Entry, Failure, LEVEL, LeaseLifetime, Mode, Operation,
    ReportFailure,
};
use oarlock_core::ids::{LeaseId, LockName, Metadata, Owner, Reason};
use oarlock_core::machine::{ApplyResult, Machine};
use oarlock_core::outcome::{Outcome, Rejection};
use oarlock_core::time::{Grace, LeaseTime, LockDelay, Ttl, Wait};
use oarlock_service::identity::accounts::MeterReading;
use oarlock_service::identity::accounts::Resource;
use oarlock_service::rpc::error::ServiceError;
use oarlock_service::telemetry::observer::{AppliedEntry, AuditBudget, AuditedCall, CallEnd};

use super::Audit;
use super::chain::{ChainBreak, Head, VerifyError, VerifyReport, verify};
use super::rotation::{Retention, folder_of, rotated};
use crate::metrics::Metrics;

const CLUSTER: u128 = 7;

fn forced(name: &str) -> (Entry, ApplyResult) {
    let command = Command::from(Operation::ForceRelease {
        name: LockName::new(name).expect("the name is valid"),
        target: oarlock_core::command::ForceTarget::All,
        reason: Reason::new("it hangs").expect("the reason is valid"),
        lock_delay: None,
    });
    let entry = Entry { level: LEVEL, wall_ms: 7, commands: vec![(LeaseTime(1), command)] };
    let applied = Machine::new().apply(&entry).expect("the level is known");
    (entry, applied)
}

fn record_entries(audit: &Audit, indices: impl IntoIterator<Item = u64>) {
    for index in indices {
        let (entry, applied) = forced(&format!("lock/{index}"));
        audit.record_entry(index, &AppliedEntry::Commands(&entry, &applied));
    }
}

fn start(path: &Path, applied: u64) -> Arc<Audit> {
    start_in(CLUSTER, path, applied)
}

fn start_in(cluster_id: u128, path: &Path, applied: u64) -> Arc<Audit> {
    Audit::start(path, Retention::Default, cluster_id, applied, Metrics::new())
        .expect("the audit log starts")
}

fn verify_file(path: &Path, before: Option<&Head>) -> Result<VerifyReport, ChainBreak> {
    let file = fs::File::open(path).expect("the file opens");
    verify(BufReader::new(file), before).map_err(|error| match error {
        VerifyError::Broken(broken) => broken,
        VerifyError::Unreadable(error) => panic!("read the audit file: {error}"),
    })
}

fn lines(path: &Path) -> Vec<serde_json::Value> {
    let text = fs::read_to_string(path).expect("the file is readable");
    text.lines().map(|line| serde_json::from_str(line).expect("the JSON parses")).collect()
}

fn actions(path: &Path) -> Vec<String> {
    lines(path).iter().map(|line| line["action"].as_str().unwrap_or("?").to_owned()).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn audit_chain_continues_after_restart_without_duplicates() {
    let dir = tempfile::tempdir().expect("a temp directory is created");
    let path = dir.path().join("audit");
    let audit = start(&path, 0);
    record_entries(&audit, 1..=3);
    audit.finish().await;
    // Entries 2 and 3 are applied again, because the state on disk was behind.
    let audit = start(&path, 1);
    record_entries(&audit, 2..=4);
    audit.finish().await;
    let expected = ["began", "forced", "forced", "forced", "stopped", "began", "forced", "stopped"];
    assert_eq!(actions(&path), expected);
    let verified = verify_file(&path, None).expect("the audit chain is intact");
    assert_eq!((verified.first_line, verified.head.line, verified.head.index), (1, 8, 4));
    assert_eq!(verified.gaps, 0);
    let line = &lines(&path)[1];
    assert_eq!((&line["lock"], &line["reason"]), (&"lock/1".into(), &"it hangs".into()));
}

#[tokio::test(flavor = "multi_thread")]
async fn kept_lock_has_line_with_reason_and_without_lease_id() {
    let lease_id = LeaseId(0xfeed_feed_feed);
    let name = LockName::new("db").expect("the name is valid");
    let claim = Claim { lease_id, name, mode: Mode::Exclusive, lock_delay: LockDelay::NONE };
    let acquire = Acquire {
        claims: Claims::One(claim),
        owner: Owner::new("ci").expect("the owner is valid"),
        lifetime: LeaseLifetime::Ttl(Ttl::new(1_000).expect("the TTL is valid")),
        wait: Wait::NONE,
        grace: Grace::NONE,
        request_id: None,
        metadata: Metadata::default(),
        extras: None,
    };
    let report = ReportFailure {
        lease_ids: vec![lease_id],
        failure: Failure::Stopped,
        reason: Reason::new("killed").expect("the reason is valid"),
        keeps_locks: true,
    };
    let commands = vec![(LeaseTime(1), acquire.into()), (LeaseTime(2), report.into())];
    let entry = Entry { level: LEVEL, wall_ms: 7, commands };
    let applied = Machine::new().apply(&entry).expect("the level is known");

    let dir = tempfile::tempdir().expect("a temp directory is created");
    let path = dir.path().join("audit");
    let audit = start(&path, 0);
    audit.record_entry(1, &AppliedEntry::Commands(&entry, &applied));
    audit.finish().await;

    let kept =
        lines(&path).into_iter().find(|line| line["action"] == "kept").expect("the line exists");
    assert_eq!([&kept["lock"], &kept["detail"], &kept["reason"]], ["db", "stopped", "killed"]);
    assert!(!kept.to_string().contains(&lease_id.to_string()), "{kept}");
}

#[tokio::test(flavor = "multi_thread")]
async fn verify_reports_first_modified_missing_or_added_line() {
    let dir = tempfile::tempdir().expect("a temp directory is created");
    let path = dir.path().join("audit");
    let audit = start(&path, 0);
    record_entries(&audit, 1..=4);
    audit.finish().await;
    let text = fs::read_to_string(&path).expect("the file is readable");
    let all: Vec<&str> = text.lines().collect();
    let broken_at = |text: String| {
        let other = dir.path().join("other");
        fs::write(&other, text).expect("the file is written");
        verify_file(&other, None).expect_err("the audit chain is broken").line_in_file
    };
    for (at, byte) in text.bytes().enumerate() {
        let other = if byte == b'1' { b'2' } else { b'1' };
        let mut bytes = text.clone().into_bytes();
        bytes[at] = other;
        let line = text[..at].matches('\n').count() as u64 + 1;
        let found = broken_at(String::from_utf8(bytes).expect("the text is UTF-8"));
        assert_eq!(found, line, "byte {at}");
    }
    let joined = |lines: Vec<&str>| lines.join("\n") + "\n";
    assert_eq!(broken_at(joined([&all[..2], &all[3..]].concat())), 3, "one is missing");
    assert_eq!(broken_at(joined([&all[..2], &all[1..]].concat())), 3, "one is there twice");
    assert_eq!(
        broken_at(text.trim_end().to_owned()),
        all.len() as u64,
        "the last line is incomplete"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn audit_chain_continues_after_rotation_by_rename() {
    let dir = tempfile::tempdir().expect("a temp directory is created");
    let (path, old) = (dir.path().join("audit"), dir.path().join("audit.1"));
    let audit = start(&path, 0);
    record_entries(&audit, 1..=2);
    // `finish` waits until the queued lines are in the file, which is rotated next.
    audit.finish().await;
    let audit = start(&path, 2);
    fs::rename(&path, &old).expect("the file is renamed");
    record_entries(&audit, 3..=4);
    audit.finish().await;
    let first = verify_file(&old, None).expect("the audit chain is intact");
    let second = verify_file(&path, Some(&first.head)).expect("the audit chain is intact");
    assert_eq!(second.first_line, first.head.line + 1);
    let wrong = Head { hash: "0".repeat(64), ..first.head };
    assert_eq!(
        verify_file(&path, Some(&wrong)).expect_err("the audit chain is broken").line_in_file,
        1
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn rotation_before_crash_does_not_hide_missing_tail() {
    let dir = tempfile::tempdir().expect("a temp directory is created");
    let (path, old) = (dir.path().join("audit"), dir.path().join("audit.1"));
    let audit = start(&path, 0);
    record_entries(&audit, 1..=2);
    audit.finish().await;
    fs::rename(&path, &old).expect("the file is renamed");
    // The node crashed after applying entry 9, before it wrote any line to the new file.
    let audit = start(&path, 9);
    record_entries(&audit, [10]);
    audit.finish().await;
    let first = verify_file(&old, None).expect("the audit chain is intact");
    let second = verify_file(&path, Some(&first.head)).expect("the audit chain is intact");
    assert_eq!((second.first_line, second.gaps), (first.head.line + 1, 1));
    assert_eq!(lines(&path)[0]["detail"], "entries 3 to 9 may lack lines");

    // If the first file loses its last line, the second no longer continues its chain.
    let text = fs::read_to_string(&old).expect("the file is readable");
    let cut = text.trim_end().rfind('\n').expect("the file has two lines") + 1;
    fs::write(&old, &text[..cut]).expect("the file is written");
    let cut = verify_file(&old, None).expect("the audit chain is intact");
    let broken = verify_file(&path, Some(&cut.head)).expect_err("something is between them");
    assert!(broken.line_in_file == 1 && broken.reason.contains("sequence number"), "{broken:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn truncated_audit_lines_are_reported_after_restart() {
    let dir = tempfile::tempdir().expect("a temp directory is created");
    let path = dir.path().join("audit");
    let audit = start(&path, 0);
    record_entries(&audit, 1..=3);
    audit.finish().await;
    let text = fs::read_to_string(&path).expect("the file is readable");
    let two: Vec<&str> = text.lines().take(2).collect();
    fs::write(&path, two.join("\n") + "\n").expect("the file is written");
    // The applied index matches the truncated file, so only the sidecar reveals the loss.
    start(&path, 1).finish().await;
    let verified = verify_file(&path, None).expect("the audit chain is intact");
    assert_eq!(verified.gaps, 1);
    assert_eq!(lines(&path)[2]["detail"], "lines 3 to 5 were written and are gone");
}

#[tokio::test(flavor = "multi_thread")]
async fn crash_leaves_gap_and_partial_line_is_truncated() {
    let dir = tempfile::tempdir().expect("a temp directory is created");
    let path = dir.path().join("audit");
    let audit = start(&path, 0);
    record_entries(&audit, 1..=2);
    audit.finish().await;
    let whole = fs::read_to_string(&path).expect("the file is readable");
    fs::write(&path, format!("{whole}{{\"line\":5,\"prev")).expect("the file is written");
    // The node had applied entry 9 when it crashed.
    let audit = start(&path, 9);
    record_entries(&audit, [10]);
    audit.finish().await;
    let verified = verify_file(&path, None).expect("the audit chain is intact");
    assert_eq!(verified.gaps, 1);
    let gap =
        lines(&path).into_iter().find(|line| line["action"] == "gap").expect("a gap is recorded");
    assert_eq!(gap["detail"], "entries 3 to 9 may lack lines");
}

#[tokio::test(flavor = "multi_thread")]
async fn snapshot_install_is_recorded_as_gap() {
    let dir = tempfile::tempdir().expect("a temp directory is created");
    let path = dir.path().join("audit");
    let audit = start(&path, 0);
    record_entries(&audit, [1]);
    audit.record_entry(500, &AppliedEntry::Blank);
    record_entries(&audit, [501]);
    audit.finish().await;
    assert_eq!(actions(&path), ["began", "forced", "gap", "forced", "stopped"]);
    assert_eq!(lines(&path)[2]["detail"], "entries 2 to 499 may lack lines");
    assert_eq!(audit.metrics.audit_entries_missing.get(), 0, "no entry counts as missing");
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_audit_write_is_recorded_as_gap() {
    let dir = tempfile::tempdir().expect("a temp directory is created");
    let folder = dir.path().join("folder");
    fs::create_dir(&folder).expect("the directory is created");
    let path = folder.join("audit");
    let mut file = super::file::AuditFile::open(&path, CLUSTER).expect("the audit file opens");
    assert_eq!(file.begin(0).expect("the entry is written"), None);
    let batch = |index| super::file::Batch {
        index,
        wall_ms: None,
        missing: None,
        records: vec![super::record::AuditRecord::began()],
    };
    // Moving the directory away makes every write fail.
    fs::rename(&folder, dir.path().join("away")).expect("the file is renamed");
    file.write(&[batch(1)]).expect_err("the write fails");
    file.write(&[batch(2), batch(3)]).expect_err("the write fails");
    fs::rename(dir.path().join("away"), &folder).expect("the file is renamed");
    assert_eq!(file.write(&[batch(4)]).expect("the entry is written"), 2);
    assert_eq!(actions(&path), ["began", "gap", "began"]);
    assert_eq!(lines(&path)[1]["detail"], "entries 1 to 3 may lack lines");
    verify_file(&path, None).expect("the audit chain is intact");
}

/// Creates an audit log without a writer task. The test reads the queue itself.
fn audit_with_queue(queue: tokio::sync::mpsc::Sender<super::file::Batch>) -> Audit {
    let entries = super::EntryQueue { sender: Some(queue), next_index: 1, ..Default::default() };
    let requests = std::sync::Mutex::default();
    Audit { entries: std::sync::Mutex::new(entries), requests, metrics: Metrics::new() }
}

#[tokio::test(flavor = "multi_thread")]
async fn full_audit_queue_drops_entries_and_records_gap() {
    let dir = tempfile::tempdir().expect("a temp directory is created");
    let path = dir.path().join("audit");
    let (queue, mut waiting) = tokio::sync::mpsc::channel(2);
    let audit = audit_with_queue(queue);
    // The test does not read the queue, so the third and fourth entry are dropped without waiting.
    record_entries(&audit, 1..=4);
    let mut file = super::file::AuditFile::open(&path, CLUSTER).expect("the audit file opens");
    let first = waiting.recv().await.expect("the first");
    file.write(&[first]).expect("the entry is written");
    record_entries(&audit, [5]);
    waiting.close();
    while let Some(batch) = waiting.recv().await {
        file.write(&[batch]).expect("the entry is written");
    }
    assert_eq!(actions(&path), ["forced", "forced", "gap", "forced"]);
    assert_eq!(lines(&path)[2]["detail"], "entries 3 to 4 may lack lines");
}

#[tokio::test(flavor = "multi_thread")]
async fn oversized_entry_is_accepted_only_by_empty_audit_queue() {
    let (queue, mut waiting) = tokio::sync::mpsc::channel(100);
    let audit = audit_with_queue(queue);
    let entry = |index: u64, lines: usize| {
        let names = (0..lines).map(|line| format!("lock/{line}"));
        let (entries, applied): (Vec<_>, Vec<_>) = names.map(|name| forced(&name)).unzip();
        let commands = entries.into_iter().flat_map(|entry| entry.commands).collect();
        let outcomes = applied.into_iter().flat_map(|applied| applied.outcomes).collect();
        let entry = Entry { level: LEVEL, wall_ms: 7, commands };
        let applied = ApplyResult { outcomes, ..ApplyResult::default() };
        audit.record_entry(index, &AppliedEntry::Commands(&entry, &applied));
    };
    let more_than_fits = super::QUEUE_LINES_MAX + 1;
    entry(1, more_than_fits);
    entry(2, 1);
    let first = waiting.recv().await.expect("the first");
    assert_eq!((first.index, first.records.len()), (1, more_than_fits));
    audit.entries().queued_lines.fetch_sub(more_than_fits, std::sync::atomic::Ordering::Relaxed);
    entry(3, 1);
    entry(4, more_than_fits);
    entry(5, 1);
    let taken = [waiting.recv().await, waiting.recv().await]
        .map(|entry| entry.expect("another entry is queued"));
    let recorded = taken.map(|batch| (batch.index, batch.missing.map(|gap| (gap.from, gap.to))));
    assert_eq!(recorded, [(3, Some((2, 2))), (5, Some((4, 4)))]);
    assert!(waiting.try_recv().is_err());
}

#[tokio::test(flavor = "multi_thread")]
async fn audit_file_of_other_cluster_continues_without_skipping_entries() {
    let dir = tempfile::tempdir().expect("a temp directory is created");
    let path = dir.path().join("audit");
    let audit = start(&path, 0);
    record_entries(&audit, 1..=9);
    audit.finish().await;
    // The host has joined another cluster, whose log starts at index 1 again.
    let audit = start_in(8, &path, 0);
    record_entries(&audit, 1..=2);
    audit.finish().await;
    let recorded: Vec<(String, u64)> = lines(&path)
        .iter()
        .filter(|line| line["action"] == "forced")
        .map(|line| (line["cluster"].as_str().unwrap_or("?").to_owned(), line["index"].as_u64()))
        .map(|(cluster, index)| (cluster, index.expect("the index is known")))
        .collect();
    let of = |cluster: u128, upto| (1..=upto).map(move |index| (format!("{cluster:032x}"), index));
    assert_eq!(recorded, of(CLUSTER, 9).chain(of(8, 2)).collect::<Vec<_>>());
    let verified = verify_file(&path, None).expect("the audit chain is intact");
    assert_eq!((verified.gaps, verified.changes_of_cluster), (0, 1));
    assert_eq!(verified.head.cluster, format!("{:032x}", 8));
}

/// Records an entry with three commands, each of which produces a line.
fn record_three_commands(audit: &Audit, index: u64) {
    let (mut entry, mut applied) = forced("lock/one");
    for name in ["lock/two", "lock/three"] {
        let (more, did) = forced(name);
        entry.commands.extend(more.commands);
        applied.outcomes.extend(did.outcomes);
    }
    audit.record_entry(index, &AppliedEntry::Commands(&entry, &applied));
}

#[tokio::test(flavor = "multi_thread")]
async fn partially_written_entry_is_rewritten_or_reported_as_gap() {
    let dir = tempfile::tempdir().expect("a temp directory is created");
    let path = dir.path().join("audit");
    let audit = start(&path, 0);
    record_entries(&audit, [1]);
    record_three_commands(&audit, 2);
    audit.finish().await;
    let text = fs::read_to_string(&path).expect("the file is readable");
    let all: Vec<&str> = text.lines().collect();
    assert_eq!(actions(&path), ["began", "forced", "forced", "forced", "forced", "stopped"]);
    // Simulate a crash after each line of the entry, in the middle of the following line.
    for (kept, whole) in [(3, 1), (4, 1), (5, 2)] {
        let torn = format!("{}\n{}", all[..kept].join("\n"), &all[kept][..10]);
        for applied in [1, 2] {
            fs::write(&path, &torn).expect("the file is written");
            fs::remove_file(dir.path().join("audit.last")).expect("the sidecar file is removed");
            let audit = start(&path, applied);
            if applied == 1 {
                record_three_commands(&audit, 2);
            }
            audit.finish().await;
            let verified = verify_file(&path, None).expect("the audit chain is intact");
            let after = actions(&path).split_off(kept);
            let expected = match (whole, applied) {
                (1, 1) => vec!["began", "forced", "forced", "forced", "stopped"],
                (1, _) => vec!["gap", "began", "stopped"],
                _ => vec!["began", "stopped"],
            };
            assert_eq!(after, expected, "{kept} lines kept, applied up to {applied}");
            assert_eq!(verified.gaps, u64::from(expected[0] == "gap"));
        }
    }
}

#[test]
fn foreign_file_is_rejected_as_audit_file() {
    let dir = tempfile::tempdir().expect("a temp directory is created");
    let path = dir.path().join("audit");
    fs::write(&path, "somebody else's notes\n").expect("the file is written");
    let refused = super::file::AuditFile::open(&path, CLUSTER).err().expect("the file is rejected");
    assert!(refused.to_string().contains("move the file away"), "{refused}");
}

/// Records a call of this identity that failed with this error.
fn call(audit: &Audit, identity: &str, budget: AuditBudget, error: &ServiceError, wall_ms: u64) {
    let end = CallEnd::Failed(error);
    let identity = identity.to_owned();
    audit.called(
        &AuditedCall {
            identity,
            jwt: None,
            rejected_jwt: None,
            budget,
            action: "acquire",
            locks: &[],
            end,
        },
        wall_ms,
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_are_audited_in_order_with_unauthenticated_rate_limit() {
    let dir = tempfile::tempdir().expect("a temp directory is created");
    let path = dir.path().join("audit");
    let audit = start(&path, 0);
    assert!(audit.is_on() && !Audit::off(Metrics::new()).is_on());
    let denied = ServiceError::Forbidden("`ci` lacks the right".to_owned());
    record_entries(&audit, [1]);
    call(&audit, "ci/7", AuditBudget::Within, &denied, 5_000);
    record_entries(&audit, [2]);
    call(&audit, "ci/7", AuditBudget::Within, &ServiceError::NoLeader, 5_000);
    for _ in 0..1_000 {
        call(&audit, "anonymous", AuditBudget::Unauthenticated, &denied, 5_000);
    }
    call(&audit, "anonymous", AuditBudget::Unauthenticated, &denied, 15_000);
    audit.finish().await;
    let verified = verify_file(&path, None).expect("the audit chain is intact");
    assert_eq!((verified.gaps, verified.head.index), (0, 2));
    let recorded: Vec<(String, String, String, u64)> = lines(&path)
        .iter()
        .map(|line| {
            let text = |field: &str| line[field].as_str().unwrap_or("").to_owned();
            let index = line["index"].as_u64().expect("`index` is a number");
            (text("action"), text("identity"), text("detail"), index)
        })
        .collect();
    let line = |action: &str, identity: &str, detail: &str, index| {
        (action.to_owned(), identity.to_owned(), detail.to_owned(), index)
    };
    assert_eq!(recorded[2], line("denied", "ci/7", "acquire: forbidden", 1));
    assert_eq!(recorded[4], line("called", "ci/7", "acquire: no-leader", 2));
    assert_eq!(recorded.len(), 5 + 100 + 3, "{recorded:?}");
    assert_eq!(recorded[105], line("denied", "anonymous", "acquire: forbidden", 2));
    assert_eq!(recorded[106], recorded[105]);
    let all = lines(&path);
    assert_eq!((all[105]["count"].as_u64(), all[106]["count"].as_u64()), (Some(900), None));
}

/// Returns the number of lines with this action, and the number of requests that they describe.
fn lines_and_requests(path: &Path, action: &str) -> (usize, u64) {
    let all = lines(path);
    let count = |line: &serde_json::Value| line["count"].as_u64().unwrap_or(1);
    let counts: Vec<u64> = all.iter().filter(|line| line["action"] == action).map(count).collect();
    (counts.len(), counts.iter().sum())
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_beyond_budget_are_counted_in_bounded_lines_per_identity() {
    let dir = tempfile::tempdir().expect("a temp directory is created");
    let path = dir.path().join("audit");
    let audit = start(&path, 0);
    for token in 0..1_000 {
        call(&audit, &format!("ci/{token}"), AuditBudget::Exceeded, &ServiceError::NoLeader, 5_000);
    }
    call(&audit, "shop/1", AuditBudget::Exceeded, &ServiceError::NoLeader, 5_000);
    audit.finish().await;
    assert_eq!(lines_and_requests(&path, "called"), (32 + 1 + 1, 1_001));
    let all = lines(&path);
    let of =
        |identity| all.iter().find(|line| line["identity"] == identity).expect("the line exists");
    assert_eq!(
        (&of("ci")["detail"], &of("ci")["count"]),
        (&"various requests".into(), &968.into())
    );
    assert_eq!(of("shop/1")["detail"], "acquire: no-leader");
    assert_eq!(verify_file(&path, None).expect("the audit chain is intact").gaps, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn rejected_commands_are_aggregated_by_prefix_but_changes_never() {
    let dir = tempfile::tempdir().expect("a temp directory is created");
    let path = dir.path().join("audit");
    let audit = start(&path, 0);
    let reject = |index, name| {
        let (entry, mut applied) = forced(name);
        applied.outcomes = vec![Outcome::Rejected(Rejection::LeaseUnknown)];
        audit.record_entry(index, &AppliedEntry::Commands(&entry, &applied));
    };
    (1..=1_000).for_each(|index| reject(index, "lock/retried"));
    reject(1_001, "other/once");
    record_entries(&audit, 1_002..=1_201);
    // The first check finds that the loop was still active.
    (0..2).for_each(|_| audit.write_counts(super::RejectionCounts::take_if_idle));
    record_entries(&audit, [1_202]);
    audit.finish().await;
    assert_eq!(lines_and_requests(&path, "refused"), (100 + 1 + 1, 1_001));
    assert_eq!(lines_and_requests(&path, "forced"), (201, 201));
    let all = lines(&path);
    assert_eq!((&all[101]["lock"], all[101].get("count")), (&"other/once".into(), None));
    assert_eq!((&all[302]["lock"], &all[302]["count"]), (&"lock/retried".into(), &900.into()));
    assert_eq!(verify_file(&path, None).expect("the audit chain is intact").gaps, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn crowd_of_short_waits_is_aggregated_but_long_wait_has_its_line() {
    let acquire = |id, owner, wait_ms| {
        let name = LockName::new("deploy/web").expect("the name is valid");
        let (lease_id, mode, lock_delay) = (LeaseId(id), Mode::Exclusive, LockDelay::NONE);
        Command::from(Operation::Acquire(Acquire {
            claims: Claims::One(Claim { lease_id, name, mode, lock_delay }),
            owner: Owner::new(owner).expect("the owner is valid"),
            lifetime: LeaseLifetime::Forever,
            wait: Wait::new(wait_ms).expect("the wait is valid"),
            grace: Grace::NONE,
            request_id: None,
            metadata: Metadata::default(),
            extras: None,
        }))
    };
    let at = |ms| LeaseTime(0).plus_ms(ms);
    let mut commands = vec![(at(0), acquire(1, "slow", 0)), (at(0), acquire(2, "job", 5_000))];
    commands.extend((0..300).map(|id| (at(id * 10), acquire((id + 3).into(), "crowd", 10))));
    commands.push((at(3_000), Operation::Advance.into()));
    commands.push((at(5_000), Operation::Advance.into()));
    let entry = Entry { level: LEVEL, wall_ms: 7, commands };
    let applied = Machine::new().apply(&entry).expect("the level is known");

    let dir = tempfile::tempdir().expect("a temp directory is created");
    let path = dir.path().join("audit");
    let audit = start(&path, 0);
    audit.record_entry(1, &AppliedEntry::Commands(&entry, &applied));
    audit.finish().await;

    assert_eq!(lines_and_requests(&path, "left-queue"), (100 + 1 + 1, 301));
    let all = lines(&path);
    let job = all.iter().find(|line| line["actor"] == "job").expect("the job has a line");
    assert_eq!((&job["detail"], &job["waited_ms"]), (&"wait-timeout".into(), &5_000.into()));
    assert_eq!(job["blocked_by"], "holder: slow (token 1)");
    let crowd = all.iter().find(|line| line.get("count").is_some()).expect("a line has a count");
    assert_eq!((&crowd["actor"], &crowd["count"]), (&"crowd".into(), &200.into()));
    assert_eq!(crowd["waited_ms"], 2_000);
}

#[test]
fn quota_rejections_are_reported_once_with_their_count() {
    let mut reported = super::QuotaRejections::default();
    let mut update = |rejected_total| {
        let identity = "ci".to_owned();
        let resource = Resource::Requests;
        let reading = MeterReading { identity, resource, used: 1, rejected: 0, rejected_total };
        serde_json::to_string(&reported.update(vec![reading])).expect("the value serializes")
    };
    let line = r#"[{"action":"limited","identity":"ci","detail":"requests_per_second","count":7}]"#;
    assert_eq!([0, 7, 7, 14].map(&mut update), ["[]", line, "[]", line]);
}

#[tokio::test(flavor = "multi_thread")]
async fn request_flood_is_reported_without_displacing_entries() {
    let dir = tempfile::tempdir().expect("a temp directory is created");
    let path = dir.path().join("audit");
    let (queue, mut waiting) = tokio::sync::mpsc::channel(3 * super::QUEUE_REQUESTS_MAX);
    let audit = audit_with_queue(queue.clone());
    audit.requests().sender = Some(queue);
    for _ in 0..2 * super::QUEUE_REQUESTS_MAX {
        call(&audit, "ci/7", AuditBudget::Within, &ServiceError::NoLeader, 5_000);
    }
    record_entries(&audit, [1]);
    let mut file = super::file::AuditFile::open(&path, CLUSTER).expect("the audit file opens");
    while let Ok(batch) = waiting.try_recv() {
        file.write(&[batch]).expect("the entry is written");
    }
    // Reset the counter, as the writer task would after writing the batches.
    audit.requests().queued_batches.store(0, std::sync::atomic::Ordering::Relaxed);
    call(&audit, "ci/7", AuditBudget::Within, &ServiceError::NoLeader, 5_000);
    file.write(&[waiting.try_recv().expect("another entry is queued")])
        .expect("the entry is written");
    let all = actions(&path);
    assert_eq!(all.len(), super::QUEUE_REQUESTS_MAX + 3);
    assert_eq!(all[super::QUEUE_REQUESTS_MAX..], ["forced", "gap", "called"]);
    verify_file(&path, None).expect("the audit chain is intact");
}

/// Starts and stops the audit log once per index, and records that entry in between.
async fn runs(path: &Path, retention: Retention, indices: std::ops::Range<u64>) {
    for index in indices {
        let audit = Audit::start(path, retention, CLUSTER, index - 1, Metrics::new());
        let audit = audit.expect("the audit log starts");
        record_entries(&audit, [index]);
        audit.finish().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn rotated_files_form_one_chain_within_size_limit() {
    let dir = tempfile::tempdir().expect("a temp directory is created");
    let path = dir.path().join("audit");
    fs::create_dir(folder_of(&path)).expect("the directory is created");
    let foreign = folder_of(&path).join("00000001.gz");
    fs::write(&foreign, "kept by an operator").expect("the file is written");
    runs(&path, Retention::Bytes(20_000), 1..60).await;
    let earlier =
        rotated(&path).expect("the rotated files are listed").into_iter().map(|(_, path)| path);
    let files: Vec<_> = earlier.chain([path.clone()]).collect();
    let bytes: u64 =
        files.iter().map(|path| fs::metadata(path).expect("the file exists").len()).sum();
    assert!((15_000..=21_000).contains(&bytes), "{bytes} bytes in {files:?}");
    let mut head = None;
    for file in &files {
        let verified = verify_file(file, head.as_ref()).expect("the audit chain is intact");
        assert_eq!((verified.gaps, verified.first_line > 1), (0, true));
        head = Some(verified.head);
    }
    assert_eq!((head.map(|head| head.line), foreign.exists()), (Some(59 * 3), true));
}

#[tokio::test(flavor = "multi_thread")]
async fn unrotated_chain_is_not_rotated_until_limit_is_set() {
    let dir = tempfile::tempdir().expect("a temp directory is created");
    let (old, new) = (dir.path().join("old"), dir.path().join("new"));
    runs(&new, Retention::Default, 1..3).await;
    assert!(folder_of(&new).is_dir() && !Retention::Default.is_undecided(&new));
    runs(&old, Retention::External, 1..20).await;
    // Rotate the file as logrotate would.
    fs::rename(&old, dir.path().join("old.1")).expect("the file is renamed");
    runs(&old, Retention::Default, 20..40).await;
    assert!(Retention::Default.is_undecided(&old) && !folder_of(&old).exists());
    runs(&old, Retention::Bytes(100_000), 40..45).await;
    assert_eq!(rotated(&old).expect("the rotated files are listed").len(), 1);
}

#[test]
fn audit_line_is_safe_to_print_and_parses_to_exact_text() {
    let name = "##vso[a] section_end:b\u{202e}";
    let (entry, applied) = forced(name);
    let (wall_ms, records) = super::record::of(&AppliedEntry::Commands(&entry, &applied));
    let position = super::chain::LinePosition { cluster: "7", index: 1, more: 0, wall_ms };
    let mut line = String::new();
    Head::default().append(&mut line, position, &records[0]);
    assert!(line.contains(r"#\u0023vso[a] section_end\u003ab\u202e"), "{line}");
    let parsed: serde_json::Value = serde_json::from_str(&line).expect("the JSON parses");
    assert_eq!(parsed["lock"], name);
    assert_eq!(verify(line.as_bytes(), None).expect("an intact chain").head.line, 1);
}
