//! Accepts integers that are written with a fraction or an exponent.
//!
//! JSON Schema treats `60000.0` and `6e4` as the integer 60000, and some languages produce them,
//! but serde rejects them for integer fields. This module rewrites such literals. It shifts digits
//! instead of converting to a float, so that values above 2^53 stay exact.

/// The number of digits of `u64::MAX`. No integer in the API has more.
const DIGITS_MAX: usize = 20;

/// Rewrites a JSON number literal as a plain integer, e.g. `6e4` as `60000`. Returns `None` if the
/// literal is invalid, has a fractional part or is too large.
pub(crate) fn to_integer(literal: &str) -> Option<String> {
    let unsigned = literal.strip_prefix('-').unwrap_or(literal);
    let (mantissa, exponent) = unsigned.split_once(['e', 'E']).unwrap_or((unsigned, "0"));
    let (integer, fraction) = mantissa.split_once('.').unwrap_or((mantissa, "0"));
    let exponent_digits = exponent.strip_prefix(['+', '-']).unwrap_or(exponent);

    // JSON requires digits in each part, and forbids a leading zero.
    let has_digits = [integer, fraction, exponent_digits].into_iter().all(is_digits);
    let has_leading_zero = integer.len() > 1 && integer.starts_with('0');
    if !has_digits || has_leading_zero {
        return None;
    }

    // Zero is an integer with any exponent, even one that overflows below.
    let all_digits = format!("{integer}{fraction}");
    let digits = all_digits.trim_end_matches('0');
    if digits.is_empty() {
        return Some("0".to_owned());
    }

    // The exponent moves the decimal point. If the point ends up before the last nonzero digit, the
    // number has a fractional part. Otherwise zeros fill the gap up to the point.
    let exponent = exponent.parse::<i64>().ok()?;
    let point_position = i64::try_from(integer.len()).ok()?.checked_add(exponent)?;
    let zero_count = usize::try_from(point_position).ok()?.checked_sub(digits.len())?;

    // Check the length first, so that a large exponent cannot cause a large allocation.
    let digits = digits.trim_start_matches('0');
    if digits.len().checked_add(zero_count)? > DIGITS_MAX {
        return None;
    }
    let sign = if literal.starts_with('-') { "-" } else { "" };
    Some(format!("{sign}{digits}{}", "0".repeat(zero_count)))
}

fn is_digits(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit())
}

/// Rewrites all integers in a JSON document in plain form. Returns `None` if nothing had to change.
pub(crate) fn normalize_integers(json: &str) -> Option<String> {
    let mut rewritten = String::new();
    let mut copied_until = 0;
    for token in Tokens::of(json) {
        if let Token::Number(offset, literal) = token
            && literal.contains(['.', 'e', 'E'])
            && let Some(digits) = to_integer(literal)
        {
            rewritten.push_str(json.get(copied_until..offset)?);
            rewritten.push_str(&digits);
            copied_until = offset + literal.len();
        }
    }
    if copied_until == 0 {
        return None;
    }

    rewritten.push_str(json.get(copied_until..).unwrap_or_default());
    Some(rewritten)
}

/// Returns the name of the field whose value is at this line and column, both counted from 1.
pub(crate) fn field_at(json: &str, line: usize, column: usize) -> Option<&str> {
    let earlier_lines = json.split_inclusive('\n').take(line.saturating_sub(1));
    let value_offset = earlier_lines.map(str::len).sum::<usize>().saturating_add(column);

    // The field is the last key that ends before the value.
    let mut field = None;
    for token in Tokens::of(json) {
        let Token::Key(offset, name) = token else { continue };
        if offset + name.len() >= value_offset {
            break;
        }
        field = Some(name);
    }
    field
}

/// An object key or a number literal in a JSON document, with its byte offset.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Token<'a> {
    /// A key without its quotes. Escape sequences are not decoded.
    Key(usize, &'a str),
    Number(usize, &'a str),
}

/// Scans a JSON document for keys and numbers. It does not validate the syntax; serde does that.
struct Tokens<'a> {
    json: &'a str,
    offset: usize,
}

