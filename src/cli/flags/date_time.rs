//! Parses the dates, times and weekly schedules that users write in flags and in the freeze file.
//!
//! The API accepts only RFC 3339 times and one form of schedule. This module converts the other
//! common spellings.

use jiff::civil::{Date, DateTime, Time, Weekday};
use jiff::fmt::temporal::DateTimeParser;
use jiff::tz::TimeZone;
use jiff::{Timestamp, ToSpan};
use oarlock_service::schedule::calendar::{Recurrence, parse_day};
use oarlock_service::schedule::zone::zone as named_zone;

use crate::cli::flags::warning::warn;

const EXPECTED: &str = "expected a time in the form \"YYYY-MM-DD HH:MM\"";

/// A time as the user wrote it. Callers decide what a missing date or time zone means.
#[derive(Debug)]
pub(crate) struct WrittenTime {
    pub(crate) local: LocalTime,
    /// The time zone or offset that the text specifies. It takes precedence over any default.
    pub(crate) zone: Option<TimeZone>,
}

/// The part of a [`WrittenTime`] that does not depend on a time zone.
#[derive(Debug, Clone, Copy)]
pub(crate) enum LocalTime {
    DateTime(DateTime),
    Date(Date),
    TimeOfDay(Time),
    TimeOfWeek(Weekday, Time),
}

impl WrittenTime {
    /// Parses a date, a time of day, both, or a weekday with a time of day, followed by an optional
    /// `UTC`, `+01:00`, `Europe/Berlin` or `[Europe/Berlin]`.
    pub(crate) fn parse(input: &str) -> Result<Self, String> {
        let input = collapse_whitespace(input);
        let (text, annotation) = split_annotation(&input);
        let (local, suffix) = split_local(text).ok_or(EXPECTED)?;

        // The annotation is the zone in brackets, and the suffix is a zone or offset without them.
        // The suffix takes precedence.
        if suffix.is_empty() {
            let zone = annotation.map(parse_zone).transpose()?;
            return Ok(Self { local, zone });
        }
        let offset = parse_zone(suffix)?;

        // In RFC 9557, `Z` states no local time, so it cannot contradict the annotation.
        if let Some(zone_name) = annotation
            && !suffix.eq_ignore_ascii_case("z")
            && contradicts(local, &offset, zone_name)
        {
            warn(&format!(
                "`{input}`: {suffix} is not the offset of {zone_name} then; using {suffix}"
            ));
        }
        Ok(Self { local, zone: Some(offset) })
    }

    /// Returns the instant. A date alone means its start, and a time without a date means its next
    /// occurrence after `after`.
    pub(crate) fn resolve(
        &self,
        default_zone: &TimeZone,
        after: Timestamp,
    ) -> Result<Timestamp, String> {
        let zone = self.zone.as_ref().unwrap_or(default_zone);
        let instant = match self.local {
            LocalTime::DateTime(local) => zone.to_timestamp(local).ok(),
            LocalTime::Date(date) => zone.to_timestamp(date.into()).ok(),
            LocalTime::TimeOfDay(time) => next_occurrence(None, time, zone, after),
            LocalTime::TimeOfWeek(day, time) => next_occurrence(Some(day), time, zone, after),
        };
        instant.ok_or_else(|| EXPECTED.to_owned())
    }
}

/// Whether the zone `zone_name` is unknown, or does not have `offset` at the time `local`.
fn contradicts(local: LocalTime, offset: &TimeZone, zone_name: &str) -> bool {
    // The offset of a zone depends on both the date and the time of day.
    let LocalTime::DateTime(local) = local else { return false };
    // A time that is out of range is an error later, when it is resolved.
    let Ok(instant) = offset.to_timestamp(local) else { return false };

    match parse_zone(zone_name) {
        Ok(zone) => zone.to_datetime(instant) != local,
        Err(_) => true,
    }
}

