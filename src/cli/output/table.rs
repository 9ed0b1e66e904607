//! Tables for a terminal: columns as wide as their texts, and all together no wider than the screen.

use crate::cli::output::escape::in_one_line;
use crate::cli::output::screen::{Screen, Style, abridged, columns, wrapped};

const GAP: &str = "  ";
/// The width down to which a column gives way before an optional one is left out.
const READABLE: usize = 12;
/// The width down to which a column gives way before a whole one is cut.
const NARROW: usize = 8;
/// How much wider than a text a name may stay: commands need the whole name.
const NAME_LEAD: usize = 12;

/// How a column gives way on a narrow screen.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fit {
    /// It gives way last.
    Whole,
    /// It is left out.
    Optional,
    /// It loses its middle.
    Name,
    /// It takes up to this many lines, and then loses its end.
    Lines(usize),
}

pub(crate) type Cell = (Style, String);

/// A table with `N` columns. One without any text is left out.
pub(crate) struct Table<const N: usize> {
    heads: [(&'static str, Fit); N],
    rows: Vec<[Cell; N]>,
}

impl<const N: usize> Table<N> {
    pub(crate) fn new(
        heads: [(&'static str, Fit); N],
        rows: impl IntoIterator<Item = [Cell; N]>,
    ) -> Self {
        let escaped = |row: [Cell; N]| row.map(|(style, text)| (style, in_one_line(&text)));
        Self { heads, rows: rows.into_iter().map(escaped).collect() }
    }

    /// The head and the rows; nothing without rows.
    pub(crate) fn draw(&self, screen: &Screen) -> String {
        if self.rows.is_empty() {
            return String::new();
        }
        let widths = self.widths(screen.width);
        let head = self.heads.map(|(head, _)| (Style::Faint, head.to_owned()));
        [&head].into_iter().chain(&self.rows).map(|row| self.row(row, &widths, screen)).collect()
    }

    /// The width of each column; 0 for those that are left out.
    fn widths(&self, room: usize) -> [usize; N] {
        let fit = |at: usize| self.heads[at].1;
        let mut widths: [usize; N] =
            std::array::from_fn(|at| match self.rows.iter().map(|row| columns(&row[at].1)).max() {
                None | Some(0) => 0,
                Some(widest) => widest.max(self.heads[at].0.len()).min(room),
            });
        let least = |at: usize, width: usize| match fit(at) {
            Fit::Whole | Fit::Optional => width,
            Fit::Name | Fit::Lines(_) => width.min(READABLE),
        };
        for at in (0..N).rev().filter(|at| fit(*at) == Fit::Optional) {
            if total(&std::array::from_fn::<_, N, _>(|at| least(at, widths[at]))) > room {
                widths[at] = 0;
            }
        }
        while total(&widths) > room {
            let spare = |at: &usize| {
                let lead =
                    if fit(*at) == Fit::Name || widths[*at] <= READABLE { 0 } else { NAME_LEAD };
                let is_flexible = matches!(fit(*at), Fit::Name | Fit::Lines(_));
                (is_flexible && widths[*at] > NARROW, widths[*at] + lead)
            };
            let Some(widest) = (0..N).filter(|at| widths[*at] > 0).max_by_key(spare) else { break };
            widths[widest] -= 1;
        }
        widths
    }

    fn row(&self, cells: &[Cell; N], widths: &[usize; N], screen: &Screen) -> String {
        let lines: [Vec<String>; N] = std::array::from_fn(|at| match self.heads[at].1 {
            _ if widths[at] == 0 => Vec::new(),
            Fit::Name => vec![abridged(&cells[at].1, widths[at])],
            Fit::Lines(lines_max) => wrapped(&cells[at].1, widths[at], lines_max),
            Fit::Whole | Fit::Optional => wrapped(&cells[at].1, widths[at], 1),
        });
        let line = |number: usize| {
            let parts = (0..N).filter(|at| widths[*at] > 0).map(|at| {
                let text = lines[at].get(number).map_or("", String::as_str);
                screen.paint(cells[at].0, text) + &" ".repeat(widths[at] - columns(text))
            });
            parts.collect::<Vec<_>>().join(GAP).trim_end().to_owned() + "\n"
        };
        (0..lines.iter().map(Vec::len).max().unwrap_or(0)).map(line).collect()
    }
}

fn total(widths: &[usize]) -> usize {
    let shown = widths.iter().filter(|width| **width > 0);
    shown.map(|width| width + GAP.len()).sum::<usize>().saturating_sub(GAP.len())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::output::screen::tests::plain;

    fn drawn(rows: &[[&str; 4]], width: usize) -> String {
        let heads = [
            ("LOCK", Fit::Name),
            ("REASON", Fit::Lines(2)),
            ("TOKEN", Fit::Optional),
            ("AGE", Fit::Whole),
        ];
        let cells = |row: &[&str; 4]| row.map(|text| (Style::Plain, text.to_owned()));
        Table::new(heads, rows.iter().map(cells)).draw(&plain(width))
    }

    #[test]
    fn columns_are_as_wide_as_their_texts_and_empty_ones_are_left_out() {
        let text = drawn(&[["本番/web", "", "7", "3 min"], ["a", "", "12", "2 h"]], 80);
        assert_eq!(text, "LOCK      TOKEN  AGE\n本番/web  7      3 min\na         12     2 h\n");
    }

    #[test]
    fn a_narrow_screen_wraps_texts_and_drops_optional_columns() {
        let text = drawn(&[["prod/web", "fix the cart of the shop", "4711", "3 min"]], 30);
        let expected =
            "LOCK      REASON         AGE\nprod/web  fix the cart   3 min\n          of the shop\n";
        assert_eq!(text, expected);
    }

    #[test]
    fn no_line_is_wider_than_the_screen_or_has_a_control_character() {
        let wide = "本\u{1b}[31m\n🔒 ".repeat(200);
        for width in 20..140 {
            let text = drawn(&[[&wide, &wide, &wide, "3 min"], ["a", "b", "c", &wide]], width);
            let is_good = |line: &str| columns(line) <= width && !line.contains(char::is_control);
            assert!(text.lines().all(is_good), "{width}:\n{text}");
        }
    }
}
