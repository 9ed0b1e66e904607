//! One reader's position in the event buffer.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use tokio::sync::Notify;

use super::readers::{Interest, InterestKind, ReaderId};
use super::{Buffer, FoundEvents, UnreadEvents, lock};

/// Reads the events that match its interests, in order. It either returns every such event or
/// reports a gap.
#[derive(Debug)]
pub struct Cursor {
    buffer: Arc<Mutex<Buffer>>,
    id: ReaderId,
    wake: Arc<Notify>,
    /// The interests, and how often each was added.
    interests: BTreeMap<Interest, usize>,
    /// The next revision to read.
    from_revision: u64,
}

impl Cursor {
    /// Registers a reader of the events from `from_revision` on that match one of `interests`.
    /// `None` stands for the next revision.
    pub(super) fn open(
        shared_buffer: Arc<Mutex<Buffer>>,
        from_revision: Option<u64>,
        interests: impl IntoIterator<Item = Interest>,
    ) -> Self {
        let interests: BTreeMap<_, _> =
            interests.into_iter().map(|interest| (interest, 1)).collect();
        let wake = Arc::<Notify>::default();

        // The index has not examined past events for this reader, so any of them may concern it.
        let mut buffer = lock(&shared_buffer);
        let from_revision = from_revision.unwrap_or(buffer.next_revision);
        let starts_in_past = from_revision < buffer.next_revision;
        let unread_revisions =
            if starts_in_past { Some(from_revision..=buffer.next_revision - 1) } else { None };
        let id = buffer.readers.add(unread_revisions, Arc::clone(&wake));
        for interest in interests.keys() {
            buffer.readers.add_interest(id, interest.clone());
        }
        drop(buffer);

        Self { buffer: shared_buffer, id, wake, interests, from_revision }
    }

    /// Adds an interest in future events.
    pub fn add_interest(&mut self, interest: Interest) {
        *self.interests.entry(interest.clone()).or_default() += 1;
        lock(&self.buffer).readers.add_interest(self.id, interest);
    }

    /// Undoes one [`Cursor::add_interest`].
    pub fn remove_interest(&mut self, interest: &Interest) {
        let Some(count) = self.interests.get_mut(interest) else { return };
        *count -= 1;
        if *count == 0 {
            self.interests.remove(interest);
            lock(&self.buffer).readers.remove_interest(self.id, interest);
        }
    }

    /// Returns the first revision from which the buffer has every event that this cursor wants.
    pub fn oldest_revision(&self) -> u64 {
        self.oldest_in(&lock(&self.buffer))
    }

    /// Returns the revision from which a new cursor with the same interests would continue this
    /// one.
    pub fn position(&self) -> u64 {
        self.position_in(&mut lock(&self.buffer))
    }

    /// Returns the next events and moves past them. After a gap, the cursor continues at `oldest`.
    pub fn read(&mut self) -> FoundEvents {
        let mut buffer = lock(&self.buffer);
        let position = self.position_in(&mut buffer);
        let result = if position < buffer.ring_start_revision {
            self.read_archive(&buffer, position)
        } else {
            buffer.read_ring(position)
        };

        self.from_revision = match &result {
            FoundEvents::Events(unread) => unread.next_revision(),
            FoundEvents::Gap { oldest } => *oldest,
            FoundEvents::Nothing => position,
        };

        // The reader may not return for a long time. It must count as idle until its next event.
        buffer.readers.advance(self.id, self.from_revision);
        result
    }

    /// Waits until there may be something to read. Call this only after [`Cursor::read`] has found
    /// nothing. It is safe to cancel.
    pub async fn changed(&self) {
        self.wake.notified().await;
    }

    /// Returns the next revision to read, after skipping those that do not concern this cursor.
    fn position_in(&self, buffer: &mut Buffer) -> u64 {
        // The events in a snapshot are unknown, so any of them may have concerned it.
        if self.from_revision < buffer.start_revision {
            return self.from_revision;
        }

        if let Some(first_pending) = buffer.readers.advance(self.id, self.from_revision) {
            return first_pending;
        }

        // No past event concerns this cursor. It may also have been opened at a future revision.
        self.from_revision.max(buffer.next_revision)
    }

    fn oldest_in(&self, buffer: &Buffer) -> u64 {
        let mut oldest = buffer.start_revision;
        for interest in self.interests.keys() {
            // Only the watchers of a prefix are served from the archive.
            let complete_from = match interest.kind {
                InterestKind::LocksUnder => buffer.archive.complete_from(&interest.key),
                _ => buffer.ring_start_revision,
            };
            oldest = oldest.max(complete_from);
        }
        oldest
    }

    /// Reads from a revision that has left the ring.
    fn read_archive(&self, buffer: &Buffer, from_revision: u64) -> FoundEvents {
        let oldest = self.oldest_in(buffer);
        if from_revision < oldest {
            return FoundEvents::Gap { oldest };
        }

        // After the last archived event, the ring continues.
        let events = buffer.archive.read(from_revision);
        if events.is_empty() {
            return buffer.read_ring(buffer.ring_start_revision);
        }
        FoundEvents::Events(UnreadEvents { batch: Arc::new(events.to_vec()), from_revision })
    }
}

impl Drop for Cursor {
    fn drop(&mut self) {
        let mut buffer = lock(&self.buffer);
        for interest in self.interests.keys() {
            buffer.readers.remove_interest(self.id, interest);
        }
        buffer.readers.remove(self.id);
    }
}
