//! Large states: as many payloads as they need, in locks of their own. The payload of the state then names its parts.
//!
//! Parts are stored one after the other and run out soon, so that a client that gives up leaves nothing behind. The step
//! that writes the state makes them last, and deletes those of the state before it.

use oarlock_core::ids::{Invalid, LeaseId, LockName, Payload};
use oarlock_core::limits::{PAYLOAD_BYTES_MAX, STEPS_PER_TRANSACT_MAX_AT_LEVEL_5};

/// Before the id and the number of the parts. Another first byte than that of a packed state.
const IN_PARTS: &[u8] = b"parts ";
/// One step changes the parts of two states, the state and its lock.
const PARTS_MAX: usize = (STEPS_PER_TRANSACT_MAX_AT_LEVEL_5 - 2) / 2;
/// Maximum size of a packed state.
pub(super) const PACKED_BYTES_MAX: usize = PARTS_MAX * PAYLOAD_BYTES_MAX;

/// The payload of a state, and its parts if it has any.
pub(super) struct Stored {
    pub(super) payload: Payload,
    pub(super) parts: Vec<(LockName, Payload)>,
}

/// Divides a packed state. The id sets its parts apart from those of other versions.
pub(super) fn divide(state: &LockName, packed: &[u8], id: LeaseId) -> Result<Stored, Invalid> {
    if packed.len() <= PAYLOAD_BYTES_MAX {
        return Ok(Stored { payload: Payload::new(packed)?, parts: Vec::new() });
    }
    let chunks = packed.chunks(PAYLOAD_BYTES_MAX);
    let head = [IN_PARTS, &id.digits(), b" ", chunks.len().to_string().as_bytes()].concat();
    let payload = Payload::new(&head)?;
    let names = names(state, &payload);
    let part = |(name, chunk): (LockName, &[u8])| Ok((name, Payload::new(chunk)?));
    let parts: Vec<_> =
        names.into_iter().zip(chunks.clone()).map(part).collect::<Result<_, Invalid>>()?;
    if parts.len() < chunks.len() {
        return Err(Invalid("a state of this size needs a shorter name".to_owned()));
    }
    Ok(Stored { payload, parts })
}

/// The locks with the parts of a state; none if it has no parts.
pub(super) fn names(state: &LockName, payload: &Payload) -> Vec<LockName> {
    let text =
        payload.as_bytes().strip_prefix(IN_PARTS).and_then(|text| std::str::from_utf8(text).ok());
    let Some((id, count)) = text.and_then(|text| text.split_once(' ')) else { return Vec::new() };
    let count = count.parse::<usize>().unwrap_or_default().min(PARTS_MAX);
    // A name that a client chooses has two digits behind each `%`.
    let name = |part| LockName::new(&format!("{}%part-{id}-{part}", state.as_str())).ok();
    (0..count).filter_map(name).collect()
}
