//! Parses human-readable durations such as `5m`, `1h 30m` and `3 min`.

use std::time::Duration;

use oarlock_core::limits::{MAX_HOLD_MS_MAX, MAX_HOLD_MS_MIN};
pub(crate) use oarlock_core::time::ms;
use oarlock_text::duration::compact;
use oarlock_text::text;

use crate::cli::flags::warning::warn;

/// Parses a duration. Units are case-insensitive and may follow a space. The exception is `M`,
/// which means months, with a warning, unless the units around it show that it means minutes.
pub(crate) fn parse(input: &str) -> Result<Duration, String> {
    let input = text::value(input);
    let normalized = lower_case_units(input);

    let Ok(duration) = humantime::parse_duration(&normalized) else {
        if input.parse::<f64>().is_ok() {
            return Err(format!("the duration has no unit; did you mean {input}s?"));
        }
        return Err("expected a duration such as 100ms, 30s, 5m or 1h 30m".to_owned());
    };

    if normalized.contains('M') {
        warn(&format!(
            "`M` in the duration `{input}` means months; write `m` for minutes, or `months` to \
             avoid this warning"
        ));
    }
    Ok(duration)
}

/// Returns a parser for a duration within bounds. Checking locally lets the error name the flag.
pub(crate) fn between(
    min_ms: u64,
    max_ms: u64,
) -> impl Fn(&str) -> Result<Duration, String> + Clone + Send + Sync + 'static {
    move |input| {
        let duration = parse(input)?;
        let bounds = Duration::from_millis(min_ms)..=Duration::from_millis(max_ms);
        if bounds.contains(&duration) {
            return Ok(duration);
        }

        // The error shows how the input was understood, which reveals an `M` that means months.
        let max = compact(max_ms);
        let actual = compact(ms(duration));
        match min_ms {
            0 => Err(format!("must be at most {max}, not {actual}")),
            _ => Err(format!("must be between {} and {max}, not {actual}", compact(min_ms))),
        }
    }
}

/// Parses the period of a schedule. Seconds are not suggested for a bare number, because `24` usually
/// means hours, and a period that is too short lets a job run twice.
pub(crate) fn period(input: &str) -> Result<Duration, String> {
    if text::value(input).parse::<f64>().is_ok_and(|number| number > 0.0) {
        return Err("the period has no unit, such as `h` in 24h or `m` in 15m".to_owned());
    }
    between(MAX_HOLD_MS_MIN, MAX_HOLD_MS_MAX)(input)
}

/// Converts all units to lower case, except an `M` that can mean months.
fn lower_case_units(input: &str) -> String {
    // Each part is a unit, which may be empty, and the character that follows it.
    let parts: Vec<&str> = input.split_inclusive(|c: char| !c.is_alphabetic()).collect();

    let mut normalized = String::new();
    for (index, part) in parts.iter().enumerate() {
        let unit = part.trim_end_matches(|c: char| !c.is_alphabetic());
        if unit == "M" && can_mean_months(&parts[..index], &parts[index + 1..]) {
            normalized.push_str(part);
        } else {
            normalized.push_str(&part.to_lowercase());
        }
    }
    normalized
}

/// Whether an `M` between these parts can mean months. Units are written in descending order.
fn can_mean_months(before: &[&str], after: &[&str]) -> bool {
    // Weeks, days and hours lie between months and minutes, so they decide: `1H5M` or `1M2D`.
    if has_unit(before, "wdh") {
        return false;
    }
    if has_unit(after, "wdh") {
        return true;
    }

    // Seconds follow minutes, as in `5M30S`.
    !has_unit(after, "s")
}

/// Whether the unit of any part starts with one of the lower-case letters in `initials`.
fn has_unit(parts: &[&str], initials: &str) -> bool {
    parts.iter().any(|part| part.starts_with(|c: char| initials.contains(c.to_ascii_lowercase())))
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
        assert!(parse("30").expect_err("a missing unit is rejected").contains("30s?"));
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
