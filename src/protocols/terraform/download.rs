//! Streams a state to its client, either compressed as it is stored, or decompressed on the way.
//!
//! A response can still fail after its status was sent, and Terraform takes an empty body for a
//! missing state. Each response therefore has a `Content-Length`, by which every client and proxy
//! detects a truncation. The length and the checksum of gzip are not stored, so a read first
//! decompresses the state to determine them. Concurrent reads share that pass, which also finds data
//! that is not a state, in time for an error status.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use axum::body::Body;
use axum::http::header::{CONTENT_ENCODING, CONTENT_LENGTH, VARY};
use axum::http::{HeaderValue, StatusCode};
use axum::response::Response;
use futures_util::{Stream, StreamExt as _, stream};
use oarlock_core::ids::Payload;
use oarlock_service::Service;
use oarlock_service::request::RequestContext;
use oarlock_service::rpc::error::ServiceError;

use super::compression::{Decompressor, StateDigest};
use super::content_coding::ContentCoding;
use super::error::TerraformError;
use super::versions::Version;
use crate::net::http::{JSON, typed_response};

/// The sizes of what zlib adds before and after the compressed data.
const ZLIB_HEADER_BYTES: usize = 2;
const ZLIB_TRAILER_BYTES: usize = 4;
/// The header of gzip for the method deflate, without a file name, a time or an operating system.
const GZIP_HEADER: [u8; 10] = [0x1f, 0x8b, 8, 0, 0, 0, 0, 0, 0, 0xff];

/// Reads one version of a state in pieces, with about 170 KiB of memory for a state of any size.
pub(super) struct StateReader {
    service: Arc<Service>,
    request: RequestContext,
    version: Arc<Version>,
    next_chunk: usize,
    decompressor: Decompressor,
}

#[derive(Debug)]
pub(super) enum ReadError {
    /// A write has deleted the chunks of this version.
    Replaced,
    NotAState,
    Service(ServiceError),
}

impl StateReader {
    pub(super) fn new(
        service: &Arc<Service>,
        request: &RequestContext,
        version: Arc<Version>,
    ) -> Self {
        Self {
            service: Arc::clone(service),
            request: request.clone(),
            version,
            next_chunk: 0,
            decompressor: Decompressor::new(),
        }
    }

    /// Returns the next piece and the reader of the rest, or `None` at the end of the state.
    pub(super) async fn next(mut self) -> Result<Option<(Vec<u8>, Self)>, ReadError> {
        if self.decompressor.is_finished() {
            return Ok(None);
        }
        if self.decompressor.needs_chunk() && self.next_chunk < self.version.chunk_count {
            let chunk = self.read_chunk().await?;
            self.decompressor.push_chunk(chunk);
        }

        // The CPU quota was checked at the start of the request.
        let work = self.service.work.start_over_quota(&self.request.caller, None);
        let mut decompressor = self.decompressor;
        let (piece, decompressor) = work.run_step(|| (decompressor.step(), decompressor)).await?;
        self.decompressor = decompressor;
        Ok(Some((piece.ok_or(ReadError::NotAState)?, self)))
    }

    /// Returns the response to a read of the state.
    pub(super) async fn into_response(self, coding: ContentCoding) -> Result<Response, ReadError> {
        let (coding_name, (length, body)) = match coding {
            ContentCoding::Identity => (None, self.plain_body().await?),
            ContentCoding::Deflate => {
                let length = self.digest().await?.compressed_bytes;
                (Some("deflate"), (length, Body::from_stream(self.stored_bytes(0..length))))
            }
            ContentCoding::Gzip => (Some("gzip"), self.gzip_body().await?),
        };

        let mut response = typed_response(StatusCode::OK, JSON, body);
        let headers = response.headers_mut();
        headers.insert(CONTENT_LENGTH, length.into());
        headers.insert(VARY, HeaderValue::from_static("accept-encoding"));
        if let Some(name) = coding_name {
            headers.insert(CONTENT_ENCODING, HeaderValue::from_static(name));
        }
        Ok(response)
    }

