//! Parses human-readable durations such as `5m`, `1h 30m` and `3 min`.

use std::time::Duration;

pub(crate) use oarlock_core::time::ms;
use oarlock_text::duration::compact;
use oarlock_text::text;

use crate::cli::flags::warning::warn;

/// Parses a duration. Units are case-insensitive and may follow a space. The exception is `M`,
/// which means months, with a warning, unless the units around it show that it means minutes.
pub(crate) fn parse(given: &str) -> Result<Duration, String> {
    let given = text::value(given);
    let normalized = lower_case_units(given);
    let read = humantime::parse_duration(&normalized);
    if read.is_ok() && normalized.contains('M') {
        warn(&format!(
            "`M` in the duration `{given}` means months; write `m` for minutes, or `months` to \
             avoid this warning"
        ));
    }
    read.map_err(|_| match given.parse::<f64>() {
        Ok(_) => format!("the duration has no unit; did you mean {given}s?"),
        Err(_) => "expected a duration such as 100ms, 30s, 5m or 1h 30m".to_owned(),
    })
}

/// Returns a parser for a duration within bounds. Checking locally lets the error name the flag.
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
        let max = compact(max_ms);
        let read = compact(ms(duration));
        Err(match min_ms {
            0 => format!("must be at most {max}, not {read}"),
            _ => format!("must be between {} and {max}, not {read}", compact(min_ms)),
        })
    }
}

/// Converts all units to lower case, except an `M` that can mean months. Units are written in
/// descending order, so the `M` in `1H5M` or `5M30S` can only mean minutes.
fn lower_case_units(given: &str) -> String {
    // Each part is a unit, which may be empty, and the character that follows it.
    let parts: Vec<&str> = given.split_inclusive(|c: char| !c.is_alphabetic()).collect();
    let has_unit = |parts: &[&str], initials: &str| {
        parts
            .iter()
            .any(|part| part.starts_with(|c: char| initials.contains(c.to_ascii_lowercase())))
    };
    let lower = |(at, part): (usize, &&str)| {
        let is_months = part.trim_end_matches(|c: char| !c.is_alphabetic()) == "M"
            && !has_unit(&parts[..at], "wdh")
            && (has_unit(&parts[at + 1..], "wdh") || !has_unit(&parts[at + 1..], "s"));
        if is_months { (*part).to_owned() } else { part.to_lowercase() }
    };
    parts.iter().enumerate().map(lower).collect()
}

#[cfg(test)]
mod tests {
    use oarlock_text::duration::span_ms;

    use super::*;

    #[test]
    fn duration_accepts_common_spellings() {
        for (given, ms) in [
            ("5 m", 300_000),
            (" 30S\n", 30_000),
            ("500MS", 500),
            ("\"1h 30min\"", 5_400_000),
            ("1.5H", 5_400_000),
            ("5 Minutes", 300_000),
            ("1D", 86_400_000),
            ("1H5M", 3_900_000),
            ("1 day 5 M", 86_700_000),
            ("5M30S", 330_000),
        ] {
            assert_eq!(parse(given), Ok(Duration::from_millis(ms)), "{given:?}");
        }
    }

    #[test]
    fn upper_case_m_means_months_where_that_can_be_intended() {
        for (given, same) in [("1M", "1month"), ("1Y6M", "1y 6months"), ("1M2D3S", "1month 2d 3s")]
        {
            assert_eq!(parse(given), parse(same));
        }
    }

    #[test]
    fn invalid_duration_is_rejected_with_hint() {
        assert!(parse("30").expect_err("no unit").contains("30s?"));
        for given in ["", "soon", "5x", "-5s", "1,5h", "5:00"] {
            assert!(parse(given).expect_err(given).contains("1h 30m"), "{given:?}");
        }
        let ttl = between(100, 86_400_000);
        assert_eq!(ttl("24h"), Ok(Duration::from_hours(24)));
        assert_eq!(ttl("0s"), Err("must be between 100ms and 24h, not 0s".to_owned()));
        assert!(ttl("5M").expect_err("five months").contains("152d"));
    }

    #[test]
    fn printed_durations_round_trip() {
        for ms in [12, 1_500, 30_000, 90_000, 5_400_000, 183_600_000, 315_576_000_000] {
            assert_eq!(parse(&span_ms(ms)), Ok(Duration::from_millis(ms)));
        }
    }
}
