//! This build opens what released builds stored. Data directories, logs and backups are recorded in
//! `tests/released`, with one folder for each released commit.
//!
//! The recorded nodes know each other by their old addresses, which may be in use on this machine.
//! So the test opens their stores without starting the nodes. A backup contains no addresses, so it
//! is restored into a cluster of real processes.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use oarlock_core::command::{Acquire, Command, Entry, LEVEL, LeaseTerm, Mode};
use oarlock_core::history::PastGrant;
use oarlock_core::ids::{LeaseId, LockName, Metadata, Owner, SessionId};
use oarlock_core::listing::Listing;
use oarlock_core::machine::Machine;
use oarlock_core::outcome::{EndReason, Holder, Outcome};
use oarlock_core::query::{LockView, SessionView};
use oarlock_core::search::HistorySearch;
use oarlock_core::time::{Grace, LockDelay, Ttl, Wait};
use oarlock_service::auth::book::Book;
use oarlock_service::auth::credential::{Proof, RECORDS};
use oarlock_storage::disk::Disk;
use oarlock_storage::identity::Identity;
use oarlock_storage::log::{Fatal, LogOptions, LogStore};
use oarlock_storage::options::Options;
use oarlock_storage::snapshot::SnapshotFile;
use oarlock_storage::state_machine::recovery::{self, LogFacts};
use openraft::{EntryPayload, RaftLogReader};
use serde_json::{Map, Value, json};

use crate::backups::{restored, restored_with};

/// Segments are preallocated to this size. The recorded ones lack the zeros at their end.
const SEGMENT_BYTES: u64 = 16 * 1024 * 1024;

/// The folders of all released commits.
fn releases() -> Vec<PathBuf> {
    let all = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/released");
    let entries = fs::read_dir(all).expect("the folder of releases");
    let paths = entries.map(|entry| entry.expect("an entry").path());
    let releases: Vec<PathBuf> = paths.filter(|path| path.is_dir()).collect();
    assert!(!releases.is_empty(), "no release is recorded");
    releases
}

fn recorded(release: &Path, name: &str) -> Value {
    let text = fs::read_to_string(release.join(name)).expect("a recorded answer");
    serde_json::from_str(&text).expect("JSON")
}

fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).expect("a folder");
    for entry in fs::read_dir(from).expect("a recorded folder") {
        let path = entry.expect("an entry").path();
        let copied = to.join(path.file_name().expect("a name"));
        if path.is_dir() {
            copy(&path, &copied);
            continue;
        }
        fs::copy(&path, &copied).expect("a copy");
        if copied.extension().is_some_and(|it| it == "seg") {
            let segment = fs::File::options().write(true).open(&copied).expect("the segment");
            segment.set_len(SEGMENT_BYTES).expect("its size");
        }
    }
}

/// The state and the log of a recorded node.
struct Opened {
    stored: Machine,
    /// The index of the last entry that the stored state contains.
    applied: u64,
    log: Vec<(u64, Entry)>,
}

impl Opened {
    async fn of(recorded: &Path) -> Self {
        let dir = tempfile::tempdir().expect("a temporary directory");
        copy(recorded, dir.path());
        let identity = Identity::load(dir.path()).expect("readable").expect("an identity");
        let fatal: Fatal = Arc::new(|why| panic!("{why}"));
        let files = Disk::open(&dir.path().join("log")).expect("the folder of the log");
        let observe = Box::new(|_, _| {});
        let options = LogOptions::default();
        let log = LogStore::open(Arc::new(files), options, observe, Arc::clone(&fatal));
        let mut log = log.expect("the log opens");
        let last_purged = log.bounds().1;
        let options = Options::new(dir.path().to_owned(), identity.cluster_id);
        let snapshots = recovery::open_snapshots(&options, last_purged).expect("snapshots open");
        let facts = LogFacts { has: &|id| log.has(id), last_purged };
        let (_, handle) =
            recovery::open(&options, snapshots, &facts, fatal).expect("a state opens");
        assert!(!handle.was_rebuilt(), "the stored view is used as it is");
        let (stored, applied) = handle.with_position(|machine, position| {
            (machine.clone(), position.last_log_id.expect("something was applied").index)
        });
        let entries = log.try_get_log_entries(0..).await.expect("the log is readable");
        let commands = entries.into_iter().filter_map(|entry| match entry.payload {
            EntryPayload::Normal(proposal) => Some((entry.log_id.index, Entry::clone(&proposal.0))),
            EntryPayload::Blank | EntryPayload::Membership(_) => None,
        });
        let log = commands.collect();
        handle.close(Duration::MAX);
        Self { stored, applied, log }
    }

    /// Applies the entries of the log that lie in the range.
    fn apply(&self, machine: &mut Machine, range: impl std::ops::RangeBounds<u64>) {
        for (index, entry) in self.log.iter().filter(|(index, _)| range.contains(index)) {
            let applied = machine.apply(entry);
            assert!(applied.is_ok(), "entry {index} is refused: {applied:?}");
        }
    }
}

