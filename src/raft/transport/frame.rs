//! Reads and writes frames on a byte stream.
//!
//! A frame has the storage codec's format:
//!
//! ```text
//! [version u8][kind u8][length u32][request id u64, message][CRC32C u32]
//! ```
//!
//! The reader allocates memory for the bytes that have arrived, never for the announced length. It
//! times out if the peer stops sending, between frames or inside one. The writer coalesces queued
//! frames into one write, and times out if the peer stops reading.

use std::io;
use std::time::Duration;

use bytes::{Buf, BytesMut};
use oarlock_storage::codec::{self, invalid};
use serde::de::DeserializeOwned;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};

use crate::clock;
use crate::transport::stream::Stream;

/// Size of the version, kind and length fields.
const HEADER_BYTES: usize = 6;

/// Buffer space for one read. More saves system calls under load, and costs memory per connection.
const READ_BYTES: usize = 64 * 1024;

/// A peer that sends nothing for this long in the middle of a frame is disconnected.
const STALL_DEADLINE: Duration = Duration::from_secs(10);

/// Frames are coalesced into one write up to about this size.
const WRITE_BYTES: usize = 256 * 1024;

/// Idle timeout of a connection that this node has accepted.
pub(super) const SILENCE_MAX: Duration = Duration::from_secs(10);

/// A write fails if the peer accepts no bytes for this long.
const WRITE_DEADLINE: Duration = Duration::from_secs(10);

/// A connection to another node, whose incoming bytes are read as frames.
pub(super) struct FramedStream {
    pub(super) reader: FrameReader<Box<dyn AsyncRead + Send + Unpin>>,
    pub(super) writer: Box<dyn AsyncWrite + Send + Unpin>,
}

impl FramedStream {
    /// See [`FrameReader::new`].
    pub(super) fn new(stream: Stream, frame_bytes_max: usize, silence_max: Duration) -> Self {
        let reader = FrameReader::new(stream.reader, frame_bytes_max, silence_max);
        Self { reader, writer: stream.writer }
    }
}

/// Reads the checksummed message frames of the peer protocol from a connection to another node.
/// Reads are cancellation safe.
pub(super) struct FrameReader<R> {
    reader: R,
    buffer: BytesMut,
    frame_bytes_max: usize,
    silence_max: Duration,
    /// Since when the reader has waited for the rest of the next frame.
    incomplete_since: Option<Instant>,
    last_transfer: FrameTransfer,
}

/// The size of a received frame, and the time between its first and its last byte.
#[derive(Clone, Copy, Default)]
pub(super) struct FrameTransfer {
    pub(super) bytes: usize,
    pub(super) duration: Duration,
}

impl<R: AsyncRead + Unpin> FrameReader<R> {
    /// `silence_max` is the idle timeout between two frames.
    pub(super) fn new(reader: R, frame_bytes_max: usize, silence_max: Duration) -> Self {
        Self {
            reader,
            buffer: BytesMut::new(),
            frame_bytes_max,
            silence_max,
            incomplete_since: None,
            last_transfer: FrameTransfer::default(),
        }
    }

    /// Changes the limits, once the purpose of the connection is known.
    pub(super) fn set_bounds(&mut self, frame_bytes_max: usize, silence_max: Duration) {
        self.frame_bytes_max = frame_bytes_max;
        self.silence_max = silence_max;
    }

    /// Returns the underlying stream, for tests that act as a peer.
    #[cfg(test)]
    pub(super) fn stream_mut(&mut self) -> &mut R {
        &mut self.reader
    }

    /// Returns the next request id and message. The error is `UnexpectedEof` if the peer
    /// disconnected between two frames, and `InvalidData` if the data is not a valid message of
    /// this kind.
    pub(super) async fn next<T: DeserializeOwned>(&mut self, kind: u8) -> io::Result<(u64, T)> {
        loop {
            if let Some(length) = self.frame_bytes()?
                && self.buffer.len() >= length
            {
                let message = decode(&self.buffer[..length], kind);
                self.buffer.advance(length);
                let duration = self.incomplete_since.take().map_or(Duration::ZERO, |since| {
                    clock::timer_now().saturating_duration_since(since)
                });
                self.last_transfer = FrameTransfer { bytes: length, duration };
                return message;
            }
            self.fill().await?;
        }
    }

    /// Describes the frame that [`Self::next`] has returned last.
    pub(super) fn last_transfer(&self) -> FrameTransfer {
        self.last_transfer
    }

