//! Splits a state that does not fit into one payload. Each chunk is the payload of a dedicated
//! lock, and the state's own payload becomes a manifest: `parts <id> <count>`.
//!
//! Chunks are first written with a TTL, so that a node failure leaves nothing behind.
//! A final transaction writes the manifest, removes the TTLs, and deletes the chunks of the
//! previous state. The new state therefore becomes visible atomically.
//!
//! Both states exist during an upload, so the chunks may use twice the identity's quota on payload
//! bytes, and the quota itself applies to the commit. Otherwise, a state of more than half the
//! quota could never be replaced.

use oarlock_core::ids::{LeaseId, LockName, Payload, ValidationError};
use oarlock_core::limits::{PAYLOAD_BYTES_MAX, STEPS_PER_TRANSACT_MAX_AT_LEVEL_5};

/// Start of a stored manifest. Its first byte differs from that of a compressed state.
const MANIFEST_PREFIX: &[u8] = b"parts ";
/// One transaction must cover the chunks of the old and the new state, the manifest and the lock.
const CHUNKS_MAX: usize = (STEPS_PER_TRANSACT_MAX_AT_LEVEL_5 - 2) / 2;
/// Maximum size of a compressed state.
pub(super) const COMPRESSED_BYTES_MAX: usize = CHUNKS_MAX * PAYLOAD_BYTES_MAX;

/// A state in its stored form. `payload` is the compressed state itself if `chunks` is empty, and
/// the manifest otherwise.
pub(super) struct ChunkedState {
    pub(super) payload: Payload,
    pub(super) chunks: Vec<(LockName, Payload)>,
}

/// Names the chunks of a compressed state, unless it fits into one payload. `id` belongs to no lease:
/// it is only a unique number, which makes the names differ from those of other versions of the state.
pub(super) fn name_chunks(
    state: &LockName,
    compressed: &[Payload],
    id: LeaseId,
) -> Result<ChunkedState, ValidationError> {
    if let [payload] = compressed {
        return Ok(ChunkedState { payload: payload.clone(), chunks: Vec::new() });
    }

    // A larger state is stored as one lock per chunk. Its own payload is then a manifest, from
    // which the names of the chunks are derived.
    let chunk_count = compressed.len();
    let manifest = [MANIFEST_PREFIX, format!("{id} {chunk_count}").as_bytes()].concat();
    let payload = Payload::new(&manifest)?;

    let chunks: Vec<_> = names(state, &payload).into_iter().zip(compressed.to_vec()).collect();
    // `names` omits a chunk whose name would exceed the limit for lock names.
    if chunks.len() < chunk_count {
        return Err(ValidationError(
            "the state name is too long for a state of this size; use a shorter name".to_owned(),
        ));
    }
    Ok(ChunkedState { payload, chunks })
}

/// Returns the names of the chunks that a manifest refers to, or nothing if `payload` is not a
/// manifest.
pub(super) fn names(state: &LockName, payload: &Payload) -> Vec<LockName> {
    let Some((id, count)) = parse_manifest(payload) else { return Vec::new() };

    // This cannot collide with a client's name, in which `%` is never followed by a non-hex
    // character within a segment.
    (0..count)
        .filter_map(|index| LockName::new(&format!("{}%part-{id}-{index}", state.as_str())).ok())
        .collect()
}

/// Returns the id and the chunk count of a manifest, or `None` for any other payload.
fn parse_manifest(payload: &Payload) -> Option<(&str, usize)> {
    let fields = payload.as_bytes().strip_prefix(MANIFEST_PREFIX)?;
    let (id, count) = std::str::from_utf8(fields).ok()?.split_once(' ')?;
    Some((id, count.parse::<usize>().ok()?.min(CHUNKS_MAX)))
}
