//! Serialization and framing of everything that is persisted or sent between nodes. This is the
//! only module that uses bincode.
//!
//! ```text
//!  [version u8][kind u8][length u32 LE][payload][CRC32C u32 LE]
//! ```
//!
//! The checksum covers all preceding bytes of the frame and starts from a seed that the caller
//! chooses. The log derives the seed from the frame's position, and snapshots use the checksum of
//! the previous frame, so an intact frame in the wrong position fails verification.
//!
//! bincode identifies fields and variants by position and cannot skip unknown ones. To change a
//! format, add an enum variant at the end or introduce a new version. Never reorder fields.

use std::fmt;

use bincode::enc::write::{SizeWriter, Writer};
use bincode::error::EncodeError;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// Version byte of every frame that this release writes.
pub const VERSION: u8 = 1;

/// Maximum size of a decoded value. Bounds the allocation that a corrupt length can cause.
const DECODE_BYTES_MAX: usize = 64 * 1024 * 1024;

/// Overhead of a frame: 6 bytes of header and 4 of checksum.
pub const FRAME_BYTES: usize = 10;

/// An error from parsing a frame or decoding its payload.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CodecError {
    /// The input is shorter than a frame header, or than the length in that header.
    Short,
    /// The checksum does not match.
    Checksum,
    /// The frame is intact but has a version that this release does not support.
    Version(u8),
    /// The checksum matches, but the payload cannot be decoded.
    Payload(String),
}

impl fmt::Display for CodecError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Short => f.write_str("the record is truncated"),
            Self::Checksum => f.write_str("record checksum mismatch"),
            Self::Version(found) => write!(
                f,
                "format {found} was written by a newer oarlock (this release supports format \
                 {VERSION}); upgrade this node"
            ),
            Self::Payload(reason) => write!(f, "cannot decode the record: {reason}"),
        }
    }
}

impl std::error::Error for CodecError {}

impl From<CodecError> for std::io::Error {
    fn from(error: CodecError) -> Self {
        Self::new(std::io::ErrorKind::InvalidData, error)
    }
}

/// Creates an `InvalidData` error, the kind that this crate uses for corrupt or unusable data.
pub fn invalid(reason: impl Into<String>) -> std::io::Error {
    std::io::Error::new(std::io::ErrorKind::InvalidData, reason.into())
}

/// Initial buffer capacity for a message or a log entry. An entry with one command fits without
/// reallocation.
pub const USUAL_BYTES: usize = 256;

/// Encodes a value. Panics if serialization fails, which cannot happen for oarlock's own types.
pub fn encode<T: Serialize>(value: &T) -> Vec<u8> {
    let mut bytes = Vec::new();
    encode_into(value, &mut bytes);
    bytes
}

/// Appends the encoding of a value.
pub fn encode_into<T: Serialize>(value: &T, bytes: &mut Vec<u8>) {
    let config = bincode::config::standard();
    let result = bincode::serde::encode_into_writer(value, Appender(bytes), config);
    assert!(result.is_ok(), "encoding an in-memory value failed: {result:?}");
}

/// Returns the size of a value's encoding.
pub(crate) fn encoded_bytes<T: Serialize>(value: &T) -> usize {
    let mut counter = SizeWriter::default();
    let config = bincode::config::standard();
    let result = bincode::serde::encode_into_writer(value, &mut counter, config);
    assert!(result.is_ok(), "encoding an in-memory value failed: {result:?}");
    counter.bytes_written
}

/// Appends to a vector. Unlike bincode's adapter for `io::Write`, it does not count every write.
struct Appender<'a>(&'a mut Vec<u8>);

impl Writer for Appender<'_> {
    #[inline]
    fn write(&mut self, bytes: &[u8]) -> Result<(), EncodeError> {
        self.0.extend_from_slice(bytes);
        Ok(())
    }
}

/// Decodes exactly one value. Trailing bytes are an error.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, CodecError> {
    let config = bincode::config::standard().with_limit::<DECODE_BYTES_MAX>();
    match bincode::serde::decode_from_slice(bytes, config) {
        Ok((value, used)) if used == bytes.len() => Ok(value),
        Ok(_) => Err(CodecError::Payload("trailing bytes".to_owned())),
        Err(error) => Err(CodecError::Payload(error.to_string())),
    }
}

/// Appends a framed record; `fill` writes its payload.
pub fn frame(kind: u8, seed: u32, out: &mut Vec<u8>, fill: impl FnOnce(&mut Vec<u8>)) {
    let start = out.len();
    out.extend_from_slice(&[VERSION, kind, 0, 0, 0, 0]);
    fill(out);
    let length = u32::try_from(out.len() - start - 6).unwrap_or(u32::MAX);
    out[start + 2..start + 6].copy_from_slice(&length.to_le_bytes());
    let checksum = crc32c::crc32c_append(seed, &out[start..]);
    out.extend_from_slice(&checksum.to_le_bytes());
}

/// Returns a framed record whose payload is the encoding of `value`.
pub(crate) fn encode_framed<T: Serialize>(kind: u8, seed: u32, value: &T) -> Vec<u8> {
    let mut bytes = Vec::new();
    frame(kind, seed, &mut bytes, |out| encode_into(value, out));
    bytes
}

