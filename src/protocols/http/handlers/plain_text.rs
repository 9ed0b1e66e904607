//! A line-based stream format for clients without a JSON or event parser, such as shell scripts.
//! Each line is a keyword, optionally followed by a space and text.

use axum::http::HeaderMap;
use axum::http::header::ACCEPT;
use bytes::Bytes;

use super::sse;

/// Whether the client requests plain text. Only the first entry of `Accept` is considered, because
/// some HTTP libraries list `text/plain` in every request.
pub(crate) fn is_requested(headers: &HeaderMap) -> bool {
    let accept = headers.get(ACCEPT).and_then(|value| value.to_str().ok());
    let first = accept.and_then(|accept| accept.split([',', ';']).next());
    first.is_some_and(|first| first.trim().eq_ignore_ascii_case("text/plain"))
        && !sse::is_requested(headers)
}

/// Joins the parts into one line. Control characters and Unicode line separators are replaced by
/// spaces, so that user-supplied text cannot inject a line.
pub(crate) fn line(parts: &[&str]) -> Bytes {
    let ends_line = |it: char| it.is_control() || matches!(it, '\u{2028}' | '\u{2029}');
    let text = parts.join(" ").replace(ends_line, " ");
    format!("{}\n", text.trim_end()).into()
}
