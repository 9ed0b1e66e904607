//! Terminal output: size, colours, and the display width of text.
//!
//! Text is escaped before it is measured or coloured, so that other users cannot inject control
//! sequences. A pipe is never treated as a terminal, regardless of environment variables, because
//! scripts parse that output.

use std::io::{IsTerminal, stdout};

use unicode_width::UnicodeWidthChar;

use crate::cli::output::escape::{escape_commands, escape_line};
use crate::cli::print;

/// The default size, for a terminal that does not report one.
const WIDTH: usize = 80;
const HEIGHT: usize = 24;
/// The minimum layout width. A narrower terminal wraps the lines itself.
const WIDTH_MIN: usize = 20;
/// Indentation of the continuation lines of a paragraph.
const INDENT: &str = "  ";

/// The size and capabilities of the terminal on stdout. CLI commands use it to fit, color and
/// redraw their output.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Screen {
    pub(crate) width: usize,
    pub(crate) height: usize,
    pub(crate) has_colours: bool,
    /// True if the terminal supports cursor movement.
    pub(crate) can_redraw: bool,
}

/// The semantic style of a text, which determines its colour. The wording must convey the same
/// meaning, because colours may be disabled.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Style {
    Plain,
    Strong,
    Faint,
    /// Healthy state.
    Good,
    /// A client is waiting, or something needs attention.
    Warning,
    /// Work is blocked or lost.
    Alarm,
    /// The nth item of a series whose items are distinguished by colour.
    Series(u8),
}

impl Screen {
    /// The layout of a table in a pipe, which is wide enough for every cell.
    pub(crate) const PIPE: Self =
        Self { width: 1 << 16, height: HEIGHT, has_colours: false, can_redraw: false };

    /// Returns the terminal that stdout is connected to, if any.
    pub(crate) fn of_stdout() -> Option<Self> {
        if !stdout().is_terminal() {
            return None;
        }

        // A terminal that does not know its size reports 0.
        let (columns, rows) = match rustix::termios::tcgetwinsize(stdout()) {
            Ok(size) => (usize::from(size.ws_col), usize::from(size.ws_row)),
            Err(_) => (0, 0),
        };
        Some(Self {
            width: if columns == 0 { WIDTH } else { columns.max(WIDTH_MIN) },
            height: if rows == 0 { HEIGHT } else { rows },
            has_colours: has_colours(variable),
            can_redraw: variable("TERM") != "dumb",
        })
    }

    /// Prints text that was composed with [`Self::paint`]. Logging commands are escaped here too,
    /// because some CI runners give a job a terminal.
    pub(crate) fn print(drawn: &str) {
        print(&escape_commands(drawn));
    }

    /// Escapes the text to a single line and colours it.
    pub(crate) fn paint(&self, style: Style, text: &str) -> String {
        let text = escape_line(text);
        let code = match style {
            Style::Plain => return text,
            Style::Strong => "1",
            Style::Faint => "2",
            Style::Good => "32",
            Style::Warning => "33",
            Style::Alarm => "1;31",
            Style::Series(number) => ["32", "36", "35", "34"][usize::from(number % 4)],
        };
        if self.has_colours && !text.is_empty() {
            format!("\x1b[{code}m{text}\x1b[0m")
        } else {
            text
        }
    }

    /// Escapes, wraps and colours the text, truncating it after `lines_max` lines.
    pub(crate) fn paragraph(&self, style: Style, text: &str, lines_max: usize) -> String {
        let lines = wrapped(&escape_line(text), self.width - INDENT.len(), lines_max);
        let painted: Vec<String> = lines.iter().map(|line| self.paint(style, line)).collect();
        painted.join(&format!("\n{INDENT}")) + "\n"
    }
}

/// Reads an environment variable. An unset variable yields an empty string.
fn variable(name: &str) -> String {
    std::env::var(name).unwrap_or_default()
}

/// Evaluates `NO_COLOR`, `CLICOLOR_FORCE`, `CLICOLOR` and `TERM`, in this order. An empty variable
/// is treated as unset.
fn has_colours(variable: impl Fn(&str) -> String) -> bool {
    if !variable("NO_COLOR").is_empty() {
        return false;
    }
    if !matches!(variable("CLICOLOR_FORCE").as_str(), "" | "0") {
        return true;
    }
    variable("CLICOLOR") != "0" && variable("TERM") != "dumb"
}

