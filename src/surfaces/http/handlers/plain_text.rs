//! Plain lines for clients without a parser of JSON or events: a word, then perhaps a space and a text.

use axum::http::HeaderMap;
use axum::http::header::ACCEPT;
use bytes::Bytes;

use super::sse;

/// Whether the client asks for lines. Only its first choice counts, because some HTTP libraries list `text/plain` in every
/// request.
pub(crate) fn wanted(headers: &HeaderMap) -> bool {
    let accept = headers.get(ACCEPT).and_then(|value| value.to_str().ok());
    let first = accept.and_then(|accept| accept.split([',', ';']).next());
    first.is_some_and(|first| first.trim().eq_ignore_ascii_case("text/plain"))
        && !sse::wanted(headers)
}

/// One line of these parts. What a reader could take for the end of a line becomes a space, so no user can forge a line.
pub(crate) fn line(parts: &[&str]) -> Bytes {
    let ends_line = |it: char| it.is_control() || matches!(it, '\u{2028}' | '\u{2029}');
    let text = parts.join(" ").replace(ends_line, " ");
    format!("{}\n", text.trim_end()).into()
}