/// Returns the first instant after `after` at which the clocks in `zone` show `time`, on `weekday` or
/// on any day.
fn next_occurrence(
    weekday: Option<Weekday>,
    time: Time,
    zone: &TimeZone,
    after: Timestamp,
) -> Option<Timestamp> {
    let today_and_a_week = zone.to_datetime(after).date().series(1.day()).take(8);
    today_and_a_week
        .filter(|day| weekday.is_none_or(|weekday| day.weekday() == weekday))
        .filter_map(|day| zone.to_timestamp(day.to_datetime(time)).ok())
        .find(|instant| *instant > after)
}

/// Trims a text, and replaces each run of whitespace with one space.
fn collapse_whitespace(text: &str) -> String {
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

/// Splits off the zone in a suffix such as `[Europe/Berlin]`. Other annotations of RFC 9557, such
/// as `[u-ca=iso8601]`, are ignored.
fn split_annotation(text: &str) -> (&str, Option<&str>) {
    let Some(unclosed) = text.strip_suffix(']') else { return (text, None) };
    let Some((time, annotations)) = unclosed.split_once('[') else { return (text, None) };

    // The zone is the only annotation without a key. A leading `!` marks it as critical.
    let zone_name = annotations.split("][").find(|annotation| !annotation.contains('='));
    (time.trim_end(), zone_name.map(|name| name.trim_start_matches('!').trim()))
}

/// Parses the date and time of day at the start of the text, and returns the remainder. Returns
/// `None` if they are invalid or ambiguous.
fn split_local(text: &str) -> Option<(LocalTime, &str)> {
    // A leading weekday must be followed by a time of day. `24:00` belongs to the next day.
    if let Some((word, after_word)) = text.split_once(' ')
        && let Some(day) = parse_day(&word.to_ascii_lowercase())
    {
        let (LocalTime::TimeOfDay(time), suffix) = split_local(after_word)? else { return None };
        let day = if after_word.starts_with("24:") { day.next() } else { day };
        return Some((LocalTime::TimeOfWeek(day, time), suffix));
    }

    // Leading digits that are not a date may be the hour.
    let (date_text, after_date) = split_numeric(text, &['-', '/']);
    let date = date_text.replace('/', "-").parse::<Date>().ok();
    let rest = match date {
        Some(_) => after_date.strip_prefix([' ', 'T', 't']).unwrap_or(after_date),
        None => text,
    };

    let (clock, suffix) = split_numeric(rest, &[':', '.', ',']);
    let local = match date {
        Some(date) if clock.is_empty() => LocalTime::Date(date),
        // `24:00` is midnight at the start of the next day.
        Some(date) if is_end_of_day(clock) => LocalTime::DateTime(date.tomorrow().ok()?.into()),
        Some(date) => LocalTime::DateTime(date.to_datetime(parse_clock(clock)?)),
        // Without a date, `18` need not be a time at all, and `18:00-07:00` is more likely a range
        // than a time with an offset.
        None if !clock.contains(':') || suffix.starts_with('-') => return None,
        None => LocalTime::TimeOfDay(parse_clock(clock)?),
    };
    Some((local, suffix.trim_start()))
}

/// Splits a text after its leading run of digits and `separators`.
fn split_numeric<'a>(text: &'a str, separators: &[char]) -> (&'a str, &'a str) {
    let end = text.find(|c: char| !c.is_ascii_digit() && !separators.contains(&c));
    text.split_at(end.unwrap_or(text.len()))
}

fn is_end_of_day(clock: &str) -> bool {
    matches!(clock, "24:00" | "24:00:00")
}

/// Parses a time of day, including `24:00` and `6:00`, which jiff rejects.
fn parse_clock(clock: &str) -> Option<Time> {
    if is_end_of_day(clock) {
        return Some(Time::midnight());
    }
    let has_one_digit_hour = clock.find(':') == Some(1);
    if has_one_digit_hour { format!("0{clock}").parse().ok() } else { clock.parse().ok() }
}

