//! The buffer of recent events, which all watchers and subscribers of this node share.
//!
//! ```text
//!  applied entry ──> ring ── oldest entry ──> archive ── busiest prefixes ──> evicted
//!        │            │                          │
//!        │            └────── Cursor::read ──────┘
//!        └──> readers: wakes the cursors that the entry concerns
//! ```
//!
//! A reader stores only the next revision that it wants, so a slow reader uses no memory and blocks
//! nothing. If its events have been evicted, it is notified of a gap. The buffer starts at the
//! revision of the state machine, so events that were skipped by a restart or a snapshot also
//! appear as a gap. Events are not persisted.
//!
//! All teams share the buffer, which leads to two problems.
//!
//! - If each entry woke each reader, 1,000 idle watchers would make every write twelve times as
//!   expensive. A [`Cursor`] therefore registers its [`Interest`]s in an index, and is woken only by
//!   the events that match them. It skips all other revisions without reading them, so it cannot fall
//!   behind while it is idle.
//! - One team's burst replaces the whole ring within a second, and would end the watches that other
//!   teams try to resume. Lock events therefore move from the ring to an archive, which evicts those
//!   of the busiest prefixes and records which prefixes have lost events.
//!
//! The limits count events, so `trim` removes the large parts that no reader can get.

mod archive;
mod cursor;
mod readers;
mod trim;

#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use oarlock_core::event::{Event, EventKind};
use oarlock_core::ids::{LeaseId, LockName};
use tokio::sync::watch;

use self::archive::EventArchive;
pub use self::cursor::Cursor;
use self::readers::Readers;
pub use self::readers::{Interest, InterestKind};

/// The ring has this many times the capacity of the archive.
const RING_TO_ARCHIVE: usize = 4;

/// Read messages are erased each time this many bytes have been published. That visits all readers,
/// which would be too expensive for every message.
const ERASE_AFTER_BYTES: usize = 1024 * 1024;

/// Consecutive events in the buffer, such as those of one log entry.
pub type Batch = Arc<Vec<Event>>;

/// The result of reading the buffer: events, a gap, or nothing new.
#[derive(Debug, Clone)]
pub enum FoundEvents {
    Events(UnreadEvents),
    /// Events may have been evicted. `oldest` is the first revision from which none is missing.
    Gap {
        oldest: u64,
    },
    /// No such event has happened yet.
    Nothing,
}

/// The events of a batch from a given revision on. They may include events that do not match the
/// reader's interests.
#[derive(Debug, Clone)]
pub struct UnreadEvents {
    batch: Batch,
    from_revision: u64,
}

impl UnreadEvents {
    /// Returns the events in the order of their revisions.
    pub fn events(&self) -> impl Iterator<Item = &Event> {
        self.batch.iter().skip_while(|event| event.revision.0 < self.from_revision)
    }

    /// The revision at which to continue after these events.
    pub fn next_revision(&self) -> u64 {
        match self.batch.last() {
            Some(last) => last.revision.0.saturating_add(1),
            None => self.from_revision,
        }
    }
}

/// The events and the readers, which change together under one mutex.
#[derive(Debug)]
struct Buffer {
    ring: VecDeque<Batch>,
    ring_event_count: usize,
    ring_events_max: usize,
    /// The first revision after the node started or installed its latest snapshot.
    start_revision: u64,
    /// All events from this revision on are in `ring`.
    ring_start_revision: u64,
    /// The revision of the next event.
    next_revision: u64,
    /// The messages before this revision have been erased.
    erased_before_revision: u64,
    /// Size of the messages that were added since [`Self::erase_read_messages`] has last run.
    new_message_bytes: usize,
    archive: EventArchive,
    readers: Readers,
}

impl Buffer {
    /// Discards all events, because those before `next_revision` are unknown.
    fn restart_at(&mut self, next_revision: u64) {
        self.ring.clear();
        self.archive.clear();
        self.ring_event_count = 0;
        self.start_revision = next_revision;
        self.ring_start_revision = next_revision;
        self.next_revision = next_revision;

        // Any reader may have missed an event, and must report the gap.
        self.readers.wake_all();
    }