fn time(wall_ms: u64) -> String {
    humantime::format_rfc3339_millis(UNIX_EPOCH + Duration::from_millis(wall_ms)).to_string()
}

fn metadata(of: &Metadata) -> Value {
    of.entries().map(|(key, value)| (key.to_owned(), json!(value))).collect::<Map<_, _>>().into()
}

/// Adds the mode to an object, as the API shows it.
fn with_mode(mode: Mode, mut object: Value) -> Value {
    object["mode"] = match mode {
        Mode::Exclusive => json!("exclusive"),
        Mode::Shared => json!("shared"),
        Mode::Permits(permits) => {
            object["permits"] = json!(permits.count());
            object["limit"] = json!(permits.limit());
            json!("permits")
        }
    };
    object
}

/// A holder as the API shows it, without fields that change with time.
fn holder(holder: &Holder) -> Value {
    let object = json!({
        "owner": holder.owner.as_str(),
        "token": holder.token.0,
        "since": time(holder.since_wall_ms),
        "in_session": holder.in_session,
        "metadata": metadata(&holder.metadata),
    });
    with_mode(holder.mode, object)
}

fn lock(view: &LockView) -> Value {
    json!({
        "lock": view.name.as_str(),
        "held": view.holder_count > 0,
        "holders": view.holders.iter().map(holder).collect::<Vec<_>>(),
        "holder_count": view.holder_count,
        "waiters": [],
        "queue_length": view.queue_length,
        "last_token": view.last_token.map(|token| token.0),
        "token_ceiling": view.token_ceiling.0,
        "revision": view.revision.map(|revision| revision.0),
    })
}

fn past(grant: &PastGrant) -> Value {
    let end = grant.end.as_ref().expect("it ended");
    assert_eq!(end.how, EndReason::Released);
    let object = json!({
        "lock": grant.name.as_str(),
        "token": grant.token.0,
        "owner": grant.owner.as_str(),
        "metadata": metadata(&grant.metadata),
        "since": time(grant.granted_wall_ms),
        "until": time(end.wall_ms),
        "waited_ms": grant.waited_ms,
        "held_ms": grant.held_ms,
        "how": "released",
    });
    with_mode(grant.mode, object)
}

/// The recorded locks, without fields that change with time.
fn recorded_locks(release: &Path) -> Value {
    let mut locks = recorded(release, "locks.json")["locks"].take();
    for lock in locks.as_array_mut().expect("locks") {
        for holder in lock["holders"].as_array_mut().expect("holders") {
            let holder = holder.as_object_mut().expect("a holder");
            for passing in ["held_ms", "renewed_ms_ago", "remaining_ms"] {
                assert!(holder.remove(passing).is_some(), "{passing} was answered");
            }
        }
    }
    locks
}

/// Compares a state with the recorded responses of the released build.
fn agrees(machine: &Machine, release: &Path) {
    assert_eq!(machine.check(), Ok(()));
    let page = machine.list_locks(&mut Listing::new("", None, 1_000), usize::MAX);
    let page = page.break_value().expect("a whole page");
    let locks: Vec<Value> = page.locks.iter().map(lock).collect();
    assert_eq!(json!(locks), recorded_locks(release));

    let value = recorded(release, "value.json");
    let name = LockName::new(value["lock"].as_str().expect("a name")).expect("a lock");
    let info = machine.value(&name).expect("its value");
    let fenced = machine.fence(&name, info.token).is_ok();
    let found = json!({
        "lock": name.as_str(), "value": info.value.as_str(), "token": info.token.0,
        "owner": info.owner.as_str(), "written": time(info.written_wall_ms),
        "revision": info.revision.0, "current": fenced,
    });
    assert_eq!(found, value);

    let history = recorded(release, "history.json");
    let name = LockName::new(history["lock"].as_str().expect("a name")).expect("a lock");
    let page = machine.search_history(&mut HistorySearch::new(name, None, 1_000), usize::MAX);
    let grants = page.break_value().expect("a whole page").grants;
    assert_eq!(json!(grants.iter().map(past).collect::<Vec<_>>()), history["grants"]);

    let session = recorded(release, "session.json");
    let id = session["session_id"].as_str().expect("an id");
    let id = SessionId(u128::from_str_radix(id, 16).expect("hexadecimal digits"));
    let SessionView::Open(open) = machine.session(id) else { panic!("the session is not open") };
    assert_eq!(json!(open.owner.as_str()), session["owner"]);
    assert_eq!(
        json!((open.ttl_ms, open.lease_count)),
        json!([session["ttl_ms"], session["leases"]])
    );

    let records = machine.cluster_records(RECORDS);
    let book = Book::read(records.map(|(key, it)| (key.as_str(), it.value.as_bytes())));
    let token = |it: &Arc<oarlock_service::auth::credential::Credential>| {
        json!({
            "token_id": it.id,
            "name": it.name,
            "certificate": it.proof == Proof::Certificate,
            "rights": it.rights.iter().map(ToString::to_string).collect::<Vec<_>>(),
            "expires_in_ms": null,
        })
    };
    let tokens: Vec<Value> = book.all().map(token).collect();
    assert_eq!(json!(tokens), recorded(release, "tokens.json")["tokens"]);
}

