//! Finds JSON Web Tokens in text, to extract them from settings and to keep them out of messages.
//!
//! Nothing here decodes or verifies a JWT. It is recognized by its shape: three base64url segments
//! with dots between them, of which the first encodes the start of a JSON object.

use std::borrow::Cow;
use std::ops::Range;

/// The base64 encodings of `{` followed by a quote, a space, a line feed or a carriage return.
const HEADER_STARTS: [&str; 4] = ["eyJ", "eyA", "ewo", "ew0"];
/// Length of the shortest header, `{"alg":"none"}`. It excludes file names like `eyJ.tar.gz`.
const HEADER_CHARS_MIN: usize = 19;
/// The text that [`mask`] puts in the place of a JWT.
const MASK: &str = "[JWT]";

/// Returns each JWT in the text.
pub fn find_all(text: &str) -> impl Iterator<Item = &str> {
    ranges(text).filter_map(|range| text.get(range))
}

/// Replaces each JWT in the text with `[JWT]`.
pub fn mask(text: &str) -> Cow<'_, str> {
    let mut masked = String::new();
    let mut copied_upto = 0;
    for range in ranges(text) {
        masked.push_str(text.get(copied_upto..range.start).unwrap_or_default());
        masked.push_str(MASK);
        copied_upto = range.end;
    }

    // Text without a JWT is not copied.
    if masked.is_empty() {
        return Cow::Borrowed(text);
    }
    Cow::Owned(masked + text.get(copied_upto..).unwrap_or_default())
}

/// Returns the byte range of each JWT in the text.
///
/// A JWT is recognized by its shape: three base64url segments, separated by dots. The first three
/// characters encode the start of a JSON object.
fn ranges(text: &str) -> impl Iterator<Item = Range<usize>> {
    let bytes = text.as_bytes();
    let mut search_from = 0;
    std::iter::from_fn(move || {
        while let Some(offset) = bytes[search_from..].windows(3).position(is_header_start) {
            let start = search_from + offset;
            let header_end = segment_end(bytes, start);
            if header_end - start >= HEADER_CHARS_MIN
                && let Some(payload_end) = next_segment_end(bytes, header_end)
                && let Some(signature_end) = next_segment_end(bytes, payload_end)
            {
                search_from = signature_end;
                return Some(start..signature_end);
            }

            // A later start in this segment would fail for the same reason.
            search_from = header_end;
        }
        None
    })
}

fn is_header_start(window: &[u8]) -> bool {
    HEADER_STARTS.iter().any(|start| start.as_bytes() == window)
}

/// Returns the end of the run of base64url characters that begins at `start`.
fn segment_end(bytes: &[u8], start: usize) -> usize {
    let segment = bytes[start..]
        .iter()
        .take_while(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_'));
    start + segment.count()
}

/// Returns the end of the following segment, or `None` if no dot follows the previous one.
fn next_segment_end(bytes: &[u8], previous_end: usize) -> Option<usize> {
    if bytes.get(previous_end) != Some(&b'.') {
        return None;
    }
    Some(segment_end(bytes, previous_end + 1))
}

#[cfg(test)]
mod tests {
    use super::*;

    const JWT: &str = "eyJhbGciOiJSUzI1NiJ9.eyJzdWIiOiJhIn0.c2ln-_bmF0dXJl";

    #[test]
    fn mask_replaces_every_jwt() {
        let text = format!("größe `{JWT}`, --token-file={JWT}. Unsigned: eyJhbGciOiJub25lIn0.e30.");
        assert_eq!(mask(&text), "größe `[JWT]`, --token-file=[JWT]. Unsigned: [JWT]");
    }

    #[test]
    fn dotted_names_are_not_jwts() {
        for text in ["", "eyJ", "eyJ.tar.gz", "a.b.c", "node-1.locks.example", &JWT[..36]] {
            assert_eq!(find_all(text).next(), None, "{text}");
        }
    }
}
