//! Reads a large request body piece by piece.

use std::time::Duration;

use axum::body::{Body, HttpBody as _};
use bytes::Bytes;
use http_body_util::BodyExt as _;
use tokio::time::{Instant, timeout};

use super::http::{BodyError, BodyLimits};

/// A request body that is read at the node's pace.
///
/// Only the time for which the node waits for the client counts toward the timeout. The caller may
/// therefore pause between two reads for as long as it needs.
pub(crate) struct BodyReader {
    body: Body,
    limits: BodyLimits,
    announced_bytes: u64,
    received_bytes: u64,
    /// The part of the latest frame that has not been returned yet.
    unread: Bytes,
    time_left: Duration,
}

impl BodyReader {
    pub(crate) fn new(body: Body, limits: BodyLimits) -> Self {
        Self {
            announced_bytes: body.size_hint().lower(),
            body,
            limits,
            received_bytes: 0,
            unread: Bytes::new(),
            time_left: limits.timeout,
        }
    }

    /// Reads the next `length` bytes. Returns fewer only at the end of the body.
    pub(crate) async fn read(&mut self, length: usize) -> Result<Vec<u8>, BodyError> {
        let mut piece = Vec::new();
        while piece.len() < length {
            self.check_size(self.limits.bytes_max as u64)?;
            if self.unread.is_empty() && !self.receive_frame().await? {
                break;
            }
            let taken_bytes = self.unread.len().min(length - piece.len());
            piece.extend_from_slice(&self.unread.split_to(taken_bytes));
        }
        Ok(piece)
    }

    /// Reads the body to its end, so that the client receives an error response instead of a broken
    /// pipe.
    pub(crate) async fn discard_rest(mut self) -> Result<(), BodyError> {
        loop {
            self.check_size(self.limits.drained_bytes_max)?;
            if !self.receive_frame().await? {
                return self.check_size(self.limits.bytes_max as u64);
            }
        }
    }

    fn check_size(&self, bytes_max: u64) -> Result<(), BodyError> {
        if self.announced_bytes.max(self.received_bytes) > bytes_max {
            return Err(BodyError::TooLarge(self.limits.bytes_max));
        }
        Ok(())
    }

    /// Replaces `unread` with the next frame. Returns false at the end of the body.
    async fn receive_frame(&mut self) -> Result<bool, BodyError> {
        let started_at = Instant::now();
        let received = timeout(self.time_left, self.body.frame()).await;
        self.time_left = self.time_left.saturating_sub(Instant::now() - started_at);
        let Some(frame) = received.map_err(|_| BodyError::TooSlow)? else { return Ok(false) };

        // A frame without data contains trailers, which are ignored.
        self.unread = frame.map_err(|_| BodyError::Broken)?.into_data().unwrap_or_default();
        self.received_bytes += self.unread.len() as u64;
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use futures_util::{StreamExt as _, stream};
    use tokio::time::{advance, sleep};

    use super::*;

    const LIMITS: BodyLimits =
        BodyLimits { bytes_max: 8, drained_bytes_max: 12, timeout: Duration::from_secs(10) };

    /// Returns a body without an announced length. Each frame of two bytes takes `delay`.
    fn reader(frame_count: usize, delay: Duration) -> BodyReader {
        let frames = stream::iter(0..frame_count).then(move |_| async move {
            sleep(delay).await;
            Ok::<_, std::io::Error>("ab")
        });
        BodyReader::new(Body::from_stream(frames.fuse()), LIMITS)
    }

    #[tokio::test(start_paused = true)]
    async fn body_timeout_counts_only_waits_for_client() {
        let mut body = reader(4, Duration::from_secs(3));
        for expected in ["aba", "bab"] {
            assert_eq!(body.read(3).await, Ok(expected.into()));
            advance(Duration::from_mins(1)).await;
        }
        assert_eq!(body.read(3).await, Err(BodyError::TooSlow));
    }

    #[tokio::test]
    async fn body_without_announced_length_is_limited() {
        assert_eq!(reader(4, Duration::ZERO).read(9).await, Ok("abababab".into()));
        assert_eq!(reader(5, Duration::ZERO).read(11).await, Err(BodyError::TooLarge(8)));
        assert_eq!(reader(4, Duration::ZERO).discard_rest().await, Ok(()));
        for frame_count in [5, usize::MAX] {
            let discarded = reader(frame_count, Duration::ZERO).discard_rest().await;
            assert_eq!(discarded, Err(BodyError::TooLarge(8)));
        }
    }
}