/// Parses an offset or the name of a time zone. Abbreviations are rejected, because many are
/// ambiguous and users write `EST` or `CET` in summer too.
fn parse_zone(text: &str) -> Result<TimeZone, String> {
    let zone = if matches!(text.to_ascii_uppercase().as_str(), "Z" | "UTC" | "GMT") {
        Some(TimeZone::UTC)
    } else if text.starts_with(['+', '-']) {
        DateTimeParser::new().parse_time_zone(text).ok()
    } else if text.contains('/') {
        named_zone(text)
    } else {
        None
    };

    zone.ok_or_else(|| {
        format!(
            "{EXPECTED}, optionally followed by UTC, an offset such as +01:00, or a time zone such \
             as Europe/Berlin, but found `{text}`"
        )
    })
}

/// Validates a weekly schedule, and returns it in the form of the API together with the name of
/// its time zone. A zone at the end of the text takes precedence over `default_zone`.
pub(crate) fn weekly(input: &str, default_zone: Option<&str>) -> Result<(String, String), String> {
    // The zone is a suffix such as `[Europe/Berlin]`, or the last word. An offset or an
    // abbreviation does not count.
    // `parse_zone` rules out an abbreviation, and `named_zone` an offset.
    let (mut schedule, mut written_zone) = split_annotation(input.trim());
    if let Some((before, last_word)) = schedule.rsplit_once(' ')
        && parse_zone(last_word).is_ok()
        && named_zone(last_word).is_some()
    {
        schedule = before;
        written_zone = Some(last_word);
    }
    let Some(zone) = written_zone.or(default_zone) else {
        return Err("`every` requires a `zone`, such as \"Europe/Berlin\"".to_owned());
    };

    // A valid schedule is sent as written. Nodes compare the text to detect a changed schedule.
    let as_written = if written_zone.is_some() { schedule } else { input };
    let Err(error) = Recurrence::parse(as_written, zone) else {
        return Ok((as_written.to_owned(), zone.to_owned()));
    };

    // Accept looser forms such as `mon - fri` by rewriting them. If the rewritten text is invalid
    // too, the error is about the text that the user knows.
    let normalized = normalize_weekly(schedule);
    if Recurrence::parse(&normalized, zone).is_err() {
        return Err(error);
    }
    Ok((normalized, zone.to_owned()))
}

