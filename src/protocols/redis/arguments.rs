//! Parses command arguments, with the same error replies as Redis.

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

pub(super) fn wrong_arity(command: &[u8]) -> Reply {
    let command = String::from_utf8_lossy(command).to_lowercase();
    Reply::Error(format!("ERR wrong number of arguments for '{command}' command"))
}

/// Parses an integer argument, or returns Redis's error for it.
pub(super) fn integer(text: &[u8]) -> Result<i64, Reply> {
    canonical_integer(text).ok_or_else(not_an_integer)
}

/// Parses an integer in canonical form: no plus sign, no whitespace and no leading zeros.
pub(super) fn canonical_integer(text: &[u8]) -> Option<i64> {
    let (sign, digits) = match text {
        [b'-', digits @ ..] => (-1, digits),
        digits => (1, digits),
    };
    let is_canonical = text == b"0" || matches!(digits, [b'1'..=b'9', ..]);
    if !is_canonical {
        return None;
    }

    // The sign is applied to each digit, because `i64::MIN` has no positive counterpart.
    let mut number: i64 = 0;
    for digit in digits {
        if !digit.is_ascii_digit() {
            return None;
        }
        number = number.checked_mul(10)?.checked_add(sign * i64::from(digit - b'0'))?;
    }
    Some(number)
}

/// Parses the count of a command such as LPOP or ZPOPMIN. Despite the error message, 0 is valid.
pub(super) fn pop_count(text: &[u8]) -> Result<usize, Reply> {
    let count = canonical_integer(text).and_then(|count| usize::try_from(count).ok());
    count.ok_or_else(|| Reply::error("ERR value is out of range, must be positive"))
}

/// Compares an argument with a keyword, ignoring ASCII case.
pub(super) fn is(argument: &Bytes, keyword: &str) -> bool {
    argument.eq_ignore_ascii_case(keyword.as_bytes())
}

/// Parses a float argument. Accepts `inf`, but rejects NaN and finite numbers that overflow.
pub(super) fn float(text: &[u8]) -> Option<f64> {
    let number: f64 = std::str::from_utf8(text).ok()?.parse().ok()?;
    let is_too_large = number.is_infinite() && text.iter().any(u8::is_ascii_digit);
    (!number.is_nan() && !is_too_large).then_some(number)
}

/// Number of decimal places with which Redis formats a sum.
const DECIMAL_PLACES: usize = 17;

/// Adds two decimal numbers in fixed point, so that 0.1 + 0.2 is 0.3, as in Redis. Returns `None`
/// if an operand has more than [`DECIMAL_PLACES`] decimal places or is too large.
pub(super) fn exact_sum(one: &[u8], other: &[u8]) -> Option<String> {
    let sum = to_fixed_point(one)?.checked_add(to_fixed_point(other)?)?;

    // The padding leaves at least one digit before the point.
    let digits = format!("{:0>1$}", sum.unsigned_abs(), DECIMAL_PLACES + 1);
    let (integer_part, fraction) = digits.split_at(digits.len() - DECIMAL_PLACES);
    let fraction = fraction.trim_end_matches('0');
    let sign = if sum < 0 { "-" } else { "" };
    let point = if fraction.is_empty() { "" } else { "." };
    Some([sign, integer_part, point, fraction].concat())
}

/// Returns a decimal number multiplied by 10 to the power of [`DECIMAL_PLACES`], or `None` if that
/// is not an `i128`.
fn to_fixed_point(text: &[u8]) -> Option<i128> {
    // Expand scientific notation first.
    let text = std::str::from_utf8(text).ok()?;
    let expanded = if text.contains(['e', 'E']) {
        float(text.as_bytes())?.to_string()
    } else {
        text.to_owned()
    };

    let (integer_part, fraction) = expanded.split_once('.').unwrap_or((&expanded, ""));
    if fraction.len() > DECIMAL_PLACES {
        return None;
    }
    format!("{integer_part}{fraction:0<DECIMAL_PLACES$}").parse().ok()
}

/// Formats a float for a reply, as the shortest string that parses back to it.
pub(super) fn decimal(number: f64) -> String {
    if number.is_finite() && number.abs() >= 1e21 {
        return format!("{number:e}").replace('e', "e+");
    }
    number.to_string()
}

/// The way a command specifies an expiry: as a duration or as a Unix timestamp.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ExpiryUnit {
    Seconds,
    Milliseconds,
    AtSeconds,
    AtMilliseconds,
}

impl ExpiryUnit {
    /// Parses the expiry option of SET or GETEX.
    pub(super) fn of(option: &Bytes) -> Option<Self> {
        let units = [
            ("EX", Self::Seconds),
            ("PX", Self::Milliseconds),
            ("EXAT", Self::AtSeconds),
            ("PXAT", Self::AtMilliseconds),
        ];
        units.into_iter().find(|(keyword, _)| is(option, keyword)).map(|(_, unit)| unit)
    }

    /// Converts an expiry argument to the remaining milliseconds, which are zero or negative if the
    /// time has passed. Returns `None` on overflow. Fails for an absolute time if `wall_ms` is
    /// unknown.
    pub(super) fn remaining_ms(
        self,
        number: i64,
        wall_ms: Option<u64>,
    ) -> Result<Option<i64>, Reply> {
        let ms = match self {
            Self::Seconds | Self::AtSeconds => number.checked_mul(1_000),
            Self::Milliseconds | Self::AtMilliseconds => Some(number),
        };
        let Some(ms) = ms else { return Ok(None) };

        if matches!(self, Self::AtSeconds | Self::AtMilliseconds) {
            let wall_ms = wall_ms.ok_or_else(time_unknown)?;
            return Ok(ms.checked_sub_unsigned(wall_ms));
        }
        // Redis stores the absolute time, so it rejects a duration for which that overflows.
        let fits = ms.checked_add_unsigned(wall_ms.unwrap_or_default()).is_some();
        Ok(fits.then_some(ms))
    }
}

/// Builds the error for a command that needs the wall-clock time while this node does not know it.
pub(super) fn time_unknown() -> Reply {
    Reply::Rejected(
        "LOADING this node has not yet found a majority of the voters whose clocks agree; retry, or \
         try another node"
            .to_owned(),
    )
}

/// Converts remaining milliseconds to a TTL, capped at the state machine's maximum of ten years.
/// Returns `None` if the time has already passed.
pub(super) fn ttl(remaining_ms: i64) -> Option<NewTtl> {
    let ms = u64::try_from(remaining_ms).ok()?.min(PAYLOAD_TTL_MS_MAX);
    PayloadTtl::new(ms).ok().map(NewTtl::Ms)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decimal_sums_are_exact() {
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
    fn integer_parsing_matches_redis() {
        for number in [0, -7, 10, i64::MIN, i64::MAX] {
            assert_eq!(integer(number.to_string().as_bytes()), Ok(number));
        }
        for text in ["", "-", "+1", "01", " 1", "1 ", "1.0", "-0", "9223372036854775808", "x"] {
            assert_eq!(integer(text.as_bytes()), Err(not_an_integer()), "{text}");
        }
    }
}
