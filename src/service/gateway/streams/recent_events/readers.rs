//! The index that finds the readers whom an event concerns, without visiting the others.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Included, Unbounded};
use std::ops::RangeInclusive;
use std::sync::Arc;

use oarlock_core::event::{Event, EventKind};
use oarlock_core::outcome::EndReason;
use tokio::sync::Notify;

use super::{common_prefix, key_of, watched_lock};

/// A set of events that must wake a reader.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Interest {
    pub kind: InterestKind,
    /// A lock name, a channel, or a prefix of either.
    pub key: Vec<u8>,
}

impl Interest {
    pub fn new(kind: InterestKind, key: impl AsRef<[u8]>) -> Self {
        Self { kind, key: key.as_ref().to_vec() }
    }
}

/// The events that an [`Interest`] selects, and the meaning of its key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum InterestKind {
    /// All watched events of the locks under a prefix, and of the freezes that cover any of them.
    LocksUnder,
    /// The grants of one lock.
    GrantsOf,
    /// The expiry of leases under a prefix.
    ExpiriesUnder,
    /// Releases and force releases under a prefix.
    ReleasesUnder,
    /// The messages of one channel.
    Channel,
    /// The messages of all channels with a prefix.
    ChannelsUnder,
}

const KINDS: usize = InterestKind::ChannelsUnder as usize + 1;

pub(super) type ReaderId = u64;

/// The readers of each key.
type KeyIndex = BTreeMap<Vec<u8>, BTreeSet<ReaderId>>;

#[derive(Debug)]
struct Reader {
    /// The revisions of the first and the last unread event that concerns the reader.
    pending: Option<RangeInclusive<u64>>,
    wake: Arc<Notify>,
}

impl Reader {
    /// Marks the event with this revision, the latest so far, as unread.
    fn add_pending(&mut self, revision: u64) {
        if let Some(pending) = &self.pending {
            // A reader waits only after it has found nothing pending, so it needs no second
            // wake-up.
            self.pending = Some(*pending.start()..=revision);
        } else {
            self.pending = Some(revision..=revision);
            self.wake.notify_one();
        }
    }
}

/// The open cursors, indexed by their interests.
#[derive(Debug, Default)]
pub(super) struct Readers {
    by_id: BTreeMap<ReaderId, Reader>,
    by_interest: [KeyIndex; KINDS],
    next_id: ReaderId,
}

impl Readers {
    pub(super) fn add(
        &mut self,
        pending: Option<RangeInclusive<u64>>,
        wake: Arc<Notify>,
    ) -> ReaderId {
        self.next_id += 1;
        self.by_id.insert(self.next_id, Reader { pending, wake });
        self.next_id
    }

    /// Removes a reader. The caller also removes its interests.
    pub(super) fn remove(&mut self, id: ReaderId) {
        self.by_id.remove(&id);
    }

    pub(super) fn add_interest(&mut self, id: ReaderId, interest: Interest) {
        self.by_interest[interest.kind as usize].entry(interest.key).or_default().insert(id);
    }

    pub(super) fn remove_interest(&mut self, id: ReaderId, interest: &Interest) {
        let index = &mut self.by_interest[interest.kind as usize];
        let Some(ids) = index.get_mut(&interest.key) else { return };
        ids.remove(&id);
        if ids.is_empty() {
            index.remove(&interest.key);
        }
    }

    /// Marks the events before `from_revision` as read, and returns the first revision that may
    /// still concern the reader, or `None` if it has no unread event.
    pub(super) fn advance(&mut self, id: ReaderId, from_revision: u64) -> Option<u64> {
        let reader = self.by_id.get_mut(&id)?;
        let pending = reader.pending.as_ref()?;

        if *pending.end() < from_revision {
            reader.pending = None;
            return None;
        }
        let first_pending = from_revision.max(*pending.start());
        reader.pending = Some(first_pending..=*pending.end());
        Some(first_pending)
    }

