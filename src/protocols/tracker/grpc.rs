//! The lock service over gRPC. All methods are unary: one request message, one response message,
//! and the status in the trailers.
//!
//! It uses hyper's HTTP/2 with messages that prost derives. Five calls with string fields do not
//! justify the twenty crates of tonic, or a protobuf compiler.

use axum::body::Body;
use axum::http::HeaderMap;
use axum::http::header::{CONTENT_TYPE, HeaderValue};
use axum::response::Response;
use bytes::{Bytes, BytesMut};
use futures_util::{Stream, stream};
use http_body_util::StreamBody;
use hyper::body::Frame;
use percent_encoding::{CONTROLS, utf8_percent_encode};
use prost::Message;

use super::document::{LockDocument, LockFields, page_of};
use super::error::{Code, TrackerError};
use super::locks::TrackerLocks;
use super::messages::{ListRequest, ListResponse, Lock, LockRequest, LockResponse, UnlockResponse};

/// Each gRPC message is prefixed with a compression flag (1 byte) and its length (4 bytes).
const PREFIX_BYTES: usize = 5;

/// Removes the first message from `buffer`. Returns `None` if it is incomplete.
pub(super) fn take_message(buffer: &mut BytesMut) -> Result<Option<BytesMut>, TrackerError> {
    let Some([flag, length @ ..]) = buffer.first_chunk::<PREFIX_BYTES>() else { return Ok(None) };
    if *flag != 0 {
        return Err(TrackerError::new(
            Code::UNIMPLEMENTED,
            "compressed messages are not supported",
        ));
    }

    let length = usize::try_from(u32::from_be_bytes(*length)).unwrap_or(usize::MAX);
    let end = length.saturating_add(PREFIX_BYTES);
    if buffer.len() < end {
        return Ok(None);
    }
    Ok(Some(buffer.split_to(end).split_off(PREFIX_BYTES)))
}

/// Handles one RPC of the lock service, and returns the encoded response message.
pub(super) async fn call(
    locks: &TrackerLocks<'_>,
    method: &str,
    body: &[u8],
) -> Result<Vec<u8>, TrackerError> {
    let message = take_message(&mut BytesMut::from(body))?.ok_or_else(malformed)?;
    let lock_request = || LockRequest::decode(&*message).map_err(|_| malformed());

    match method {
        "CreateLock" => Ok(lock_response(&locks.create(fields(lock_request()?)).await?)),
        "GetLock" => Ok(lock_response(&locks.get(&lock_request()?.id).await?)),
        "UpdateLock" => {
            let request = lock_request()?;
            let id = request.id.clone();
            Ok(lock_response(&locks.update(&id, &fields(request)).await?))
        }
        "UnLock" => {
            let id = lock_request()?.id;
            locks.unlock(&id).await?;
            Ok(UnlockResponse { message: "lock deleted".to_owned(), id, count: 1 }.encode_to_vec())
        }
        "ListLocks" => {
            let request = ListRequest::decode(&*message).map_err(|_| malformed())?;
            Ok(list_response(&locks.list().await?, &request))
        }
        _ => Err(TrackerError::new(Code::UNIMPLEMENTED, format!("unknown method {method}"))),
    }
}

fn malformed() -> TrackerError {
    TrackerError::new(Code::INVALID_ARGUMENT, "the request is not a valid message for this method")
}

fn fields(request: LockRequest) -> LockFields {
    let LockRequest { id: _, service, who, environment, resource, event_id } = request;
    LockFields { service, who, environment, resource, event_id }
}

fn lock_response(document: &LockDocument) -> Vec<u8> {
    LockResponse { lock: Some(lock(document)) }.encode_to_vec()
}

fn list_response(documents: &[LockDocument], request: &ListRequest) -> Vec<u8> {
    let page_number = request.page.and_then(|page| usize::try_from(page).ok()).unwrap_or(1);
    let page_size = request.per_page.map(|size| size as usize);

    let (page, _) = page_of(documents, page_number, page_size);
    let total_count = u32::try_from(documents.len()).unwrap_or(u32::MAX);
    ListResponse { locks: page.iter().map(lock).collect(), total_count }.encode_to_vec()
}

fn lock(document: &LockDocument) -> Lock {
    let LockDocument { id, service, who, created_at, environment, resource, event_id } =
        document.clone();
    let created_at = created_at.parse().ok();
    Lock { id, service, who, created_at, environment, resource, event_id }
}

/// Adds the gRPC length prefix to a message.
pub(super) fn framed(message: &[u8]) -> Frame<Bytes> {
    let length = u32::try_from(message.len()).unwrap_or(u32::MAX);
    let mut bytes = Vec::with_capacity(PREFIX_BYTES + message.len());
    bytes.push(0);
    bytes.extend_from_slice(&length.to_be_bytes());
    bytes.extend_from_slice(message);
    Frame::data(bytes.into())
}

/// Builds the trailers: `grpc-status` 0 on success, or the error's code and message.
pub(super) fn trailers(failure: Option<&TrackerError>) -> HeaderMap {
    let mut trailers = HeaderMap::new();
    let code = failure.map_or(0, |failure| u16::from(failure.code.0));
    trailers.insert("grpc-status", code.into());
    if let Some(failure) = failure {
        // gRPC percent-encodes this header. The encoder would leave `%` itself unchanged.
        let escaped = failure.message.replace('%', "%25");
        let encoded = utf8_percent_encode(&escaped, CONTROLS).to_string();
        if let Ok(message) = HeaderValue::try_from(encoded) {
            trailers.insert("grpc-message", message);
        }
    }
    trailers
}

/// Builds a gRPC response from a stream of frames.
pub(super) fn streaming_response(
    frames: impl Stream<Item = Result<Frame<Bytes>, !>> + Send + 'static,
) -> Response {
    let mut response = Response::new(Body::new(StreamBody::new(frames)));
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    response
}

/// Builds the response to a unary RPC. An error is sent in the headers, without a body.
pub(super) fn unary_response(result: Result<Vec<u8>, TrackerError>) -> Response {
    match result {
        Ok(message) => {
            let frames = [framed(&message), Frame::trailers(trailers(None))];
            streaming_response(stream::iter(frames.map(Ok)))
        }
        Err(failure) => {
            let mut response = Response::new(Body::empty());
            *response.headers_mut() = trailers(Some(&failure));
            let content_type = HeaderValue::from_static("application/grpc");
            response.headers_mut().insert(CONTENT_TYPE, content_type);
            response
        }
    }
}
