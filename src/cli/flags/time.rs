//! Durations as people write and read them: `5m`, `1h 30m`, `23h 59m`.

use std::fmt::Write as _;
use std::time::{Duration, UNIX_EPOCH};

use ::time::OffsetDateTime;
pub(crate) use oarlock_core::time::ms;
use oarlock_text::text;

/// Units from the longest to the shortest, in milliseconds.
const UNITS: [(u64, &str); 5] =
    [(86_400_000, "d"), (3_600_000, "h"), (60_000, "m"), (1_000, "s"), (1, "ms")];
/// Shorter durations are written in hours: `24h` reads better than `1d`.
const DAYS_FROM_MS: u64 = 2 * 86_400_000;
/// From here on milliseconds beside the seconds only distract.
const WHOLE_SECONDS_FROM_MS: u64 = 2_000;

/// Reads a duration. Units may be in upper case and apart from their number; only `M` stays what it is, a month.
pub(crate) fn parse(given: &str) -> Result<Duration, String> {
    let given = text::value(given);
    let read = humantime::parse_duration(&lower_case_units(given));
    read.map_err(|_| match given.parse::<f64>() {
        Ok(_) => format!("it has no unit; do you mean {given}s?"),
        Err(_) => "a duration is written like 100ms, 30s, 5m or 1h 30m".to_owned(),
    })
}

/// Reads a duration between two bounds, so that the error names the flag before anything is sent.
pub(crate) fn between(
    min_ms: u64,
    max_ms: u64,
) -> impl Fn(&str) -> Result<Duration, String> + Clone + Send + Sync + 'static {
    move |given| {
        let duration = parse(given)?;
        let bounds = Duration::from_millis(min_ms)..=Duration::from_millis(max_ms);
        if bounds.contains(&duration) {
            return Ok(duration);
        }
        let max = for_people(max_ms);
        let read = for_people(ms(duration));
        Err(match min_ms {
            0 => format!("it is at most {max}, not {read}"),
            _ => format!("it is {} to {max}, not {read}", for_people(min_ms)),
        })
    }
}

fn lower_case_units(given: &str) -> String {
    let lower = |run: &str| match run.trim_end_matches(|c: char| !c.is_alphabetic()) {
        "M" => run.to_owned(),
        _ => run.to_lowercase(),
    };
    given.split_inclusive(|c: char| !c.is_alphabetic()).map(lower).collect()
}

/// Milliseconds in at most two units. A lease of 2h that is some milliseconds old still has `2h` left.
pub(crate) fn for_people(ms: u64) -> String {
    let is_long = ms >= WHOLE_SECONDS_FROM_MS;
    let ms = if is_long { ms.saturating_add(500) / 1_000 * 1_000 } else { ms };
    let skipped = usize::from(ms < DAYS_FROM_MS);
    let mut units = UNITS.iter().skip(skipped).skip_while(|(size, _)| *size > ms);
    let Some((size, unit)) = units.next() else { return "0s".to_owned() };
    let mut text = format!("{}{unit}", ms / size);
    if let Some((next_size, next)) = units.next()
        && ms % size >= *next_size
    {
        let _ = write!(text, " {}{next}", ms % size / next_size);
    }
    text
}

/// Reads a wall clock of the API, in milliseconds since 1970.
pub(crate) fn wall_ms(text: &str) -> Option<u64> {
    humantime::parse_rfc3339(text).ok()?.duration_since(UNIX_EPOCH).ok().map(ms)
}

/// Date and time of now in the time zone of the user, or in UTC where the system knows no other.
pub(crate) fn local_now() -> String {
    let now = OffsetDateTime::now_local().unwrap_or_else(|_| OffsetDateTime::now_utc());
    let year = now.year();
    let month = u8::from(now.month());
    let day = now.day();
    let (hour, minute, second) = now.to_hms();
    format!("{year}-{month:02}-{day:02} {hour:02}:{minute:02}:{second:02}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_read_in_the_usual_spellings() {
        for (given, ms) in [
            ("5 m", 300_000),
            (" 30S\n", 30_000),
            ("500MS", 500),
            ("\"1h 30min\"", 5_400_000),
            ("1.5H", 5_400_000),
            ("5 Minutes", 300_000),
            ("1D", 86_400_000),
        ] {
            assert_eq!(parse(given), Ok(Duration::from_millis(ms)), "{given:?}");
        }
        assert!(parse("1M").expect("a month") > Duration::from_hours(24 * 30));
    }

    #[test]
    fn an_unreadable_duration_is_refused_with_a_better_one() {
        assert!(parse("30").expect_err("no unit").contains("30s?"));
        for given in ["", "soon", "5x", "-5s", "1,5h", "5:00"] {
            assert!(parse(given).expect_err(given).contains("1h 30m"), "{given:?}");
        }
        let ttl = between(100, 86_400_000);
        assert_eq!(ttl("24h"), Ok(Duration::from_hours(24)));
        assert_eq!(ttl("0s"), Err("it is 100ms to 24h, not 0s".to_owned()));
        assert!(ttl("5M").expect_err("five months").contains("152d"));
    }

    #[test]
    fn a_duration_is_shown_in_at_most_two_units() {
        for (ms, text) in [
            (0, "0s"),
            (950, "950ms"),
            (1_500, "1s 500ms"),
            (29_987, "30s"),
            (90_000, "1m 30s"),
            (86_399_999, "24h"),
            (86_398_000, "23h 59m"),
            (86_400_000, "24h"),
            (3_600_001, "1h"),
            (90_061_000, "25h 1m"),
            (2_592_000_000, "30d"),
            (2_599_200_000, "30d 2h"),
        ] {
            assert_eq!(for_people(ms), text);
        }
    }
}
