//! The wall clock, for the `Date` header of responses and for metrics. No decision depends on it.

use std::fmt::Display;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use httpdate::HttpDate;

/// Returns the current date, such as `Thu, 17 Dec 2026 19:27:16 GMT`.
pub fn now() -> impl Display {
    HttpDate::from(UNIX_EPOCH + unix_time())
}

/// Returns the time since the Unix epoch. It is zero on a host whose clock is before 1970, a time
/// for which `HttpDate` panics.
#[expect(clippy::disallowed_methods, reason = "a date for display")]
pub(crate) fn unix_time() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[expect(clippy::disallowed_methods, reason = "a date for display")]
    fn date_header_is_valid_and_current() {
        let parsed = httpdate::parse_http_date(&now().to_string());
        let age = SystemTime::now()
            .duration_since(parsed.expect("the date parses"))
            .expect("the date is in the past");
        assert!(age < Duration::from_hours(1));
    }
}
