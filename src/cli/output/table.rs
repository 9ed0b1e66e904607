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
/// A note below a row is truncated after this many lines.
const NOTE_LINES_MAX: usize = 6;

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

impl Fit {
    fn is_flexible(self) -> bool {
        matches!(self, Self::Name | Self::Lines(_))
    }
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
        let rows = rows
            .into_iter()
            .map(|row| row.map(|(style, text)| (style, escape_line(&text))))
            .collect();
        Self { headers, rows }
    }

    /// Renders the header and the rows. A table without rows renders as an empty string.
    pub(crate) fn draw(&self, screen: &Screen) -> String {
        self.draw_with_notes(screen, &[])
    }

    /// Like [`Self::draw`]. Each row is followed by the note with its index, which may use the whole
    /// width of the screen.
    pub(crate) fn draw_with_notes(&self, screen: &Screen, notes: &[Option<&str>]) -> String {
        if self.rows.is_empty() {
            return String::new();
        }

        let widths = self.widths(screen.width);
        let header = self.headers.map(|(title, _)| (Style::Faint, title.to_owned()));
        let mut text = self.draw_row(&header, &widths, screen);
        for (index, row) in self.rows.iter().enumerate() {
            text.push_str(&self.draw_row(row, &widths, screen));
            if let Some(Some(note)) = notes.get(index) {
                text.push_str(GAP);
                text.push_str(&screen.paragraph(Style::Warning, note, NOTE_LINES_MAX));
            }
        }
        text
    }

    fn fit(&self, column: usize) -> Fit {
        self.headers[column].1
    }

    /// Returns the width of each column, with 0 for omitted columns.
    fn widths(&self, available: usize) -> [usize; N] {
        let mut widths: [usize; N] =
            std::array::from_fn(|column| self.content_width(column).min(available));

        // Drop optional columns, from the right, until the others can stay readable.
        for column in (0..N).rev() {
            if self.fit(column) == Fit::Optional && self.readable_width(&widths) > available {
                widths[column] = 0;
            }
        }

        // Shrink the remaining columns by one character at a time.
        while total_width(&widths) > available {
            let shown = (0..N).filter(|column| widths[*column] > 0);
            let next = shown.max_by_key(|column| shrink_rank(self.fit(*column), widths[*column]));
            let Some(column) = next else { break };
            widths[column] -= 1;
        }
        widths
    }

    /// Returns the width that shows a column in full, or 0 if all its cells are empty.
    fn content_width(&self, column: usize) -> usize {
        let widest_cell = self.rows.iter().map(|row| columns(&row[column].1)).max().unwrap_or(0);
        let (title, _) = self.headers[column];
        if widest_cell == 0 { 0 } else { widest_cell.max(title.len()) }
    }

    /// Returns the width of the table if its flexible columns shrank to [`READABLE`].
    fn readable_width(&self, widths: &[usize; N]) -> usize {
        let mut widths = *widths;
        for (width, (_, fit)) in widths.iter_mut().zip(self.headers) {
            if fit.is_flexible() {
                *width = READABLE.min(*width);
            }
        }
        total_width(&widths)
    }

    /// Renders one row, which has as many lines as its longest cell.
    fn draw_row(&self, cells: &[Cell; N], widths: &[usize; N], screen: &Screen) -> String {
        let cell_lines: [Vec<String>; N] = std::array::from_fn(|column| {
            fit_cell(&cells[column].1, self.fit(column), widths[column])
        });
        let line_count = cell_lines.iter().map(Vec::len).max().unwrap_or(0);

        let mut text = String::new();
        for line_index in 0..line_count {
            let mut parts = Vec::new();
            // A column of width 0 is hidden, and gets no gap either.
            for column in (0..N).filter(|column| widths[*column] > 0) {
                // The padding is measured before painting, because colour codes take no space.
                let content = cell_lines[column].get(line_index).map_or("", String::as_str);
                let padding = " ".repeat(widths[column] - columns(content));
                let (style, _) = cells[column];
                parts.push(screen.paint(style, content) + &padding);
            }
            text.push_str(parts.join(GAP).trim_end());
            text.push('\n');
        }
        text
    }
}

/// Returns a sort key for a column; the one with the highest key shrinks next. Flexible columns go
/// first until they are [`NARROW`], and among equals the widest one.
fn shrink_rank(fit: Fit, width: usize) -> (bool, usize) {
    // Other columns count as wider than they are, so that they shrink before a name does.
    let handicap = if fit == Fit::Name || width <= READABLE { 0 } else { NAME_LEAD };
    (fit.is_flexible() && width > NARROW, width + handicap)
}

/// Returns the lines of a cell in a column of this width, or none if the column is omitted.
fn fit_cell(text: &str, fit: Fit, width: usize) -> Vec<String> {
    if width == 0 {
        return Vec::new();
    }
    match fit {
        Fit::Name => vec![abridged(text, width)],
        Fit::Lines(lines_max) => wrapped(text, width, lines_max),
        Fit::Whole | Fit::Optional => wrapped(text, width, 1),
    }
}

/// Returns the width of the shown columns and the gaps between them.
fn total_width(widths: &[usize]) -> usize {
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
