//! Tables that fit the terminal's width. Cell contents are escaped, so they are safe to print.

use console::{Alignment, Style, measure_text_width, pad_str, style, truncate_str};
use indicatif::HumanCount;

use crate::client::escaped;

/// Maximum cell width, in columns. It just fits a connection id; wider cells are truncated.
const CELL_WIDTH_MAX: usize = 32;
const GAP: &str = "  ";

pub struct Cell {
    text: String,
    style: Style,
    alignment: Alignment,
}

pub fn text(text: &str) -> Cell {
    Cell { text: escaped(text), style: Style::new(), alignment: Alignment::Left }
}

pub fn figure(figure: impl ToString) -> Cell {
    Cell { alignment: Alignment::Right, ..text(&figure.to_string()) }
}

pub fn count(count: u64) -> Cell {
    figure(HumanCount(count))
}

impl Cell {
    pub fn styled(self, style: Style) -> Self {
        Self { style, ..self }
    }
}

pub struct Table {
    /// The column titles. The first also names the table.
    pub head: Vec<String>,
    pub rows: Vec<Vec<Cell>>,
}

impl Table {
    /// Renders the header and up to `rows_max` rows, shrinking the widest columns to fit `width`.
    pub fn lines(&self, rows_max: usize, width: usize) -> Vec<String> {
        let rows = &self.rows[..rows_max.min(self.rows.len())];
        let widest = |(column, title): (usize, &String)| {
            let cells = rows.iter().map(|row| measure_text_width(&row[column].text).min(CELL_WIDTH_MAX));
            cells.fold(title.len(), usize::max)
        };
        let mut widths: Vec<_> = self.head.iter().enumerate().map(widest).collect();
        let needed = widths.iter().map(|width| width + GAP.len()).sum::<usize>() - GAP.len();
        for _ in width..needed {
            let spare = |(width, title): &(&mut usize, &String)| **width - title.len();
            if let Some((width, _)) =
                widths.iter_mut().zip(&self.head).filter(|column| spare(column) > 0).max_by_key(spare)
            {
                *width -= 1;
            }
        }
        let line = |cells: &[Cell]| {
            let cells = cells.iter().zip(&widths).map(|(cell, width)| {
                let cut = truncate_str(&cell.text, *width, "…");
                cell.style.apply_to(pad_str(&cut, *width, cell.alignment, None)).to_string()
            });
            cells.collect::<Vec<_>>().join(GAP)
        };
        let alignment = |column: usize| rows.first().map_or(Alignment::Left, |row| row[column].alignment);
        let head: Vec<_> = self
            .head
            .iter()
            .zip(0..)
            .map(|(title, at)| Cell { alignment: alignment(at), ..text(title) })
            .collect();
        let head = style(pad_str(&line(&head), width, Alignment::Left, None)).reverse().to_string();
        std::iter::once(head)
            .chain(rows.iter().map(|row| line(row)))
            .map(|line| line.trim_end().to_owned())
            .collect()
    }
}
