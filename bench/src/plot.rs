//! Draws bar charts and line charts as SVG.
//!
//! A picture has its own background and follows the reader's colour scheme, so it is legible on any page.
//! Value axes start at zero.

use std::collections::BTreeMap;

const WIDTH: f64 = 720.0;
const ROW_HEIGHT: f64 = 20.0;
/// The colours of lines, which contrast with both backgrounds. Bars use the first.
const COLOURS: [&str; 5] = ["#2f81f7", "#d9730d", "#2da44e", "#bf5af2", "#8b949e"];
const MUTED: &str = COLOURS[4];
const STYLE: &str = "text{font:13px sans-serif;fill:#1f2328}.title{font-weight:bold}.page{fill:#fff}\
    .range{stroke:#1f2328}.grid{stroke:#8b949e;opacity:.35}\
    @media(prefers-color-scheme:dark){text{fill:#e6edf3}.page{fill:#0d1117}.range{stroke:#e6edf3}}";

/// A measured value and its spread. None of the three is negative.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Spread {
    pub minimum: f64,
    pub median: f64,
    pub maximum: f64,
}

impl From<crate::stats::Summary> for Spread {
    fn from(summary: crate::stats::Summary) -> Self {
        Self {
            minimum: summary.minimum,
            median: summary.median,
            maximum: summary.maximum,
        }
    }
}

/// One row of a bar chart.
pub struct Bar {
    pub label: String,
    /// The value, or a few words on why there is none.
    pub value: Result<Spread, String>,
    pub is_highlighted: bool,
}

/// Horizontal bars on one scale.
pub struct BarChart {
    /// Includes the unit.
    pub title: String,
    pub bars: Vec<Bar>,
}

/// Lines over evenly spaced, labelled steps, such as 100, 1,000 and 10,000.
pub struct LineChart {
    /// Includes the unit.
    pub title: String,
    /// The label of the horizontal axis, which names the unit of `steps`.
    pub axis: String,
    pub steps: Vec<String>,
    /// Each line's name, and its value at each step.
    pub lines: Vec<(String, Vec<Spread>)>,
}

