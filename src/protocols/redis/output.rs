//! The encoded replies that a connection has yet to send.
//!
//! A slow client can leave its replies unread for many seconds. If they were copies, 100 clients
//! that each read 16 MiB would exhaust a node's memory with values that it stores only once. The
//! output therefore has only references to long values, which share the state machine's payloads.
//!
//! A budget for all replies would not do, because slow clients would then block the others.

use bytes::Bytes;
use oarlock_core::ids::Payload;
use oarlock_service::gateway::kv::SHARED_PAYLOAD_BYTES_MIN;

/// Capacity that a connection retains between batches.
const RETAINED_BYTES: usize = 64;

/// The bytes that a Redis connection sends next: `text`, with the long values inserted into it.
#[derive(Debug, Default)]
pub(super) struct Output {
    text: Vec<u8>,
    /// The long values in order, each with its position in `text`.
    values: Vec<(usize, Bytes)>,
    value_bytes: usize,
}

impl Output {
    pub(super) fn len(&self) -> usize {
        self.text.len() + self.value_bytes
    }

    pub(super) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the buffer to which everything but values is appended.
    pub(super) fn text(&mut self) -> &mut Vec<u8> {
        &mut self.text
    }

    pub(super) fn push_value(&mut self, value: &Bytes) {
        if value.len() < SHARED_PAYLOAD_BYTES_MIN {
            self.text.extend_from_slice(value);
        } else {
            self.values.push((self.text.len(), value.clone()));
            self.value_bytes += value.len();
        }
    }

    /// Returns the whole output, unless it has long values.
    pub(super) fn as_contiguous(&self) -> Option<&[u8]> {
        self.values.is_empty().then_some(&self.text)
    }

    /// Returns the parts of the output in order.
    pub(super) fn parts(&self) -> Vec<&[u8]> {
        let mut parts = Vec::with_capacity(2 * self.values.len() + 1);
        let mut start = 0;
        for (position, value) in &self.values {
            parts.extend([&self.text[start..*position], &value[..]]);
            start = *position;
        }
        parts.push(&self.text[start..]);
        parts
    }

    /// Empties the output. An idle connection does not retain the buffer of a large reply.
    pub(super) fn clear(&mut self) {
        self.text.clear();
        self.text.shrink_to(RETAINED_BYTES);
        self.values = Vec::new();
        self.value_bytes = 0;
    }
}

/// Returns the bytes of a payload from `start` on, without copying them if they are long.
pub(super) fn share(payload: &Payload, start: usize) -> Bytes {
    let bytes = &payload.as_bytes()[start..];
    if bytes.len() < SHARED_PAYLOAD_BYTES_MIN {
        return Bytes::copy_from_slice(bytes);
    }
    Bytes::from_owner(SharedPayload(payload.clone())).slice(start..)
}

struct SharedPayload(Payload);

impl AsRef<[u8]> for SharedPayload {
    fn as_ref(&self) -> &[u8] {
        self.0.as_bytes()
    }
}
