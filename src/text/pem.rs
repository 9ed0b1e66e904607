//! Reads PEM as people save it: certificates, revocation lists and private keys.
//!
//! Readers of PEM want each marker on a line of its own, and some quote a line that they cannot read in their error,
//! which may be a whole private key. [`clean`] writes the sections anew, so that a text whose line ends were lost or
//! became the two characters `\n` is read as well, and what it cannot repair is refused without a quotation.

use crate::text::Unreadable;

const BEGIN: &[u8] = b"-----BEGIN ";
const END: &[u8] = b"-----END ";
const DASHES: &[u8] = b"-----";

/// The sections of a PEM text, each marker and each content on a line of its own. What stands between the sections is
/// left out, and so are spaces, line ends and byte order marks in them.
pub fn clean(bytes: &[u8]) -> Result<Vec<u8>, Unreadable> {
    // UTF-16 puts a zero byte beside each of these characters.
    let narrow: Vec<u8> = bytes.iter().copied().filter(|byte| *byte != 0).collect();
    let text = with_line_ends(&narrow);
    let mut clean = Vec::with_capacity(text.len());
    let mut rest = text.as_slice();
    while let Some((_, after)) = split(rest, BEGIN) {
        let (label, after) = split(after, DASHES).ok_or(Unreadable::Cut)?;
        let end = [END, label, DASHES].concat();
        let (content, after) = split(after, &end).ok_or(Unreadable::Cut)?;
        clean.extend([BEGIN, label, DASHES, b"\n"].concat());
        push_visible(&mut clean, content);
        clean.push(b'\n');
        clean.extend(end);
        clean.push(b'\n');
        rest = after;
    }
    Ok(clean)
}

/// Why a clean PEM text holds no private key that can be used.
pub fn why_no_key(clean: &[u8]) -> &'static str {
    let has = |words: &[u8]| split(clean, words).is_some();
    if has(b"ENCRYPTED") {
        "the private key is encrypted, and oarlock asks for no password; save it without one: \
         openssl pkey -in OLD -out NEW"
    } else if has(b"BEGIN PRIVATE KEY") || has(b"BEGIN RSA PRIVATE") || has(b"BEGIN EC PRIVATE") {
        "the private key is damaged"
    } else if has(b"BEGIN CERTIFICATE") {
        "it holds a certificate and no private key (BEGIN PRIVATE KEY)"
    } else {
        "it holds no private key (BEGIN PRIVATE KEY)"
    }
}

/// Replaces `\n` and `\r`, each written as two characters, by line ends. JSON and variables of CI systems hold such
/// texts, also with several backslashes.
fn with_line_ends(bytes: &[u8]) -> Vec<u8> {
    let mut text = Vec::with_capacity(bytes.len());
    let mut rest = bytes;
    while !rest.is_empty() {
        let backslashes = rest.iter().take_while(|byte| **byte == b'\\').count();
        let next = rest.get(backslashes);
        let is_end = backslashes > 0 && matches!(next, Some(b'n' | b'r'));
        let (read, after) = rest.split_at(rest.len().min(backslashes.saturating_add(1)));
        text.extend_from_slice(if is_end { b"\n" } else { read });
        rest = after;
    }
    text
}

/// What stands before and after the first occurrence of `mark`.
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

    fn cleaned(text: &str) -> Result<String, Unreadable> {
        clean(text.as_bytes()).map(|bytes| String::from_utf8(bytes).expect("UTF-8"))
    }

    #[test]
    fn a_section_is_read_whatever_became_of_its_line_ends() {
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
    fn each_section_is_kept_and_what_stands_between_them_is_not() {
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
    fn what_cannot_be_repaired_is_refused_without_a_quotation() {
        for cut in ["-----BEGIN PRIVATE KEY", "-----BEGIN PRIVATE KEY-----\nQUJD\n", &KEY[..50]] {
            let refused = cleaned(cut).expect_err(cut);
            assert!(
                refused == Unreadable::Cut && !refused.to_string().contains("QUJD"),
                "{refused}"
            );
        }
    }

    #[test]
    fn a_text_without_a_usable_key_says_why() {
        let why = |label: &str, content: &str| {
            let text = KEY.replace("PRIVATE KEY", label).replace("QUJD", content);
            why_no_key(&clean(text.as_bytes()).expect("a section"))
        };
        assert!(why("ENCRYPTED PRIVATE KEY", "QUJD").contains("password"));
        assert!(why("RSA PRIVATE KEY", "Proc-Type: 4,ENCRYPTED\n\nQUJD").contains("password"));
        assert!(why("PRIVATE KEY", "?").contains("damaged"));
        assert!(why("CERTIFICATE", "QUJD").contains("certificate"));
        assert!(why_no_key(b"").contains("no private key"));
    }
}
