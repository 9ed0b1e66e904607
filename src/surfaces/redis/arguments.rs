//! Reads the arguments of commands, with the errors of a Redis server.

use bytes::Bytes;
use oarlock_core::command::NewTtl;
use oarlock_core::limits::PAYLOAD_TTL_MS_MAX;
use oarlock_core::time::PayloadTtl;

use super::reply::Reply;

pub(super) fn syntax() -> Reply {
    Reply::error("ERR syntax error")
}

pub(super) fn not_an_integer() -> Reply {
    Reply::error("ERR value is not an integer or out of range")
}

pub(super) fn wrong_count(command: &[u8]) -> Reply {
    let command = String::from_utf8_lossy(command).to_lowercase();
    Reply::Error(format!("ERR wrong number of arguments for '{command}' command"))
}

/// A whole number in an argument.
pub(super) fn integer(text: &[u8]) -> Result<i64, Reply> {
    written_integer(text).ok_or_else(not_an_integer)
}

/// A whole number as Redis writes it: no sign but a minus, no space, no zero in front.
pub(super) fn written_integer(text: &[u8]) -> Option<i64> {
    let (sign, digits) = match text {
        [b'-', digits @ ..] => (-1, digits),
        digits => (1, digits),
    };
    let is_as_written = text == b"0" || matches!(digits, [b'1'..=b'9', ..]);
    let append = |number: i64, digit: &u8| {
        let digit = digit.checked_sub(b'0').filter(|digit| *digit < 10)?;
        number.checked_mul(10)?.checked_add(sign * i64::from(digit))
    };
    let number = digits.iter().try_fold(0, append);
    if is_as_written { number } else { None }
}

/// Whether an argument is this word, in any case.
pub(super) fn is(argument: &Bytes, word: &str) -> bool {
    argument.eq_ignore_ascii_case(word.as_bytes())
}

/// A decimal number or `inf`; never NaN.
pub(super) fn float(text: &[u8]) -> Option<f64> {
    let number: f64 = std::str::from_utf8(text).ok()?.parse().ok()?;
    let is_too_large = number.is_infinite() && text.iter().any(u8::is_ascii_digit);
    (!number.is_nan() && !is_too_large).then_some(number)
}

/// Decimal places that Redis writes of a sum.
const PLACES: usize = 17;

/// The exact sum of two decimal numbers, as Redis writes it. `None` if one has more decimal places or is very large.
pub(super) fn exact_sum(one: &[u8], other: &[u8]) -> Option<String> {
    let sum = scaled(one)?.checked_add(scaled(other)?)?;
    let digits = format!("{:0>1$}", sum.unsigned_abs(), PLACES + 1);
    let (whole, places) = digits.split_at(digits.len() - PLACES);
    let places = places.trim_end_matches('0');
    let sign = if sum < 0 { "-" } else { "" };
    let point = if places.is_empty() { "" } else { "." };
    Some([sign, whole, point, places].concat())
}

fn scaled(text: &[u8]) -> Option<i128> {
    let text = std::str::from_utf8(text).ok()?;
    // Without an exponent.
    let plain = if text.contains(['e', 'E']) {
        float(text.as_bytes())?.to_string()
    } else {
        text.to_owned()
    };
    let (whole, places) = plain.split_once('.').unwrap_or((&plain, ""));
    let digits = format!("{whole}{places:0<PLACES$}");
    if places.len() > PLACES { None } else { digits.parse().ok() }
}

/// A decimal number as replies have it: the shortest text that stands for it.
pub(super) fn decimal(number: f64) -> String {
    if number.is_finite() && number.abs() >= 1e21 {
        return format!("{number:e}").replace('e', "e+");
    }
    number.to_string()
}

/// How a command gives the time to live of a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Unit {
    Seconds,
    Milliseconds,
    /// Unix time.
    AtSeconds,
    AtMilliseconds,
}

impl Unit {
    /// The unit that an option of SET or GETEX names.
    pub(super) fn of(option: &Bytes) -> Option<Self> {
        let units = [
            ("EX", Self::Seconds),
            ("PX", Self::Milliseconds),
            ("EXAT", Self::AtSeconds),
            ("PXAT", Self::AtMilliseconds),
        ];
        units.into_iter().find(|(word, _)| is(option, word)).map(|(_, unit)| unit)
    }

    /// The time that is left, in milliseconds; not positive if the moment has passed. `None` if the
    /// number is too large.
    pub(super) fn left_ms(self, number: i64, wall_ms: u64) -> Option<i64> {
        let wall_ms = i64::try_from(wall_ms).ok()?;
        let (ms, is_moment) = match self {
            Self::Seconds => (number.checked_mul(1_000)?, false),
            Self::Milliseconds => (number, false),
            Self::AtSeconds => (number.checked_mul(1_000)?, true),
            Self::AtMilliseconds => (number, true),
        };
        // Redis stores the moment, which has to be a number too.
        let moment = if is_moment { ms } else { ms.checked_add(wall_ms)? };
        moment.checked_sub(wall_ms)
    }
}

/// A time to live; `None` if it is over. Longer ones than the core knows become its longest, ten
/// years.
pub(super) fn ttl(left_ms: i64) -> Option<NewTtl> {
    let ms = u64::try_from(left_ms).ok()?.min(PAYLOAD_TTL_MS_MAX);
    PayloadTtl::new(ms).ok().map(NewTtl::Ms)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sums_of_decimal_numbers_are_exact() {
        for (one, other, sum) in [
            ("0.1", "0.2", Some("0.3")),
            ("-1.5", ".5", Some("-1")),
            ("-0.05", "0", Some("-0.05")),
            ("1e2", "+1", Some("101")),
            ("5.", "-5", Some("0")),
            ("inf", "1", None),
            ("1e30", "1", None),
            ("0.000000000000000001", "1", None),
        ] {
            assert_eq!(
                exact_sum(one.as_bytes(), other.as_bytes()).as_deref(),
                sum,
                "{one} {other}"
            );
        }
    }

    #[test]
    fn integers_are_read_as_redis_does() {
        for number in [0, -7, 10, i64::MIN, i64::MAX] {
            assert_eq!(integer(number.to_string().as_bytes()), Ok(number));
        }
        for text in ["", "-", "+1", "01", " 1", "1 ", "1.0", "-0", "9223372036854775808", "x"] {
            assert_eq!(integer(text.as_bytes()), Err(not_an_integer()), "{text}");
        }
    }
}
