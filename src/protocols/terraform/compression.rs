//! Compresses states for storage.
//!
//! The stored format is zlib, which includes a checksum. A future format must start with a
//! different first byte.

use miniz_oxide::deflate::compress_to_vec_zlib;
use miniz_oxide::inflate::decompress_to_vec_zlib_with_limit;

use super::chunks::COMPRESSED_BYTES_MAX;

/// Maximum size of an uncompressed state.
pub(super) const STATE_BYTES_MAX: usize = 16 * 1024 * 1024;
/// zlib's default level. Higher levels save a few percent and take twice as long.
const LEVEL: u8 = 6;

/// Compresses a state. Returns `None` if the result is still too large to store.
pub(super) async fn compress(state: bytes::Bytes) -> Option<Vec<u8>> {
    // Compressing megabytes would block the other requests on this runtime thread.
    let compressed = tokio::task::spawn_blocking(move || compress_to_vec_zlib(&state, LEVEL));
    compressed.await.ok().filter(|compressed| compressed.len() <= COMPRESSED_BYTES_MAX)
}

/// Decompresses a stored state. Returns `None` if the data is not a valid state.
pub(super) async fn decompress(compressed: Vec<u8>) -> Option<Vec<u8>> {
    let decompress = move || decompress_to_vec_zlib_with_limit(&compressed, STATE_BYTES_MAX).ok();
    tokio::task::spawn_blocking(decompress).await.ok().flatten()
}
