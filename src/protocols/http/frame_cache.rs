//! Lets the watchers of a listener share the encoded form of each event.

use std::sync::{Mutex, PoisonError};

use bytes::Bytes;
use oarlock_core::limits::COMMANDS_PER_ENTRY_MAX;

/// Each watcher reads all events of a log entry in turn, and most commands have one event.
const FRAMES_MAX: u64 = COMMANDS_PER_ENTRY_MAX as u64;

/// The latest frames with their revisions. Each replaces the one that is [`FRAMES_MAX`] revisions older.
#[derive(Default)]
pub(super) struct FrameCache(Mutex<Vec<Option<(u64, Bytes)>>>);

impl FrameCache {
    /// Returns the frame of the event with this revision. Calls `encode` if it is not cached.
    pub(super) fn get_or_encode(
        &self,
        revision: u64,
        encode: impl FnOnce() -> Option<Bytes>,
    ) -> Option<Bytes> {
        let index = usize::try_from(revision % FRAMES_MAX).unwrap_or_default();
        let mut frames = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if frames.len() <= index {
            frames.resize(index + 1, None);
        }

        match &frames[index] {
            Some((cached, frame)) if *cached == revision => Some(frame.clone()),
            // A watcher that lags must not displace the frames that the others are about to read.
            Some((cached, _)) if *cached > revision => encode(),
            Some(_) | None => {
                let frame = encode()?;
                frames[index] = Some((revision, frame.clone()));
                Some(frame)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frame_is_encoded_once_until_a_later_one_replaces_it() {
        let cache = FrameCache::default();
        let later = 7 + FRAMES_MAX;
        let mut encoded = Vec::new();
        for revision in [7, 8, 7, later, 7, later, 8] {
            let frame = cache.get_or_encode(revision, || {
                encoded.push(revision);
                Some(revision.to_string().into())
            });
            assert_eq!(frame, Some(revision.to_string().into()));
        }
        assert_eq!(encoded, [7, 8, later, 7]);
    }
}
