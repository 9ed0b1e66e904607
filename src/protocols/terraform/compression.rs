//! Compresses and decompresses states, one step at a time.
//!
//! The stored format is zlib, which includes a checksum. A future format must start with a
//! different first byte.
//!
//! Compressing the largest state takes about a second. Each step therefore runs on the work pool,
//! and the jobs of other identities can run in between.

use miniz_oxide::deflate::core::{
    CompressorOxide, TDEFLFlush, TDEFLStatus, compress_to_output, create_comp_flags_from_zip_params,
};
use miniz_oxide::inflate::stream::{InflateState, inflate};
use miniz_oxide::{DataFormat, MZFlush, MZStatus};
use oarlock_core::ids::Payload;
use oarlock_core::limits::PAYLOAD_BYTES_MAX;

use super::chunks::COMPRESSED_BYTES_MAX;

/// Maximum size of an uncompressed state.
pub(super) const STATE_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Uncompressed bytes per step. Compressing them takes a few milliseconds.
pub(super) const STEP_BYTES: usize = 64 * 1024;
/// zlib's default level. Higher levels save a few percent and take twice as long.
const LEVEL: i32 = 6;

/// A state that is being compressed into chunks.
pub(super) struct Compressor {
    /// About 320 KiB of tables and buffers.
    deflater: Box<CompressorOxide>,
    chunks: Vec<Payload>,
    /// The output that does not fill a chunk yet.
    tail: Vec<u8>,
}

impl Compressor {
    pub(super) fn new() -> Self {
        // Positive window bits select the zlib format.
        let flags = create_comp_flags_from_zip_params(LEVEL, 1, 0);
        let deflater = Box::new(CompressorOxide::new(flags));
        Self { deflater, chunks: Vec::new(), tail: Vec::new() }
    }

    /// Compresses the next bytes of the state. Returns `None` if the result is too large to store.
    pub(super) fn push(self, input: &[u8]) -> Option<Self> {
        self.compress(input, TDEFLFlush::None)
    }

    /// Compresses the last bytes of the state, and returns all chunks. Returns `None` if they are
    /// too large to store.
    pub(super) fn finish(self, input: &[u8]) -> Option<Vec<Payload>> {
        let Self { mut chunks, tail, .. } = self.compress(input, TDEFLFlush::Finish)?;
        chunks.push(Payload::new(&tail).ok()?);
        Some(chunks)
    }

    /// Returns the size of the complete chunks.
    pub(super) fn chunk_bytes(&self) -> usize {
        self.chunks.len() * PAYLOAD_BYTES_MAX
    }

    fn compress(mut self, input: &[u8], flush: TDEFLFlush) -> Option<Self> {
        let mut output = self.tail;
        let append = |bytes: &[u8]| {
            output.extend_from_slice(bytes);
            true
        };
        let (status, consumed_bytes) = compress_to_output(&mut self.deflater, input, flush, append);
        debug_assert!(matches!(status, TDEFLStatus::Okay | TDEFLStatus::Done), "{status:?}");
        debug_assert_eq!(consumed_bytes, input.len(), "`append` accepts any amount of output");

        // Even a full tail stays, so that the last chunk is never empty.
        let mut slices = output.chunks(PAYLOAD_BYTES_MAX);
        self.tail = slices.next_back().unwrap_or_default().to_vec();
        for slice in slices {
            self.chunks.push(Payload::new(slice).ok()?);
        }
        (self.chunk_bytes() + self.tail.len() <= COMPRESSED_BYTES_MAX).then_some(self)
    }
}

/// The sizes and the checksum of a state, which are not stored.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct StateDigest {
    pub(super) state_bytes: usize,
    pub(super) compressed_bytes: usize,
    /// The CRC-32 of the uncompressed state.
    pub(super) crc: u32,
}

/// A state that is being decompressed, chunk by chunk.
pub(super) struct Decompressor {
    /// About 43 KiB of tables and history.
    inflater: Box<InflateState>,
    /// The current chunk, and the number of its bytes that were consumed.
    input: Option<(Payload, usize)>,
    /// Of the part that has been decompressed.
    pub(super) digest: StateDigest,
    is_finished: bool,
}

impl Decompressor {
    pub(super) fn new() -> Self {
        let inflater = InflateState::new_boxed(DataFormat::Zlib);
        Self { inflater, input: None, digest: StateDigest::default(), is_finished: false }
    }

    pub(super) fn needs_chunk(&self) -> bool {
        unconsumed(self.input.as_ref()).is_empty()
    }

    pub(super) fn push_chunk(&mut self, chunk: Payload) {
        debug_assert!(self.needs_chunk(), "the rest of the current chunk would be lost");
        self.input = Some((chunk, 0));
    }

    /// Whether the whole state was returned, and its checksum is correct.
    pub(super) fn is_finished(&self) -> bool {
        self.is_finished
    }

    /// Returns up to [`STEP_BYTES`] of the state, or `None` if the data is not a valid state.
    pub(super) fn step(&mut self) -> Option<Vec<u8>> {
        let mut output = vec![0; STEP_BYTES];
        let input = unconsumed(self.input.as_ref());
        let result = inflate(&mut self.inflater, input, &mut output, MZFlush::None);
        output.truncate(result.bytes_written);
        self.digest.state_bytes += result.bytes_written;
        self.digest.compressed_bytes += result.bytes_consumed;
        let mut crc = crc32fast::Hasher::new_with_initial(self.digest.crc);
        crc.update(&output);
        self.digest.crc = crc.finalize();
        if let Some((_, consumed_bytes)) = &mut self.input {
            *consumed_bytes += result.bytes_consumed;
        }

        // Truncated input stops making progress without reaching the end of the stream.
        let has_progressed = result.bytes_consumed + result.bytes_written > 0;
        self.is_finished = result.status == Ok(MZStatus::StreamEnd);
        let is_valid = self.is_finished || (result.status == Ok(MZStatus::Ok) && has_progressed);

        // A small input can expand to any size, but no stored state is this large.
        (is_valid && self.digest.state_bytes <= STATE_BYTES_MAX).then_some(output)
    }
}

fn unconsumed(input: Option<&(Payload, usize)>) -> &[u8] {
    input.map_or(&[], |(chunk, consumed_bytes)| &chunk.as_bytes()[*consumed_bytes..])
}
