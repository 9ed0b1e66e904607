//! The `Date` header of responses. It is for display and caches; no decision depends on it.

use std::fmt::Display;
use std::time::{SystemTime, UNIX_EPOCH};

use httpdate::HttpDate;

/// Returns the current date, such as `Thu, 17 Dec 2026 19:27:16 GMT`.
#[expect(clippy::disallowed_methods, reason = "a date for display")]
pub fn now() -> impl Display {
    // `HttpDate` panics for a time before 1970, which a host with a wrong clock can report.
    HttpDate::from(SystemTime::now().max(UNIX_EPOCH))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    #[expect(clippy::disallowed_methods, reason = "a date for display")]
    fn date_header_is_valid_and_current() {
        let parsed = httpdate::parse_http_date(&now().to_string());
        let age = SystemTime::now().duration_since(parsed.expect("a date")).expect("it passed");
        assert!(age < Duration::from_hours(1));
    }
}
