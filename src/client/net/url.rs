//! Percent-encoding of the paths and queries of requests.

use std::fmt::Display;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC};

/// Characters to percent-encode in a path. The slash separates the segments of a lock name and is
/// not encoded.
pub(crate) const PATH: &AsciiSet =
    &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~').remove(b'/');

/// Characters to percent-encode in a query value.
pub(crate) const QUERY: &AsciiSet = &PATH.add(b'/');

/// Formats `&name=value`, or an empty string if there is no value.
pub(crate) fn parameter(name: &str, value: Option<impl Display>) -> String {
    match value {
        Some(value) => format!("&{name}={value}"),
        None => String::new(),
    }
}
