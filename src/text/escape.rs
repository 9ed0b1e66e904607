//! Escapes the text of one client for display to another.
//!
//! Owners, reasons, metadata, names and values of one team appear in the errors, logs and terminals
//! of other teams. There, a line break forges a line, a control character drives the terminal, and
//! a directional mark reverses what follows. A CI runner also executes logging commands, which can
//! set a variable of the job or hide its log.
//!
//! Every sentence that quotes such text passes through [`escape_line`]. Structured fields keep the
//! exact text. The other functions apply the same rules to complete output, whose layout or syntax
//! they must preserve.
//!
//! Backslashes are not escaped, so escaping twice changes nothing. A node, a client library and the
//! CLI can therefore each escape the same sentence. The result is for display only: it cannot be
//! decoded.
//!
//! The web UI and the libraries for other languages have ports of [`escape_line`]. All are tested
//! against `tests/clients/conformance/escaped-text.json`.

use unicode_width::UnicodeWidthChar as _;

/// Prefixes that make a line a logging command: `::` in GitHub Actions, the others in Buildkite.
const LINE_COMMANDS: [&str; 5] = ["::", "--- ", "+++ ", "~~~ ", "^^^ "];
/// GitLab's section markers, which are followed by a colon and work anywhere in a line.
const SECTION_MARKERS: [&str; 2] = ["section_start", "section_end"];

/// Returns `text` as a single line that is safe to print. Control characters and directional marks
/// become `\n` or `\u{202e}`, and a backslash disables each logging command, as in `#\#vso[`.
pub fn escape_line(text: &str) -> String {
    escape_commands(&escape_characters(text, is_unprintable))
}

/// Like [`escape_line`], for output whose line feeds and tabs are part of its layout.
pub fn escape_text(text: &str) -> String {
    escape_commands(&escape_characters(text, is_unprintable_in_layout))
}

/// Like [`escape_line`], for JSON on one line. It uses `\u` escapes, so the values do not change.
pub fn escape_json(json: &str) -> String {
    replace(json, is_unprintable_in_layout, |character| format!("\\u{:04x}", u32::from(character)))
}

/// Disables only the logging commands, for output that has colour codes of its own.
pub fn escape_commands(text: &str) -> String {
    replace(text, |_| false, |character| format!("\\{character}"))
}

/// Returns true for control characters, and for invisible characters that change how a line is
/// displayed: directional marks, Unicode line separators and zero-width spaces. Joiners are
/// allowed, because some scripts and emoji need them.
fn is_unprintable(character: char) -> bool {
    character.is_control()
        || matches!(
            character,
            '\u{61c}'
                | '\u{200b}'
                | '\u{200e}'
                | '\u{200f}'
                | '\u{2028}'..='\u{202e}'
                | '\u{2060}'..='\u{206f}'
                | '\u{feff}'
        )
}

fn is_unprintable_in_layout(character: char) -> bool {
    is_unprintable(character) && !matches!(character, '\n' | '\t')
}

fn escape_characters(text: &str, is_escaped: fn(char) -> bool) -> String {
    let mut escaped = String::with_capacity(text.len());
    for character in text.chars() {
        if is_escaped(character) {
            escaped.extend(character.escape_default());
        } else {
            escaped.push(character);
        }
    }
    escaped
}

/// Applies `escape` to one character of each logging command, and wherever `is_escaped` is true.
fn replace(text: &str, is_escaped: fn(char) -> bool, escape: fn(char) -> String) -> String {
    let mut escaped = String::with_capacity(text.len());
    for line in text.split_inclusive('\n') {
        let command_at = line_command(line);
        for (at, character) in line.char_indices() {
            let is_command = match character {
                _ if command_at == Some(at) => true,
                '#' => is_bracket_command(&line[..at], &line[at + 1..]),
                ':' => SECTION_MARKERS.iter().any(|marker| line[..at].ends_with(marker)),
                _ => false,
            };
            if is_command || is_escaped(character) {
                escaped += &escape(character);
            } else {
                escaped.push(character);
            }
        }
    }
    escaped
}

/// Whether a character occupies a column. Runners that compare strings by the rules of a locale
/// skip the others, so a zero-width character inside a command does not disable it.
fn has_width(character: char) -> bool {
    character.width() != Some(0)
}

/// Whether the `#` between two strings is the second one of `##[`, `##vso[`, `##teamcity[` or
/// another command of this form.
fn is_bracket_command(before: &str, after: &str) -> bool {
    before.chars().rfind(|c| has_width(*c)) == Some('#')
        && after.chars().find(|c| has_width(*c) && !c.is_ascii_alphabetic()) == Some('[')
}

/// Returns the offset of the command with which a line starts. Runners ignore indentation and
/// colour codes before it.
fn line_command(line: &str) -> Option<usize> {
    // An escape sequence, such as a colour code, extends from ESC to the next letter.
    let mut is_in_sequence = false;
    let visible = line.char_indices().filter(|(_, character)| {
        let is_hidden = is_in_sequence || *character == '\x1b';
        is_in_sequence = is_hidden && !character.is_ascii_alphabetic();
        !is_hidden && has_width(*character)
    });

    // The longest prefix in `LINE_COMMANDS` has four characters.
    let mut start =
        visible.skip_while(|(_, character)| character.is_whitespace()).take(4).peekable();
    let (offset, _) = *start.peek()?;
    let prefix: String = start.map(|(_, c)| if c == '\t' { ' ' } else { c }).collect();
    LINE_COMMANDS.iter().any(|command| prefix.starts_with(command)).then_some(offset)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// Returns the shared test vectors: each text with its escaped form.
    fn vectors() -> Vec<(String, String)> {
        let path = "/../../tests/clients/conformance/escaped-text.json";
        let file = std::fs::read(env!("CARGO_MANIFEST_DIR").to_owned() + path)
            .expect("the file is readable");
        serde_json::from_slice(&file).expect("pairs of strings")
    }

    #[test]
    fn line_is_escaped_once() {
        for (text, escaped) in vectors() {
            assert_eq!(escape_line(&text), escaped);
            assert_eq!(escape_line(&escaped), escaped);
            assert_eq!(escape_text(&escaped), escaped);
        }
    }

    #[test]
    fn escaped_text_keeps_its_layout() {
        let ordinary = "a  held\n\tsince 5s\n---\n-----BEGIN CERTIFICATE-----\n[::1]:7400\n";
        assert_eq!(escape_text(ordinary), ordinary);
        assert_eq!(escape_text("a\r\n ::error::b\n+++\tc"), "a\\r\n \\::error::b\n\\+++\tc");
    }

    #[test]
    fn command_after_colour_code_is_escaped() {
        assert_eq!(escape_commands("\x1b[K\x1b[1m---\x1b[0m  a"), "\x1b[K\x1b[1m\\---\x1b[0m  a");
    }

    #[test]
    fn escaped_json_has_same_values_and_no_commands() {
        for (text, _) in vectors() {
            let value = json!({ text.as_str(): [text.as_str()] });
            let json = escape_json(&value.to_string());
            assert_eq!(serde_json::from_str::<Value>(&json).expect("the JSON parses"), value);
            assert_eq!(escape_line(&json), json);
        }
    }
}
