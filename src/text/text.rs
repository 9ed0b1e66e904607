//! Reads text that comes from outside: variables, flags, files, headers, JSON bodies.
//!
//! Editors, shells and CI systems add byte order marks, line ends, spaces and quotes that their users do
//! not see. [`decode`], [`value`], [`list`], [`truth`], [`access_token`] and [`pem::clean`](crate::pem::clean) remove
//! these in one place, and name an encoding that they cannot read.

use std::fmt;

/// The byte order mark as Windows tools write it at the start of a UTF-8 file.
const MARK: char = '\u{feff}';

/// Why bytes are not readable as text.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Unreadable {
    /// The text is UTF-16, the default of older PowerShell versions.
    Utf16,
    /// The byte at this offset is not UTF-8.
    NotUtf8 {
        /// Offset from the start of the input.
        at: usize,
    },
    /// A section of a PEM text has no end.
    Cut,
}

impl fmt::Display for Unreadable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Utf16 => f.write_str("the text is UTF-16; save or send it as UTF-8"),
            Self::NotUtf8 { at } => {
                write!(f, "byte {} is not UTF-8; save or send the text as UTF-8", at + 1)
            }
            Self::Cut => {
                f.write_str("a section of it has no end, so a part of the text is missing")
            }
        }
    }
}

impl std::error::Error for Unreadable {}

/// Decodes UTF-8, with or without a byte order mark. White space stays.
pub fn decode(bytes: &[u8]) -> Result<&str, Unreadable> {
    if is_utf16(bytes) {
        return Err(Unreadable::Utf16);
    }
    let text = std::str::from_utf8(bytes)
        .map_err(|error| Unreadable::NotUtf8 { at: error.valid_up_to() })?;
    Ok(text.strip_prefix(MARK).unwrap_or(text))
}

/// The value that a person meant by a line of text: without a byte order mark, white space or line ends
/// around it, and without a pair of quotes, which `docker --env-file` passes on.
pub fn value(text: &str) -> &str {
    let trim = |text| str::trim_matches(text, |c: char| c == MARK || c.is_whitespace());
    let text = trim(text);
    let in_quotes =
        |quote| text.strip_prefix(quote).and_then(|text| str::strip_suffix(text, quote));
    in_quotes('"').or_else(|| in_quotes('\'')).map_or(text, trim)
}

/// How every access token begins.
const ACCESS_TOKEN: &str = "oarkey1-";

/// How a PEM text begins. A setting that names a file may hold the text itself by mistake.
pub const PEM_MARKER: &str = "-----BEGIN ";

/// The access token in a text: a single word, or the one token among other words and lines, in quotes of any kind.
/// Empty if the text is. `None` if there is no token, or more than one.
pub fn access_token(text: &str) -> Option<&str> {
    let is_part = |c: char| c.is_ascii_alphanumeric() || c == '-';
    let mut tokens = text.match_indices(ACCESS_TOKEN).map(|(at, _)| {
        let rest = text.get(at..).unwrap_or_default();
        rest.split(|c| !is_part(c)).next().unwrap_or_default()
    });
    let Some(token) = tokens.next() else {
        // The nodes judge a word that looks like no token.
        return Some(value(text)).filter(|word| word.chars().all(|c| c.is_ascii_graphic()));
    };
    tokens.all(|other| other == token).then_some(token)
}

/// The text of a file that holds an access token. UTF-16, as older versions of PowerShell write it, puts a zero byte
/// beside each plain character.
pub fn of_token_file(bytes: &[u8]) -> String {
    let marks = [[0xff, 0xfe], [0xfe, 0xff]];
    let bytes = marks.iter().find_map(|mark| bytes.strip_prefix(mark)).unwrap_or(bytes);
    let plain: Vec<u8> = bytes.iter().copied().filter(|byte| *byte != 0).collect();
    String::from_utf8_lossy(&plain).into_owned()
}

/// Whether a text that should name a file or an address holds an access token or a private key by mistake, so that no
/// message may quote it.
pub fn is_secret(text: &str) -> bool {
    text.contains(ACCESS_TOKEN) || text.contains(PEM_MARKER)
}

/// The part of an address that a message may quote: without the user name and password before an `@`, and without a
/// query, which may hold a key. Empty if the text is a secret and no address.
pub fn quotable(address: &str) -> &str {
    if is_secret(address) {
        return "";
    }
    let host = address.rsplit_once('@').map_or(address, |(_, host)| host);
    host.split('?').next().unwrap_or_default()
}

/// The host of `host:port`, without the brackets of an IPv6 address.
pub fn host(address: &str) -> &str {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    host.trim_start_matches('[').trim_end_matches(']')
}

/// The entries of a list such as `a:1, b:2`: separated by commas or white space, without quotes around them
/// or around the list.
pub fn list(text: &str) -> impl Iterator<Item = &str> {
    let is_around = |c: char| matches!(c, MARK | '"' | '\'');
    let entries = text.split(|c: char| c == ',' || c.is_whitespace());
    entries.map(move |entry| entry.trim_matches(is_around)).filter(|entry| !entry.is_empty())
}

