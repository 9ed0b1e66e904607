//! Normalizes PEM certificates, CRLs and private keys that were mangled in transit.
//!
//! PEM parsers require each marker on its own line, but CI variables and JSON often drop newlines
//! or replace them with a literal `\n`. Some parsers also quote the offending line in their error,
//! which may be an entire private key. [`clean`] repairs such input, and its errors never quote it.

use crate::text::DecodeError;

const BEGIN: &[u8] = b"-----BEGIN ";
const END: &[u8] = b"-----END ";
const DASHES: &[u8] = b"-----";

/// Rewrites each PEM section as three lines: start marker, content and end marker. Text between
/// sections is dropped, as are whitespace and byte order marks within the content.
pub fn clean(bytes: &[u8]) -> Result<Vec<u8>, DecodeError> {
    // Dropping zero bytes converts UTF-16 to ASCII, which is all that PEM needs.
    let ascii: Vec<u8> = bytes.iter().copied().filter(|byte| *byte != 0).collect();
    let text = unescape_newlines(&ascii);
    let mut clean = Vec::with_capacity(text.len());
    let mut rest = text.as_slice();
    while let Some((_, after)) = split(rest, BEGIN) {
        let (label, after) = split(after, DASHES).ok_or(DecodeError::TruncatedPem)?;
        let end_marker = [END, label, DASHES].concat();
        let (content, after) = split(after, &end_marker).ok_or(DecodeError::TruncatedPem)?;
        clean.extend([BEGIN, label, DASHES, b"\n"].concat());
        push_visible(&mut clean, content);
        clean.push(b'\n');
        clean.extend(end_marker);
        clean.push(b'\n');
        rest = after;
    }
    Ok(clean)
}

/// Explains why the output of [`clean`] contains no usable private key, without quoting it.
pub fn why_no_key(clean: &[u8]) -> &'static str {
    let has = |words: &[u8]| split(clean, words).is_some();
    if has(b"ENCRYPTED") {
        "encrypted private keys are not supported; remove the passphrase with: openssl pkey -in \
         OLD -out NEW"
    } else if has(b"BEGIN PRIVATE KEY") || has(b"BEGIN RSA PRIVATE") || has(b"BEGIN EC PRIVATE") {
        "the private key is corrupt"
    } else if has(b"BEGIN CERTIFICATE") {
        "found a certificate but no private key (BEGIN PRIVATE KEY)"
    } else {
        "found no private key (BEGIN PRIVATE KEY)"
    }
}

/// Replaces the escape sequences `\n` and `\r` with newlines. Any number of backslashes is
/// accepted, because JSON and CI variables may be escaped more than once.
fn unescape_newlines(bytes: &[u8]) -> Vec<u8> {
    let mut text = Vec::with_capacity(bytes.len());
    let mut rest = bytes;
    while !rest.is_empty() {
        let backslashes = rest.iter().take_while(|byte| **byte == b'\\').count();
        let is_newline = backslashes > 0 && matches!(rest.get(backslashes), Some(b'n' | b'r'));

        // Each step consumes the backslashes, if any, and the byte after them.
        let (consumed, after) = rest.split_at(rest.len().min(backslashes.saturating_add(1)));
        text.extend_from_slice(if is_newline { b"\n" } else { consumed });
        rest = after;
    }
    text
}

/// Splits `bytes` around the first occurrence of `mark`.
fn split<'a>(bytes: &'a [u8], mark: &[u8]) -> Option<(&'a [u8], &'a [u8])> {
    let at = bytes.windows(mark.len()).position(|window| window == mark)?;
    Some((bytes.get(..at)?, bytes.get(at.saturating_add(mark.len())..)?))
}

/// Appends the content without white space, byte order marks and no-break spaces.
fn push_visible(clean: &mut Vec<u8>, content: &[u8]) {
    let mut rest = content;
    while let Some((&first, after)) = rest.split_first() {
        let marks = ["\u{feff}", "\u{a0}"].map(str::as_bytes);
        if let Some(after_mark) = marks.iter().find_map(|mark| rest.strip_prefix(*mark)) {
            rest = after_mark;
            continue;
        }
        if !first.is_ascii_whitespace() {
            clean.push(first);
        }
        rest = after;
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    const KEY: &str = "-----BEGIN PRIVATE KEY-----\nQUJD\nREVG\n-----END PRIVATE KEY-----\n";
    const CLEAN: &str = "-----BEGIN PRIVATE KEY-----\nQUJDREVG\n-----END PRIVATE KEY-----\n";

    fn cleaned(text: &str) -> Result<String, DecodeError> {
        clean(text.as_bytes()).map(|bytes| String::from_utf8(bytes).expect("the text is UTF-8"))
    }

    #[test]
    fn pem_with_mangled_newlines_is_repaired() {
        for ends in
            ["\n", "\r\n", "\r", "\\n", "\\r\\n", "\\\\n", " ", "", "\n\n", "\u{a0}\n\u{feff} "]
        {
            let text = KEY.replace('\n', ends);
            for (before, after) in
                [("", ""), ("\u{feff}", ""), ("\"", "\""), ("\u{201c}", "\u{201d}")]
            {
                let saved = [before, &text, after].concat();
                assert_eq!(cleaned(&saved).as_deref(), Ok(CLEAN), "{saved:?}");
            }
        }
    }

    #[test]
    fn pem_cleaning_keeps_sections_and_drops_other_text() {
        let text = b"subject \xe9\n-----BEGIN A-----\r\nQQ==\r\n-----END A----------BEGIN B-----\nQg==\n-----END B-----";
        let both =
            b"-----BEGIN A-----\nQQ==\n-----END A-----\n-----BEGIN B-----\nQg==\n-----END B-----\n";
        assert_eq!(clean(text).as_deref(), Ok(both.as_slice()));
        assert_eq!(cleaned("no PEM at all").as_deref(), Ok(""));
        let utf16 = ["\u{feff}", KEY].concat();
        for swap in [u16::to_le_bytes, u16::to_be_bytes] {
            let bytes: Vec<u8> = utf16.encode_utf16().flat_map(swap).collect();
            assert_eq!(clean(&bytes).as_deref(), Ok(CLEAN.as_bytes()));
        }
    }

    #[test]
    fn truncated_pem_is_rejected_without_quoting_it() {
        for truncated in
            ["-----BEGIN PRIVATE KEY", "-----BEGIN PRIVATE KEY-----\nQUJD\n", &KEY[..50]]
        {
            let error = cleaned(truncated).expect_err(truncated);
            assert!(
                error == DecodeError::TruncatedPem && !error.to_string().contains("QUJD"),
                "{error}"
            );
        }
    }

    #[test]
    fn unusable_private_key_is_diagnosed() {
        let why = |label: &str, content: &str| {
            let text = KEY.replace("PRIVATE KEY", label).replace("QUJD", content);
            why_no_key(&clean(text.as_bytes()).expect("the text has a section"))
        };
        assert!(why("ENCRYPTED PRIVATE KEY", "QUJD").contains("passphrase"));
        assert!(why("RSA PRIVATE KEY", "Proc-Type: 4,ENCRYPTED\n\nQUJD").contains("passphrase"));
        assert!(why("PRIVATE KEY", "?").contains("corrupt"));
        assert!(why("CERTIFICATE", "QUJD").contains("certificate"));
        assert!(why_no_key(b"").contains("no private key"));
    }
}
