//! What a view knows of its rows in memory: a checksum over all of them, updated with each change, and where the newest
//! version of each one is.

use std::collections::HashMap;
use std::hash::BuildHasher;

/// A wrapping sum of one hash per row, with the hashes needed to subtract replaced rows. The sum is
/// persisted: another hash function needs another form of the view.
///
/// The map knows a row by two hashes of its key with a secret of this process. Clients choose the names of locks, and
/// without a secret they could find two keys that count as one row. Two hashes, because a collision loses a row: with one
/// hash of 64 bits, that would happen to one of a hundred thousand states with ten million locks.
#[derive(Default)]
pub(crate) struct RowChecksum {
    rows: HashMap<(u64, u64), LatestVersion>,
    pub(crate) sum: u64,
}

/// The newest version of a row.
struct LatestVersion {
    hash: u64,
    /// Number of the block that has it.
    block: u64,
}

impl RowChecksum {
    /// Notes a newer version of a row. An empty value removes the row.
    pub(crate) fn set(&mut self, key: &[u8], value: &[u8], block: u64) {
        let id = self.id(key);
        let old = if value.is_empty() {
            self.rows.remove(&id)
        } else {
            let hash = row_hash(key, value);
            self.sum = self.sum.wrapping_add(hash);
            self.rows.insert(id, LatestVersion { hash, block })
        };
        self.sum = self.sum.wrapping_sub(old.map_or(0, |old| old.hash));
    }

    /// Whether this block has the newest version of a row.
    pub(crate) fn is_latest(&self, key: &[u8], block: u64) -> bool {
        self.rows.get(&self.id(key)).is_some_and(|latest| latest.block == block)
    }

    pub(crate) fn count(&self) -> u64 {
        self.rows.len() as u64
    }

    fn id(&self, key: &[u8]) -> (u64, u64) {
        let hasher = self.rows.hasher();
        (hasher.hash_one(key), hasher.hash_one((key, "second")))
    }
}

/// Returns the hash of one row for the sums of views and snapshots.
pub(crate) fn row_hash(key: &[u8], value: &[u8]) -> u64 {
    hash(&[key, value])
}

/// A 64-bit hash that takes eight bytes a step and ends like Murmur3. It does not resist attackers.
pub(crate) fn hash(parts: &[&[u8]]) -> u64 {
    let mut state = 0xcbf2_9ce4_8422_2325_u64;
    for part in parts {
        state = (state ^ part.len() as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        for chunk in part.chunks(8) {
            let mut word = [0; 8];
            word[..chunk.len()].copy_from_slice(chunk);
            state = (state ^ u64::from_le_bytes(word)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
            state ^= state >> 29;
        }
    }
    state = (state ^ (state >> 33)).wrapping_mul(0xff51_afd7_ed55_8ccd);
    state = (state ^ (state >> 33)).wrapping_mul(0xc4ce_b9fe_1a85_ec53);
    state ^ (state >> 33)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_row_hash_is_fixed_because_it_is_persisted() {
        assert_eq!(hash(&[b"oarlock", b"lock"]), 1_751_022_419_613_795_047);
        assert_ne!(hash(&[b"oar", b"lock"]), hash(&[b"oarl", b"ock"]));
        assert_ne!(hash(&[b"a"]), hash(&[b"a\0"]));
    }

    #[test]
    fn the_sum_forgets_replaced_and_removed_rows() {
        let mut sum = RowChecksum::default();
        sum.set(b"a", b"1", 1);
        let one = sum.sum;
        sum.set(b"b", b"2", 1);
        sum.set(b"a", b"3", 2);
        sum.set(b"a", b"1", 3);
        sum.set(b"b", b"", 3);
        assert_eq!((sum.sum, sum.count()), (one, 1));
        assert!(sum.is_latest(b"a", 3) && !sum.is_latest(b"a", 1), "the same row, written again");
        assert!(!sum.is_latest(b"b", 1) && !sum.is_latest(b"b", 3));
    }

    #[test]
    fn chosen_keys_with_one_row_hash_are_two_rows() {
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
