//! Reports invisible characters and typographic quotes in a configuration file. They typically come
//! from text that was copied from a web page or a chat.

/// Maximum number of reported lines.
const LINES_MAX: usize = 5;

/// Returns a warning for each line with an invisible character. In comments, only control
/// characters are reported.
pub fn warnings(text: &str) -> impl Iterator<Item = String> {
    (1..).zip(text.lines()).filter_map(|(number, line)| line_warning(number, line)).take(LINES_MAX)
}

/// Returns advice to append to a syntax error at this offset, if it is caused by a typographic quote.
pub fn quote_advice(text: &str, offset: usize) -> &'static str {
    let rest_of_line = text.get(offset..).and_then(|rest| rest.lines().next()).unwrap_or_default();
    if rest_of_line.contains(['“', '”', '„', '‘', '’']) {
        "; replace the typographic quotes with straight ones (\")"
    } else {
        ""
    }
}

/// Returns a warning about the first invisible character of a line.
fn line_warning(line_number: usize, line: &str) -> Option<String> {
    let comment_offset = line.find('#').unwrap_or(line.len());
    for (column, (offset, character)) in (1_usize..).zip(line.char_indices()) {
        // TOML allows all characters in a comment, except for control characters.
        if offset >= comment_offset && !character.is_control() {
            continue;
        }
        if let Some(name) = name(character) {
            let code = u32::from(character);
            return Some(format!(
                "line {line_number} has an invisible character in column {column}, {name} \
                 (U+{code:04X}); retype the line."
            ));
        }
    }
    None
}

/// Describes an invisible character. Returns `None` for a visible one, a space or a tab.
fn name(c: char) -> Option<&'static str> {
    Some(match c {
        ' ' | '\t' => return None,
        '\r' => "a carriage return without a line feed",
        '\u{a0}' | '\u{2007}' | '\u{202f}' => "a no-break space",
        '\u{ad}' => "a soft hyphen",
        '\u{200b}'..='\u{200d}'
        | '\u{2060}'..='\u{2064}'
        | '\u{180e}'
        | '\u{fe00}'..='\u{fe0f}' => "a zero-width character",
        '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}' => {
            "a text direction mark"
        }
        '\u{feff}' => "a byte order mark",
        _ if c.is_control() => "a control character",
        _ if c.is_whitespace() => "a non-ASCII space",
        _ => return None,
    })
}