    /// Returns the decompressed state with its length.
    async fn plain_body(self) -> Result<(usize, Body), ReadError> {
        // A state that fits into one piece needs neither a second pass nor a stream.
        let (first_piece, rest) = self.next().await?.ok_or(ReadError::NotAState)?;
        if rest.decompressor.is_finished() {
            return Ok((first_piece.len(), first_piece.into()));
        }

        let length = rest.digest().await?.state_bytes;
        let later_pieces = stream::try_unfold(rest, |reader| async {
            reader.next().await.map_err(|error| error.abort_response())
        });
        Ok((length, Body::from_stream(stream::iter([Ok(first_piece)]).chain(later_pieces))))
    }

    /// Returns the state in the gzip format, with its length. gzip and zlib contain the same compressed
    /// data, so only the header and the trailer are replaced.
    async fn gzip_body(self) -> Result<(usize, Body), ReadError> {
        let StateDigest { state_bytes, compressed_bytes, crc } = self.digest().await?;
        let state_bytes = u32::try_from(state_bytes).map_err(|_| ReadError::NotAState)?;
        let trailer = [crc.to_le_bytes(), state_bytes.to_le_bytes()].concat();
        let data = ZLIB_HEADER_BYTES..compressed_bytes - ZLIB_TRAILER_BYTES;

        let length = GZIP_HEADER.len() + data.len() + trailer.len();
        let pieces = stream::iter([Ok(GZIP_HEADER.to_vec())])
            .chain(self.stored_bytes(data))
            .chain(stream::iter([Ok(trailer)]));
        Ok((length, Body::from_stream(pieces)))
    }

    /// Streams a range of the compressed state, one chunk at a time.
    fn stored_bytes(self, range: Range<usize>) -> impl Stream<Item = io::Result<Vec<u8>>> {
        let Range { start, end } = range;
        stream::try_unfold((self, 0), move |(mut reader, offset)| async move {
            if offset >= end {
                return Ok(None);
            }
            let chunk = reader.read_chunk().await.map_err(|error| error.abort_response())?;
            let bytes = chunk.as_bytes();
            let index_of = |position: usize| position.saturating_sub(offset).min(bytes.len());
            let piece = bytes[index_of(start)..index_of(end)].to_vec();
            Ok(Some((piece, (reader, offset + bytes.len()))))
        })
    }

    async fn read_chunk(&mut self) -> Result<Payload, ReadError> {
        let chunk = self.version.chunk(self.next_chunk, &self.service, &self.request).await?;
        self.next_chunk += 1;
        chunk.ok_or(ReadError::Replaced)
    }

    /// Decompresses the whole state with another reader, unless one has already done so.
    async fn digest(&self) -> Result<StateDigest, ReadError> {
        let measure = || async {
            let mut reader = Self::new(&self.service, &self.request, Arc::clone(&self.version));
            while !reader.decompressor.is_finished() {
                (_, reader) = reader.next().await?.ok_or(ReadError::NotAState)?;
            }
            Ok(reader.decompressor.digest)
        };
        self.version.digest.get_or_try_init(measure).await.copied()
    }
}

impl ReadError {
    /// Returns the error that ends a response whose status has been sent.
    fn abort_response(&self) -> io::Error {
        tracing::info!(error = ?self, "failed to send the rest of a Terraform state");
        io::ErrorKind::UnexpectedEof.into()
    }
}

impl From<ServiceError> for ReadError {
    fn from(error: ServiceError) -> Self {
        Self::Service(error)
    }
}

impl From<ReadError> for TerraformError {
    fn from(error: ReadError) -> Self {
        match error {
            ReadError::Replaced => Self::being_written(),
            ReadError::NotAState => Self::new(
                StatusCode::INTERNAL_SERVER_ERROR,
                "this key was written through another protocol and is not a Terraform state",
            ),
            ReadError::Service(error) => error.into(),
        }
    }
}
