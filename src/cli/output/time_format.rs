//! Dates and spans as people write them: `3 min`, `14:44`, `Thu 24 Dec 18:00`. Every sentence of a command and of a notice
//! takes them from here. JSON keeps the times of the API.

use std::io::IsTerminal;

use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp, Zoned};
pub(crate) use oarlock_text::duration::{compact, span, span_ms};

/// The present time and the time zone of a reader.
#[derive(Debug, Clone)]
pub(crate) struct Clock {
    now: Zoned,
    /// Whether a moment ends with its zone, because the reader may be in another one.
    names_zone: bool,
}

impl Clock {
    /// The clock of this machine. It names the zone unless a terminal shows the output: a log is read in other places.
    pub(crate) fn local() -> Self {
        Self { now: Zoned::now(), names_zone: !std::io::stdout().is_terminal() }
    }

    /// The clock of a zone that the user named.
    pub(crate) fn of(zone: TimeZone) -> Self {
        Self::at(Timestamp::now(), zone)
    }

    /// A clock that stands at `now`, and names its zone.
    pub(crate) fn at(now: Timestamp, zone: TimeZone) -> Self {
        Self { now: now.to_zoned(zone), names_zone: true }
    }

    pub(crate) fn now(&self) -> Timestamp {
        self.now.timestamp()
    }

    /// `14:44` today, `Thu 24 Dec 18:00` on another day, `Fri 1 Jan 2027 08:00` in another year.
    pub(crate) fn moment(&self, at: Timestamp) -> String {
        let at = self.zoned(at);
        self.with_zone(seen_from(&self.now, &at), &at)
    }

    /// [`Self::moment`] of an end that is computed from a span. The answer took a moment, and 18:00 must not read 17:59.
    pub(crate) fn nearest_minute(&self, at: Timestamp) -> String {
        self.moment(at.round(jiff::Unit::Minute).unwrap_or(at))
    }

    /// [`Self::moment`] of a time of the API. Returns a text that is no time as it is.
    pub(crate) fn moment_of(&self, text: &str) -> String {
        text.parse().map_or_else(|_| text.to_owned(), |at| self.moment(at))
    }

    /// `Thu 24 Dec 18:00 to Sun 27 Dec 08:00`, or `Thu 24 Dec 18:00 to 22:00` within a day.
    pub(crate) fn window(&self, from: Timestamp, until: Timestamp) -> String {
        let from = self.zoned(from);
        let until = self.zoned(until);
        let mut begin = seen_from(&self.now, &from);
        if from.offset() != until.offset() {
            begin = self.with_zone(begin, &from);
        }
        let day = if from.date() == until.date() { &from } else { &self.now };
        format!("{begin} to {}", self.with_zone(seen_from(day, &until), &until))
    }

    /// `until 14:44 (2 h)`: the end that is `left_ms` away. Below a minute, `for 20 s`.
    pub(crate) fn until(&self, left_ms: u64) -> String {
        let left = SignedDuration::from_millis(i64::try_from(left_ms).unwrap_or(i64::MAX));
        match self.now().checked_add(left) {
            Ok(end) if left.as_mins() > 0 => {
                format!("until {} ({})", self.nearest_minute(end), span_ms(left_ms))
            }
            Ok(_) | Err(_) => format!("for {}", span_ms(left_ms)),
        }
    }

    /// [`Self::until`], or `until it is lifted` for a freeze without an end.
    pub(crate) fn until_lifted(&self, left_ms: Option<u64>) -> String {
        left_ms.map_or_else(|| "until it is lifted".to_owned(), |ms| self.until(ms))
    }

    /// `14:44`, whatever the day.
    pub(crate) fn time_of_day(&self, at: Timestamp) -> String {
        self.zoned(at).strftime("%H:%M").to_string()
    }

    /// `24 Dec`
    pub(crate) fn day(&self, at: Timestamp) -> String {
        self.zoned(at).strftime("%-d %b").to_string()
    }

