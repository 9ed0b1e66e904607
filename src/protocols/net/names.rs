//! Converts URL paths, strings and the keys of other protocols to lock names.
//!
//! Proxies and HTTP clients normalize paths: they collapse `//`, resolve `.` and `..`, and may or
//! may not decode `%2F`. A name that this would change is rejected, so that a name identifies the
//! same lock however it is sent.
//!
//! Other protocols identify a lock by a key, which can be arbitrary bytes. [`from_key`] escapes
//! such keys, and distinct keys always get distinct names.

use oarlock_core::ids::{LockName, ValidationError};
use oarlock_text::name_validation;
use percent_encoding::{percent_decode, percent_decode_str, percent_encode_byte};
use smallvec::SmallVec;

/// Parses the lock name at the end of a path. It is percent-decoded exactly once, and `+` is not a
/// space.
pub(crate) fn from_path(raw: &str) -> Result<LockName, ValidationError> {
    if !has_valid_escapes(raw) {
        return Err(ValidationError(
            "a % in a path must be followed by two hexadecimal digits; encode a literal % as %25"
                .to_owned(),
        ));
    }
    match percent_decode_str(raw).decode_utf8() {
        Ok(name) => checked(&name),
        Err(_) => Err(ValidationError(
            "the lock name in the path must be UTF-8, percent-encoded once".to_owned(),
        )),
    }
}

/// Validates a name from a request body by the rules for paths, so that every lock can be addressed
/// by a URL.
pub(crate) fn checked(name: &str) -> Result<LockName, ValidationError> {
    if !survives_normalization(name) {
        let reason = "a lock name must not have an empty, `.` or `..` segment between slashes, \
                      because proxies and clients rewrite such paths";
        return Err(ValidationError(reason.to_owned()));
    }
    LockName::new(name)
}

/// Returns true if path normalization leaves `name` unchanged.
fn survives_normalization(name: &str) -> bool {
    let mut segments = name.as_bytes().split(|byte| *byte == b'/');
    !segments.any(|segment| matches!(segment, b"" | b"." | b".."))
}

fn has_valid_escapes(raw: &str) -> bool {
    // Every piece but the first follows a `%`.
    raw.split('%').skip(1).all(|rest| match rest.as_bytes() {
        [high, low, ..] => high.is_ascii_hexdigit() && low.is_ascii_hexdigit(),
        _ => false,
    })
}

/// Encoding of an empty segment. No other segment encodes to a bare `%`.
const EMPTY_SEGMENT: &str = "%";

/// Returns the lock name for `key` under `prefix`, which must end in a slash.
///
/// A key that is already a valid name and contains no `%` is used unchanged. Otherwise its special
/// bytes are escaped as `%XX`: `100%` becomes `100%25`, and `a//b` becomes `a/%/b`.
pub(crate) fn from_key(prefix: &str, key: &[u8]) -> Result<LockName, ValidationError> {
    if let Ok(key) = std::str::from_utf8(key)
        && !key.contains('%')
        && survives_normalization(key)
        && name_validation::check(key).is_ok()
    {
        // Avoids a heap allocation for keys of typical length.
        let mut name = SmallVec::<u8, 128>::from(prefix.as_bytes());
        name.extend(key.as_bytes());
        if let Ok(name) = std::str::from_utf8(&name)
            && let Ok(name) = LockName::new(name)
        {
            return Ok(name);
        }
    }

    // The key needs escapes, or is too long, which `LockName::new` then reports.
    let segments: Vec<String> = key.split(|byte| *byte == b'/').map(escape_segment).collect();
    LockName::new(&[prefix, &segments.join("/")].concat())
}

