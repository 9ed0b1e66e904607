//! Compresses the blocks of the state store.
//!
//! sled writes each item several times, because it rewrites a page whenever it merges or splits
//! it. Under load, most blocks contain history and tombstones, which repeat the same lock names,
//! owners and metadata. Without compression, the metadata of workloads would almost double the CPU
//! time of these writes.
//!
//! A stored block is `[MARKER][uncompressed length u32 LE][LZ4 block]`. The blocks of older
//! releases are not compressed, and one store can contain both kinds.

use std::borrow::Cow;
use std::io;

use lz4_flex::block::{compress_prepend_size, decompress_size_prepended};

use crate::codec::invalid;

/// An uncompressed block starts with the length of a row's key, which is never zero.
const MARKER: [u8; 4] = [0; 4];

/// Returns the stored form of a block.
pub(super) fn compress(block: &[u8]) -> Vec<u8> {
    [&MARKER[..], &compress_prepend_size(block)].concat()
}

/// Returns the block that a sled item contains.
pub(crate) fn decompress(stored: &[u8]) -> io::Result<Cow<'_, [u8]>> {
    let Some(compressed) = stored.strip_prefix(&MARKER) else { return Ok(Cow::Borrowed(stored)) };
    decompress_size_prepended(compressed)
        .map(Cow::Owned)
        .map_err(|error| invalid(format!("cannot decompress a block: {error}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_block_has_fixed_format() {
        // Two literal bytes, a copy of 14 bytes from two bytes back, and six more literal bytes.
        let stored = b"\0\0\0\0\x16\0\0\0\x2aab\x02\0\x60cdefgh";
        assert_eq!(
            &*decompress(stored).expect("the block decompresses"),
            b"ababababababababcdefgh"
        );
    }

    #[test]
    fn repetitive_block_shrinks_and_truncation_is_an_error() {
        let block = b"deploy/shop".repeat(500);
        let stored = compress(&block);
        assert!(stored.len() < block.len() / 10);
        assert_eq!(decompress(&stored).expect("the block decompresses"), block);
        let error =
            decompress(&stored[..stored.len() - 1]).expect_err("the truncation is detected");
        assert_eq!(error.kind(), io::ErrorKind::InvalidData);
    }
}
