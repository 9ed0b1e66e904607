//! The `Date` header of responses. It is for display and caches; no decision depends on it.

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Caches the value of the HTTP `Date` header, so that it is formatted at most once per second.
#[derive(Debug, Default)]
pub struct Dates(Mutex<(u64, String)>);

impl Dates {
    /// Appends the current date, such as `Thu, 17 Dec 2026 19:27:16 GMT`.
    #[expect(clippy::disallowed_methods, reason = "a date for display")]
    pub fn write_to(&self, text: &mut Vec<u8>) {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs());
        let mut cached = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if cached.0 != now || cached.1.is_empty() {
            *cached = (now, httpdate::fmt_http_date(UNIX_EPOCH + Duration::from_secs(now)));
        }
        text.extend_from_slice(cached.1.as_bytes());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[expect(clippy::disallowed_methods, reason = "a date for display")]
    fn date_header_is_valid_and_current() {
        let dates = Dates::default();
        let mut text = Vec::new();
        dates.write_to(&mut text);
        let parsed = httpdate::parse_http_date(std::str::from_utf8(&text).expect("a text"));
        let age = SystemTime::now().duration_since(parsed.expect("a date")).expect("it passed");
        assert_eq!(text.len(), 29);
        assert!(age < Duration::from_hours(1));
    }
}