/// Returns one or two sorted prefixes that do not overlap. [`from_key`] maps each key that begins
/// with `start` to a name with one of them.
///
/// The rest of a key decides whether its start is escaped: `ä:1` keeps its text, but `ä:%` becomes
/// `%C3%A4:%25`.
pub(crate) fn prefixes_of_keys(prefix: &str, start: &[u8]) -> Vec<String> {
    // A prefix can appear in an error message, so it must have no control characters.
    let text = start.utf8_chunks().next().map_or("", |chunk| chunk.valid());
    let plain = [prefix, text.split(char::is_control).next().unwrap_or_default()].concat();

    let mut segments = start.split(|byte| *byte == b'/');
    let mut last = segments.next_back().unwrap_or_default();
    let mut escaped = prefix.to_owned();
    for segment in segments {
        escaped.push_str(&escape_segment(segment));
        escaped.push('/');
    }

    // The last segment may continue, and its final length decides whether its dots are escaped.
    if last.len() <= 2 {
        last = last.split(|byte| *byte == b'.').next().unwrap_or_default();
    }
    if !last.is_empty() {
        escaped.push_str(&escape_segment(last));
    }

    let (lower, higher) = if plain < escaped { (plain, escaped) } else { (escaped, plain) };
    if higher.starts_with(&lower) { vec![lower] } else { vec![lower, higher] }
}

/// Joins `parts` into a lock name under `prefix`, which must end in a slash. Each part becomes
/// exactly one segment, so slashes within a part are escaped too.
pub(crate) fn from_parts(prefix: &str, parts: &[&str]) -> Result<LockName, ValidationError> {
    let segments: Vec<String> = parts.iter().map(|part| segment(part)).collect();
    LockName::new(&[prefix, &segments.join("/")].concat())
}

/// Encodes a string as a single name segment, with the escapes of [`from_key`].
pub(crate) fn segment(text: &str) -> String {
    let is_plain =
        !text.contains(['%', '/']) && name_validation::check(text).is_ok() && checked(text).is_ok();
    if is_plain { text.to_owned() } else { escape_segment(text.as_bytes()) }
}

/// Inverse of [`from_key`]. `rest` is the lock name without its prefix.
pub(crate) fn to_key(rest: &str) -> Vec<u8> {
    let segments = rest.split('/').map(|segment| match segment {
        EMPTY_SEGMENT => Vec::new(),
        segment => percent_decode(segment.as_bytes()).collect(),
    });
    segments.collect::<Vec<Vec<u8>>>().join(&b'/')
}

/// Percent-encodes arbitrary bytes as one segment of a lock name.
fn escape_segment(segment: &[u8]) -> String {
    // Proxies and clients rewrite a path with an empty segment, so it gets a placeholder.
    if segment.is_empty() {
        return EMPTY_SEGMENT.to_owned();
    }

    let mut escaped = String::with_capacity(segment.len());
    for &byte in segment {
        let is_plain = match byte {
            // These would be read as an escape and as a separator.
            b'%' | b'/' => false,
            // Escape dots in short segments, since `.` and `..` have a special meaning in paths.
            b'.' => segment.len() > 2,
            _ => byte.is_ascii_graphic(),
        };
        if is_plain {
            escaped.push(char::from(byte));
        } else {
            // The encoder returns `%XX` with upper-case digits.
            escaped.push_str(percent_encode_byte(byte));
        }
    }
    escaped
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_round_trips_through_lock_name() {
        let named = |key: &[u8]| {
            from_key("redis/0/", key).expect("the key maps to a name").as_str().to_owned()
        };
        for (key, name) in [
            (&b"gitops:lock:a b"[..], "redis/0/gitops:lock:a b"),
            ("größe/x".as_bytes(), "redis/0/größe/x"),
            (b"", "redis/0/%"),
            (b"/a//b/", "redis/0/%/a/%/b/%"),
            (b"a/./..", "redis/0/a/%2E/%2E%2E"),
            (b"100%", "redis/0/100%25"),
            (b"a ", "redis/0/a%20"),
            (b"\xff\r\n", "redis/0/%FF%0D%0A"),
            ("e\u{301}".as_bytes(), "redis/0/e%CC%81"),
            (b"%", "redis/0/%25"),
        ] {
            assert_eq!(named(key), name);
            assert_eq!(to_key(&name["redis/0/".len()..]), key, "{name}");
        }
        assert!(from_key("redis/0/", &[b'x'; 600]).is_err(), "the name is too long");
    }

    #[test]
    fn each_part_encodes_to_one_segment() {
        let parts = ["a/b", "größe", "", "..", "x%2Fy", " c"].map(segment);
        assert_eq!(parts.join("/"), "a%2Fb/größe/%/%2E%2E/x%252Fy/%20c");
    }
}
