//! The same calls by gRPC: a message in, a message out, and the result in the trailers.

use std::convert::Infallible;

use axum::body::Body;
use axum::http::HeaderMap;
use axum::http::header::{CONTENT_TYPE, HeaderValue};
use axum::response::Response;
use bytes::{Bytes, BytesMut};
use futures_util::{Stream, stream};
use http_body_util::StreamBody;
use hyper::body::Frame;
use oarlock_service::replicator::Replicator;
use percent_encoding::{CONTROLS, utf8_percent_encode};

use super::document::{Document, LockRequest, page_of};
use super::error::{Code, Failed};
use super::locks::TrackerLocks;
use super::protobuf::{Message, Value, fields};

/// A message begins with a flag for compression and its length.
const PREFIX_BYTES: usize = 5;

/// Takes the first message from what has arrived; `None` if it is not complete.
pub(super) fn take_message(arrived: &mut BytesMut) -> Result<Option<BytesMut>, Failed> {
    let Some([flag, length @ ..]) = arrived.first_chunk::<PREFIX_BYTES>() else { return Ok(None) };
    if *flag != 0 {
        return Err(Failed::new(Code::UNIMPLEMENTED, "this server reads no compressed messages"));
    }
    let length = usize::try_from(u32::from_be_bytes(*length)).unwrap_or(usize::MAX);
    let end = length.saturating_add(PREFIX_BYTES);
    if arrived.len() < end {
        return Ok(None);
    }
    Ok(Some(arrived.split_to(end).split_off(PREFIX_BYTES)))
}

/// Answers one call of the lock service.
pub(super) async fn call<R: Replicator>(
    locks: &TrackerLocks<'_, R>,
    method: &str,
    body: &[u8],
) -> Result<Message, Failed> {
    let malformed =
        || Failed::new(Code::INVALID_ARGUMENT, "the request is no message of this call");
    let message = take_message(&mut BytesMut::from(body))?.ok_or_else(malformed)?;
    let fields = fields(&message).ok_or_else(malformed)?;
    let text = |number: u64| -> Result<String, Failed> {
        let field = fields.iter().rev().find(|(found, _)| *found == number);
        let bytes = field.map_or(&[][..], |(_, value)| value.bytes());
        String::from_utf8(bytes.to_vec()).map_err(|_| malformed())
    };
    let wanted = || -> Result<LockRequest, Failed> {
        let service = text(2)?;
        let who = text(3)?;
        let environment = text(4)?;
        Ok(LockRequest { service, who, environment, resource: text(5)?, event_id: text(6)? })
    };
    let in_answer = |document: &Document| Message::default().message(1, &lock(document));
    Ok(match method {
        "CreateLock" => in_answer(&locks.create(wanted()?).await?),
        "GetLock" => in_answer(&locks.get(&text(1)?).await?),
        "UpdateLock" => in_answer(&locks.update(&text(1)?, &wanted()?).await?),
        "UnLock" => {
            let id = text(1)?;
            locks.unlock(&id).await?;
            Message::default().text(1, "lock deleted").text(2, &id).number(10, 1)
        }
        "ListLocks" => {
            let wrapped = |number: u64| {
                let field = fields.iter().find(|(found, _)| *found == number)?;
                wrapped_number(field.1.bytes())
            };
            let documents = locks.list().await?;
            let (page, _) = page_of(&documents, wrapped(2).unwrap_or(1), wrapped(1));
            let total = documents.len() as u64;
            Message::default().each(1, page.iter().map(lock)).number(2, total)
        }
        _ => return Err(Failed::new(Code::UNIMPLEMENTED, format!("unknown method {method}"))),
    })
}

fn wrapped_number(wrapper: &[u8]) -> Option<usize> {
    let (1, Value::Number(number)) = *fields(wrapper)?.first()? else { return None };
    usize::try_from(number).ok()
}

fn lock(document: &Document) -> Message {
    let created_at = humantime::parse_rfc3339(&document.created_at).ok();
    let since =
        created_at.and_then(|at| at.duration_since(std::time::UNIX_EPOCH).ok()).unwrap_or_default();
    let created =
        Message::default().number(1, since.as_secs()).number(2, since.subsec_nanos().into());
    Message::default()
        .text(1, &document.id)
        .text(2, &document.service)
        .text(3, &document.who)
        .message(4, &created)
        .text(5, &document.environment)
        .text(6, &document.resource)
        .text(7, &document.event_id)
}

/// A message as it travels.
pub(super) fn framed(Message(message): &Message) -> Frame<Bytes> {
    let length = u32::try_from(message.len()).unwrap_or(u32::MAX);
    let mut bytes = Vec::with_capacity(PREFIX_BYTES + message.len());
    bytes.push(0);
    bytes.extend_from_slice(&length.to_be_bytes());
    bytes.extend_from_slice(message);
    Frame::data(bytes.into())
}

/// The end of an answer: 0 and nothing, or why the call failed.
pub(super) fn trailers(failed: Option<&Failed>) -> HeaderMap {
    let mut trailers = HeaderMap::new();
    let code = failed.map_or(0, |failed| u16::from(failed.code.0));
    trailers.insert("grpc-status", code.into());
    if let Some(failed) = failed {
        let escaped = failed.message.replace('%', "%25");
        let encoded = utf8_percent_encode(&escaped, CONTROLS).to_string();
        if let Ok(message) = HeaderValue::try_from(encoded) {
            trailers.insert("grpc-message", message);
        }
    }
    trailers
}

/// An answer with these frames.
pub(super) fn streamed(
    frames: impl Stream<Item = Result<Frame<Bytes>, Infallible>> + Send + 'static,
) -> Response {
    let mut answer = Response::new(Body::new(StreamBody::new(frames)));
    answer.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    answer
}

/// The answer to a call.
pub(super) fn answered(result: Result<Message, Failed>) -> Response {
    match result {
        Ok(message) => {
            let frames = [framed(&message), Frame::trailers(trailers(None))];
            streamed(stream::iter(frames.map(Ok)))
        }
        Err(failed) => {
            let mut answer = Response::new(Body::empty());
            *answer.headers_mut() = trailers(Some(&failed));
            let content_type = HeaderValue::from_static("application/grpc");
            answer.headers_mut().insert(CONTENT_TYPE, content_type);
            answer
        }
    }
}
