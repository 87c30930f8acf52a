//! Formats numbers and tables, and puts them into Markdown files.

use anyhow::{Context as _, Result};

use crate::stats::Summary;

/// Stands for a figure that the results lack.
pub const NOT_MEASURED: &str = "not measured";

/// A table whose rows start with a label.
pub struct Table(String);

impl Table {
    /// Starts a table. The first heading is that of the labels.
    pub fn new<'a>(headings: impl IntoIterator<Item = &'a str>) -> Self {
        let headings = Vec::from_iter(headings);
        let rule = "---|".repeat(headings.len());
        Self(format!("| {} |\n|{rule}\n", headings.join(" | ")))
    }

    /// Adds a row.
    pub fn add(&mut self, label: &str, cells: impl IntoIterator<Item = String>) {
        let cells = Vec::from_iter(cells).join(" | ");
        self.0 += &format!("| {label} | {cells} |\n");
    }

    /// Returns the table's lines.
    pub fn finish(self) -> String {
        self.0
    }
}

/// Formats a count with thousands separators.
pub fn integer(value: u64) -> String {
    let mut digits = value.to_string();
    for position in (1..digits.len()).rev().skip(2).step_by(3) {
        digits.insert(position, ',');
    }
    digits
}

/// Formats a value with two decimals below 10, one below 100, and otherwise as an [`integer`].
pub fn number(value: f64) -> String {
    if value < 9.995 {
        format!("{value:.2}")
    } else if value < 99.95 {
        format!("{value:.1}")
    } else {
        integer(value.round() as u64)
    }
}

/// Formats a value from 0.1 to 99 with two significant digits. A larger one is rounded to a whole number.
pub fn two_digits(value: f64) -> String {
    if value < 0.995 {
        format!("{value:.2}")
    } else if value < 9.95 {
        format!("{value:.1}")
    } else {
        format!("{value:.0}")
    }
}

/// Formats a value that is only an estimate, rounded down to two significant digits.
pub fn estimate(value: f64) -> String {
    let whole = value as u64;
    let unit = 10_u64.pow(whole.max(10).ilog10() - 1);
    integer(whole / unit * unit)
}

/// Formats the median, followed by the range if the values differ.
pub fn with_range(summary: Summary) -> String {
    let [minimum, median, maximum] = [summary.minimum, summary.median, summary.maximum].map(number);
    if minimum == maximum {
        return median;
    }
    format!("{median} ({minimum} to {maximum})")
}

/// Returns `page` with `text` between `<!-- NAME: begin -->` and `<!-- NAME: end -->`.
///
/// # Errors
/// A marker is missing.
pub fn replace_block(page: &str, name: &str, text: &str) -> Result<String> {
    let begin = format!("<!-- {name}: begin -->");
    let end = format!("<!-- {name}: end -->");
    let missing = |marker: &str| format!("{marker} is missing");
    let (before, rest) = page.split_once(&begin).with_context(|| missing(&begin))?;
    let (_, after) = rest.split_once(&end).with_context(|| missing(&end))?;
    Ok(format!(
        "{before}{begin}\n\n{}\n\n{end}{after}",
        text.trim()
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_numbers_by_their_size() {
        let formatted = [0.432, 9.999, 42.04, 99.99, 1234.0, 123_456.0, 1_234_567.0].map(number);
        let expected = [
            "0.43",
            "10.0",
            "42.0",
            "100",
            "1,234",
            "123,456",
            "1,234,567",
        ];
        assert_eq!(formatted, expected);
    }

    #[test]
    fn rounding_up_adds_no_third_digit() {
        let formatted = [0.344, 0.994, 0.996, 1.67, 9.94, 9.96, 35.7].map(two_digits);
        assert_eq!(formatted, ["0.34", "0.99", "1.0", "1.7", "9.9", "10", "36"]);
    }

    #[test]
    fn an_estimate_is_never_rounded_up() {
        let formatted = [-1.0, 7.9, 99.9, 83_999.0, 1_090_000.0].map(estimate);
        assert_eq!(formatted, ["0", "7", "99", "83,000", "1,000,000"]);
    }

    #[test]
    fn replaces_only_the_marked_text() {
        let page = "a\n<!-- x: begin -->\nold\n<!-- x: end -->\nb";
        let expected = "a\n<!-- x: begin -->\n\nnew\n\n<!-- x: end -->\nb";
        assert_eq!(replace_block(page, "x", "new\n").unwrap(), expected);
        assert!(replace_block(page, "y", "new").is_err());
    }
}
