//! The audit log, under the log target `oncewire::audit`. It has one line for each action of the application
//! or an operator, such as a REST request that changes state, a backup or a configuration reload. Requests of
//! WebSocket clients are not audited.
//!
//! Callers must pass only names, never a payload, a token or a key.

use std::fmt::Display;
use std::net::IpAddr;

use tracing::Level;

/// The log target of audit lines.
const TARGET: &str = "oncewire::audit";
/// The length in bytes at which a field is truncated. Any request URL fits, so an attacker can't pad a URL to
/// keep part of it out of the audit log.
const FIELD_BYTES_MAX: usize = 64 * 1024;

/// The audit entry of a change in progress. The line is logged when this value is dropped.
///
/// Unless [`AuditEntry::succeeded`] or [`AuditEntry::failed`] is called, the outcome is `unknown`. A request
/// whose client disconnects early is therefore still logged, since its change may take effect anyway.
#[derive(Debug)]
#[must_use = "call `succeeded` or `failed` to record the outcome"]
pub struct AuditEntry {
    caller: String,
    address: Option<IpAddr>,
    action: &'static str,
    object: String,
    details: Option<String>,
    /// True if the line is logged at DEBUG instead of INFO.
    is_routine: bool,
    /// `success`, `failure`, or `unknown` if neither was reported.
    outcome: &'static str,
    error: Option<String>,
}

impl AuditEntry {
    /// Starts an INFO-level entry: `caller`, connecting from `address`, requests `action` on `object`.
    pub fn start(
        caller: impl Display,
        address: Option<IpAddr>,
        action: &'static str,
        object: impl Display,
    ) -> Self {
        let caller = truncate_field(caller);
        let object = truncate_field(object);
        Self {
            caller,
            address,
            action,
            object,
            details: None,
            is_routine: false,
            outcome: "unknown",
            error: None,
        }
    }

    /// Returns true if the log filter lets through the DEBUG entries that [`AuditEntry::routine`] creates.
    pub fn is_routine_enabled() -> bool {
        tracing::enabled!(target: TARGET, Level::DEBUG)
    }

    /// Lowers the level to DEBUG, for actions that can happen thousands of times a second.
    pub fn routine(mut self) -> Self {
        self.is_routine = true;
        self
    }

    /// Sets further information to log about the action, such as its parameters. Replaces earlier details.
    pub fn set_details(&mut self, details: impl Display) {
        self.details = Some(truncate_field(details));
    }

    /// Logs that the change took effect.
    pub fn succeeded(mut self) {
        self.outcome = "success";
    }

    /// Logs that the change failed with `error`.
    pub fn failed(mut self, error: impl Display) {
        self.outcome = "failure";
        self.error = Some(truncate_field(error));
    }
}

impl Drop for AuditEntry {
    fn drop(&mut self) {
        // The text and JSON formats both escape strings, so a name can't forge a line.
        let Self {
            caller,
            address,
            action,
            object,
            details,
            is_routine,
            outcome,
            error,
        } = &*self;
        let address = address.map(|address| tracing::field::display(address.to_canonical()));
        if *is_routine {
            tracing::debug!(target: TARGET, caller, address, action, object, details, outcome, error, "audit");
        } else {
            tracing::info!(target: TARGET, caller, address, action, object, details, outcome, error, "audit");
        }
    }
}

fn truncate_field(value: impl Display) -> String {
    truncate_with_ellipsis(&value.to_string(), FIELD_BYTES_MAX)
}

/// Truncates `text` to at most `bytes_max` bytes at a character boundary, and appends `…` if it was cut.
pub fn truncate_with_ellipsis(text: &str, bytes_max: usize) -> String {
    if text.len() <= bytes_max {
        return text.to_owned();
    }
    format!("{}…", &text[..text.floor_char_boundary(bytes_max)])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_field_is_truncated_at_a_character_boundary() {
        let full = "x".repeat(FIELD_BYTES_MAX);
        assert_eq!(truncate_field(&full), full);
        assert_eq!(truncate_field(format!("{full}y")), format!("{full}…"));
        assert_eq!(
            truncate_field(format!("{}é", &full[1..])),
            format!("{}…", &full[1..])
        );
    }
}
