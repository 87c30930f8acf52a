//! Draws bar charts as SVG.
//!
//! A picture has its own background and follows the reader's colour scheme, so it is legible on any page.
//! Value axes start at zero.

use crate::markdown::number;
use crate::stats::Summary;

const WIDTH: f64 = 720.0;
const ROW_HEIGHT: f64 = 20.0;
/// The colours of bars, which contrast with both backgrounds.
const HIGHLIGHTED: &str = "#2f81f7";
const MUTED: &str = "#8b949e";
const STYLE: &str = "text{font:13px sans-serif;fill:#1f2328}.title{font-weight:bold}.page{fill:#fff}\
    .range{stroke:#1f2328}\
    @media(prefers-color-scheme:dark){text{fill:#e6edf3}.page{fill:#0d1117}.range{stroke:#e6edf3}}";

/// One row of a bar chart.
pub struct Bar {
    pub label: String,
    /// The value, or a few words on why there is none.
    pub value: Result<Summary, String>,
    pub is_highlighted: bool,
}

/// Horizontal bars on one scale.
pub struct BarChart {
    /// Includes the unit.
    pub title: String,
    pub bars: Vec<Bar>,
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
                        HIGHLIGHTED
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

/// Returns the end of an axis for these values. It is never zero.
fn largest<'a>(values: impl Iterator<Item = &'a Summary>) -> f64 {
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

    fn exactly(value: f64) -> Summary {
        Summary {
            minimum: value,
            lower_quartile: value,
            median: value,
            upper_quartile: value,
            maximum: value,
        }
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
}
