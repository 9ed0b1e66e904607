//! Receives a snapshot from the leader.
//!
//! The chunks are written in order to a temporary file, and the whole file is verified before it is
//! passed to Raft. An aborted transfer leaves no file.

use std::io;
use std::sync::Arc;

use oarlock_storage::blocking::blocking;
use oarlock_storage::snapshot::SnapshotReceiver;
use oarlock_storage::types::{SnapshotMeta, Vote};

use crate::transport::raft_peer::RaftPeer;
use crate::transport::wire::{Bytes, Request, Response, misplaced};

/// Assembles the chunks of a Raft snapshot that the leader sends on one connection into a temporary
/// file, which is verified before it is installed.
#[derive(Default)]
pub(super) struct SnapshotAssembler(Option<PartialSnapshot>);

/// A snapshot that has been announced and not completely received.
struct PartialSnapshot {
    vote: Vote,
    meta: SnapshotMeta,
    total_bytes: u64,
    file: SnapshotReceiver,
}

impl SnapshotAssembler {
    /// Handles the announcement or the next chunk of a snapshot. `SnapshotWanted` asks the sender
    /// to continue, and an error aborts the transfer.
    pub(super) async fn handle(
        &mut self,
        request: Request,
        raft: &Arc<dyn RaftPeer>,
    ) -> io::Result<Response> {
        match request {
            Request::SnapshotBegin { vote, meta, bytes } => {
                // Remove an unfinished snapshot first: there may be space for one only.
                self.0 = None;

                let raft = Arc::clone(raft);
                let file = blocking(move || raft.receive()).await?;
                self.0 = Some(PartialSnapshot { vote, meta, total_bytes: bytes, file });
                Ok(Response::SnapshotWanted)
            }
            Request::SnapshotChunk { offset, bytes } => {
                // Take the snapshot out, so that an error drops it and removes its file.
                let Some(snapshot) = self.0.take() else {
                    return Err(io::Error::other(
                        "received a snapshot chunk before the snapshot's header",
                    ));
                };

                let snapshot = snapshot.write(offset, bytes).await?;
                if snapshot.file.bytes() < snapshot.total_bytes {
                    self.0 = Some(snapshot);
                    return Ok(Response::SnapshotWanted);
                }
                snapshot.install(raft).await
            }
            _ => Err(misplaced()),
        }
    }
}

impl PartialSnapshot {
    /// Appends a chunk. It takes and returns `self`, because the write runs on a blocking thread.
    async fn write(mut self, offset: u64, Bytes(chunk): Bytes) -> io::Result<Self> {
        if self.file.bytes() != offset {
            return Err(io::Error::other("a snapshot chunk is missing"));
        }
        if chunk.is_empty() || offset.saturating_add(chunk.len() as u64) > self.total_bytes {
            return Err(io::Error::other("the snapshot is longer than announced"));
        }

        blocking(move || {
            self.file.write(&chunk)?;
            Ok(self)
        })
        .await
    }

    /// Verifies the complete file, and passes it to Raft.
    async fn install(self, raft: &Arc<dyn RaftPeer>) -> io::Result<Response> {
        let Self { vote, meta, file, .. } = self;
        let snapshot = blocking(move || file.finish()).await.inspect_err(|error| {
            tracing::error!(%error, "cannot store the leader's snapshot; check this node's disk");
        })?;
        if *snapshot.meta() != meta {
            return Err(io::Error::other(
                "the received snapshot does not match its announced metadata",
            ));
        }

        raft.install(vote, meta, snapshot).await.map(Response::Snapshot)
    }
}
