//! Counts a log's records by their kind, such as publish or join, for `oncewire log inspect`.

use std::collections::BTreeMap;
use std::fmt;

use indicatif::HumanCount;
use oncewire_core::log::Record;

/// The record count and total bytes for each kind of record. Displays as one indented line per kind.
#[derive(Default)]
pub struct KindCounts(BTreeMap<&'static str, (u64, u64)>);

impl KindCounts {
    /// Counts one record.
    pub fn add(&mut self, record: &Record) {
        let (count, bytes) = self.0.entry(record.body.info().name).or_default();
        *count += 1;
        *bytes += record.encode().len() as u64;
    }
}

impl fmt::Display for KindCounts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (kind, &(count, bytes)) in &self.0 {
            write!(
                f,
                "\n    {kind}: {}, {} bytes",
                HumanCount(count),
                HumanCount(bytes)
            )?;
        }
        Ok(())
    }
}
