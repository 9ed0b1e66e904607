//! States as they are stored: in the zlib format, which has a checksum. Changing it needs another first byte.

use miniz_oxide::deflate::compress_to_vec_zlib;
use miniz_oxide::inflate::decompress_to_vec_zlib_with_limit;

use super::chunks::PACKED_BYTES_MAX;

/// Bytes of a state as clients send it.
pub(super) const STATE_BYTES_MAX: usize = 16 * 1024 * 1024;
/// The usual level: a higher one saves a few percent for twice the time.
const LEVEL: u8 = 6;

/// `None` if the state is too large even so.
pub(super) async fn pack(state: bytes::Bytes) -> Option<Vec<u8>> {
    // Megabytes take long enough to hold up the other requests of this thread.
    let packed = tokio::task::spawn_blocking(move || compress_to_vec_zlib(&state, LEVEL));
    packed.await.ok().filter(|packed| packed.len() <= PACKED_BYTES_MAX)
}

/// `None` if this is no state.
pub(super) async fn unpack(packed: Vec<u8>) -> Option<Vec<u8>> {
    let unpack = move || decompress_to_vec_zlib_with_limit(&packed, STATE_BYTES_MAX).ok();
    tokio::task::spawn_blocking(unpack).await.ok().flatten()
}
