//! Decompresses a state while its client reads it.
//!
//! A response can still fail after its status was sent, and Terraform takes an empty body for a
//! missing state. Each response therefore has a `Content-Length`, by which every client and proxy
//! detects a truncation. The length is not stored, so a read decompresses the state twice. Concurrent
//! reads share the first pass, which also finds data that is not a state, in time for an error status.

use std::io;
use std::sync::Arc;

use axum::body::Body;
use axum::http::StatusCode;
use axum::http::header::CONTENT_LENGTH;
use axum::response::Response;
use futures_util::{StreamExt as _, stream};
use oarlock_service::Service;
use oarlock_service::request::RequestContext;
use oarlock_service::rpc::error::ServiceError;

use super::compression::Decompressor;
use super::error::TerraformError;
use super::versions::Version;
use crate::net::http::{JSON, typed_response};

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
            let chunk = self.version.chunk(self.next_chunk, &self.service, &self.request).await?;
            self.decompressor.push_chunk(chunk.ok_or(ReadError::Replaced)?);
            self.next_chunk += 1;
        }

        // The CPU quota was checked at the start of the request.
        let work = self.service.work.start_over_quota(&self.request.caller, None);
        let mut decompressor = self.decompressor;
        let (piece, decompressor) = work.run_step(|| (decompressor.step(), decompressor)).await?;
        self.decompressor = decompressor;
        Ok(Some((piece.ok_or(ReadError::NotAState)?, self)))
    }

    /// Returns the response to a read of the state.
    pub(super) async fn into_response(self) -> Result<Response, ReadError> {
        // A state that fits into one piece needs neither a second pass nor a stream.
        let (first_piece, rest) = self.next().await?.ok_or(ReadError::NotAState)?;
        if rest.decompressor.is_finished() {
            return Ok(typed_response(StatusCode::OK, JSON, first_piece));
        }

        let Self { service, request, version, .. } = &rest;
        let measure = || Self::new(service, request, Arc::clone(version)).count_bytes();
        let state_bytes = *version.state_bytes.get_or_try_init(measure).await?;

        let later_pieces = stream::try_unfold(rest, |reader| async {
            reader.next().await.map_err(|error| {
                tracing::info!(?error, "failed to send the rest of a Terraform state");
                io::Error::from(io::ErrorKind::UnexpectedEof)
            })
        });
        let pieces = stream::iter([Ok(first_piece)]).chain(later_pieces);
        let mut response = typed_response(StatusCode::OK, JSON, Body::from_stream(pieces));
        response.headers_mut().insert(CONTENT_LENGTH, state_bytes.into());
        Ok(response)
    }

    async fn count_bytes(mut self) -> Result<usize, ReadError> {
        let mut state_bytes = 0;
        while let Some((piece, rest)) = self.next().await? {
            state_bytes += piece.len();
            self = rest;
        }
        Ok(state_bytes)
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
