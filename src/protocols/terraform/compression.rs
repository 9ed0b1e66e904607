//! Compresses states for storage.
//!
//! The stored format is zlib, which includes a checksum. A future format must start with a
//! different first byte.
//!
//! Compressing the largest state takes about a second. It therefore runs on the work pool, in steps
//! between which the jobs of other identities can run.

use std::mem::take;
use std::ops::ControlFlow;

use bytes::{Buf as _, Bytes};
use miniz_oxide::deflate::core::{
    CompressorOxide, TDEFLFlush, TDEFLStatus, compress_to_output, create_comp_flags_from_zip_params,
};
use miniz_oxide::inflate::stream::{InflateState, inflate};
use miniz_oxide::{DataFormat, MZFlush, MZStatus};
use oarlock_service::gateway::work_pool::Work;
use oarlock_service::rpc::error::ServiceError;

use super::chunks::COMPRESSED_BYTES_MAX;

/// Maximum size of an uncompressed state.
pub(super) const STATE_BYTES_MAX: usize = 16 * 1024 * 1024;
/// zlib's default level. Higher levels save a few percent and take twice as long.
const LEVEL: i32 = 6;
/// Uncompressed bytes per step. Compressing them takes a few milliseconds.
const STEP_BYTES: usize = 64 * 1024;

/// Compresses a state. Returns `None` if the result is still too large to store.
pub(super) async fn compress(
    work: &Work<'_>,
    mut state: Bytes,
) -> Result<Option<Vec<u8>>, ServiceError> {
    // The first step creates the compressor, so that this work also runs on the pool.
    let mut compressor = None;
    let mut compressed = Vec::new();
    let step = move || {
        let compressor = compressor.get_or_insert_with(new_compressor);
        let input = &state[..state.len().min(STEP_BYTES)];
        let flush = if input.len() == state.len() { TDEFLFlush::Finish } else { TDEFLFlush::None };

        // Returning false aborts the compression, as soon as the result is too large.
        let append = |output: &[u8]| {
            compressed.extend_from_slice(output);
            compressed.len() <= COMPRESSED_BYTES_MAX
        };
        let (status, consumed_bytes) = compress_to_output(compressor, input, flush, append);
        state.advance(consumed_bytes);

        match status {
            TDEFLStatus::Okay => ControlFlow::Continue(()),
            TDEFLStatus::Done => ControlFlow::Break(Some(take(&mut compressed))),
            _ => ControlFlow::Break(None),
        }
    };
    work.run_in_steps(step).await
}

fn new_compressor() -> Box<CompressorOxide> {
    // Positive window bits select the zlib format.
    Box::new(CompressorOxide::new(create_comp_flags_from_zip_params(LEVEL, 1, 0)))
}

/// Decompresses a stored state. Returns `None` if the data is not a valid state.
pub(super) async fn decompress(
    work: &Work<'_>,
    mut compressed: Bytes,
) -> Result<Option<Vec<u8>>, ServiceError> {
    let mut inflater = InflateState::new_boxed(DataFormat::Zlib);
    let mut state = Vec::new();
    let step = move || {
        let start = state.len();
        state.resize(start + STEP_BYTES, 0);
        let result = inflate(&mut inflater, &compressed, &mut state[start..], MZFlush::None);
        compressed.advance(result.bytes_consumed);
        state.truncate(start + result.bytes_written);

        // Truncated input stops making progress without reaching the end of the stream.
        let has_progressed = result.bytes_consumed + result.bytes_written > 0;
        match result.status {
            // A small input can expand to any size, but no stored state is this large.
            _ if state.len() > STATE_BYTES_MAX => ControlFlow::Break(None),
            Ok(MZStatus::StreamEnd) => ControlFlow::Break(Some(take(&mut state))),
            Ok(MZStatus::Ok) if has_progressed => ControlFlow::Continue(()),
            _ => ControlFlow::Break(None),
        }
    };
    work.run_in_steps(step).await
}
