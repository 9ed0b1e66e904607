//! The terminal that shows the output: its size, its colours, and how many columns a text takes on it.
//!
//! Every text is escaped here before it is measured or painted, so that other users can neither move the cursor nor set
//! colours. A pipe is no screen, whatever the variables say: scripts read it.

use std::io::{IsTerminal, stdout};

use unicode_width::UnicodeWidthChar;

use crate::cli::output::escape::in_one_line;

/// The size of a terminal that names none.
const WIDTH: usize = 80;
const HEIGHT: usize = 24;
/// Narrower terminals break the lines themselves.
const WIDTH_MIN: usize = 20;
/// Before the further lines of a paragraph.
const INDENT: &str = "  ";

#[derive(Debug, Clone, Copy)]
pub(crate) struct Screen {
    pub(crate) width: usize,
    pub(crate) height: usize,
    pub(crate) has_colours: bool,
    /// Whether the cursor can be moved.
    pub(crate) can_redraw: bool,
}

/// What a text means to the reader. The words say it too, for terminals without colours.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Style {
    Plain,
    Strong,
    Faint,
    /// All is well.
    Good,
    /// A client waits, or something needs a look.
    Warning,
    /// Work is stopped or lost.
    Alarm,
    /// One of several of a kind, which differ in colour.
    Series(u8),
}

impl Screen {
    /// The terminal behind standard output, if there is one.
    pub(crate) fn of_stdout() -> Option<Self> {
        if !stdout().is_terminal() {
            return None;
        }
        let variable = |name: &str| std::env::var(name).unwrap_or_default();
        let size = rustix::termios::tcgetwinsize(stdout()).ok();
        let known = |count: Option<u16>| count.filter(|count| *count > 0).map(usize::from);
        Some(Self {
            width: known(size.map(|it| it.ws_col)).unwrap_or(WIDTH).max(WIDTH_MIN),
            height: known(size.map(|it| it.ws_row)).unwrap_or(HEIGHT),
            has_colours: has_colours(variable),
            can_redraw: variable("TERM") != "dumb",
        })
    }

    /// The text in one line, in the colour of its style.
    pub(crate) fn paint(&self, style: Style, text: &str) -> String {
        let text = in_one_line(text);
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

    /// The text in as many lines as it needs, up to `lines_max`.
    pub(crate) fn paragraph(&self, style: Style, text: &str, lines_max: usize) -> String {
        let lines = wrapped(&in_one_line(text), self.width - INDENT.len(), lines_max);
        let painted: Vec<String> = lines.iter().map(|line| self.paint(style, line)).collect();
        painted.join(&format!("\n{INDENT}")) + "\n"
    }
}

/// Follows `NO_COLOR`, `CLICOLOR_FORCE`, `CLICOLOR` and `TERM`, in this order. An empty variable counts as not set.
fn has_colours(variable: impl Fn(&str) -> String) -> bool {
    let is_forced = !matches!(variable("CLICOLOR_FORCE").as_str(), "" | "0");
    let is_able = variable("CLICOLOR") != "0" && variable("TERM") != "dumb";
    variable("NO_COLOR").is_empty() && (is_forced || is_able)
}

/// The columns that a text takes. Terminals disagree about joined emoji, so this is the most that any of them needs.
pub(crate) fn columns(text: &str) -> usize {
    text.chars().map(columns_of).sum()
}

fn columns_of(character: char) -> usize {
    // This selector turns a narrow symbol into a wide emoji.
    if character == '\u{fe0f}' { 1 } else { character.width().unwrap_or(0) }
}

/// The bytes of as many of the characters as fit.
fn fitting(characters: impl Iterator<Item = char>, width: usize) -> usize {
    let mut used = 0;
    let fits = |character: &char| {
        used += columns_of(*character);
        used <= width
    };
    characters.take_while(fits).map(char::len_utf8).sum()
}

/// The text without its middle, if it is too wide. Names differ at both ends.
pub(crate) fn abridged(text: &str, width: usize) -> String {
    if columns(text) <= width {
        return text.to_owned();
    }
    let left = width.saturating_sub(1);
    let head = fitting(text.chars(), left / 2);
    let tail = fitting(text.chars().rev(), left - left / 2);
    format!("{}…{}", &text[..head], &text[text.len() - tail..])
}

/// The text in lines that end at a space where they can. The last one shows if more follows.
pub(crate) fn wrapped(text: &str, width: usize, lines_max: usize) -> Vec<String> {
    let mut lines = Vec::new();
    let mut rest = text;
    while columns(rest) > width {
        let end = fitting(rest.chars(), width);
        if lines.len() + 1 >= lines_max || end == 0 {
            let head = &rest[..fitting(rest.chars(), width.saturating_sub(1))];
            lines.push(format!("{}…", head.trim_end()));
            return lines;
        }
        let space = if rest[end..].starts_with(' ') { Some(end) } else { rest[..end].rfind(' ') };
        let (line, after) = rest.split_at(space.filter(|at| *at > 0).unwrap_or(end));
        lines.push(line.trim_end().to_owned());
        rest = after.trim_start();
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
    fn colours_follow_the_usual_variables() {
        let with = |set: &[(&str, &str)]| {
            has_colours(|name| set.iter().filter(|it| it.0 == name).map(|it| it.1).collect())
        };
        assert!(with(&[("TERM", "xterm"), ("NO_COLOR", "")]));
        assert!(with(&[("TERM", "dumb"), ("CLICOLOR_FORCE", "1")]));
        assert!(!with(&[("TERM", "dumb"), ("CLICOLOR_FORCE", "0")]));
        assert!(!with(&[("CLICOLOR", "0")]));
        assert!(!with(&[("NO_COLOR", "1"), ("CLICOLOR_FORCE", "1")]));
    }

    #[test]
    fn only_the_style_reaches_the_terminal_as_a_control_sequence() {
        let screen = Screen { has_colours: true, ..plain(80) };
        let painted = screen.paint(Style::Good, "a\x1b[2J\u{9b}\r\u{202e}");
        assert_eq!(painted, "\x1b[32ma\\u{1b}[2J\\u{9b}\\r\\u{202e}\x1b[0m");
    }

    #[test]
    fn texts_are_cut_by_columns_and_not_by_characters() {
        assert_eq!(columns("本番e\u{301}\u{2764}\u{fe0f}"), 7);
        assert_eq!(abridged("prod/europe/web-1", 11), "prod/…web-1");
        assert_eq!(abridged("本番環境ウェブ", 8), "本…ェブ");
        assert_eq!(wrapped("fix the cart of the shop", 12, 3), ["fix the cart", "of the shop"]);
        assert_eq!(wrapped("本番環境ウェブ", 5, 2), ["本番", "環境…"]);
        assert_eq!(wrapped("本", 1, usize::MAX), ["…"]);
    }
}