/// A parsed frame whose checksum and version have been verified.
#[derive(Debug, PartialEq, Eq)]
pub struct Frame<'a> {
    /// Kind of the payload, defined by the caller.
    pub kind: u8,
    pub payload: &'a [u8],
    /// Total size of the frame, including header and checksum.
    pub bytes: usize,
    /// The frame's checksum. Chained formats use it as the seed of the next frame.
    pub checksum: u32,
}

/// Parses the frame at the start of `bytes` and ignores what follows it.
///
/// The checksum is verified before the version, so that a flipped bit in the version byte is
/// reported as corruption and not as a newer format.
pub fn parse(bytes: &[u8], seed: u32) -> Result<Frame<'_>, CodecError> {
    let header = bytes.first_chunk::<6>().ok_or(CodecError::Short)?;
    let length = u32::from_le_bytes([header[2], header[3], header[4], header[5]]) as usize;
    let end = 6_usize.checked_add(length).ok_or(CodecError::Short)?;
    let covered = bytes.get(..end).ok_or(CodecError::Short)?;
    let found = bytes[end..].first_chunk::<4>().ok_or(CodecError::Short)?;
    let checksum = crc32c::crc32c_append(seed, covered);
    if u32::from_le_bytes(*found) != checksum {
        return Err(CodecError::Checksum);
    }
    if header[0] != VERSION {
        return Err(CodecError::Version(header[0]));
    }
    Ok(Frame { kind: header[1], payload: &covered[6..], bytes: end + 4, checksum })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frame_encoding_is_stable() {
        let mut out = Vec::new();
        frame(7, 0, &mut out, |payload| payload.extend_from_slice(b"oar"));
        assert_eq!(out[..9], [1, 7, 3, 0, 0, 0, b'o', b'a', b'r']);
        let frame = parse(&out, 0).expect("the frame parses");
        assert_eq!((frame.kind, frame.payload, frame.bytes), (7, &b"oar"[..], 13));
    }

    #[test]
    fn parse_rejects_corruption_or_wrong_seed() {
        let mut out = Vec::new();
        frame(7, 5, &mut out, |payload| payload.extend_from_slice(b"oar"));
        assert_eq!(parse(&out, 6), Err(CodecError::Checksum));
        assert_eq!(parse(&out[..12], 5), Err(CodecError::Short));
        for bit in 0..out.len() * 8 {
            let mut bad = out.clone();
            bad[bit / 8] ^= 1 << (bit % 8);
            assert!(parse(&bad, 5).is_err(), "bit {bit}");
        }
    }

    #[test]
    fn parse_reports_newer_version() {
        let mut out = vec![2, 7, 0, 0, 0, 0];
        let checksum = crc32c::crc32c(&out);
        out.extend_from_slice(&checksum.to_le_bytes());
        assert_eq!(parse(&out, 0), Err(CodecError::Version(2)));
    }

    #[test]
    fn decode_rejects_trailing_bytes() {
        let mut bytes = encode(&(1_u64, "lock"));
        assert_eq!(decode::<(u64, String)>(&bytes), Ok((1, "lock".to_owned())));
        bytes.push(0);
        assert!(decode::<(u64, String)>(&bytes).is_err());
    }

    #[test]
    fn decode_rejects_huge_length() {
        assert!(decode::<Vec<u8>>(&[253, 255, 255, 255, 255, 255, 255, 255, 255]).is_err());
    }

    /// Stored logs and peers of other releases depend on these bytes. If this test fails, add a new
    /// format version instead of updating the expected value.
    #[test]
    fn log_entry_encoding_is_stable() {
        use oarlock_core::command::{
            Acquire, Claim, Claims, Command, Entry, LeaseLifetime, Mode, Operation,
        };
        use oarlock_core::ids::{LeaseId, LockName, Metadata, Owner, RequestId};
        use oarlock_core::time::{Grace, LeaseTime, LockDelay, Ttl, Wait};

        let acquire = Acquire {
            claims: Claims::One(Claim {
                lease_id: LeaseId(0x0102),
                name: LockName::new("a/b").expect("the name is valid"),
                mode: Mode::Shared,
                lock_delay: LockDelay::new(0).expect("the delay is valid"),
            }),
            owner: Owner::new("me").expect("the owner is valid"),
            lifetime: LeaseLifetime::Ttl(Ttl::new(1000).expect("the TTL is valid")),
            wait: Wait::new(0).expect("the wait is valid"),
            grace: Grace::new(5000).expect("the grace is valid"),
            request_id: Some(RequestId(7)),
            metadata: Metadata::default(),
            extras: None,
        };
        let commands = vec![
            (LeaseTime(5), Command::from(acquire)),
            (LeaseTime(6), Command::from(Operation::Release { lease_id: LeaseId(9) })),
        ];
        let entry = Entry { level: 1, wall_ms: 250, commands };
        let bytes = encode(&entry);
        let hex: String =
            bytes.iter().fold(String::new(), |text, byte| text + &format!("{byte:02x}"));
        assert_eq!(hex, "01fa020501fb020103612f62026d650100fbe80300fb881301070000060609");
        assert_eq!(decode::<Entry>(&bytes), Ok(entry));
    }
}
