//! Tables that fit the terminal's width. Cell contents are escaped, so they are safe to print.

use console::{Alignment, Style, measure_text_width, pad_str, style, truncate_str};
use indicatif::HumanCount;

use crate::commands::client::escape_controls;

/// Maximum cell width, in columns. It just fits a connection id; wider cells are truncated.
const CELL_WIDTH_MAX: usize = 32;
const COLUMN_GAP: &str = "  ";

pub struct Cell {
    text: String,
    style: Style,
    alignment: Alignment,
}

pub fn text(text: &str) -> Cell {
    Cell { text: escape_controls(text), style: Style::new(), alignment: Alignment::Left }
}

pub fn number(number: impl ToString) -> Cell {
    Cell { alignment: Alignment::Right, ..text(&number.to_string()) }
}

pub fn count(count: u64) -> Cell {
    number(HumanCount(count))
}

impl Cell {
    pub fn styled(self, style: Style) -> Self {
        Self { style, ..self }
    }
}

pub struct Table {
    /// The column titles. The first also names the table.
    pub header: Vec<String>,
    pub rows: Vec<Vec<Cell>>,
}

impl Table {
    /// Renders the header and up to `rows_max` rows, shrinking the widest columns to fit `width`.
    pub fn render(&self, rows_max: usize, width: usize) -> Vec<String> {
        let rows = &self.rows[..rows_max.min(self.rows.len())];
        let column_width = |(column, title): (usize, &String)| {
            let cells = rows.iter().map(|row| measure_text_width(&row[column].text).min(CELL_WIDTH_MAX));
            cells.fold(title.len(), usize::max)
        };
        let mut widths: Vec<_> = self.header.iter().enumerate().map(column_width).collect();
        let total_width =
            widths.iter().map(|width| width + COLUMN_GAP.len()).sum::<usize>() - COLUMN_GAP.len();
        for _ in width..total_width {
            let spare_width = |(width, title): &(&mut usize, &String)| **width - title.len();
            if let Some((width, _)) = widths
                .iter_mut()
                .zip(&self.header)
                .filter(|column| spare_width(column) > 0)
                .max_by_key(spare_width)
            {
                *width -= 1;
            }
        }
        let render_row = |cells: &[Cell]| {
            let cells = cells.iter().zip(&widths).map(|(cell, width)| {
                let truncated = truncate_str(&cell.text, *width, "…");
                cell.style.apply_to(pad_str(&truncated, *width, cell.alignment, None)).to_string()
            });
            cells.collect::<Vec<_>>().join(COLUMN_GAP)
        };
        let alignment = |column: usize| rows.first().map_or(Alignment::Left, |row| row[column].alignment);
        let header: Vec<_> = self
            .header
            .iter()
            .zip(0..)
            .map(|(title, column)| Cell { alignment: alignment(column), ..text(title) })
            .collect();
        let header = style(pad_str(&render_row(&header), width, Alignment::Left, None)).reverse().to_string();
        std::iter::once(header)
            .chain(rows.iter().map(|row| render_row(row)))
            .map(|line| line.trim_end().to_owned())
            .collect()
    }
}
