//! Starts a new cluster with the state of another one, from a backup or from what a stopped node has.
//!
//! ```text
//!  prepare         (oarlock restore)  source -> verified -> tokens jump -> restored snapshot in an empty data directory
//!  begin_restored  (first start)      birth as usual -> restored snapshot -> snapshot of the new cluster -> vote and log
//! ```
//! A backup is a snapshot file. Restored, it becomes the snapshot of the first member with the
//! lowest id, at a log position of its own. The other members are empty and receive it through
//! Raft. The new cluster has a new id, so it exchanges no messages with nodes of the old one. Only
//! the operator knows which tokens were granted after the backup, by the old cluster or by one that
//! was restored from it before, so the operator has to say (P2).

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;

use oarlock_core::ids::Token;
use oarlock_core::machine::Machine;
use openraft::Membership;
use openraft::storage::RaftLogStorage;
use openraft::vote::RaftLeaderId;

use crate::disk::{Disk, Files, create_dir, inherit_owner};
use crate::identity::Identity;
use crate::log::LogStore;
use crate::progress::{OnProgress, RestoreStep};
use crate::snapshot::{Header, SnapshotWriter, Snapshots};
use crate::source::{Source, SourceState, Summary, open_backup, refused};
use crate::types::{LogId, Member, NodeId, SnapshotMeta, StoredMembership, Vote};

/// Directory in the data directory in which a restored snapshot waits for the first start.
const FOLDER: &str = "restore";
const RESTORED: &str = "seed.osnap";
const UNFINISHED: &str = "seed.tmp";
/// Term written into the restored snapshot.
const TERM: u64 = 1;

/// Tokens that may have been granted after the newest entry of the source.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Given {
    /// None above this one, as the operator knows from the protected resources.
    UpTo(u64),
    /// Unknown, but covered by the jump of a restore: this source was never restored before, and its
    /// cluster is gone for good.
    FirstRestore,
}

/// A restored state that waits for the first start.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Prepared {
    pub source: Summary,
    /// Every token of the new cluster is above it.
    pub token_ceiling: u64,
    /// Locks that are closed because only other members know their holders.
    pub closed_locks: u64,
}

/// Puts the state of a source into a data directory without one, for the first start of a new
/// cluster. A failure leaves no part of a state behind, but the folder for it: a node does not start
/// there, because it would form a cluster without locks.
///
/// `amend` may change the records of the restored state. It learns when the source was written, by the wall clock in
/// milliseconds since 1970, if that is known.
pub fn prepare(
    dir: &Path,
    source: &Source<'_>,
    given: Given,
    amend: impl FnOnce(&mut Machine, Option<u64>),
    on_progress: OnProgress<'_>,
) -> io::Result<Prepared> {
    refuse_unless_empty(dir)?;
    let folder = dir.join(FOLDER);
    create_dir(&folder)?;
    inherit_owner(&folder)?;
    let SourceState { mut machine, position, summary, closed_locks } = source.read(on_progress)?;
    let above = match given {
        Given::UpTo(token) => Token(token),
        Given::FirstRestore => machine.token_ceiling(),
    };
    let ceiling = machine.restored(above).ok_or_else(|| {
        refused(format!(
            "no tokens are left above {}: a token stays below 2^53",
            above.max(machine.token_ceiling()).0
        ))
    })?;
    amend(&mut machine, source.written_wall_ms(&summary));
    let header = Header::new(summary.cluster_id, position, machine.rows().count() as u64);
    write(&folder, header, &machine, on_progress).map_err(|error| match error.kind() {
        io::ErrorKind::StorageFull => {
            let why = format!(
                "{} has no room for the state, of which the first start needs a second copy; free space, then \
                 restore again",
                dir.display()
            );
            io::Error::new(error.kind(), why)
        }
        _ => error,
    })?;
    Ok(Prepared { source: summary, token_ceiling: ceiling.0, closed_locks })
}