    /// Moves the oldest batches to the archive until the ring is within its limit.
    fn evict(&mut self) {
        // The latest batch stays even if it exceeds the limit alone, because no reader has seen it.
        while self.ring_event_count > self.ring_events_max && self.ring.len() > 1 {
            let Some(batch) = self.ring.pop_front() else { break };
            self.ring_event_count -= batch.len();
            if let Some(last) = batch.last() {
                self.ring_start_revision = last.revision.0.saturating_add(1);
            }
            self.archive.add(Arc::unwrap_or_clone(batch));
        }
    }

    /// Erases the messages that every subscriber has passed. Unlike a watch, a subscription cannot start
    /// in the past, so no client can receive them anymore.
    fn erase_read_messages(&mut self) {
        let first_unread = self.readers.first_pending_message().unwrap_or(self.next_revision);
        let start = self.batches_before(self.erased_before_revision);
        let end = self.batches_before(first_unread);
        if start < end {
            self.ring.range_mut(start..end).for_each(trim::erase_messages);
            self.erased_before_revision = first_unread;
        }
        self.new_message_bytes = 0;
    }

    /// Returns the number of batches in the ring that end before a revision.
    fn batches_before(&self, revision: u64) -> usize {
        self.ring
            .partition_point(|batch| batch.last().is_none_or(|last| last.revision.0 < revision))
    }

    /// Returns the first batch of the ring that has events at or after a revision.
    fn read_ring(&self, from_revision: u64) -> FoundEvents {
        if from_revision < self.ring_start_revision {
            return FoundEvents::Gap { oldest: self.ring_start_revision };
        }

        let first_unread = self.batches_before(from_revision);
        let Some(batch) = self.ring.get(first_unread) else { return FoundEvents::Nothing };
        FoundEvents::Events(UnreadEvents { batch: Arc::clone(batch), from_revision })
    }
}

/// The mutex is never held across an await.
fn lock(buffer: &Mutex<Buffer>) -> MutexGuard<'_, Buffer> {
    buffer.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A bounded buffer of the latest events.
#[derive(Debug)]
pub struct RecentEvents {
    buffer: Arc<Mutex<Buffer>>,
    next_revision_tx: watch::Sender<u64>,
}

impl RecentEvents {
    /// Creates an empty buffer that starts after `revision`.
    pub(crate) fn new(revision: u64, events_max: usize) -> Self {
        let next_revision = revision.saturating_add(1);
        let buffer = Buffer {
            ring: VecDeque::new(),
            ring_event_count: 0,
            ring_events_max: events_max,
            start_revision: next_revision,
            ring_start_revision: next_revision,
            next_revision,
            erased_before_revision: next_revision,
            new_message_bytes: 0,
            archive: EventArchive::new(events_max / RING_TO_ARCHIVE),
            readers: Readers::default(),
        };
        Self {
            buffer: Arc::new(Mutex::new(buffer)),
            next_revision_tx: watch::Sender::new(next_revision),
        }
    }

    /// Adds the events of one log entry, and wakes the readers that they concern.
    pub(crate) fn push(&self, mut events: Vec<Event>) {
        // The limit counts events, so spare capacity would be unbounded.
        events.shrink_to_fit();
        let mut message_bytes = 0;
        for event in &mut events {
            trim::trim_metadata(&mut event.kind);
            message_bytes += trim::message_bytes(&event.kind);
        }

        // An entry without events concerns no reader.
        let (Some(first), Some(last)) = (events.first(), events.last()) else { return };
        let first_revision = first.revision.0;
        let next_revision = last.revision.0.saturating_add(1);

        let mut buffer = lock(&self.buffer);
        if first_revision != buffer.next_revision {
            // An installed snapshot skipped some events.
            buffer.restart_at(first_revision);
        }
        buffer.readers.wake_for(&events);
        buffer.next_revision = next_revision;
        buffer.ring_event_count += events.len();
        buffer.ring.push_back(Arc::new(events));
        buffer.evict();
        buffer.new_message_bytes += message_bytes;
        if buffer.new_message_bytes >= ERASE_AFTER_BYTES {
            buffer.erase_read_messages();
        }
        drop(buffer);

        self.next_revision_tx.send_replace(next_revision);
    }

