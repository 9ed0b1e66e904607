//! Reads request bodies and parses them as strict JSON.

use axum::body::Body;
use bytes::Bytes;
use oarlock_client::wire::Nothing;
use oarlock_text::text;
use serde::de::DeserializeOwned;

use super::error::Refusal;
use super::{numbers, problems};
use crate::net::http::{self, BodyLimits, BodyError};

/// Reads a complete body, subject to the size and time limits.
pub(crate) async fn read(body: Body) -> Result<Bytes, Refusal> {
    http::read(body, BodyLimits::SMALL).await.map_err(|unread| {
        let kind = match unread {
            BodyError::TooLarge(_) | BodyError::FarTooLarge(_) => problems::BODY_TOO_LARGE,
            BodyError::TooSlow => problems::BODY_TIMEOUT,
            BodyError::Broken => problems::BAD_REQUEST,
        };
        let refusal = kind.refuse(unread.to_string());
        if unread.closes_connection() { refusal.closing() } else { refusal }
    })
}

/// Checks that a body is blank or `{}`.
pub(crate) fn expect_nothing(bytes: &[u8]) -> Result<(), Refusal> {
    if bytes.is_empty() || decode(bytes)?.trim_ascii().is_empty() {
        return Ok(());
    }
    parse::<Nothing>(bytes).map(|Nothing {}| ())
}

fn decode(bytes: &[u8]) -> Result<&str, Refusal> {
    text::decode(bytes)
        .map_err(|why| Refusal::bad_request(format!("the body cannot be read: {why}")))
}

/// Parses a body that must be a JSON object.
pub(crate) fn parse<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, Refusal> {
    let json = decode(bytes)?;
    // serde would also deserialize a struct from an array of its field values.
    match json.trim_ascii_start().bytes().next() {
        Some(b'{') => {}
        Some(_) => return Err(Refusal::bad_request("the body is not a JSON object")),
        None => return Err(Refusal::bad_request("the body is empty; send a JSON object")),
    }
    serde_json::from_str(json).or_else(|error| parse_again(json, &error))
}

/// Retries a failed parse after rewriting integers such as `6e4` in the plain form that serde
/// requires.
#[cold]
fn parse_again<T: DeserializeOwned>(json: &str, error: &serde_json::Error) -> Result<T, Refusal> {
    let Some(json) = numbers::in_digits(json) else { return Err(not_expected(json, error)) };
    serde_json::from_str(&json).map_err(|error| not_expected(&json, &error))
}

/// Converts a serde error to a `bad-request` that specifies the offending field.
fn not_expected(json: &str, error: &serde_json::Error) -> Refusal {
    let text = error.to_string();
    if !error.is_data() {
        return Refusal::bad_request(format!("the body is not valid JSON: {text}"));
    }
    let why = text
        .rsplit_once(" at line ")
        .map_or(text.as_str(), |(why, _)| why)
        .replace("expected u64", "expected a whole number")
        .replace("expected u32", "expected a whole number below 2^32");
    // serde's "invalid type" and "invalid value" errors omit the field name. The others include it.
    let field = match numbers::field_at(json, error.line(), error.column()) {
        Some(field) if why.starts_with("invalid ") => format!("`{field}`: "),
        _ => String::new(),
    };
    Refusal::bad_request(format!("the body is not as expected: {field}{why}"))
}