    /// Returns the lowest revision that any subscriber of a channel has yet to read.
    pub(super) fn first_pending_message(&self) -> Option<u64> {
        let indexes = [InterestKind::Channel, InterestKind::ChannelsUnder]
            .map(|kind| &self.by_interest[kind as usize]);
        let subscribers = indexes.into_iter().flat_map(KeyIndex::values).flatten();
        subscribers.filter_map(|id| Some(*self.by_id.get(id)?.pending.as_ref()?.start())).min()
    }

    #[cfg(test)]
    pub(super) fn is_empty(&self) -> bool {
        self.by_id.is_empty() && self.by_interest.iter().all(KeyIndex::is_empty)
    }

    pub(super) fn wake_all(&self) {
        for reader in self.by_id.values() {
            reader.wake.notify_one();
        }
    }

    /// Marks each event as pending for the readers that it concerns, and wakes them.
    pub(super) fn wake_for(&mut self, events: &[Event]) {
        // Without readers, a write need not pay for any lookup.
        if self.by_id.is_empty() {
            return;
        }

        for event in events {
            for_each_match(&self.by_interest, &event.kind, |ids| {
                for id in ids {
                    if let Some(reader) = self.by_id.get_mut(id) {
                        reader.add_pending(event.revision.0);
                    }
                }
            });
        }
    }
}

/// Calls `visit` with the readers of each interest that matches an event.
fn for_each_match(
    indexes: &[KeyIndex; KINDS],
    event: &EventKind,
    mut visit: impl FnMut(&BTreeSet<ReaderId>),
) {
    if let EventKind::Published(message) = event {
        let channel = message.channel.as_bytes();
        if let Some(ids) = indexes[InterestKind::Channel as usize].get(channel) {
            visit(ids);
        }
        for_each_prefix(&indexes[InterestKind::ChannelsUnder as usize], channel, visit);
        return;
    }

    // All other interests are in the watched events of locks and freezes.
    let Some(name) = watched_lock(event) else { return };
    // The key of a freeze is the name or prefix that it covers.
    let key = key_of(name);
    let watchers = &indexes[InterestKind::LocksUnder as usize];
    for_each_prefix(watchers, key, &mut visit);

    // A freeze concerns only watchers, including those of all prefixes below its name.
    if let Some(frozen) = name.frozen() {
        let slash: &[u8] = if frozen.ends_with('/') { b"" } else { b"/" };
        let below = [key, slash].concat();
        let from_key = watchers.range::<[u8], _>((Included(below.as_slice()), Unbounded));
        for (_, ids) in from_key.take_while(|(prefix, _)| prefix.starts_with(&below)) {
            visit(ids);
        }
        return;
    }

    match event {
        EventKind::Granted { .. } => {
            if let Some(ids) = indexes[InterestKind::GrantsOf as usize].get(key) {
                visit(ids);
            }
        }
        EventKind::Ended { ended, .. } => {
            // These interests serve the Redis notifications `expired` and `del`, which no other
            // kind of end causes.
            let kind = match ended.end_reason {
                EndReason::Expired => InterestKind::ExpiriesUnder,
                EndReason::Released | EndReason::Forced => InterestKind::ReleasesUnder,
                _ => return,
            };
            for_each_prefix(&indexes[kind as usize], key, visit);
        }
        _ => {}
    }
}

/// Calls `visit` with the readers of each key that is a prefix of `text`, longest first. It usually
/// needs one or two lookups.
fn for_each_prefix(index: &KeyIndex, text: &[u8], mut visit: impl FnMut(&BTreeSet<ReaderId>)) {
    // Each step finds the greatest key up to `rest`, which is the part of the text whose prefixes
    // remain to be found.
    let mut rest = text;
    while let Some((key, ids)) = index.range::<[u8], _>((Unbounded, Included(rest))).next_back() {
        if rest.starts_with(key) {
            visit(ids);

            // Only shorter keys remain, and none is shorter than the empty key.
            let Some((_, shorter)) = key.split_last() else { return };
            rest = shorter;
        } else {
            // Any smaller prefix of the text is also a prefix of this key.
            rest = common_prefix(rest, key);
        }
    }
}
