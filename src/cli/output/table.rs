//! Renders tables for a terminal. Columns are sized to their content, and shrunk to fit the screen.

use crate::cli::output::escape::escape_line;
use crate::cli::output::screen::{Screen, Style, abridged, columns, wrapped};

const GAP: &str = "  ";
/// Flexible columns shrink to this width before an optional column is dropped.
const READABLE: usize = 12;
/// Flexible columns shrink to this width before a [`Fit::Whole`] column is truncated.
const NARROW: usize = 8;
/// Extra width that a name column keeps over a text column, because users copy names into commands.
const NAME_LEAD: usize = 12;

/// The way in which a column shrinks on a narrow screen.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fit {
    /// Truncated only as a last resort.
    Whole,
    /// Dropped entirely.
    Optional,
    /// Shortened in the middle.
    Name,
    /// Wrapped to at most this many lines, and then truncated.
    Lines(usize),
}

pub(crate) type Cell = (Style, String);

/// Returns a cell without a style.
pub(crate) fn plain(text: impl Into<String>) -> Cell {
    (Style::Plain, text.into())
}

/// A table with `N` columns. Columns whose cells are all empty are omitted.
pub(crate) struct Table<const N: usize> {
    headers: [(&'static str, Fit); N],
    rows: Vec<[Cell; N]>,
}

impl<const N: usize> Table<N> {
    pub(crate) fn new(
        headers: [(&'static str, Fit); N],
        rows: impl IntoIterator<Item = [Cell; N]>,
    ) -> Self {
        let escaped = |row: [Cell; N]| row.map(|(style, text)| (style, escape_line(&text)));
        Self { headers, rows: rows.into_iter().map(escaped).collect() }
    }

    /// Renders the header and the rows. A table without rows renders as an empty string.
    pub(crate) fn draw(&self, screen: &Screen) -> String {
        if self.rows.is_empty() {
            return String::new();
        }
        let widths = self.widths(screen.width);
        let header = self.headers.map(|(header, _)| (Style::Faint, header.to_owned()));
        [&header].into_iter().chain(&self.rows).map(|row| self.row(row, &widths, screen)).collect()
    }

    /// Returns the width of each column, with 0 for omitted columns.
    fn widths(&self, available: usize) -> [usize; N] {
        let fit = |at: usize| self.headers[at].1;
        let mut widths: [usize; N] =
            std::array::from_fn(|at| match self.rows.iter().map(|row| columns(&row[at].1)).max() {
                None | Some(0) => 0,
                Some(widest) => widest.max(self.headers[at].0.len()).min(available),
            });
        let least = |at: usize, width: usize| match fit(at) {
            Fit::Whole | Fit::Optional => width,
            Fit::Name | Fit::Lines(_) => width.min(READABLE),
        };
        for at in (0..N).rev().filter(|at| fit(*at) == Fit::Optional) {
            if total(&std::array::from_fn::<_, N, _>(|at| least(at, widths[at]))) > available {
                widths[at] = 0;
            }
        }
        while total(&widths) > available {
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
        let lines: [Vec<String>; N] = std::array::from_fn(|at| match self.headers[at].1 {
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
    use crate::cli::output::screen;

    fn drawn(rows: &[[&str; 4]], width: usize) -> String {
        let headers = [
            ("LOCK", Fit::Name),
            ("REASON", Fit::Lines(2)),
            ("TOKEN", Fit::Optional),
            ("AGE", Fit::Whole),
        ];
        let cells = |row: &[&str; 4]| row.map(|text| (Style::Plain, text.to_owned()));
        Table::new(headers, rows.iter().map(cells)).draw(&screen::tests::plain(width))
    }

    #[test]
    fn columns_fit_content_and_empty_columns_are_omitted() {
        let text = drawn(&[["本番/web", "", "7", "3 min"], ["a", "", "12", "2 h"]], 80);
        assert_eq!(text, "LOCK      TOKEN  AGE\n本番/web  7      3 min\na         12     2 h\n");
    }

    #[test]
    fn narrow_table_wraps_text_and_drops_optional_columns() {
        let text = drawn(&[["prod/web", "fix the cart of the shop", "4711", "3 min"]], 30);
        let expected =
            "LOCK      REASON         AGE\nprod/web  fix the cart   3 min\n          of the shop\n";
        assert_eq!(text, expected);
    }

    #[test]
    fn table_lines_fit_screen_and_are_escaped() {
        let wide = "本\u{1b}[31m\n🔒 ".repeat(200);
        for width in 20..140 {
            let text = drawn(&[[&wide, &wide, &wide, "3 min"], ["a", "b", "c", &wide]], width);
            let is_good = |line: &str| columns(line) <= width && !line.contains(char::is_control);
            assert!(text.lines().all(is_good), "{width}:\n{text}");
        }
    }
}