/// Writes the restored snapshot into a directory of its own.
fn write(
    folder: &Path,
    header: Header,
    machine: &Machine,
    on_progress: OnProgress<'_>,
) -> io::Result<()> {
    let files: Arc<dyn Files> = Arc::new(Disk::open(folder)?);
    if files.list()?.iter().any(|name| name == UNFINISHED) {
        files.remove(UNFINISHED)?;
    }
    let of = header.row_count;
    let restored = SnapshotWriter::create(&files, UNFINISHED.to_owned(), header)?;
    let rows = machine.rows().zip(1..).map(|(row, rows)| {
        on_progress(RestoreStep::Written { rows, of });
        row
    });
    restored.write_all(rows)?.persist(RESTORED)?;
    files.sync_dir()?;
    inherit_owner(&folder.join(RESTORED))
}

fn refuse_unless_empty(dir: &Path) -> io::Result<()> {
    if is_prepared(dir)? {
        return Err(refused(format!(
            "{} holds a restored state already, which waits for the first start; to restore another \
             one remove {}",
            dir.display(),
            dir.join(FOLDER).display()
        )));
    }
    for name in ["identity", "log", "snapshots", "state"] {
        if dir.join(name).try_exists()? {
            return Err(refused(format!(
                "{} is in use (it holds `{name}`): a restore creates a new cluster, with empty data \
                 directories on all nodes; move this one away",
                dir.display()
            )));
        }
    }
    Ok(())
}

/// Whether a restored state waits for the first start. If this cannot be found out, the start must
/// fail: without the restored state an empty cluster would form, and its tokens would begin anew.
fn is_prepared(dir: &Path) -> io::Result<bool> {
    let restored = dir.join(FOLDER).join(RESTORED);
    restored.try_exists().map_err(|error| {
        io::Error::new(error.kind(), format!("look for {}: {error}", restored.display()))
    })
}

/// Fails unless this node forms the cluster: a restored state can begin only there.
pub fn refuse_unless_lowest(
    node_id: NodeId,
    first_members: &BTreeMap<NodeId, Member>,
) -> io::Result<()> {
    match first_members.keys().next() {
        Some(&lowest) if lowest != node_id => Err(refused(format!(
            "a cluster is formed by its first member with the lowest id: restore on node {lowest}, and \
             start node {node_id} with an empty directory. If the machine of node {lowest} is lost, take \
             it out of `members`"
        ))),
        Some(_) | None => Ok(()),
    }
}

/// Checks at every start whether a restored snapshot waits for it. Fails if this node does not form the cluster, or if
/// the restore failed. Removes the snapshot of a cluster that already runs.
pub fn check(
    dir: &Path,
    joined: bool,
    node_id: NodeId,
    first_members: &BTreeMap<NodeId, Member>,
) -> io::Result<bool> {
    if joined {
        return clear(dir).map(|()| false);
    }
    let waits = is_prepared(dir)?;
    if waits {
        refuse_unless_lowest(node_id, first_members)?;
    } else if dir.join(FOLDER).try_exists()? {
        return Err(refused(format!(
            "the restore into {} failed or was interrupted: repeat it; only to begin without locks, remove {}",
            dir.display(),
            dir.join(FOLDER).display()
        )));
    }
    Ok(waits)
}