/// Returns the display width of a text. Terminals disagree about joined emoji, so this is an upper
/// bound.
pub(crate) fn columns(text: &str) -> usize {
    text.chars().map(columns_of).sum()
}

fn columns_of(character: char) -> usize {
    // This selector turns a narrow symbol into a wide emoji.
    if character == '\u{fe0f}' { 1 } else { character.width().unwrap_or(0) }
}

/// Returns the length in bytes of the leading characters that fit into `width` columns.
fn fitting_bytes(characters: impl Iterator<Item = char>, width: usize) -> usize {
    let mut used_columns = 0;
    let mut bytes = 0;
    for character in characters {
        used_columns += columns_of(character);
        if used_columns > width {
            break;
        }
        bytes += character.len_utf8();
    }
    bytes
}

/// Shortens a text to `width` by removing its middle, because lock names tend to differ at either
/// end.
pub(crate) fn abridged(text: &str, width: usize) -> String {
    if columns(text) <= width {
        return text.to_owned();
    }

    // The ellipsis takes one column.
    let available = width.saturating_sub(1);
    let head_bytes = fitting_bytes(text.chars(), available / 2);
    let tail_bytes = fitting_bytes(text.chars().rev(), available - available / 2);
    format!("{}…{}", &text[..head_bytes], &text[text.len() - tail_bytes..])
}

/// Wraps a text, at spaces where possible. If it is truncated, the last line ends with an ellipsis.
pub(crate) fn wrapped(text: &str, width: usize, lines_max: usize) -> Vec<String> {
    let mut lines = Vec::new();
    let mut rest = text;
    while columns(rest) > width {
        let end = fitting_bytes(rest.chars(), width);

        // Truncate on the last allowed line, leaving one column for the ellipsis. Do the same if
        // not even one character fits, because the loop would make no progress.
        let is_last_line = lines.len() + 1 >= lines_max;
        if is_last_line || end == 0 {
            let head = &rest[..fitting_bytes(rest.chars(), width.saturating_sub(1))];
            lines.push(format!("{}…", head.trim_end()));
            return lines;
        }

        // Break at the last space that fits. A word that is longer than the line is split.
        let ends_with_word = rest[end..].starts_with(' ');
        let break_at = match rest[..end].rfind(' ') {
            Some(space) if space > 0 && !ends_with_word => space,
            Some(_) | None => end,
        };
        let (line, remainder) = rest.split_at(break_at);
        lines.push(line.trim_end().to_owned());
        rest = remainder.trim_start();
    }
    lines.push(rest.to_owned());
    lines
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub(crate) fn plain(width: usize) -> Screen {
        Screen { width, height: HEIGHT, has_colours: false, can_redraw: true }
    }

    #[test]
    fn colours_follow_standard_environment_variables() {
        let with = |set: &[(&str, &str)]| {
            has_colours(|name| {
                set.iter().filter(|(key, _)| *key == name).map(|(_, value)| *value).collect()
            })
        };
        assert!(with(&[("TERM", "xterm"), ("NO_COLOR", "")]));
        assert!(with(&[("TERM", "dumb"), ("CLICOLOR_FORCE", "1")]));
        assert!(!with(&[("TERM", "dumb"), ("CLICOLOR_FORCE", "0")]));
        assert!(!with(&[("CLICOLOR", "0")]));
        assert!(!with(&[("NO_COLOR", "1"), ("CLICOLOR_FORCE", "1")]));
    }

    #[test]
    fn paint_escapes_control_sequences_in_text() {
        let screen = Screen { has_colours: true, ..plain(80) };
        let painted = screen.paint(Style::Good, "a\x1b[2J\u{9b}\r\u{202e}");
        assert_eq!(painted, "\x1b[32ma\\u{1b}[2J\\u{9b}\\r\\u{202e}\x1b[0m");
    }

    #[test]
    fn text_is_truncated_by_display_width() {
        assert_eq!(columns("本番e\u{301}\u{2764}\u{fe0f}"), 7);
        assert_eq!(abridged("prod/europe/web-1", 11), "prod/…web-1");
        assert_eq!(abridged("本番環境ウェブ", 8), "本…ェブ");
        assert_eq!(wrapped("fix the cart of the shop", 12, 3), ["fix the cart", "of the shop"]);
        assert_eq!(wrapped("本番環境ウェブ", 5, 2), ["本番", "環境…"]);
        assert_eq!(wrapped("本", 1, usize::MAX), ["…"]);
    }
}
