//! The audit log: one line for each change that somebody asks for, under a log target of its own.
//!
//! Knows: the fields of a line. Does not know: what a change is, or how a caller proves who they are. Callers pass names only,
//! never a payload, a token or a key.

use std::fmt::Display;
use std::net::IpAddr;

use tracing::Level;

/// The log target of audit lines.
const TARGET: &str = "oncewire::audit";
/// A longer field is cut, in bytes. Any URL fits, so padding can't push a part of it out of the line.
const FIELD_BYTES_MAX: usize = 64 * 1024;

/// A change that is under way. Its line is written when this is dropped.
///
/// Without [`Audit::done`] or [`Audit::failed`] the outcome is `unknown`. So a caller who hangs up before the answer still
/// leaves a line: the change may take effect all the same.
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
    /// `who` asks `from` this address for an `action` on `what`. The line has the level INFO.
    pub fn begin(who: impl Display, from: Option<IpAddr>, action: &'static str, what: impl Display) -> Self {
        let (who, what) = (field(who), field(what));
        Self { who, from, action, what, details: None, is_routine: false, outcome: "unknown", why: None }
    }

    /// Whether lines of [`Audit::routine`] are written.
    pub fn wants_routine() -> bool {
        tracing::enabled!(target: TARGET, Level::DEBUG)
    }

    /// Lowers the level to DEBUG, for what happens thousands of times a second.
    pub fn routine(mut self) -> Self {
        self.is_routine = true;
        self
    }

    /// Says more about the change.
    pub fn set_details(&mut self, details: impl Display) {
        self.details = Some(field(details));
    }

    /// The change has taken effect.
    pub fn done(mut self) {
        self.outcome = "done";
    }

    /// The caller got an error.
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

/// At most so many bytes of a text, followed by `…` if there were more.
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
