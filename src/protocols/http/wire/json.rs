//! Hand-written JSON encoders for the most frequent responses.
//!
//! Going through the types in `oarlock_client::wire` copies every string and takes three times as
//! long. A test checks that both ways produce the same bytes.

use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use oarlock_client::wire;
use oarlock_core::ids::LeaseId;
use oarlock_core::outcome::{Grant, LeaseEnd};
use oarlock_core::time::LeaseTime;
use serde::Serialize;

use super::translate;
use crate::net::http::{JSON, typed_response};

/// Initial capacity of a response buffer. A typical response fits without reallocation.
const INITIAL_CAPACITY: usize = 512;

/// The successful response to a fast path request: a status and an encoded JSON body.
pub(crate) struct JsonResponse {
    /// 200, or 202 for a request that was queued in the background.
    pub(crate) status: StatusCode,
    pub(crate) json: Vec<u8>,
}

impl JsonResponse {
    pub(crate) fn ok(json: Vec<u8>) -> Self {
        Self { status: StatusCode::OK, json }
    }

    /// Returns the HTTP/1.1 status line.
    pub(crate) fn status_line(&self) -> &'static [u8] {
        if self.status == StatusCode::OK {
            b"HTTP/1.1 200 OK\r\n"
        } else {
            b"HTTP/1.1 202 Accepted\r\n"
        }
    }
}

impl IntoResponse for JsonResponse {
    fn into_response(self) -> Response {
        typed_response(self.status, JSON, self.json)
    }
}

/// Encodes a [`wire::Lease`], with the holder name in `as` if there is one.
pub(crate) fn lease(grant: &Grant, now: LeaseTime) -> Vec<u8> {
    let mut json = Vec::with_capacity(INITIAL_CAPACITY);
    let (mode, permits, limit) = translate::mode(grant.mode);
    begin(grant.lease_id, grant.name.shown(), b"{\"lease_id\":\"", &mut json);
    json.extend_from_slice(match mode {
        wire::Mode::Exclusive => b",\"mode\":\"exclusive\"",
        wire::Mode::Shared => b",\"mode\":\"shared\"",
        wire::Mode::Permits => b",\"mode\":\"permits\"",
    });
    for (name, value) in [(&b",\"permits\":"[..], permits), (b",\"limit\":", limit)] {
        if let Some(value) = value {
            json.extend_from_slice(name);
            number(value.into(), &mut json);
        }
    }
    json.extend_from_slice(b",\"owner\":");
    text(grant.owner.as_str(), &mut json);
    json.extend_from_slice(b",\"token\":");
    number(grant.token.0, &mut json);
    json.extend_from_slice(b",\"ttl_ms\":");
    value(&grant.ttl_ms, &mut json);
    json.extend_from_slice(b",\"remaining_ms\":");
    value(&translate::remaining(grant.deadline, now), &mut json);
    json.extend_from_slice(b",\"waited_ms\":");
    number(grant.waited_ms, &mut json);
    if let Some(id) = grant.session_id {
        json.extend_from_slice(b",\"session_id\":\"");
        json.extend_from_slice(&id.digits());
        json.push(b'"');
    }
    json.extend_from_slice(b",\"metadata\":");
    if grant.metadata.entries().next().is_none() {
        json.extend_from_slice(b"{}");
    } else {
        let metadata = translate::metadata(&grant.metadata);
        value(&metadata, &mut json);
        if let Some(holder) = metadata.get(wire::HOLDER_KEY) {
            json.extend_from_slice(b",\"as\":");
            text(holder, &mut json);
        }
    }
    json.push(b'}');
    json
}

/// Encodes a [`wire::Released`].
pub(crate) fn released(ended: &LeaseEnd) -> Vec<u8> {
    let mut json = Vec::with_capacity(INITIAL_CAPACITY);
    begin(ended.lease_id, ended.name.shown(), b"{\"released\":true,\"lease_id\":\"", &mut json);
    json.extend_from_slice(b",\"token\":");
    value(&ended.token.map(|token| token.0), &mut json);
    json.push(b'}');
    json
}

/// Merges the fields of `more`, which must serialize to a non-empty object, into an encoded object.
pub(crate) fn extend<T: Serialize>(json: &mut Vec<u8>, more: &T) {
    // Remove the closing brace. The opening brace of `more` then becomes a comma.
    json.pop();
    let at = json.len();
    value(more, json);
    if let Some(brace) = json.get_mut(at) {
        *brace = b',';
    }
}

fn begin(lease_id: LeaseId, lock: &str, begin: &[u8], json: &mut Vec<u8>) {
    json.extend_from_slice(begin);
    json.extend_from_slice(&lease_id.digits());
    json.extend_from_slice(b"\",\"lock\":");
    text(lock, json);
}

fn text(text: &str, json: &mut Vec<u8>) {
    if text.bytes().any(|byte| byte < b' ' || byte == b'"' || byte == b'\\') {
        return value(text, json);
    }
    json.push(b'"');
    json.extend_from_slice(text.as_bytes());
    json.push(b'"');
}

/// Appends a number in decimal.
pub(crate) fn number(it: u64, json: &mut Vec<u8>) {
    value(&it, json);
}

fn value<T: Serialize + ?Sized>(value: &T, json: &mut Vec<u8>) {
    let _ = serde_json::to_writer(json, value);
}

#[cfg(test)]
mod tests {
    use oarlock_core::command::Mode;
    use oarlock_core::ids::{LockName, Metadata, Owner, Permits, SessionId, Token};
    use oarlock_core::outcome::EndReason;

    use super::*;
    use crate::net::http::encode;

    #[test]
    fn hand_written_json_matches_serde_output() {
        let permits = Permits::new(2, 5).expect("permits");
        let texts = [("job \"7\"", "\n\u{e9}"), (wire::HOLDER_KEY, "run \"7\"")];
        let job = texts.map(|(key, text)| (key.to_owned(), text.to_owned()));
        for (at, text) in ["a", "deploy/prod", "say \"hi\"", "back\\slash", "\u{e9}\u{1f6a3}"]
            .into_iter()
            .enumerate()
        {
            let is_odd = at % 2 == 1;
            let grant = Grant {
                lease_id: LeaseId(0x0123 << 64 | at as u128),
                name: LockName::new(text).expect("a name"),
                mode: [Mode::Exclusive, Mode::Shared, Mode::Permits(permits)][at % 3],
                owner: Owner::new(text).expect("an owner"),
                token: Token(u64::MAX >> (at * 11)),
                session_id: is_odd.then_some(SessionId(u128::MAX - at as u128)),
                ttl_ms: is_odd.then_some(30_000),
                granted_at: LeaseTime(1),
                waited_ms: at as u64,
                deadline: is_odd.then_some(LeaseTime(31_000_000)),
                metadata: if is_odd {
                    Metadata::try_from(wire::Metadata::from(job.clone())).expect("metadata")
                } else {
                    Metadata::default()
                },
            };
            let now = LeaseTime(2_000_000);
            assert_eq!(lease(&grant, now), encode(&translate::named_lease(&grant, now)));
            let ended = LeaseEnd {
                lease_id: grant.lease_id,
                name: grant.name,
                token: is_odd.then_some(grant.token),
                how: EndReason::Released,
                ended_at: now,
            };
            let expected = wire::Released {
                released: true,
                lease_id: ended.lease_id.to_string(),
                lock: text.to_owned(),
                token: ended.token.map(|token| token.0),
            };
            assert_eq!(released(&ended), encode(&expected));
        }
    }
}