/// Draws the charts one below the other. A bar ends at the median, and a thin line shows the range.
pub fn bars(charts: &[BarChart]) -> String {
    let left = 210.0;
    let length = WIDTH - 280.0;
    let mut svg = String::new();
    let mut y = 4.0;
    for chart in charts {
        y += ROW_HEIGHT;
        svg += &text(12.0, y, r#"class="title""#, &chart.title);
        let top = largest(chart.bars.iter().filter_map(|bar| bar.value.as_ref().ok()));
        let x = |value: f64| left + length * value.max(0.0) / top;
        y += 4.0;
        for bar in &chart.bars {
            y += ROW_HEIGHT;
            svg += &text(left - 8.0, y, r#"text-anchor="end""#, &bar.label);
            match &bar.value {
                Ok(value) => {
                    let colour = if bar.is_highlighted {
                        COLOURS[0]
                    } else {
                        MUTED
                    };
                    let paint = format!(r#"stroke="{colour}" stroke-width="14""#);
                    svg += &line((left, y - 4.0), (x(value.median), y - 4.0), &paint);
                    svg += &line(
                        (x(value.minimum), y - 4.0),
                        (x(value.maximum), y - 4.0),
                        r#"class="range""#,
                    );
                    svg += &text(x(top) + 6.0, y, "", &number(value.median));
                }
                Err(reason) => svg += &text(left, y, r#"font-style="italic" opacity=".7""#, reason),
            }
        }
        y += 12.0;
    }
    document(y, &svg)
}

/// Draws the charts one below the other. A line joins the medians, and a vertical stroke shows each range.
pub fn lines(charts: &[LineChart]) -> String {
    let left = 70.0;
    let right = WIDTH - 210.0;
    let height = 180.0;
    let mut svg = String::new();
    let mut bottom = -48.0;
    // A name has the same colour in all charts.
    let mut colours = BTreeMap::new();
    for chart in charts {
        bottom += height + 92.0;
        svg += &text(
            12.0,
            bottom - height - 20.0,
            r#"class="title""#,
            &chart.title,
        );
        let top = largest(chart.lines.iter().flat_map(|(_, values)| values));
        let magnitude = 10_f64.powf((top / 4.0).log10().floor());
        let tick = (top / 4.0 / magnitude).ceil() * magnitude;
        let x =
            |step: usize| left + (right - left) * (step as f64 + 0.5) / chart.steps.len() as f64;
        let y = |value: f64| bottom - height * value / (4.0 * tick);
        for value in (0..=4).map(|index| f64::from(index) * tick) {
            svg += &line((left, y(value)), (right, y(value)), r#"class="grid""#);
            svg += &text(
                left - 8.0,
                y(value) + 4.0,
                r#"text-anchor="end""#,
                &number(value),
            );
        }
        for (step, label) in chart.steps.iter().enumerate() {
            svg += &text(x(step), bottom + 18.0, r#"text-anchor="middle""#, label);
        }
        svg += &text(
            (left + right) / 2.0,
            bottom + 38.0,
            r#"text-anchor="middle""#,
            &chart.axis,
        );
        for (index, (name, values)) in chart.lines.iter().enumerate() {
            let next_colour = COLOURS[colours.len() % COLOURS.len()];
            let colour = *colours.entry(name).or_insert(next_colour);
            let paint = |width: u32| {
                format!(r#"stroke="{colour}" stroke-width="{width}" stroke-linecap="round""#)
            };
            let legend = bottom - height + ROW_HEIGHT * index as f64;
            svg += &line((right + 16.0, legend), (right + 32.0, legend), &paint(3));
            svg += &text(right + 40.0, legend + 4.0, "", name);
            let mut previous = None;
            for (step, value) in values.iter().enumerate() {
                let point = (x(step), y(value.median));
                svg += &line(previous.replace(point).unwrap_or(point), point, &paint(2));
                svg += &line(point, point, &paint(7));
                svg += &line(
                    (point.0, y(value.minimum)),
                    (point.0, y(value.maximum)),
                    &paint(1),
                );
            }
        }
    }
    document(bottom + 50.0, &svg)
}

/// Formats a value with two decimals below 10, one below 100, and otherwise with thousands separators.
pub fn number(value: f64) -> String {
    if value < 99.95 {
        return format!("{value:.*}", if value < 9.995 { 2 } else { 1 });
    }
    let mut digits = format!("{value:.0}");
    for position in (1..digits.len()).rev().skip(2).step_by(3) {
        digits.insert(position, ',');
    }
    digits
}

/// Returns the end of an axis for these values. It is never zero.
fn largest<'a>(values: impl Iterator<Item = &'a Spread>) -> f64 {
    values.map(|value| value.maximum).fold(1e-9, f64::max)
}

fn line((x1, y1): (f64, f64), (x2, y2): (f64, f64), attributes: &str) -> String {
    format!("<path d=\"M{x1:.1} {y1:.1}L{x2:.1} {y2:.1}\" {attributes}/>\n")
}

fn text(x: f64, y: f64, attributes: &str, content: &str) -> String {
    let content = content.replace('&', "&amp;").replace('<', "&lt;");
    format!("<text x=\"{x:.1}\" y=\"{y:.1}\" {attributes}>{content}</text>\n")
}

fn document(height: f64, content: &str) -> String {
    format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" width=\"{WIDTH}\" height=\"{height}\" \
         viewBox=\"0 0 {WIDTH} {height}\">\n<style>{STYLE}</style>\n\
         <rect class=\"page\" width=\"100%\" height=\"100%\" rx=\"6\"/>\n{content}</svg>\n"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn exactly(value: f64) -> Spread {
        Spread {
            minimum: value,
            median: value,
            maximum: value,
        }
    }

    #[test]
    fn formats_numbers_by_their_size() {
        let formatted = [0.432, 9.999, 42.04, 99.99, 1234.0, 123_456.0, 1_234_567.0].map(number);
        assert_eq!(
            formatted,
            [
                "0.43",
                "10.0",
                "42.0",
                "100",
                "1,234",
                "123,456",
                "1,234,567"
            ]
        );
    }

    #[test]
    fn bars_are_proportional_and_labels_are_escaped() {
        let bar = |value| Bar {
            label: "a<b".to_owned(),
            value,
            is_highlighted: false,
        };
        let rows = vec![
            bar(Ok(exactly(1.0))),
            bar(Ok(exactly(4.0))),
            bar(Err("no resume".to_owned())),
        ];
        let svg = bars(&[BarChart {
            title: String::new(),
            bars: rows,
        }]);
        for part in [
            "M210.0 44.0L320.0 44.0",
            "M210.0 64.0L650.0 64.0",
            "a&lt;b",
            "no resume",
        ] {
            assert!(svg.contains(part), "{part} is not in {svg}");
        }
    }

    #[test]
    fn a_line_joins_its_medians_on_an_axis_from_zero() {
        let svg = lines(&[LineChart {
            title: String::new(),
            axis: String::new(),
            steps: vec!["1".to_owned(), "2".to_owned()],
            lines: vec![(String::new(), vec![exactly(4.0), exactly(8.0)])],
        }]);
        assert!(svg.contains("M180.0 134.0L400.0 44.0"), "{svg}");
    }
}