/// A truth value as people and CI systems write it, in any case; `None` for every other word.
pub fn truth(text: &str) -> Option<bool> {
    let text = value(text);
    let is_one_of = |words: [&str; 6]| words.iter().any(|word| text.eq_ignore_ascii_case(word));
    if is_one_of(["true", "1", "yes", "on", "t", "y"]) {
        Some(true)
    } else if is_one_of(["false", "0", "no", "off", "f", "n"]) {
        Some(false)
    } else {
        None
    }
}

/// Whether the bytes begin with a mark of UTF-16, or with an ASCII character in that encoding.
fn is_utf16(bytes: &[u8]) -> bool {
    matches!(bytes, [0xff, 0xfe, ..] | [0xfe, 0xff, ..] | [1..=0x7f, 0, ..] | [0, 1..=0x7f, ..])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_host_of_an_address_has_neither_port_nor_brackets() {
        for (address, expected) in [("a:1", "a"), ("[::1]:7400", "::1"), ("10.0.0.1", "10.0.0.1")] {
            assert_eq!(host(address), expected);
        }
    }

    #[test]
    fn utf8_is_decoded_with_and_without_a_byte_order_mark() {
        assert_eq!(decode(b"\xef\xbb\xbf{}\r\n"), Ok("{}\r\n"));
        assert_eq!(decode("größe".as_bytes()), Ok("größe"));
        assert_eq!(decode(b""), Ok(""));
        assert_eq!(decode(b"a\xe9"), Err(Unreadable::NotUtf8 { at: 1 }));
    }

    #[test]
    fn utf16_is_named_with_and_without_a_byte_order_mark() {
        for bytes in [b"\xff\xfea\0".as_slice(), b"\xfe\xff\0a", b"a\0b\0", b"\0a\0b"] {
            assert_eq!(decode(bytes), Err(Unreadable::Utf16), "{bytes:?}");
        }
    }

    #[test]
    fn a_value_has_no_marks_spaces_line_ends_or_quotes_around_it() {
        for text in ["a b", "\u{feff}a b\r\n", " \ta b ", "\"a b\"", "'a b'\n", "\u{a0}a b\u{a0}"] {
            assert_eq!(value(text), "a b", "{text:?}");
        }
        for (text, same) in [("\"", "\""), ("\"a'", "\"a'"), ("", ""), ("\"\"", "")] {
            assert_eq!(value(text), same, "{text:?}");
        }
    }

    #[test]
    fn an_access_token_is_found_as_people_save_it() {
        let token = "oarkey1-0123456789abcdef-0123456789abcdef0123456789abcdef";
        for (before, after) in [
            ("", "\n"),
            ("\u{feff}", "\r\n"),
            ("\u{201c}", "\u{201d}"),
            ("\u{201e}", "\u{201c}"),
            ("\u{ab}\u{a0}", "\u{a0}\u{bb}"),
            ("`", "`"),
            ("# for CI\n", "\n\nThis is shown once.\n"),
            ("export OARLOCK_ACCESS_TOKEN='", "'"),
        ] {
            let text = [before, token, after].concat();
            assert_eq!(access_token(&text), Some(token), "{text:?}");
            assert!(is_secret(&text));
        }
        for swap in [u16::to_le_bytes, u16::to_be_bytes] {
            let utf16 = ["\u{feff}", token, "\r\n"].concat();
            let bytes: Vec<u8> = utf16.encode_utf16().flat_map(swap).collect();
            assert_eq!(access_token(&of_token_file(&bytes)), Some(token));
        }
        assert_eq!(access_token(" \n"), Some(""));
        assert_eq!(access_token("another-kind\n"), Some("another-kind"));
        for bad in ["two words", "größe", "oarkey1-1-1\noarkey1-2-2"] {
            assert_eq!(access_token(bad), None, "{bad:?}");
        }
        assert!(is_secret("-----BEGIN PRIVATE KEY-----") && !is_secret("/etc/oarlock/node-1.key"));
    }

    #[test]
    fn no_password_of_an_address_is_quoted() {
        for (address, shown) in [
            ("https://me:secret@a:1/b", "a:1/b"),
            ("http://a:1/b?key=secret", "http://a:1/b"),
            ("me:sec@ret@a", "a"),
            ("a:1", "a:1"),
            ("oarkey1-7-secret", ""),
        ] {
            assert_eq!(quotable(address), shown);
        }
    }

    #[test]
    fn a_list_is_separated_by_commas_or_spaces_and_may_be_quoted() {
        for text in ["a:1,b:2", " a:1, b:2\r\n", "\"a:1,b:2\"", "'a:1','b:2',", "\u{feff}a:1\nb:2"]
        {
            assert_eq!(list(text).collect::<Vec<_>>(), ["a:1", "b:2"], "{text:?}");
        }
        assert_eq!(list(" , \"\"").count(), 0);
    }

    #[test]
    fn truth_values_are_read_in_any_case_and_other_words_are_not() {
        for word in ["true", "True", "TRUE", "1", "yes", "on", "\"true\"", " Y\n"] {
            assert_eq!(truth(word), Some(true), "{word:?}");
        }
        for word in ["false", "FALSE", "0", "No", "off"] {
            assert_eq!(truth(word), Some(false), "{word:?}");
        }
        for word in ["", "flase", "2", "disabled"] {
            assert_eq!(truth(word), None, "{word:?}");
        }
    }
}
