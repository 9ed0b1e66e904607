//! What the peer listener needs of Raft. It depends on no state machine, and tests can replace it.

use std::io;
use std::sync::Arc;

use futures_util::FutureExt;
use oarlock_service::call::NodeId;
use oarlock_service::replicator::BoxFuture;
use oarlock_storage::blocking::blocking;
use oarlock_storage::log::SyncWaitFn;
use oarlock_storage::snapshot::{SnapshotFile, SnapshotReceiver, Snapshots};
use oarlock_storage::state_machine::RaftHandle;
use oarlock_storage::types::{LogId, Member, SnapshotMeta, TypeConfig, Vote};
use openraft::async_runtime::WatchReceiver;
use openraft::raft::SnapshotResponse;
use openraft::type_config::alias::SnapshotOf;

use crate::transport::wire::{Request, Response, misplaced};

/// Raft on this node, as its peers reach it. An error means that Raft is stopping, or that the request is
/// not for Raft.
pub trait RaftPeer: Send + Sync + 'static {
    /// Answers an append, a vote or a transfer of leadership. Requests count as received in the
    /// order in which the returned futures are first polled.
    fn answer(&self, request: Request) -> BoxFuture<io::Result<Response>>;
    /// Returns whether `vote` is the node's current vote in memory, without waiting for the disk.
    fn follows(&self, vote: Vote) -> BoxFuture<bool>;
    /// Creates the file for a snapshot from a peer. Blocks for the disk.
    fn receive(&self) -> io::Result<SnapshotReceiver>;
    /// Installs a snapshot whose file was received and verified, if its rows are a state.
    fn install(
        &self,
        vote: Vote,
        meta: SnapshotMeta,
        snapshot: SnapshotFile,
    ) -> BoxFuture<io::Result<SnapshotResponse<TypeConfig>>>;
    /// Returns a node as the membership knows it.
    fn member(&self, id: NodeId) -> Option<Member>;
}

/// openraft's handle, the directory for received snapshots, and a function that waits for the log.
impl RaftPeer for (RaftHandle, Arc<Snapshots>, SyncWaitFn) {
    fn answer(&self, request: Request) -> BoxFuture<io::Result<Response>> {
        let raft = self.0.clone();
        async move {
            let answer = match request {
                Request::Append(rpc) => raft.append_entries(rpc).await.map(Response::Append),
                Request::Vote(rpc) => raft.vote(rpc).await.map(Response::Vote),
                Request::PreVote(rpc) => raft.pre_vote(rpc).await.map(Response::Vote),
                Request::Transfer(rpc) => {
                    let answer = raft.handle_transfer_leader(rpc).await;
                    return answer.map(Response::Transfer).map_err(io::Error::other);
                }
                _ => return Err(misplaced()),
            };
            answer.map_err(io::Error::other)
        }
        .boxed()
    }

    fn follows(&self, vote: Vote) -> BoxFuture<bool> {
        let raft = self.0.clone();
        async move { raft.with_raft_state(move |it| *it.vote_ref() == vote).await.unwrap_or(false) }
            .boxed()
    }

    fn receive(&self) -> io::Result<SnapshotReceiver> {
        self.1.receive()
    }

    fn install(
        &self,
        vote: Vote,
        meta: SnapshotMeta,
        snapshot: SnapshotFile,
    ) -> BoxFuture<io::Result<SnapshotResponse<TypeConfig>>> {
        let raft = self.0.clone();
        let snapshots = Arc::clone(&self.1);
        let synced = Arc::clone(&self.2);
        async move {
            let upto = meta.last_log_id;
            // Raft ends at an installation that fails, and would find a bad file again at each start.
            let file = snapshot.clone();
            blocking(move || file.load()).await.inspect_err(|error| {
                tracing::error!(%error, "the leader's snapshot is refused; it has to send another");
            })?;
            // While an answer to an append waits for the disk, openraft puts the installation off,
            // but forgets at once the entries that the snapshot replaces. It panics when it applies
            // one of them. So the installation begins when nothing waits.
            synced().await?;
            let snapshot = SnapshotOf::<TypeConfig, SnapshotFile> { meta, snapshot };
            let installed = raft.install_full_snapshot(vote, snapshot).await;
            let answer = installed.map_err(io::Error::other)?;
            if answer.vote == vote {
                until_durable(&synced, &snapshots, upto).await?;
            }
            Ok(answer)
        }
        .boxed()
    }

