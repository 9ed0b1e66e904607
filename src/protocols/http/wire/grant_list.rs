//! Streams the responses that list grants from the history.
//!
//! Such a response can have 10,000 grants or 8 MiB of metadata, which the node would hold as JSON
//! until each client has read it. Grants that were read locally share their strings with the history,
//! so they are encoded only when the connection can send more.

use std::vec::IntoIter;

use axum::body::Body;
use axum::http::StatusCode;
use axum::response::Response;
use futures_util::stream;
use oarlock_core::history::PastGrant;
use serde::Serialize;

use super::translate;
use crate::net::http::{JSON, encode, typed_response};

/// A part of the response ends with the grant at which it reaches this size.
const PART_BYTES: usize = 64 * 1024;

/// The text after which the grants belong. It cannot occur within a string, whose quotes are escaped.
const LIST_START: &[u8] = br#""grants":["#;

/// Builds a JSON response from `body`, whose empty field `grants` is filled with these grants.
pub(crate) fn response(body: &impl Serialize, grants: Vec<PastGrant>) -> Response {
    let mut first_part = encode(body);
    let field = first_part.windows(LIST_START.len()).position(|window| window == LIST_START);
    debug_assert!(field.is_some(), "the body must have the field `grants`");
    let end = first_part.split_off(field.map_or(0, |field| field + LIST_START.len()));

    let mut rest = UnsentGrants { grants: grants.into_iter(), end };
    rest.fill(&mut first_part);

    // Most responses have one part, and are sent with their length.
    if rest.grants.len() == 0 {
        return typed_response(StatusCode::OK, JSON, first_part);
    }
    let parts = std::iter::once(first_part).chain(rest).map(Ok::<_, !>);
    typed_response(StatusCode::OK, JSON, Body::from_stream(stream::iter(parts)))
}

/// The grants that a response has yet to send, and the JSON that follows them.
struct UnsentGrants {
    grants: IntoIter<PastGrant>,
    end: Vec<u8>,
}

impl UnsentGrants {
    /// Appends grants until the part is full. The end of the response follows the last grant.
    fn fill(&mut self, part: &mut Vec<u8>) {
        while let Some(grant) = self.grants.next() {
            part.append(&mut encode(&translate::past_grant(&grant)));
            if self.grants.len() > 0 {
                part.push(b',');
                if part.len() >= PART_BYTES {
                    return;
                }
            }
        }
        part.append(&mut self.end);
    }
}

impl Iterator for UnsentGrants {
    type Item = Vec<u8>;

    fn next(&mut self) -> Option<Vec<u8>> {
        let mut part = Vec::new();
        self.fill(&mut part);
        (!part.is_empty()).then_some(part)
    }
}
