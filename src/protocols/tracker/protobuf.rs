//! A minimal Protocol Buffers codec with only the wire types that the lock service needs.

/// The wire types, which determine how the value of a field is encoded.
const WIRE_VARINT: u64 = 0;
const WIRE_FIXED_64: u64 = 1;
const WIRE_BYTES: u64 = 2;
const WIRE_FIXED_32: u64 = 5;

/// The decoded value of one protobuf field in a gRPC request to the Tracker-compatible lock API.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Value<'a> {
    Number(u64),
    /// A length-delimited value: a string or a nested message.
    Bytes(&'a [u8]),
    /// A fixed-width number. No field of the lock service uses one, so the value is skipped.
    Fixed,
}

impl<'a> Value<'a> {
    pub(super) fn bytes(self) -> &'a [u8] {
        if let Self::Bytes(bytes) = self { bytes } else { &[] }
    }
}

/// Decodes a message into field numbers and values. Returns `None` if it is malformed.
pub(super) fn fields(mut bytes: &[u8]) -> Option<Vec<(u64, Value<'_>)>> {
    let mut fields = Vec::new();
    while !bytes.is_empty() {
        // A key has the field number, followed by the wire type in its lowest three bits.
        let key = varint(&mut bytes)?;
        let value = match key & 7 {
            WIRE_VARINT => Value::Number(varint(&mut bytes)?),
            WIRE_BYTES => {
                let length = usize::try_from(varint(&mut bytes)?).ok()?;
                Value::Bytes(take(&mut bytes, length)?)
            }
            WIRE_FIXED_64 => take(&mut bytes, 8).map(|_| Value::Fixed)?,
            WIRE_FIXED_32 => take(&mut bytes, 4).map(|_| Value::Fixed)?,
            _ => return None,
        };
        fields.push((key >> 3, value));
    }
    Some(fields)
}

fn take<'a>(bytes: &mut &'a [u8], length: usize) -> Option<&'a [u8]> {
    let (taken, rest) = bytes.split_at_checked(length)?;
    *bytes = rest;
    Some(taken)
}

/// Decodes a varint: seven bits per byte, least significant group first.
fn varint(bytes: &mut &[u8]) -> Option<u64> {
    let mut number = 0;
    for shift in (0..64).step_by(7) {
        let byte = *take(bytes, 1)?.first()?;
        number |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(number);
        }
    }
    None
}

/// Builder for an encoded protobuf message. Zero numbers and empty strings are omitted, as in
/// proto3.
#[derive(Debug, Default)]
pub(super) struct Message(pub(super) Vec<u8>);

impl Message {
    pub(super) fn number(mut self, field: u64, number: u64) -> Self {
        if number != 0 {
            self.push_varint(field << 3 | WIRE_VARINT);
            self.push_varint(number);
        }
        self
    }

    pub(super) fn text(self, field: u64, text: &str) -> Self {
        if text.is_empty() { self } else { self.bytes(field, text.as_bytes()) }
    }

    /// Appends a nested message, even if it is empty.
    pub(super) fn message(self, field: u64, message: &Self) -> Self {
        self.bytes(field, &message.0)
    }

    pub(super) fn bytes(mut self, field: u64, bytes: &[u8]) -> Self {
        self.push_varint(field << 3 | WIRE_BYTES);
        self.push_varint(bytes.len() as u64);
        self.0.extend_from_slice(bytes);
        self
    }

    /// Appends a repeated message field.
    pub(super) fn each(self, field: u64, messages: impl IntoIterator<Item = Self>) -> Self {
        messages.into_iter().fold(self, |whole, message| whole.message(field, &message))
    }

    fn push_varint(&mut self, mut number: u64) {
        while number >= 0x80 {
            self.0.push(number.to_le_bytes()[0] | 0x80);
            number >>= 7;
        }
        self.0.push(number.to_le_bytes()[0]);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn message_round_trips() {
        let inner = Message::default().number(1, 300);
        let bytes =
            Message::default().text(2, "ab").text(3, "").number(16, u64::MAX).message(4, &inner);
        assert_eq!(bytes.0[..4], [0x12, 2, b'a', b'b']);
        let read = fields(&bytes.0).expect("the message decodes");
        let inner = Value::Bytes(&[8, 0xac, 2]);
        assert_eq!(read, [(2, Value::Bytes(b"ab")), (16, Value::Number(u64::MAX)), (4, inner)]);
    }

    #[test]
    fn truncated_message_is_rejected() {
        for bytes in [&[0x12][..], &[0x12, 5, 1], &[8, 0x80], &[0x0b], &[0x09, 1], &[0xff; 20]] {
            assert_eq!(fields(bytes), None, "{bytes:?}");
        }
    }
}