    /// Returns the length of the next frame, once its header has arrived.
    fn frame_bytes(&self) -> io::Result<Option<usize>> {
        let Some(header) = self.buffer.first_chunk::<HEADER_BYTES>() else { return Ok(None) };
        let [_version, _kind, length_field @ ..] = *header;
        let payload_bytes = u32::from_le_bytes(length_field) as usize;

        // Reject an oversized frame now, before its bytes fill the buffer.
        let length = payload_bytes.saturating_add(codec::FRAME_BYTES);
        if length > self.frame_bytes_max {
            return Err(invalid(format!(
                "a frame of {length} bytes exceeds the limit of {} bytes",
                self.frame_bytes_max
            )));
        }
        Ok(Some(length))
    }

    /// Reads more bytes into the buffer, which holds no complete frame.
    async fn fill(&mut self) -> io::Result<()> {
        let is_inside_frame = !self.buffer.is_empty();
        let deadline = if is_inside_frame { STALL_DEADLINE } else { self.silence_max };
        if is_inside_frame {
            // `next` measures the transfer time of the frame from here, so that a large request is
            // not mistaken for a delayed one.
            self.incomplete_since.get_or_insert_with(clock::timer_now);
        }

        self.buffer.reserve(READ_BYTES);
        let Ok(result) = timeout(deadline, self.reader.read_buf(&mut self.buffer)).await else {
            let place = if is_inside_frame { "in the middle of a frame" } else { "between frames" };
            let message = format!("no data from the peer for {} ms {place}", deadline.as_millis());
            return Err(io::Error::new(io::ErrorKind::TimedOut, message));
        };

        // A read of zero bytes means that the peer has closed the connection.
        match result? {
            0 if is_inside_frame => {
                Err(invalid("the connection was closed in the middle of a frame"))
            }
            0 => Err(io::ErrorKind::UnexpectedEof.into()),
            _ => Ok(()),
        }
    }
}

fn decode<T: DeserializeOwned>(bytes: &[u8], kind: u8) -> io::Result<(u64, T)> {
    let frame = codec::parse(bytes, 0)?;
    if frame.kind != kind {
        return Err(invalid(format!(
            "unexpected frame kind {:#x}; expected {kind:#x}",
            frame.kind
        )));
    }

    let (id, message) = frame.payload.split_first_chunk::<8>().ok_or(codec::CodecError::Short)?;
    Ok((u64::from_le_bytes(*id), codec::decode(message)?))
}

/// Writes queued messages until the queue is closed or a write fails. `encode` turns a message into
/// its frame, only when the earlier writes have completed.
pub(super) async fn write_frames<T>(
    mut queue: mpsc::Receiver<T>,
    mut writer: impl AsyncWrite + Unpin,
    encode: impl Fn(T) -> Vec<u8>,
) -> io::Result<()> {
    let mut batch = Vec::new();
    while let Some(mut last_frame) = queue.recv().await.map(&encode) {
        // Reuse the buffer, but release the memory that a large frame needed.
        batch.clear();
        batch.shrink_to(2 * WRITE_BYTES);

        // Add the frames that are already queued, to save system calls.
        while batch.len() + last_frame.len() < WRITE_BYTES
            && let Ok(next_message) = queue.try_recv()
        {
            batch.extend_from_slice(&last_frame);
            last_frame = encode(next_message);
        }

        // A single frame is written without a copy.
        if batch.is_empty() {
            write_all(&mut writer, &last_frame).await?;
        } else {
            batch.extend_from_slice(&last_frame);
            write_all(&mut writer, &batch).await?;
        }
    }
    Ok(())
}

/// Writes and flushes all bytes. Fails if the peer accepts none for [`WRITE_DEADLINE`].
pub(super) async fn write_all(
    writer: &mut (impl AsyncWrite + Unpin),
    bytes: &[u8],
) -> io::Result<()> {
    // Each write has its own timeout, so that a large frame can cross a slow link.
    let mut remaining = bytes;
    while !remaining.is_empty() {
        let Ok(result) = timeout(WRITE_DEADLINE, writer.write(remaining)).await else {
            return Err(io::Error::new(io::ErrorKind::TimedOut, "sending to the peer timed out"));
        };
        let written_bytes = result?;
        if written_bytes == 0 {
            return Err(io::ErrorKind::WriteZero.into());
        }
        remaining = &remaining[written_bytes..];
    }

    // A TLS stream may buffer the bytes.
    writer.flush().await
}
