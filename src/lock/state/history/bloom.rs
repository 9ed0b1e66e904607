//! A per-chunk summary that lets a history search skip most chunks.
//!
//! It consists of the chunk's token range and a Bloom filter of its lock names. Each name is
//! inserted in full and, for prefix searches, by some of its prefixes. A false positive only costs
//! time. The filters are not part of the replicated state.

use super::PastGrant;
use crate::types::ids::{LockName, Token};

/// The size of the filter in words. A chunk of 128 distinct names sets about 10 % of these 4,096
/// bits.
const WORDS: usize = 64;
/// The inserted prefixes are the first byte of a name and each extension by this many bytes.
const PIECE_BYTES: usize = 4;
/// The maximum number of such extensions. More would saturate the filter.
const PIECES_MAX: usize = 8;

/// A summary of one chunk of the grant history: a Bloom filter of its lock names and the range of
/// its fencing tokens. History searches use it to skip chunks that cannot match.
#[derive(Debug, Clone)]
pub(crate) struct ChunkFilter {
    bits: [u64; WORDS],
    lowest_token: Token,
    highest_token: Token,
    has_freeze: bool,
}

impl Default for ChunkFilter {
    fn default() -> Self {
        Self {
            bits: [0; WORDS],
            lowest_token: Token(u64::MAX),
            highest_token: Token(0),
            has_freeze: false,
        }
    }
}

impl ChunkFilter {
    pub(super) fn add(&mut self, grant: &PastGrant) {
        self.lowest_token = self.lowest_token.min(grant.token);
        self.highest_token = self.highest_token.max(grant.token);
        self.has_freeze |= grant.name.frozen().is_some();

        let name_hash = hash(grant.name.as_str(), |prefix_hash| self.set(prefix_hash));
        self.set(name_hash);
    }

    pub(crate) fn may_have_token(&self, token: Token) -> bool {
        (self.lowest_token..=self.highest_token).contains(&token)
    }

    pub(crate) fn may_have_name(&self, name: &LockName) -> bool {
        self.has(hash(name.as_str(), |_| {})) && self.may_have_prefix(name.as_str())
    }

    pub(crate) fn may_have_prefix(&self, prefix: &str) -> bool {
        let mut has_all = true;
        hash(prefix, |prefix_hash| has_all &= self.has(prefix_hash));
        has_all
    }

    pub(crate) fn has_freeze(&self) -> bool {
        self.has_freeze
    }

    fn set(&mut self, hash: u64) {
        let (index, mask) = bit_position(hash);
        if let Some(word) = self.bits.get_mut(index) {
            *word |= mask;
        }
    }

    fn has(&self, hash: u64) -> bool {
        let (index, mask) = bit_position(hash);
        self.bits.get(index).is_some_and(|word| word & mask != 0)
    }
}

/// Maps the highest bits of a hash to a word index and a bit mask.
fn bit_position(hash: u64) -> (usize, u64) {
    (usize::try_from(hash >> 58).unwrap_or_default(), 1 << ((hash >> 52) & 63))
}

/// Hashes a string, and calls `on_prefix` with the hash of each prefix that the filter stores.
pub(crate) fn hash(text: &str, mut on_prefix: impl FnMut(u64)) -> u64 {
    // The empty prefix reports no hash, so it matches every chunk.
    let Some((first, rest)) = text.as_bytes().split_first() else { return 0 };
    let mut hash = mix(0, u32::from(*first));
    on_prefix(hash);

    let (pieces, remainder) = rest.as_chunks::<PIECE_BYTES>();
    for (number, piece) in pieces.iter().enumerate() {
        hash = mix(hash, u32::from_le_bytes(*piece));
        if number < PIECES_MAX {
            on_prefix(hash);
        }
    }

    // The leading 1 makes the word depend on the length of the remainder.
    mix(hash, remainder.iter().fold(1, |word, byte| (word << 8) | u32::from(*byte)))
}

fn mix(hash: u64, word: u32) -> u64 {
    (hash.rotate_left(29) ^ u64::from(word)).wrapping_mul(0x9e37_79b9_7f4a_7c15)
}
