//! Formats durations for people, such as `3 min`, `1 h 30 min` or `2 days`.
//!
//! Node messages and CLI output share these formats, and every duration flag can parse them.

use std::time::Duration;

/// A unit of time, such as minutes or days, with its length and label. Used to format durations in
/// messages and CLI output.
#[derive(Clone, Copy)]
struct Unit {
    ms: u128,
    name: &'static str,
}

const SECOND: Unit = Unit { ms: 1_000, name: "s" };
const MINUTE: Unit = Unit { ms: 60 * SECOND.ms, name: "min" };
const HOUR: Unit = Unit { ms: 60 * MINUTE.ms, name: "h" };
const DAY: Unit = Unit { ms: 24 * HOUR.ms, name: "days" };
const YEAR: Unit = Unit { ms: 1_461 * DAY.ms / 4, name: "years" };

/// Formats a duration with at most two units.
///
/// The smaller unit is omitted if that changes the value by at most 1 %. For example, a two-hour
/// freeze that started a few seconds ago still has `2 h` left.
pub fn span(duration: Duration) -> String {
    let ms = duration.as_millis();
    // From 990 ms on, the value is within 1 % of `1 s`. Zero is shown as `0 s`.
    if (1..990).contains(&ms) {
        return format!("{ms} ms");
    }

    // Below 3 s, tenths of a second are shown unless they are zero.
    let tenths = div_round(ms, 100);
    if tenths < 30 && !tenths.is_multiple_of(10) {
        return format!("{}.{} s", tenths / 10, tenths % 10);
    }

    // Choose the format after rounding, so that 59.7 s becomes `1 min` rather than `60 s`. Seconds
    // are shown below ten minutes, and hours below ten days. Days and years start at two, because
    // their labels are plural.
    let is_below = |count: u128, unit: Unit| div_round(ms, unit.ms) < count;
    if is_below(60, SECOND) {
        in_one_unit(ms, SECOND)
    } else if is_below(600, SECOND) {
        in_two_units(ms, MINUTE, SECOND)
    } else if is_below(60, MINUTE) {
        in_one_unit(ms, MINUTE)
    } else if is_below(48, HOUR) {
        in_two_units(ms, HOUR, MINUTE)
    } else if is_below(10, DAY) {
        in_two_units(ms, DAY, HOUR)
    } else if is_below(730, DAY) {
        in_one_unit(ms, DAY)
    } else {
        in_one_unit(ms, YEAR)
    }
}

/// Like [`span`], for a duration in milliseconds as used by the API.
pub fn span_ms(ms: u64) -> String {
    span(Duration::from_millis(ms))
}

/// Formats a duration compactly, such as `5m` or `1h 30m`, for piped output and suggested flag
/// values.
///
/// Scripts parse this format, so it must not change: at most two units, rounded to whole seconds
/// from 2 s upwards.
pub fn compact(ms: u64) -> String {
    const UNITS: [(u64, &str); 5] =
        [(86_400_000, "d"), (3_600_000, "h"), (60_000, "m"), (1_000, "s"), (1, "ms")];
    let ms = if ms < 2_000 { ms } else { ms.saturating_add(500) / 1_000 * 1_000 };

    // Use the largest unit that fits. Days start at two, because `24h` reads better than `1d`.
    let allowed_units = if ms < 2 * 86_400_000 { &UNITS[1..] } else { &UNITS[..] };
    let mut units = allowed_units.iter().skip_while(|(unit_ms, _)| *unit_ms > ms);
    let Some((large_ms, large_name)) = units.next() else { return "0s".to_owned() };

    let count = ms / large_ms;
    let remainder_ms = ms % large_ms;
    match units.next() {
        Some((small_ms, small_name)) if remainder_ms >= *small_ms => {
            format!("{count}{large_name} {}{small_name}", remainder_ms / small_ms)
        }
        Some(_) | None => format!("{count}{large_name}"),
    }
}

fn div_round(ms: u128, size: u128) -> u128 {
    (ms + size / 2) / size
}

fn in_one_unit(ms: u128, unit: Unit) -> String {
    format!("{} {}", div_round(ms, unit.ms), unit.name)
}

fn in_two_units(ms: u128, large: Unit, small: Unit) -> String {
    let coarse_ms = div_round(ms, large.ms) * large.ms;
    let fine_ms = div_round(ms, small.ms) * small.ms;
    let is_within_one_percent = ms.abs_diff(coarse_ms) * 100 <= coarse_ms;
    if fine_ms == coarse_ms || is_within_one_percent {
        return in_one_unit(ms, large);
    }
    format!("{} {} {}", fine_ms / large.ms, large.name, in_one_unit(fine_ms % large.ms, small))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn duration_is_formatted_in_at_most_two_units() {
        for (ms, text) in [
            (0, "0 s"),
            (12, "12 ms"),
            (950, "950 ms"),
            (998, "1 s"),
            (1_500, "1.5 s"),
            (4_870, "5 s"),
            (29_987, "30 s"),
            (59_700, "1 min"),
            (90_000, "1 min 30 s"),
            (599_700, "10 min"),
            (2_249_000, "37 min"),
            (3_590_000, "1 h"),
            (5_400_000, "1 h 30 min"),
            (86_400_000, "24 h"),
            (171_600_000, "2 days"),
            (183_600_000, "2 days 3 h"),
            (2_599_200_000, "30 days"),
            (315_576_000_000, "10 years"),
        ] {
            assert_eq!(span_ms(ms), text);
        }
        assert!(span(Duration::MAX).ends_with(" years"));
    }

    #[test]
    fn duration_just_below_round_value_rounds_up() {
        assert_eq!(span_ms(7_200_000 - 1), "2 h");
        assert_eq!(span_ms(7_200_000 - 60_000), "2 h");
        assert_eq!(span_ms(7_200_000 - 120_000), "1 h 58 min");
        assert_eq!(span_ms(300_000 - 2_000), "5 min");
    }

    #[test]
    fn compact_duration_format_is_stable() {
        for (ms, text) in [
            (0, "0s"),
            (950, "950ms"),
            (1_500, "1s 500ms"),
            (29_987, "30s"),
            (90_000, "1m 30s"),
            (86_399_999, "24h"),
            (86_398_000, "23h 59m"),
            (3_600_001, "1h"),
            (90_061_000, "25h 1m"),
            (2_599_200_000, "30d 2h"),
        ] {
            assert_eq!(compact(ms), text);
        }
    }
}