/// Rewrites a loose weekly schedule in the strict syntax: `sat, sun` becomes `sat,sun`, `mon - fri`
/// becomes `mon-fri`, and `18:00-07:00` becomes `18:00 to 07:00`. Missing days mean every day, and
/// missing times mean the whole day.
fn normalize_weekly(text: &str) -> String {
    // En dashes and em dashes count as hyphens.
    let text = text.replace(['\u{2013}', '\u{2014}'], "-");

    // Remove the spaces around each separator. A hyphen after a time stands for `to`.
    let mut normalized = String::new();
    for part in text.split_inclusive([',', '-']) {
        let part = collapse_whitespace(part);
        if let Some(before) = part.strip_suffix('-') {
            let before = before.trim_end();
            let follows_time = before.ends_with(|c: char| c.is_ascii_digit());
            normalized.extend([before, if follows_time { " to " } else { "-" }]);
        } else if let Some(before) = part.strip_suffix(',') {
            normalized.extend([before.trim_end(), ","]);
        } else {
            normalized.push_str(&part);
        }
    }

    let lacks_days = normalized.starts_with(|c: char| c.is_ascii_digit());
    let has_times = normalized.contains(':');
    if lacks_days {
        format!("daily {normalized}")
    } else if has_times {
        normalized
    } else {
        format!("{normalized} 00:00 to 24:00")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Resolves a time in Berlin, at noon on 24 October 2026.
    fn utc(text: &str) -> Result<String, String> {
        let berlin = named_zone("Europe/Berlin").expect("the zone is known");
        let noon = "2026-10-24T10:00:00Z".parse().expect("the time parses");
        Ok(WrittenTime::parse(text)?.resolve(&berlin, noon)?.to_string())
    }

    #[test]
    fn common_spellings_of_a_time_are_accepted() {
        for text in [
            "2026-12-24 18:00",
            "2026-12-24T18:00:00",
            "20261224T180000",
            "2026/12/24 18:00",
            "2026-12-24T17:00:00Z",
            "2026-12-24t17:00:00.000z",
            " 2026-12-24T18:00:00+01:00 ",
            "2026-12-24\u{a0} 17:00 utc",
            "2026-12-24 19:00 +02:00",
            "2026-12-24 19:00 +0200",
            "2026-12-24 9:00-08",
            "2026-12-24 24:00 +07:00",
            "2026-12-24 12:00 America/New_York",
            "2026-12-24 12:00[America/New_York]",
            "2026-12-24 12:00 [!America/New_York][u-ca=iso8601]",
            "2026-12-24T17:00Z[America/New_York]",
            "2026-12-24T18:00+01:00[America/New_York]",
        ] {
            assert_eq!(utc(text).as_deref(), Ok("2026-12-24T17:00:00Z"), "{text}");
        }
        assert_eq!(utc("2026-12-24").as_deref(), Ok("2026-12-23T23:00:00Z"));
    }

    #[test]
    fn time_of_day_resolves_to_next_occurrence() {
        for (text, next) in [
            ("18:00", "2026-10-24T16:00:00Z"),
            ("18:00 UTC", "2026-10-24T18:00:00Z"),
            ("18:00 -07:00", "2026-10-25T01:00:00Z"),
            ("24:00", "2026-10-24T22:00:00Z"),
            // Daylight saving time ends during that night.
            ("6:00", "2026-10-25T05:00:00Z"),
            ("12:00", "2026-10-25T11:00:00Z"),
        ] {
            assert_eq!(utc(text).as_deref(), Ok(next), "{text}");
        }
    }

    #[test]
    fn ambiguous_time_is_rejected_with_example() {
        for text in [
            "",
            "18",
            "25:00",
            "24:30",
            "tomorrow",
            "18:00-07:00",
            "24.12.2026 18:00",
            "01/02/2026 18:00",
            "2026-02-30 18:00",
            "2026-12-24 6:00 PM",
            "2026-12-24 18:00 EST",
            "2026-12-24 18:00[Bonn]",
        ] {
            assert!(utc(text).expect_err(text).starts_with(EXPECTED), "{text}");
        }
    }

    #[test]
    fn weekly_schedule_is_converted_to_form_of_api() {
        for (given, every, zone) in [
            ("Fri  17:00 until mon 8:00", "Fri  17:00 until mon 8:00", "Asia/Tokyo"),
            ("sat, sun 00:00 to 24:00", "sat,sun 00:00 to 24:00", "Asia/Tokyo"),
            ("sat , sun", "sat,sun 00:00 to 24:00", "Asia/Tokyo"),
            ("mon \u{2013} fri 18:00-07:00", "mon-fri 18:00 to 07:00", "Asia/Tokyo"),
            ("fri 17:00 - mon 08:00 UTC", "fri 17:00 to mon 08:00", "UTC"),
            ("18:00-07:00[Europe/Berlin]", "daily 18:00 to 07:00", "Europe/Berlin"),
        ] {
            assert_eq!(weekly(given, Some("Asia/Tokyo")), Ok((every.into(), zone.into())));
        }
        for given in ["", "daily", "fri 17:00", "fri 17:00-07:00 to mon 08:00", "fri 1:00-2:00 CET"]
        {
            assert!(weekly(given, Some("UTC")).expect_err(given).contains("`every`"), "{given}");
        }
    }
}
