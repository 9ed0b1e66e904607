//! Texts of other users, as people see them.

/// Whether a character is invisible and changes how a line looks: directions, line ends of their own, and spaces
/// without a width. Joiners stay, because words and emoji need them.
fn is_misleading(character: char) -> bool {
    matches!(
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

/// The text with such characters as `\u{202e}`, so that no line can look like another one.
pub(crate) fn visible(text: &str) -> String {
    escaped(text, is_misleading)
}

/// The text in one line, with control characters and misleading ones escaped.
pub(crate) fn in_one_line(text: &str) -> String {
    escaped(text, |c| c.is_control() || is_misleading(c))
}

fn escaped(text: &str, is_escaped: impl Fn(char) -> bool) -> String {
    let mut shown = String::with_capacity(text.len());
    for c in text.chars() {
        if is_escaped(c) { shown.extend(c.escape_default()) } else { shown.push(c) }
    }
    shown
}

/// Says in a line of its own that an answer is about a part of the names; nothing if it is about all.
pub(crate) fn of_part(only: &[String]) -> String {
    if only.is_empty() {
        return String::new();
    }
    let only = in_one_line(&only.join(", "));
    format!("only names that begin with {only}: your access token shows no others\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_changes_how_a_line_looks_is_written_out() {
        let usual = "a  held by J\u{fc}rgen \u{1f469}\u{200d}\u{1f4bb}\n\tsince 5s\n";
        assert_eq!(visible(usual), usual);
        assert_eq!(visible("x\u{202e}eerf\u{2028}a\u{200b}"), "x\\u{202e}eerf\\u{2028}a\\u{200b}");
    }
}
