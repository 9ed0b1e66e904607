//! Lock names made from arbitrary text.

use oarlock_crypto::sha256_hex;
use percent_encoding::utf8_percent_encode;

use crate::net::url::QUERY;

/// Longer segments are shortened and end in a hash.
const SEGMENT_BYTES_MAX: usize = 200;
/// Length of the readable part of a shortened segment.
const READABLE_BYTES_MAX: usize = 128;

/// Returns `prefix` followed by one name segment that represents `text`, such as a path or a URL.
///
/// Different texts give different names, and all oarlock client libraries give the same name. The
/// text is percent-encoded, without Unicode normalization. If that takes more than 200 bytes, it is
/// shortened and its SHA-256 hash is appended. `prefix` is used as it is.
///
/// ```
/// assert_eq!(oarlock_client::lock_name("files/", "/tmp/a b"), "files/%2Ftmp%2Fa%20b");
/// ```
pub fn lock_name(prefix: &str, text: &str) -> String {
    // A segment must not be empty, `.` or `..`. No other text encodes to their replacements.
    let segment = match text {
        "" => "%".to_owned(),
        "." | ".." => "%2E".repeat(text.len()),
        _ => utf8_percent_encode(text, QUERY).to_string(),
    };
    if segment.len() <= SEGMENT_BYTES_MAX {
        return format!("{prefix}{segment}");
    }

    // Do not cut in the middle of an escape such as `%2F`.
    let mut readable = &segment[..READABLE_BYTES_MAX];
    if let Some(escape_start) = readable.rfind('%')
        && escape_start + 3 > readable.len()
    {
        readable = &readable[..escape_start];
    }

    // Percent-encoding never produces `%%`, so a shortened name cannot equal a complete one.
    format!("{prefix}{readable}%%{}", sha256_hex(text))
}
