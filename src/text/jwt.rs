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
    let mut copied = 0;
    for range in ranges(text) {
        masked.extend([text.get(copied..range.start).unwrap_or_default(), MASK]);
        copied = range.end;
    }
    if copied == 0 {
        return Cow::Borrowed(text);
    }
    Cow::Owned(masked + text.get(copied..).unwrap_or_default())
}

fn ranges(text: &str) -> impl Iterator<Item = Range<usize>> {
    let bytes = text.as_bytes();
    let segment_end = move |start: usize| {
        let is_part = |byte: &&u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
        start + bytes[start..].iter().take_while(is_part).count()
    };
    let next_segment_end = move |end| (bytes.get(end) == Some(&b'.')).then(|| segment_end(end + 1));
    let is_start = |window: &[u8]| HEADER_STARTS.iter().any(|start| start.as_bytes() == window);
    let mut from = 0;
    std::iter::from_fn(move || {
        while let Some(offset) = bytes[from..].windows(3).position(is_start) {
            let start = from + offset;
            from = segment_end(start);
            if from - start >= HEADER_CHARS_MIN
                && let Some(end) = next_segment_end(from).and_then(next_segment_end)
            {
                from = end;
                return Some(start..end);
            }
        }
        None
    })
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
