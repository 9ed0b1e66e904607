//! The versions of states that are being read.
//!
//! A write deletes the chunks of the previous version, which other clients may still be reading.
//! Terraform does not retry a response that ends early. The readers of a version therefore share
//! references to its chunks, which keep them in memory.
//!
//! Slow readers could keep any number of old versions that way. Whenever a read starts, a node
//! therefore keeps only [`RETAINED_CHUNKS_MAX`] chunks of replaced versions, of those whose reads
//! started last. The readers of the others fail. The names of chunks are unique to their version, so a
//! reader never mixes two versions.
//!
//! A read gets the manifest from the leader, and the chunks from the local state if it has them,
//! because a chunk never changes. From the leader, each reader at a follower would get its own
//! copy.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use oarlock_core::ids::{LockName, Payload};
use oarlock_core::query::KeyView;
use oarlock_service::Service;
use oarlock_service::request::RequestContext;
use oarlock_service::rpc::error::ServiceError;
use oarlock_service::rpc::typed;
use tokio::sync::{Mutex as FifoMutex, OnceCell};

use super::compression::StateDigest;

/// 32 MiB, which are four states of the largest size.
pub(super) const RETAINED_CHUNKS_MAX: usize = 512;
/// Limits each read at the leader to 1 MiB.
const CHUNKS_PER_READ: usize = 16;

/// The versions whose chunks a node retains, in the order in which their latest reads started.
#[derive(Default)]
pub(super) struct RetainedVersions(Mutex<VecDeque<Weak<Version>>>);

/// One version of a state, in its compressed form.
pub(super) struct Version {
    pub(super) chunk_count: usize,
    /// The names of the chunks. Empty if the version was created from the chunks themselves.
    names: Vec<LockName>,
    /// One entry for each chunk, or none once the version is no longer retained.
    retained: Mutex<Vec<Option<Payload>>>,
    /// Held during a lookup of chunks, so that many readers do not each fetch them from the leader.
    lookup_mutex: FifoMutex<()>,
    /// Determined by the first reader.
    pub(super) digest: OnceCell<StateDigest>,
}

impl RetainedVersions {
    /// Returns the version that consists of the chunks with these names.
    pub(super) fn open(&self, names: Vec<LockName>, service: &Service) -> Arc<Version> {
        let mut queue = lock(&self.0);
        let mut versions: VecDeque<_> = queue.iter().filter_map(Weak::upgrade).collect();

        // The name of the last chunk includes the state's name, the version's id and the count.
        let index = versions.iter().position(|version| version.names.last() == names.last());
        let version = match index.and_then(|index| versions.remove(index)) {
            Some(version) => version,
            None => Version::new(vec![None; names.len()], names),
        };
        versions.push_back(Arc::clone(&version));

        // A current version shares its chunks with the state machine, so it costs nothing.
        queue.clear();
        let mut replaced_chunks = 0;
        for version in versions.iter().rev() {
            let is_current = version
                .names
                .last()
                .is_some_and(|name| payload_of(service.local_key(name)).is_some());
            if !is_current {
                replaced_chunks += version.chunk_count;
            }
            if is_current || replaced_chunks <= RETAINED_CHUNKS_MAX {
                queue.push_front(Arc::downgrade(version));
            } else {
                lock(&version.retained).clear();
            }
        }
        version
    }
}

impl Version {
    /// Creates a version from chunks that its request already holds.
    pub(super) fn from_chunks(chunks: &[Payload]) -> Arc<Self> {
        Self::new(chunks.iter().cloned().map(Some).collect(), Vec::new())
    }

    fn new(retained: Vec<Option<Payload>>, names: Vec<LockName>) -> Arc<Self> {
        Arc::new(Self {
            chunk_count: retained.len(),
            names,
            retained: Mutex::new(retained),
            lookup_mutex: FifoMutex::default(),
            digest: OnceCell::new(),
        })
    }

    /// Returns a chunk, or `None` if it was deleted because the state has been replaced.
    pub(super) async fn chunk(
        &self,
        index: usize,
        service: &Service,
        request: &RequestContext,
    ) -> Result<Option<Payload>, ServiceError> {
        let _lookup_guard = self.lookup_mutex.lock().await;

        // A retained version takes all its chunks at once, before a write can delete them.
        let names = match lock(&self.retained).get(index) {
            Some(Some(chunk)) => return Ok(Some(chunk.clone())),
            Some(None) => &self.names[index..],
            None => &self.names[index..=index],
        };

        // A chunk never changes, so even a stale read is correct. It shares the bytes of this node's
        // state, whereas a follower would get a copy from the leader.
        let (local, _age) =
            service.read_stale(&request.caller, typed::keys(names.to_vec())).await?;
        if let Some(chunk) = self.retain(index, local.body) {
            return Ok(Some(chunk));
        }

        // This node may not have applied the chunk yet.
        let names = names.iter().take(CHUNKS_PER_READ).cloned().collect();
        let current = service.send(request, typed::keys(names)).await?;
        Ok(self.retain(index, current.body))
    }

    /// Retains the chunks that were found from `index` on, and returns the chunk at `index`.
    fn retain(&self, index: usize, views: Vec<KeyView>) -> Option<Payload> {
        let first_chunk = views.first().cloned().and_then(payload_of);
        for (entry, view) in lock(&self.retained).iter_mut().skip(index).zip(views) {
            if entry.is_none() {
                *entry = payload_of(view);
            }
        }
        first_chunk
    }
}

fn payload_of(view: KeyView) -> Option<Payload> {
    match view {
        KeyView::Held { payload, .. } => Some(payload),
        KeyView::Free | KeyView::Other(_) => None,
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
