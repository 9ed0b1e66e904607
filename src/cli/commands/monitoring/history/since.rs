//! Parses the start of the period that `oarlock history` shows.

use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp};

use crate::cli::flags::date_time::{LocalTime, WrittenTime};
use crate::cli::flags::duration;

pub(super) fn parse(input: &str) -> Result<Timestamp, String> {
    parse_at(input, Timestamp::now(), &TimeZone::system())
}

fn parse_at(input: &str, now: Timestamp, zone: &TimeZone) -> Result<Timestamp, String> {
    let input = input.trim();
    if let Ok(length) = duration::parse(input.strip_suffix(" ago").unwrap_or(input)) {
        let since = now.checked_sub(length).unwrap_or(Timestamp::UNIX_EPOCH);
        return Ok(since.max(Timestamp::UNIX_EPOCH));
    }

    let today = zone.to_datetime(now).date();
    let (word, rest) = input.split_once(' ').unwrap_or((input, ""));
    let text = match word.to_ascii_lowercase().as_str() {
        "today" => format!("{today} {rest}"),
        "yesterday" => format!("{} {rest}", today.yesterday().unwrap_or(today)),
        _ => input.to_owned(),
    };
    let written = WrittenTime::parse(&text).map_err(|error| {
        format!("{error}; a duration such as 12h, a time such as 18:00, and `yesterday` work too")
    })?;

    // A time without a date is its last occurrence, which is the first one after a day or week ago.
    let days = if matches!(written.local, LocalTime::TimeOfWeek(..)) { 7 } else { 1 };
    let since = written.resolve(zone, now - SignedDuration::from_hours(24 * days))?;
    if since > now {
        return Err("that time is in the future".to_owned());
    }
    Ok(since.max(Timestamp::UNIX_EPOCH))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn start_of_period_is_duration_or_latest_matching_time() {
        // A Tuesday, 09:00 in Berlin.
        let now = "2026-12-22T08:00:00Z".parse().expect("the time parses");
        let zone = TimeZone::get("Europe/Berlin").expect("the zone is known");
        let parse = |input| parse_at(input, now, &zone).map(|since| since.to_string());
        for (input, expected) in [
            ("12h", "2026-12-21T20:00:00Z"),
            ("2 days ago", "2026-12-20T08:00:00Z"),
            ("1000 years", "1970-01-01T00:00:00Z"),
            ("today", "2026-12-21T23:00:00Z"),
            ("Yesterday", "2026-12-20T23:00:00Z"),
            ("yesterday 18:00", "2026-12-21T17:00:00Z"),
            ("18:00", "2026-12-21T17:00:00Z"),
            ("08:30", "2026-12-22T07:30:00Z"),
            ("fri 17:00", "2026-12-18T16:00:00Z"),
            ("2026-12-21T22:00:00Z", "2026-12-21T22:00:00Z"),
        ] {
            assert_eq!(parse(input).as_deref(), Ok(expected), "{input}");
        }
        for input in ["", "12", "last night", "2026-12-23", "today 18:00"] {
            assert!(parse(input).is_err(), "{input}");
        }
    }
}