    /// The time that the clock shows at a moment.
    pub(crate) fn since_midnight(&self, at: Timestamp) -> std::time::Duration {
        self.zoned(at).time().duration_since(jiff::civil::Time::midnight()).unsigned_abs()
    }

    /// `2026-12-24 18:00:07`, for the first column of a log.
    pub(crate) fn stamp(&self, at: Timestamp) -> String {
        self.zoned(at).strftime("%Y-%m-%d %H:%M:%S").to_string()
    }

    /// `CET`
    pub(crate) fn zone(&self) -> String {
        self.now.strftime("%Z").to_string()
    }

    fn zoned(&self, at: Timestamp) -> Zoned {
        at.to_zoned(self.now.time_zone().clone())
    }

    fn with_zone(&self, text: String, at: &Zoned) -> String {
        if self.names_zone { format!("{text} {}", at.strftime("%Z")) } else { text }
    }
}

/// The moment without the parts of its date that `day` makes obvious.
fn seen_from(day: &Zoned, at: &Zoned) -> String {
    let form = if at.date() == day.date() {
        "%H:%M"
    } else if at.year() == day.year() {
        "%a %-d %b %H:%M"
    } else {
        "%a %-d %b %Y %H:%M"
    };
    at.strftime(form).to_string()
}

/// Wall clock of now, in milliseconds since 1970.
pub(crate) fn now_ms() -> u64 {
    u64::try_from(Timestamp::now().as_millisecond()).unwrap_or(0)
}

/// Reads a time of the API, in milliseconds since 1970.
pub(crate) fn wall_ms(text: &str) -> Option<u64> {
    u64::try_from(text.parse::<Timestamp>().ok()?.as_millisecond()).ok()
}

/// The moment of a wall clock in milliseconds since 1970.
pub(crate) fn of_wall_ms(ms: u64) -> Timestamp {
    i64::try_from(ms)
        .ok()
        .and_then(|ms| Timestamp::from_millisecond(ms).ok())
        .unwrap_or(Timestamp::MAX)
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// Tuesday, 22 December 2026, 12:44 in Berlin.
    pub(crate) fn berlin() -> Clock {
        Clock::at(at("2026-12-22T11:44:03Z"), TimeZone::get("Europe/Berlin").expect("a zone"))
    }

    fn at(text: &str) -> Timestamp {
        text.parse().expect("a time")
    }

    #[test]
    fn a_moment_has_day_and_year_only_if_they_differ_from_today() {
        for (time, text) in [
            ("2026-12-22T13:44:59Z", "14:44 CET"),
            ("2026-12-22T23:30:00Z", "Wed 23 Dec 00:30 CET"),
            ("2026-07-01T10:00:00Z", "Wed 1 Jul 12:00 CEST"),
            ("2027-01-01T07:00:00Z", "Fri 1 Jan 2027 08:00 CET"),
            ("no time", "no time"),
        ] {
            assert_eq!(berlin().moment_of(time), text);
        }
        let at_terminal = Clock { names_zone: false, ..berlin() };
        assert_eq!(at_terminal.moment_of("2026-12-24T17:00:00Z"), "Thu 24 Dec 18:00");
    }

    #[test]
    fn a_window_names_its_day_and_zone_once_if_they_stay() {
        let window = |from, until| berlin().window(at(from), at(until));
        let evening = window("2026-12-24T17:00:00Z", "2026-12-24T21:00:00Z");
        assert_eq!(evening, "Thu 24 Dec 18:00 to 22:00 CET");
        let summer_time = window("2027-03-26T16:00:00Z", "2027-03-29T06:00:00Z");
        assert_eq!(summer_time, "Fri 26 Mar 2027 17:00 CET to Mon 29 Mar 2027 08:00 CEST");
    }

    #[test]
    fn an_end_is_a_time_of_day_unless_it_is_near() {
        assert_eq!(berlin().until(7_196_000), "until 14:44 CET (2 h)");
        assert_eq!(berlin().until(20_000), "for 20 s");
        assert!(berlin().until(u64::MAX).ends_with(" years"));
    }
}
