//! Checks that all readers see one text and one end of each stream, and at most one complete stream of a job.
//!
//! A rewind may repeat parts or begin within a stream, so these checks ignore who read a message, and when.

use std::collections::BTreeMap;

use crate::event::{Event, StreamEnd, Streamed};
use crate::findings::Findings;
use crate::history::{Name, Position};
use crate::verdict::ViolationKind;

/// A `streamed` line.
type Line<'a> = (Position, &'a Streamed<Name>);

pub(crate) fn check(findings: &mut Findings<'_>) {
    let mut completed = BTreeMap::new();
    for lines in lines_by_stream(findings).values() {
        check_end(findings, lines);
        check_text(findings, lines);
        let mut lines = lines.iter();
        let Some(&(at, end)) = lines.find(|(_, line)| line.end == Some(StreamEnd::Complete)) else {
            continue;
        };
        let Some(job) = end.job else {
            continue;
        };
        findings.statistics.job_answers_judged += 1;
        if let Some(other) = completed.insert(job, at) {
            findings.violation(ViolationKind::JobAnsweredTwice, [other, at], |history| {
                format!("two streams of job {} ended complete", history.text(job))
            });
        }
    }
}

fn lines_by_stream<'a>(findings: &mut Findings<'a>) -> BTreeMap<Name, Vec<Line<'a>>> {
    let history = findings.history;
    let mut streams = BTreeMap::<Name, Vec<Line<'a>>>::new();
    for recorder in 0..history.recorder_count() {
        for (index, event) in (0..).zip(history.events(recorder)) {
            let Event::Streamed(line) = event else {
                continue;
            };
            let at = Position { recorder, index };
            if line.number == 0 || line.parts == Some(0) {
                findings.malformed(at, "`number` and `parts` start at 1");
            } else if line.end.is_some() && (line.parts.is_some() || line.text.is_some()) {
                findings.malformed(at, "an end has neither `parts` nor `text`");
            } else {
                streams.entry(line.stream).or_default().push((at, line));
            }
        }
    }
    streams
}

/// Returns the number of the part that follows a line's parts.
fn next_number(line: &Streamed<Name>) -> u64 {
    line.number.saturating_add(line.parts.unwrap_or(1))
}

/// Checks that a stream's ends are equal, and come after all its parts.
fn check_end(findings: &mut Findings<'_>, lines: &[Line<'_>]) {
    let Some(&(end_at, end)) = lines.iter().find(|(_, line)| line.end.is_some()) else {
        return;
    };
    let stream = findings.history.text(end.stream);
    for &(at, line) in lines {
        if line.end.is_none() && next_number(line) > end.number {
            findings.violation(ViolationKind::PartAfterEnd, [end_at, at], |_| {
                format!("stream {stream} has a part after its end")
            });
        } else if line.end.is_some() && (line.end != end.end || line.number != end.number) {
            findings.violation(ViolationKind::StreamEndedTwice, [end_at, at], |_| {
                format!("stream {stream} has two different ends")
            });
        }
    }
}

/// Compares each text with that of the same parts in other lines, or else with its parts as they came singly.
fn check_text(findings: &mut Findings<'_>, lines: &[Line<'_>]) {
    let history = findings.history;
    // The first line with each range of parts.
    let mut texts = BTreeMap::new();
    let mut differences = Vec::new();
    for &(at, line) in lines {
        let Some(text) = line.text else {
            continue;
        };
        let range = (line.number, next_number(line));
        let (first_at, first_text) = *texts.entry(range).or_insert((at, text));
        if first_text != text {
            differences.push(vec![first_at, at]);
        }
    }
    for (&(from, next), &(at, text)) in &texts {
        let part = |number| Some(history.text(texts.get(&(number, number + 1))?.1));
        if next - from > 1
            && let Some(expected) = (from..next).map(part).collect::<Option<String>>()
        {
            findings.statistics.joined_parts_judged += 1;
            if expected != history.text(text) {
                differences.push(vec![at]);
            }
        }
    }
    for evidence in differences {
        findings.violation(ViolationKind::StreamTextChanged, evidence, |_| {
            "the same parts of a stream were read with different texts".to_owned()
        });
    }
}