/// Makes the restored state that of the new cluster, before Raft starts. Returns false if none was
/// prepared. The caller must save that the node joined before Raft uses the log: until then a
/// start after a crash repeats this.
pub async fn begin_restored(dir: &Path, identity: &Identity, log: &LogStore) -> io::Result<bool> {
    if identity.joined || !is_prepared(dir)? {
        return Ok(false);
    }
    let restored = open_backup(&dir.join(FOLDER).join(RESTORED))?;
    let leader = Vote::new(TERM, identity.node_id).leader_id().to_committed();
    let index = restored.meta().last_log_id.map_or(1, |id| id.index.max(1));
    let at = LogId::new(leader, index);
    if !log.is_empty() && log.bounds() != (Some(at), Some(at)) {
        return Err(io::Error::other(
            "a restored state waits for the first start, but the log is in use already: restore again, \
             with empty data directories on all nodes",
        ));
    }
    let machine = restored.machine()?;
    let nodes: BTreeMap<NodeId, Member> = identity.members.iter().cloned().collect();
    let voters = nodes.keys().copied().collect();
    let membership = Membership::new(vec![voters], nodes).map_err(io::Error::other)?;
    let meta = SnapshotMeta {
        last_log_id: Some(at),
        last_membership: StoredMembership::new(Some(at), membership),
    };
    let snapshots = Snapshots::open(&dir.join("snapshots"), identity.cluster_id, None)?;
    let file = snapshots.begin(meta, restored.row_count())?.write_all(machine.rows())?;
    snapshots.put(&file)?;
    // The log refers to the snapshot, so it is written after it. Both records are in one stream, so
    // the sync of the vote covers the purge.
    let mut log = log.clone();
    log.purge(at).await?;
    log.save_vote(&Vote::new(TERM, identity.node_id)).await?;
    tracing::info!(rows = file.row_count(), position = %at, "the cluster begins with a restored state");
    Ok(true)
}

