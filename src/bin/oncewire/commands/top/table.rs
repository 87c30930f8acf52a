//! Tables that fit the terminal's width. Control characters in cells are escaped, so that a name chosen by a
//! client cannot send commands to the terminal.

use console::{Alignment, Style, measure_text_width, pad_str, style, truncate_str};
use indicatif::HumanCount;

use crate::commands::client::escape_controls;

/// Maximum cell width, in character positions. It is just wide enough for a connection id. Longer text is
/// truncated.
const CELL_WIDTH_MAX: usize = 32;
const COLUMN_GAP: &str = "  ";

/// A table cell with its style and alignment.
pub struct Cell {
    text: String,
    style: Style,
    alignment: Alignment,
}

/// Returns a left-aligned cell.
pub fn text_cell(text: &str) -> Cell {
    Cell {
        text: escape_controls(text),
        style: Style::new(),
        alignment: Alignment::Left,
    }
}

/// Returns a right-aligned cell.
pub fn number_cell(number: impl ToString) -> Cell {
    Cell {
        alignment: Alignment::Right,
        ..text_cell(&number.to_string())
    }
}

/// Returns a right-aligned cell with thousands separators.
pub fn count_cell(count: u64) -> Cell {
    number_cell(HumanCount(count))
}

impl Cell {
    /// Sets the colour and attributes.
    pub fn styled(self, style: Style) -> Self {
        Self { style, ..self }
    }
}

/// A header and rows, all with the same number of columns.
pub struct Table {
    /// The column titles. The first also names the table.
    pub header: Vec<String>,
    pub rows: Vec<Vec<Cell>>,
}

impl Table {
    /// Renders the header and up to `rows_max` rows, shrinking columns to fit `width`. No column becomes
    /// narrower than its title, so the lines may still be wider.
    pub fn render(&self, rows_max: usize, width: usize) -> Vec<String> {
        let rows = &self.rows[..rows_max.min(self.rows.len())];
        let column_width = |(column, title): (usize, &String)| {
            let cells = rows
                .iter()
                .map(|row| measure_text_width(&row[column].text).min(CELL_WIDTH_MAX));
            cells.fold(title.len(), usize::max)
        };
        let mut widths: Vec<_> = self.header.iter().enumerate().map(column_width).collect();
        let total_width = widths
            .iter()
            .map(|width| width + COLUMN_GAP.len())
            .sum::<usize>()
            - COLUMN_GAP.len();
        for _ in width..total_width {
            // Take one character from the column that exceeds the width of its title by the most. A column
            // that is only as wide as its title does not shrink.
            let columns = widths.iter_mut().zip(&self.header);
            let spare_widths = columns.map(|(width, title)| (*width - title.len(), width));
            if let Some((1.., width)) = spare_widths.max_by_key(|(spare_width, _)| *spare_width) {
                *width -= 1;
            }
        }
        let render_row = |cells: &[Cell]| {
            let cells = cells.iter().zip(&widths).map(|(cell, width)| {
                let truncated = truncate_str(&cell.text, *width, "…");
                cell.style
                    .apply_to(pad_str(&truncated, *width, cell.alignment, None))
                    .to_string()
            });
            cells.collect::<Vec<_>>().join(COLUMN_GAP)
        };
        let alignment = |column: usize| {
            rows.first()
                .map_or(Alignment::Left, |row| row[column].alignment)
        };
        let title_cell = |(column, title): (usize, &String)| Cell {
            alignment: alignment(column),
            ..text_cell(title)
        };
        let header: Vec<_> = self.header.iter().enumerate().map(title_cell).collect();
        let header = style(pad_str(&render_row(&header), width, Alignment::Left, None))
            .reverse()
            .to_string();
        let rows = rows.iter().map(|row| render_row(row).trim_end().to_owned());
        std::iter::once(header.trim_end().to_owned())
            .chain(rows)
            .collect()
    }
}