impl<'a> Tokens<'a> {
    fn of(json: &'a str) -> Self {
        Self { json, offset: 0 }
    }

    /// Consumes and returns the input from `begin` up to the first byte for which `ends` is true.
    fn take(&mut self, begin: usize, mut ends: impl FnMut(u8) -> bool) -> &'a str {
        let rest = self.json.get(begin..).unwrap_or_default();
        let length = rest.bytes().position(&mut ends).unwrap_or(rest.len());
        self.offset = begin + length;
        rest.get(..length).unwrap_or_default()
    }
}

impl<'a> Iterator for Tokens<'a> {
    type Item = Token<'a>;

    /// Returns the next object key or number literal with its byte offset, and skips all other
    /// JSON. `take` advances to the first byte that matches, and returns the text before it.
    fn next(&mut self) -> Option<Token<'a>> {
        loop {
            // Skip to the next string or number. There is none at the end of the document.
            self.take(self.offset, |byte| matches!(byte, b'"' | b'-' | b'0'..=b'9'));
            let begin = self.offset;
            if *self.json.as_bytes().get(begin)? != b'"' {
                let ends_number =
                    |byte| !matches!(byte, b'0'..=b'9' | b'+' | b'-' | b'.' | b'e' | b'E');
                return Some(Token::Number(begin, self.take(begin, ends_number)));
            }

            // Consume the whole string, so that digits in it are not taken for numbers. The offsets
            // of 1 skip its quotes.
            let mut is_escaped = false;
            let text = self.take(begin + 1, |byte| {
                let ends = byte == b'"' && !is_escaped;
                is_escaped = byte == b'\\' && !is_escaped;
                ends
            });
            self.offset += 1;

            // A string is a key only if a colon follows its closing quote.
            let rest = self.json.get(self.offset..).unwrap_or_default();
            if rest.trim_start().starts_with(':') {
                return Some(Token::Key(begin + 1, text));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn integer_literals_are_converted_exactly() {
        for (literal, digits) in [
            ("60000.0", "60000"),
            ("6e4", "60000"),
            ("6E+4", "60000"),
            ("0.06e6", "60000"),
            ("600000e-1", "60000"),
            ("9007199254740993.0", "9007199254740993"),
            ("1.8446744073709551615e19", "18446744073709551615"),
            ("0.0", "0"),
            ("-0.0", "0"),
            ("0e999999999999999999999", "0"),
            ("-5.0", "-5"),
            ("7", "7"),
        ] {
            assert_eq!(to_integer(literal).as_deref(), Some(digits), "{literal}");
        }
        for literal in [
            "60000.5",
            "1e-1",
            "1e21",
            "1e99999999999999999999",
            "1.",
            ".5",
            "01.0",
            "1e",
            "1.0.0",
            "--1.0",
            "1e+-2",
            "",
            "-",
        ] {
            assert_eq!(to_integer(literal), None, "{literal}");
        }
    }

    #[test]
    fn numbers_are_rewritten_but_strings_are_not() {
        let json = r#"{"a": 1.0, "b\"2.0": ["3.0", 4e0, {"c": -5.50}], "d": "\\", "e": 6.0}"#;
        let digits = r#"{"a": 1, "b\"2.0": ["3.0", 4, {"c": -5.50}], "d": "\\", "e": 6}"#;
        assert_eq!(normalize_integers(json).as_deref(), Some(digits));
        assert_eq!(normalize_integers(digits), None);
        assert_eq!(normalize_integers(r#"{"a": "1.0"#), None, "a text without an end");
    }

    #[test]
    fn error_position_maps_to_preceding_field() {
        let json = "{\"a\": 1,\n \"b\": [{\"c\" : 2.5}], \"d\": \"e\"}";
        assert_eq!(field_at(json, 1, 7), Some("a"));
        assert_eq!(field_at(json, 2, 17), Some("c"));
        assert_eq!(field_at(json, 2, 29), Some("d"));
        assert_eq!(field_at(json, 1, 1), None);
    }
}