fn acquire(lease_id: u128, name: &str) -> Command {
    Command::Acquire(Acquire {
        lease_id: LeaseId(lease_id),
        name: LockName::new(name).expect("a name"),
        owner: Owner::new("present").expect("an owner"),
        mode: Mode::Exclusive,
        term: LeaseTerm::Ttl(Ttl::new(60_000).expect("a TTL")),
        wait: Wait::NONE,
        grace: Grace::new(500).expect("a grace"),
        request_id: None,
        metadata: Metadata::default(),
        lock_delay: LockDelay::NONE,
    })
}

#[tokio::test]
async fn the_data_directories_of_a_released_build_open_with_all_that_they_held() {
    for release in releases() {
        for node in ["node1", "node2", "node3"] {
            let opened = Opened::of(&release.join(node)).await;
            let mut machine = opened.stored.clone();
            opened.apply(&mut machine, opened.applied + 1..);
            agrees(&machine, &release);

            // After the upgrade, the cluster applies the newest rules.
            let now = machine.now();
            let commands = vec![(now, acquire(1, "new")), (now, acquire(2, "kept/forever"))];
            let ceiling = machine.token_ceiling();
            let applied = machine.apply(&Entry { level: LEVEL, wall_ms: 0, commands });
            let outcomes = applied.expect("a known level").outcomes;
            assert!(matches!(&outcomes[0], Outcome::Granted(new) if new.token > ceiling));
            assert!(matches!(&outcomes[1], Outcome::Rejected(_)), "it is still held: {outcomes:?}");
        }
    }
}

#[tokio::test]
async fn the_log_of_a_released_build_gives_the_state_that_this_build_made_of_it() {
    for release in releases() {
        let file = fs::File::open(release.join("backup.oarlock")).expect("the backup");
        let backup = SnapshotFile::of_any_cluster(Arc::new(file)).expect("it opens");
        let upto = backup.meta().last_log_id.expect("a position").index;
        let rows = backup.rows().expect("rows").map(|row| row.expect("a row"));
        // The rows of a snapshot are sorted by their bytes, so they are sorted again for the
        // comparison.
        let rows: BTreeMap<_, _> = rows.collect();
        for node in ["node1", "node2", "node3"] {
            let opened = Opened::of(&release.join(node)).await;
            let mut machine = Machine::new();
            opened.apply(&mut machine, ..=opened.applied);
            assert!(machine.rows().eq(opened.stored.rows()), "{node} stored another state");
        }
        let opened = Opened::of(&release.join("node1")).await;
        let mut machine = Machine::new();
        opened.apply(&mut machine, ..=upto);
        assert!(machine.rows().eq(rows), "the backup has another state");
    }
}

#[test]
fn a_backup_and_each_node_of_a_released_build_begin_a_new_cluster() {
    for release in releases() {
        begins_again(&release, &["backup.oarlock"]);
        for node in ["node1", "node2", "node3"] {
            begins_again(&release, &["--from-node", node]);
        }
    }
}

#[test]
fn the_access_tokens_in_a_backup_of_a_released_build_are_kept() {
    for release in releases() {
        let backup = release.join("backup.oarlock").display().to_string();
        let (cluster, shown) = restored_with(&[&backup, "--first-restore", "--keep-access"]);
        let ids = |of: &Value| -> Vec<Value> {
            of.as_array().expect("a list").iter().map(|it| it["token_id"].clone()).collect()
        };
        assert_eq!(ids(&shown["credentials"]), ids(&recorded(&release, "tokens.json")["tokens"]));
        assert_eq!(cluster.insist("GET", "/v1/locks/kept/forever", "").status, 401);
    }
}

/// Starts a new cluster with the state that the last argument names, and compares its locks with the
/// recorded ones.
fn begins_again(release: &Path, source: &[&str]) {
    let (name, options) = source.split_last().expect("a name");
    let path = release.join(name).display().to_string();
    let (cluster, above) = restored(&[options, &[&path, "--first-restore"]].concat());
    let locks = recorded_locks(release);
    for lock in locks.as_array().expect("locks") {
        let path = format!("/v1/locks/{}", lock["lock"].as_str().expect("a name"));
        let found = cluster.insist("GET", &path, "").body;
        for field in ["held", "holder_count", "last_token"] {
            assert_eq!(found[field], lock[field], "{field} of {path} from {name}");
        }
        let tokens = |of: &Value| -> Vec<Value> {
            let holders = of["holders"].as_array().expect("holders").iter();
            holders.map(|it| json!([it["owner"], it["token"], it["mode"]])).collect()
        };
        assert_eq!(tokens(&found), tokens(lock), "{path} from {name}");
    }
    let new = cluster.acquire("new", r#"{"owner":"present","ttl_ms":60000}"#);
    assert!(new.number("token") > above, "{new:?}");
}
