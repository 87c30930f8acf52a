//! Made-up JSON like that of an application, for the benchmarks in which the content matters.
//!
//! A message depends only on its stamp, so every server gets the same ones. The JSON is in the form that
//! `JSON.stringify` gives, so a server that parses it passes on the same bytes.

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use crate::message::Stamp;

/// The text before the stamp of each message.
pub const START: &str = r#"{"id":""#;

const WORDS: &str = "account add after agent alert allow archive backup billing board branch broken budget \
    cache cancel change chart check client column comment confirm customer dashboard deadline deploy design \
    draft editor email error export filter fix for from image import in invoice label layout limit login \
    meeting mobile monthly move new of on order page payment plan preview price profile queue refund release \
    remove report review search settings shipping slow summary support team the ticket to update upload with";
const NAMES: &str =
    "amara bjorn carmen deepak elif farid grace hiro ines jamal katya liam mei noor oscar priya";
const STATUSES: &str = "backlog ready active blocked review done";

/// Returns the state of a task board. It has at least `bytes` bytes, and less than 100 more.
pub fn state(stamp: Stamp, bytes: usize) -> String {
    let mut source = Source::new(stamp);
    let mut text = format!(r#"{START}{}","cards":["#, stamp.to_payload(0));
    let mut separator = "";
    loop {
        let card = source.card();
        if text.len() + card.len() > bytes {
            break;
        }
        text += separator;
        text += &card;
        separator = ",";
    }
    text += r#"],"note":""#;
    while text.len() < bytes {
        text += source.pick(WORDS);
        text += " ";
    }
    text + r#""}"#
}

/// Returns a line of a chat.
pub fn chat_line(stamp: Stamp) -> String {
    let mut source = Source::new(stamp);
    let id = stamp.to_payload(0);
    let author = source.pick(NAMES);
    let time = source.time();
    let text = source.sentence(12);
    format!(r#"{START}{id}","author":"{author}","sentAt":"{time}","text":"{text}"}}"#)
}

/// Returns one token of a language model's answer.
pub fn token(stamp: Stamp) -> String {
    let id = stamp.to_payload(0);
    let word = Source::new(stamp).pick(WORDS);
    format!(r#"{START}{id}","delta":" {word}"}}"#)
}

struct Source(StdRng);

impl Source {
    fn new(stamp: Stamp) -> Self {
        Self(StdRng::seed_from_u64(stamp.number))
    }

    fn card(&mut self) -> String {
        let key: u128 = self.0.random();
        let title = self.sentence(6);
        let status = self.pick(STATUSES);
        let owner = self.pick(NAMES);
        let time = self.time();
        let points = self.0.random_range(1..14);
        let x = self.0.random_range(0..2000);
        let y = self.0.random_range(0..2000);
        let label = self.pick(WORDS);
        let fields = [
            format!(r#""key":"{key:032x}","title":"{title}","status":"{status}""#),
            format!(r#""owner":"{owner}","updatedAt":"{time}","points":{points}"#),
            format!(r#""position":{{"x":{x},"y":{y}}},"labels":["{label}"]"#),
        ];
        format!("{{{}}}", fields.join(","))
    }

    fn time(&mut self) -> String {
        let day = self.0.random_range(1..29);
        let hour = self.0.random_range(0..24);
        let minute = self.0.random_range(0..60);
        let second = self.0.random_range(0..60);
        format!("2026-03-{day:02}T{hour:02}:{minute:02}:{second:02}Z")
    }

    fn sentence(&mut self, words: usize) -> String {
        let words = Vec::from_iter((0..words).map(|_| self.pick(WORDS)));
        words.join(" ")
    }

    /// Returns one of the words in `list`.
    fn pick(&mut self, list: &'static str) -> &'static str {
        let words = Vec::from_iter(list.split(' '));
        words[self.0.random_range(0..words.len())]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::deflate::Deflater;

    fn stamp(number: u64) -> Stamp {
        Stamp {
            publisher: 0,
            number,
        }
    }

    #[test]
    fn each_sample_is_json_that_starts_with_its_stamp() {
        let stamp = stamp(7);
        for text in [state(stamp, 2_000), chat_line(stamp), token(stamp)] {
            serde_json::from_str::<serde_json::Value>(&text).unwrap();
            let rest = text.strip_prefix(START).unwrap();
            assert_eq!(Stamp::parse(rest.as_bytes()), Some(stamp));
        }
    }

    /// Repeated filler would shrink by nearly all of its size, and flatter every server.
    #[test]
    fn states_differ_and_shrink_like_real_ones() {
        for (bytes, saving) in [(2_000, 0.55..0.65), (20_000, 0.65..0.75)] {
            let text = state(stamp(1), bytes);
            assert!((bytes..bytes + 100).contains(&text.len()));
            assert_eq!(text, state(stamp(1), bytes));
            assert_ne!(text[100..], state(stamp(2), bytes)[100..]);
            let deflated = Deflater::new().deflate(text.as_bytes()).unwrap();
            let saved = 1.0 - deflated.len() as f64 / text.len() as f64;
            assert!(saving.contains(&saved), "{bytes} bytes shrink by {saved}");
        }
    }
}