/// Removes the restored snapshot, once the identity says that the log is in use.
pub fn clear(dir: &Path) -> io::Result<()> {
    if !is_prepared(dir)? {
        return Ok(());
    }
    std::fs::remove_dir_all(dir.join(FOLDER))
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use super::*;
    use crate::log::{LogOptions, LogStore};
    use crate::snapshot::SnapshotFile;
    use oarlock_core::command::{Command, Entry, LEVEL};
    use oarlock_core::time::LeaseTime;

    fn identity() -> Identity {
        let members = vec![(1, Member::default()), (2, Member::default())];
        Identity { cluster_id: 7, node_id: 1, members, ..Identity::default() }
    }

    fn log(dir: &Path) -> LogStore {
        let files = Disk::open(&dir.join("log")).expect("a directory");
        let fatal = Arc::new(|why: &str| panic!("{why}"));
        LogStore::open(Arc::new(files), LogOptions::default(), Box::new(|_, _| {}), fatal)
            .expect("a log")
    }

    /// A backup of a machine whose clock moved.
    fn backup(dir: &Path) -> PathBuf {
        let mut machine = Machine::new();
        let commands = vec![(LeaseTime(9), Command::Advance)];
        machine.apply(&Entry { level: LEVEL, wall_ms: 0, commands }).expect("a known level");
        let at = LogId::new(Vote::new(5, 3).leader_id().to_committed(), 40);
        let meta = SnapshotMeta { last_log_id: Some(at), ..SnapshotMeta::default() };
        let files: Arc<dyn Files> = Arc::new(Disk::open(dir).expect("a directory"));
        let header = Header::new(99, meta, machine.rows().count() as u64);
        let writer = SnapshotWriter::create(&files, "part".to_owned(), header).expect("a file");
        writer.write_all(machine.rows()).expect("rows").persist("a.backup").expect("a name");
        dir.join("a.backup")
    }

    fn prepared(dir: &Path, file: &Path, given: Given) -> Prepared {
        let source = Source::Backup { file, others: &[] };
        prepare(dir, &source, given, |_, _| {}, &|_| {}).expect("it is prepared")
    }

    fn current(dir: &Path) -> SnapshotFile {
        let snapshots = Snapshots::open(&dir.join("snapshots"), 7, None).expect("the directory");
        snapshots.current().expect("a snapshot of the new cluster")
    }

    #[tokio::test]
    async fn a_power_cut_while_a_restored_state_begins_costs_nothing() {
        let dir = tempfile::tempdir().expect("a directory");
        let backup = backup(&dir.path().join("elsewhere"));
        let dir = dir.path();
        let prepared = prepared(dir, &backup, Given::UpTo(1_000));
        let (held, ceiling) = (prepared.source, prepared.token_ceiling);
        assert_eq!((held.cluster_id, held.applied_index), (99, 40));
        assert_eq!(ceiling, 1_000 + oarlock_core::limits::TOKEN_JUMP);
        // Power cut before the log was written: the snapshot exists, the log is empty.
        assert!(begin_restored(dir, &identity(), &log(dir)).await.expect("it begins"));
        std::fs::remove_dir_all(dir.join("log")).expect("the log is lost");
        for cut in ["after the snapshot", "after the log"] {
            let log = log(dir);
            let members = BTreeMap::from([(1, Member::default()), (2, Member::default())]);
            let waits = check(dir, false, 1, &members).expect("it is the lowest");
            assert!(waits, "{cut}: the identity does not say that it joined");
            assert!(begin_restored(dir, &identity(), &log).await.expect(cut), "{cut}");
            let file = current(dir);
            let at = file.meta().last_log_id;
            assert_eq!(at.map(|id| (id.leader_id.term, id.index)), Some((1, 40)), "{cut}");
            assert_eq!(log.bounds(), (at, at), "{cut}");
            assert!(!log.is_empty(), "{cut}: the vote is there");
            let machine = file.machine().expect("rows");
            assert_eq!(machine.token_ceiling().0, ceiling, "{cut}");
            assert_eq!(machine.now(), LeaseTime(9), "{cut}: the lease clock goes on");
            assert_eq!(
                file.meta().last_membership.voter_ids().collect::<Vec<_>>(),
                [1, 2],
                "{cut}"
            );
        }
        let waits = check(dir, true, 1, &BTreeMap::new()).expect("its cluster runs");
        assert!(!waits, "once the identity is written");
        assert!(!is_prepared(dir).expect("it can be looked at"));
    }

    #[tokio::test]
    async fn a_log_in_use_is_not_overwritten() {
        let dir = tempfile::tempdir().expect("a directory");
        let backup = backup(&dir.path().join("elsewhere"));
        prepared(dir.path(), &backup, Given::FirstRestore);
        let log = log(dir.path());
        let mut writer = log.clone();
        writer.save_vote(&Vote::new(3, 2)).await.expect("a vote");
        let why = begin_restored(dir.path(), &identity(), &log).await.expect_err("refused");
        assert!(why.to_string().contains("in use already"), "{why}");
        let joined = Identity { joined: true, ..identity() };
        let has_begun = begin_restored(dir.path(), &joined, &log)
            .await
            .expect("what runs has no more to do with it");
        assert!(!has_begun);
    }

    #[test]
    fn a_restored_snapshot_that_cannot_be_looked_at_is_not_taken_for_none() {
        let dir = tempfile::tempdir().expect("a directory");
        // A path below a file cannot be read, even by root.
        std::fs::write(dir.path().join(FOLDER), b"a file").expect("a file");
        let members = BTreeMap::from([(1, Member::default())]);
        assert!(check(dir.path(), false, 1, &members).is_err());
    }

    #[test]
    fn an_unfinished_restore_is_begun_again() {
        let dir = tempfile::tempdir().expect("a directory");
        let backup = backup(&dir.path().join("elsewhere"));
        let folder = dir.path().join(FOLDER);
        std::fs::create_dir_all(&folder).expect("a directory");
        std::fs::write(folder.join(UNFINISHED), b"half").expect("a file");
        let members = BTreeMap::from([(1, Member::default())]);
        let why = check(dir.path(), false, 1, &members).expect_err("its locks would be missing");
        assert!(why.to_string().contains("repeat it"), "{why}");
        prepared(dir.path(), &backup, Given::FirstRestore);
        assert!(is_prepared(dir.path()).expect("it can be looked at"));
    }

    #[test]
    fn a_node_does_not_start_empty_after_a_restore_that_failed() {
        let dir = tempfile::tempdir().expect("a directory");
        let missing = dir.path().join("missing.backup");
        let target = dir.path().join("node1");
        let source = Source::Backup { file: &missing, others: &[] };
        prepare(&target, &source, Given::FirstRestore, |_, _| {}, &|_| {})
            .expect_err("there is no backup");
        let members = BTreeMap::from([(1, Member::default())]);
        assert!(check(&target, false, 1, &members).is_err());
        prepared(&target, &backup(&dir.path().join("elsewhere")), Given::FirstRestore);
        assert!(check(&target, false, 1, &members).expect("it waits"));
    }
}