    /// Skips the events up to `revision`, which came with a snapshot.
    pub(crate) fn skip_to(&self, revision: u64) {
        let next_revision = revision.saturating_add(1);

        // The buffer has received these events, so no snapshot has skipped them.
        let mut buffer = lock(&self.buffer);
        if buffer.next_revision >= next_revision {
            return;
        }
        buffer.restart_at(next_revision);
        drop(buffer);

        self.next_revision_tx.send_replace(next_revision);
    }

    /// The revision of the next event.
    pub fn next_revision(&self) -> u64 {
        lock(&self.buffer).next_revision
    }

    /// Opens a cursor at a revision. Earlier messages may have been erased, so a reader of messages
    /// needs [`Self::cursor_from_now`].
    pub fn cursor(
        &self,
        from_revision: u64,
        interests: impl IntoIterator<Item = Interest>,
    ) -> Cursor {
        Cursor::open(Arc::clone(&self.buffer), Some(from_revision), interests)
    }

    /// Opens a cursor at the next revision. It selects no events until it gets an interest.
    pub fn cursor_from_now(&self) -> Cursor {
        Cursor::open(Arc::clone(&self.buffer), None, [])
    }

    /// Returns the first events at or after a revision, for a reader that needs every event and
    /// polls for them. Streams use a [`Cursor`] instead.
    pub fn read(&self, from_revision: u64) -> FoundEvents {
        lock(&self.buffer).read_ring(from_revision)
    }

    /// Returns the event for the end of a lease, if it is among the latest `searched_max` events.
    pub(crate) fn end_of(&self, lease_id: LeaseId, searched_max: usize) -> Option<Event> {
        let buffer = lock(&self.buffer);
        let latest_first = buffer.ring.iter().rev().flat_map(|batch| batch.iter().rev());
        for event in latest_first.take(searched_max) {
            if let EventKind::Ended { ended, .. } = &event.kind
                && ended.lease_id == lease_id
            {
                return Some(event.clone());
            }
        }
        None
    }

    /// Returns a receiver that is notified of each log entry with events. Each receiver adds to the
    /// cost of every write, so it is only for short waits.
    pub(crate) fn news(&self) -> watch::Receiver<u64> {
        self.next_revision_tx.subscribe()
    }
}

/// Returns the lock or freeze of an event that is reported to watchers.
pub fn watched_lock(kind: &EventKind) -> Option<&LockName> {
    match kind {
        EventKind::Granted { grant, .. } => Some(&grant.name),
        EventKind::Ended { ended, .. } => Some(&ended.name),
        EventKind::Queued { name, .. }
        | EventKind::Reopened { name }
        | EventKind::LeaseChanged { name, notice: Some(_), .. }
        | EventKind::ValueChanged { name, .. } => Some(name),
        EventKind::SessionOpened { .. }
        | EventKind::SessionEnded { .. }
        | EventKind::LeaseChanged { .. }
        | EventKind::Published(_) => None,
    }
}

/// Returns the bytes by which a lock or freeze is compared with prefixes. The freeze of `/` covers
/// all locks, like the empty prefix.
fn key_of(name: &LockName) -> &[u8] {
    match name.frozen() {
        Some("/") => &[],
        Some(frozen) => frozen.as_bytes(),
        None => name.as_str().as_bytes(),
    }
}

fn common_prefix<'a>(left: &'a [u8], right: &[u8]) -> &'a [u8] {
    let length = left.iter().zip(right).take_while(|(left, right)| left == right).count();
    &left[..length]
}
