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

    /// Marks the events before `from` as read, and returns the first revision that may still concern
    /// the reader.
    pub(super) fn advance(&mut self, id: ReaderId, from: u64) -> Option<u64> {
        let pending = &mut self.by_id.get_mut(&id)?.pending;
        pending.take_if(|pending| *pending.end() < from);
        pending.as_ref().map(|pending| from.max(*pending.start()))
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
        if self.by_id.is_empty() {
            return;
        }
        for event in events {
            let revision = event.revision.0;
            for_each_match(&self.by_interest, &event.kind, |ids| {
                for id in ids {
                    let Some(reader) = self.by_id.get_mut(id) else { continue };
                    let first = reader.pending.as_ref().map(|pending| *pending.start());
                    reader.pending = Some(first.unwrap_or(revision)..=revision);
                    // A reader waits only after it has found nothing pending.
                    if first.is_none() {
                        reader.wake.notify_one();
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
    let index = |kind: InterestKind| &indexes[kind as usize];
    if let EventKind::Published(message) = event {
        let channel = message.channel.as_bytes();
        let exact = index(InterestKind::Channel).get(channel);
        let by_prefix = prefixes_of(index(InterestKind::ChannelsUnder), channel);
        return exact.into_iter().chain(by_prefix).for_each(visit);
    }
    let Some(name) = watched_lock(event) else { return };
    let key = key_of(name);
    let watches = index(InterestKind::LocksUnder);
    prefixes_of(watches, key).for_each(&mut visit);
    if let Some(frozen) = name.frozen() {
        if frozen.ends_with('/') {
            let from_key = watches.range::<[u8], _>((Included(key), Unbounded));
            from_key.take_while(|(prefix, _)| prefix.starts_with(key)).for_each(|it| visit(it.1));
        }
        return;
    }
    match event {
        EventKind::Granted { .. } => {
            index(InterestKind::GrantsOf).get(key).into_iter().for_each(visit);
        }
        EventKind::Ended { ended, .. } if ended.end_reason == EndReason::Expired => {
            prefixes_of(index(InterestKind::ExpiriesUnder), key).for_each(visit);
        }
        EventKind::Ended { ended, .. }
            if matches!(ended.end_reason, EndReason::Released | EndReason::Forced) =>
        {
            prefixes_of(index(InterestKind::ReleasesUnder), key).for_each(visit);
        }
        _ => {}
    }
}

/// Returns the readers of all keys that are a prefix of `text`, usually with one or two lookups.
///
/// Each step finds the greatest key up to the rest of the text. Any smaller prefix of the text is
/// also a prefix of that key, so the search continues with the part that the two have in common.
fn prefixes_of<'a>(
    index: &'a KeyIndex,
    text: &'a [u8],
) -> impl Iterator<Item = &'a BTreeSet<ReaderId>> {
    let mut rest = Some(text);
    std::iter::from_fn(move || {
        loop {
            let text = rest.take()?;
            let (key, ids) = index.range::<[u8], _>((Unbounded, Included(text))).next_back()?;
            let common = common_prefix(text, key);
            if common.len() == key.len() {
                rest = common.split_last().map(|(_, shorter)| shorter);
                return Some(ids);
            }
            rest = Some(common);
        }
    })
}
