//! Removes the large parts of buffered events that no reader can get.
//!
//! An event can carry 4 KiB of metadata or of a message. A full buffer of such events would keep up
//! to 100 MiB alive, long after their leases have ended and their messages were delivered.

use std::collections::BTreeMap;
use std::sync::Arc;

use oarlock_core::event::EventKind;
use oarlock_core::ids::{Metadata, Payload};

use super::Batch;

/// Metadata up to this size is retained as it is, which spares usual requests a copy.
const UNTRIMMED_BYTES_MAX: usize = 1024;

/// The prefix of the metadata keys that nodes write, such as that of the holder's name.
const RESERVED_PREFIX: &str = "oarlock.";

/// Reduces large metadata to the entries from which watch events are built: the reserved ones, and
/// the reason of a freeze or an edit. Also drops the ended waits, which have further metadata.
pub(super) fn trim_metadata(event: &mut EventKind) {
    if let EventKind::Ended { waits, .. } = event {
        *waits = Box::default();
    }

    let (metadata, shows_reason) = match event {
        EventKind::Granted { grant, .. } => (&mut grant.metadata, grant.name.frozen().is_some()),
        EventKind::Queued { metadata, .. } | EventKind::Ended { metadata, .. } => (metadata, false),
        EventKind::LeaseChanged { notice: Some(notice), .. } => (&mut notice.metadata, true),
        _ => return,
    };

    let bytes: usize = metadata.entries().map(|(key, value)| key.len() + value.len()).sum();
    if bytes <= UNTRIMMED_BYTES_MAX {
        return;
    }

    let mut shown = BTreeMap::new();
    for (key, value) in metadata.entries() {
        if key.starts_with(RESERVED_PREFIX) || (shows_reason && key == "reason") {
            shown.insert(key.to_owned(), value.to_owned());
        }
    }
    // Fewer entries than those of valid metadata are valid too.
    *metadata = Metadata::try_from(shown).unwrap_or_default();
}

/// Returns the size of a published message, or 0 for any other event.
pub(super) fn message_bytes(event: &EventKind) -> usize {
    let EventKind::Published(message) = event else { return 0 };
    message.channel.as_bytes().len() + message.body.as_bytes().len()
}

/// Empties the messages of a batch. Their events stay, so that the revisions have no gap.
pub(super) fn erase_messages(batch: &mut Batch) {
    let Ok(empty) = Payload::new(&[]) else { return };

    // A reader that is still sending the events of this batch keeps the original.
    for event in Arc::make_mut(batch) {
        if let EventKind::Published(message) = &mut event.kind {
            message.channel = empty.clone();
            message.body = empty.clone();
        }
    }
}
