//! The audit log: one line for each requested change, under its own log target.
//!
//! Callers must pass only names, never a payload, a token or a key.

use std::fmt::Display;
use std::net::IpAddr;

use tracing::Level;

/// The log target of audit lines.
const TARGET: &str = "oncewire::audit";
/// The length in bytes at which a field is truncated. Any URL fits, so an attacker can't use padding to push
/// part of one out of the line.
const FIELD_BYTES_MAX: usize = 64 * 1024;

/// The audit entry of a change in progress. The line is logged when this value is dropped.
///
/// Without [`Audit::done`] or [`Audit::failed`], the outcome is `unknown`. So a client that disconnects
/// before the response still leaves a line, because its change may take effect anyway.
#[derive(Debug)]
#[must_use = "say how it ended"]
pub struct Audit {
    who: String,
    from: Option<IpAddr>,
    action: &'static str,
    what: String,
    details: Option<String>,
    is_routine: bool,
    outcome: &'static str,
    why: Option<String>,
}

impl Audit {
    /// Starts an INFO-level entry: the caller `who`, at address `from`, requests `action` on the object
    /// `what`.
    pub fn begin(who: impl Display, from: Option<IpAddr>, action: &'static str, what: impl Display) -> Self {
        let (who, what) = (field(who), field(what));
        Self { who, from, action, what, details: None, is_routine: false, outcome: "unknown", why: None }
    }

    /// Returns true if entries marked with [`Audit::routine`] are logged.
    pub fn wants_routine() -> bool {
        tracing::enabled!(target: TARGET, Level::DEBUG)
    }

    /// Lowers the level to DEBUG, for actions that can happen thousands of times a second.
    pub fn routine(mut self) -> Self {
        self.is_routine = true;
        self
    }

    /// Sets the entry's `details` field.
    pub fn set_details(&mut self, details: impl Display) {
        self.details = Some(field(details));
    }

    /// Logs that the change took effect.
    pub fn done(mut self) {
        self.outcome = "done";
    }

    /// Logs that the change failed with the error `why`.
    pub fn failed(mut self, why: impl Display) {
        (self.outcome, self.why) = ("failed", Some(field(why)));
    }
}

impl Drop for Audit {
    fn drop(&mut self) {
        // Both formats escape strings, so a name can't forge a line.
        let Self { who, from, action, what, details, is_routine, outcome, why } = &*self;
        let from = from.map(|from| tracing::field::display(from.to_canonical()));
        if *is_routine {
            tracing::debug!(target: TARGET, who, from, action, what, details, outcome, why, "audit");
        } else {
            tracing::info!(target: TARGET, who, from, action, what, details, outcome, why, "audit");
        }
    }
}

fn field(value: impl Display) -> String {
    shortened(&value.to_string(), FIELD_BYTES_MAX)
}

/// Truncates `text` to at most `bytes_max` bytes at a character boundary, and appends `…` if it was cut.
pub fn shortened(text: &str, bytes_max: usize) -> String {
    if text.len() <= bytes_max {
        return text.to_owned();
    }
    let start = (0..=bytes_max).rev().find_map(|end| text.get(..end));
    format!("{}…", start.unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_field_over_the_limit_is_cut_between_characters() {
        let full = "x".repeat(FIELD_BYTES_MAX);
        assert_eq!(field(&full), full);
        assert_eq!(field(format!("{full}y")), format!("{full}…"));
        assert_eq!(field(format!("{}é", &full[1..])), format!("{}…", &full[1..]));
    }
}
