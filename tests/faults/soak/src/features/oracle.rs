//! Compares the streams that actors were told they published with those that were received.
//!
//! A message's text is `STREAM NUMBER`, optionally followed by more words. The word `continued` marks a message of a
//! transaction that is not its last.

use std::collections::BTreeMap;
use std::fmt;

use anyhow::{Context as _, Result, bail, ensure};

/// The number of checked messages by stream, and of other noteworthy outcomes.
#[derive(Debug, Clone, Default)]
pub struct FeatureCounts(BTreeMap<String, u64>);

impl FeatureCounts {
    /// Adds to the count with this name.
    pub fn count(&mut self, name: String, count: u64) {
        *self.0.entry(name).or_default() += count;
    }

    /// Adds the counts of another run.
    pub fn add(&mut self, other: &Self) {
        other
            .0
            .iter()
            .for_each(|(name, count)| self.count(name.clone(), *count));
    }
}

impl fmt::Display for FeatureCounts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let counts: Vec<_> = self
            .0
            .iter()
            .map(|(name, count)| format!("{count} {name}"))
            .collect();
        write!(
            f,
            "features: {}",
            if counts.is_empty() {
                "none checked".to_owned()
            } else {
                counts.join(", ")
            }
        )
    }
}

#[derive(Default)]
pub struct Oracle {
    acknowledged: BTreeMap<String, u64>,
    received: BTreeMap<String, u64>,
    /// The stream whose transaction the observer has received only partly.
    continued: Option<String>,
    /// The number of messages that the audit must count as published.
    published: u64,
    outcomes: FeatureCounts,
}

impl Oracle {
    /// Records that the next `count` messages of a stream were acknowledged.
    pub fn on_acknowledged(&mut self, stream: &str, count: u64) {
        *self.acknowledged.entry(stream.to_owned()).or_default() += count;
    }

    /// Records publishes to a group that the observer is not in.
    pub fn on_published_elsewhere(&mut self, count: u64) {
        self.published += count;
    }

    pub fn count(&mut self, outcome: String) {
        self.outcomes.count(outcome, 1);
    }

    /// Checks a message that the observer has received.
    pub fn on_received(&mut self, text: &str) -> Result<()> {
        let stream = self.on_reply(text)?;
        if let Some(continued) = self.continued.take() {
            ensure!(
                continued == stream,
                "{text:?} interrupts a transaction of {continued}"
            );
        }
        self.continued = text.contains(" continued").then(|| stream.to_owned());
        self.published += 1;
        Ok(())
    }

    /// Checks that a message is the next of its stream, and returns that stream.
    pub fn on_reply<'a>(&mut self, text: &'a str) -> Result<&'a str> {
        let mut words = text.split(' ');
        let (Some(stream), Some(Ok(number))) = (words.next(), words.next().map(str::parse::<u64>))
        else {
            bail!("{text:?} must never be delivered");
        };
        let next = self.received.entry(stream.to_owned()).or_default();
        ensure!(number >= *next, "{text:?} is duplicated");
        ensure!(
            number == *next,
            "{stream} {next} is lost or reordered: {text:?} came first"
        );
        *next += 1;
        Ok(stream)
    }

    /// Checks that nothing is missing. Returns the counts, and the number of messages published, including the last
    /// one that ended the observer.
    pub fn finish(mut self) -> Result<(FeatureCounts, u64)> {
        let Self {
            acknowledged,
            received,
            ..
        } = &self;
        ensure!(
            acknowledged == received,
            "acknowledged {acknowledged:?}, but received {received:?}"
        );
        received.keys().next().context("nothing was checked")?;
        self.outcomes.add(&FeatureCounts(self.received));
        Ok((self.outcomes, self.published + 1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(texts: &[&str]) -> Result<u64> {
        let mut oracle = Oracle::default();
        oracle.on_acknowledged("a", 2);
        oracle.on_acknowledged("b", 1);
        texts.iter().try_for_each(|text| oracle.on_received(text))?;
        Ok(oracle.finish()?.1)
    }

    #[test]
    fn only_complete_ordered_streams_with_whole_transactions_pass() {
        assert_eq!(check(&["a 0 continued", "a 1", "b 0"]).unwrap(), 4);
        let violations: [(&[&str], &str); 6] = [
            (&["a 0", "a 1", "a 1", "b 0"], "duplicated"),
            (&["a 1", "a 0", "b 0"], "reordered"),
            (&["a 0", "b 0"], "but received"),
            (&["a 0", "a 1", "b 0", "b 1"], "but received"),
            (&["a 0 continued", "b 0", "a 1"], "interrupts"),
            (&["a 0", "a 1", "b 0", "refused"], "never"),
        ];
        for (texts, expected) in violations {
            assert!(
                check(texts).unwrap_err().to_string().contains(expected),
                "{texts:?}"
            );
        }
    }
}