    fn member(&self, id: NodeId) -> Option<Member> {
        let watched = self.0.server_metrics();
        let metrics = watched.borrow_watched();
        let mut nodes = metrics.membership_config.nodes();
        nodes.find(|(known, _)| **known == id).map(|(_, member)| member.clone())
    }
}

/// Fails unless this node would still have everything up to an entry after a power loss. openraft
/// does not install a snapshot of entries that it knows to be committed, and answers at once, while
/// the log up to there may still be on its way to the disk. The leader takes the answer as durable.
/// If this node came back with less, the leader would ask for ever for entries that are not there.
async fn until_durable(
    synced: &SyncWaitFn,
    snapshots: &Snapshots,
    upto: Option<LogId>,
) -> io::Result<()> {
    let held = snapshots.current().and_then(|file| file.meta().last_log_id);
    if held >= upto || synced().await? >= upto {
        return Ok(());
    }
    Err(io::Error::other("not all that the snapshot stands for is on this disk"))
}

#[cfg(test)]
mod tests {
    use oarlock_storage::types::StoredMembership;
    use openraft::vote::RaftLeaderIdExt;
    use tokio::sync::oneshot;

    use super::*;

    type LeaderId = <TypeConfig as openraft::RaftTypeConfig>::LeaderId;

    fn id(index: u64) -> LogId {
        LogId::new(LeaderId::new_committed(1, 1), index)
    }

    /// Returns a log that is synced up to this id, or that cannot be synced.
    fn log(synced: Result<Option<LogId>, &'static str>) -> SyncWaitFn {
        Arc::new(move || std::future::ready(synced.map_err(io::Error::other)).boxed())
    }

    #[tokio::test]
    async fn a_snapshot_is_answered_for_only_when_log_or_snapshots_hold_it_durably() {
        let dir = tempfile::tempdir().expect("a directory");
        let snapshots = Snapshots::open(dir.path(), 7, None).expect("snapshots");
        let upto = Some(id(9));
        for (synced, is_durable) in [
            (Ok(None), false),
            (Ok(Some(id(8))), false),
            (Ok(upto), true),
            (Ok(Some(id(10))), true),
            (Err("the disk failed"), false),
        ] {
            let answer = until_durable(&log(synced), &snapshots, upto).await;
            assert_eq!(answer.is_ok(), is_durable, "{synced:?}: {answer:?}");
        }
        // A snapshot of nothing needs nothing on the disk.
        until_durable(&log(Ok(None)), &snapshots, None).await.expect("nothing is to be kept");

        let last_membership = StoredMembership::default();
        let meta = SnapshotMeta { last_log_id: upto, last_membership };
        let written = snapshots.begin(meta, 0).and_then(|writer| writer.finish(0));
        snapshots.put(&written.expect("a snapshot")).expect("it is kept");
        let fails = log(Err("the log need not be asked"));
        until_durable(&fails, &snapshots, upto).await.expect("the snapshot holds it");
        until_durable(&fails, &snapshots, Some(id(10))).await.expect_err("one entry more");
    }

    #[tokio::test]
    async fn the_answer_waits_for_the_disk() {
        let dir = tempfile::tempdir().expect("a directory");
        let snapshots = Snapshots::open(dir.path(), 7, None).expect("snapshots");
        let (finish, disk) = oneshot::channel::<()>();
        let disk = Arc::new(std::sync::Mutex::new(Some(disk)));
        let synced: SyncWaitFn = Arc::new(move || {
            let disk = disk.lock().expect("unpoisoned").take();
            async move {
                let disk = disk.ok_or_else(|| io::Error::other("asked once"))?;
                disk.await.map_err(io::Error::other)?;
                Ok(Some(id(9)))
            }
            .boxed()
        });
        let mut answer = until_durable(&synced, &snapshots, Some(id(9))).boxed();
        assert!((&mut answer).now_or_never().is_none(), "the disk has not finished");
        finish.send(()).expect("it waits");
        answer.await.expect("it is durable");
    }
}
