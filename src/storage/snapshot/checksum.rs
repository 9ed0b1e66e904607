//! An order-independent checksum over all rows of a state, which can be updated incrementally.

use std::collections::HashMap;
use std::hash::BuildHasher;

use crate::snapshot::block::row_bytes;

/// The checksum of a set of rows: the wrapping sum of one hash per row. It also records the size of
/// the latest version of each row, and which block of the state store holds it.
///
/// The hash of every row is kept, so that it can be subtracted when the row changes. The sum is
/// persisted, so changing the hash function requires a new state store format.
///
/// The map identifies a row by two hashes of its key instead of by the key. A collision would lose
/// a row. Clients choose lock names, so the hashes are keyed with a secret of this process, which
/// prevents crafted collisions. Two hashes are needed against accidental ones: with 64 bits, one in
/// 100,000 states with ten million locks would have a collision.
#[derive(Default)]
pub(crate) struct RowChecksum {
    rows: HashMap<RowId, LatestVersion>,
    pub(crate) sum: u64,
    /// Total size of the latest versions.
    pub(crate) bytes: u64,
}

/// 96 bits of the two hashes of a row's key.
type RowId = [u32; 3];

/// The hash, size and location of the latest version of a row.
// Aligned like a u32, so that an entry of the map has 28 bytes. Each held lock has two entries.
#[repr(Rust, packed(4))]
struct LatestVersion {
    hash: u64,
    bytes: u32,
    /// The low bits of the number of the block that contains this version. A store is compacted
    /// long before it has 2^32 blocks.
    block: u32,
}

impl RowChecksum {
    /// Records a new version of a row. An empty value deletes the row.
    pub(crate) fn set(&mut self, key: &[u8], value: &[u8], block: u64) {
        let id = self.id(key);
        let previous = if value.is_empty() {
            self.rows.remove(&id)
        } else {
            let hash = row_hash(key, value);
            self.sum = self.sum.wrapping_add(hash);
            // A row has at most a few megabytes.
            let bytes = low_bits(row_bytes(key, value) as u64);
            self.bytes += u64::from(bytes);
            self.rows.insert(id, LatestVersion { hash, bytes, block: low_bits(block) })
        };
        if let Some(previous) = previous {
            self.sum = self.sum.wrapping_sub(previous.hash);
            self.bytes -= u64::from(previous.bytes);
        }
    }

    /// Returns whether `block` contains the latest version of the row.
    pub(crate) fn is_latest(&self, key: &[u8], block: u64) -> bool {
        self.rows.get(&self.id(key)).is_some_and(|latest| latest.block == low_bits(block))
    }

    pub(crate) fn count(&self) -> u64 {
        self.rows.len() as u64
    }

    fn id(&self, key: &[u8]) -> RowId {
        let hasher = self.rows.hasher();
        let first = hasher.hash_one(key);
        [first, first >> 32, hasher.hash_one((key, "second"))].map(low_bits)
    }
}

#[expect(clippy::cast_possible_truncation, reason = "dropping the high bits is the purpose")]
fn low_bits(number: u64) -> u32 {
    number as u32
}

/// Returns a row's contribution to the checksum of a state store or a snapshot.
pub(crate) fn row_hash(key: &[u8], value: &[u8]) -> u64 {
    hash(&[key, value])
}

/// A fast 64-bit hash that consumes eight bytes per step and uses the Murmur3 finalizer. It is not
/// collision-resistant.
pub(crate) fn hash(parts: &[&[u8]]) -> u64 {
    let mut state = 0xcbf2_9ce4_8422_2325_u64;
    for part in parts {
        state = (state ^ part.len() as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let (words, remainder) = part.as_chunks();
        for word in words {
            state = mix(state, *word);
        }
        if !remainder.is_empty() {
            let mut padded = [0; 8];
            padded[..remainder.len()].copy_from_slice(remainder);
            state = mix(state, padded);
        }
    }
    state = (state ^ (state >> 33)).wrapping_mul(0xff51_afd7_ed55_8ccd);
    state = (state ^ (state >> 33)).wrapping_mul(0xc4ce_b9fe_1a85_ec53);
    state ^ (state >> 33)
}

fn mix(state: u64, word: [u8; 8]) -> u64 {
    let product = (state ^ u64::from_le_bytes(word)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    product ^ (product >> 29)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn row_hash_is_stable() {
        assert_eq!(hash(&[b"oarlock", b"lock"]), 1_751_022_419_613_795_047);
        assert_eq!(hash(&[b"", b"one word", b"two words and a bit"]), 10_981_710_409_112_158_976);
        assert_ne!(hash(&[b"oar", b"lock"]), hash(&[b"oarl", b"ock"]));
        assert_ne!(hash(&[b"a"]), hash(&[b"a\0"]));
    }

    #[test]
    fn checksum_excludes_replaced_and_deleted_rows() {
        let mut sum = RowChecksum::default();
        sum.set(b"a", b"1", 1);
        let one = sum.sum;
        sum.set(b"b", b"2", 1);
        sum.set(b"a", b"3", 2);
        sum.set(b"a", b"1", 3);
        sum.set(b"b", b"", 3);
        assert_eq!((sum.sum, sum.count(), sum.bytes), (one, 1, 10));
        assert!(sum.is_latest(b"a", 3) && !sum.is_latest(b"a", 1), "the same row, written again");
        assert!(!sum.is_latest(b"b", 1) && !sum.is_latest(b"b", 3));
    }

    #[test]
    fn keys_with_colliding_hashes_stay_distinct() {
        let keys: [&[u8]; 2] = [b"\x01\x0ejob002aaaAbaaa", b"\x01\x0ejob000aaa1caaO"];
        assert_eq!(hash(&[keys[0]]), hash(&[keys[1]]), "a client found them");
        let mut sum = RowChecksum::default();
        for key in keys {
            sum.set(key, b"1", 1);
        }
        assert_eq!(sum.count(), 2);
        sum.set(keys[0], b"", 2);
        assert_eq!((sum.count(), sum.sum), (1, hash(&[keys[1], b"1"])));
    }
}
