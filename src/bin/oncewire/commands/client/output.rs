//! Formats received messages, and the client's own notices. Messages are untrusted, so control
//! characters are escaped for the terminal.

use std::borrow::Cow;
use std::fmt::Display;
use std::io::Write as _;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use console::style;
use oncewire_client::Message;

use crate::failure::Failure;

/// Formats a message for display: group, sender and data.
pub fn format_message(message: &Message) -> String {
    let source = match message.group() {
        Some(group) => format!("[{}]", escape_controls(group)),
        None => "(server)".to_owned(),
    };
    let user = match message.user_id() {
        Some(user) => format!("{}: ", style(escape_controls(user)).bold()),
        None => String::new(),
    };
    let data = escape_controls(&payload_text(message));
    format!("{} {user}{data}", style(source).cyan())
}

/// Returns a message's payload as text. Binary data is base64-encoded.
pub fn payload_text(message: &Message) -> Cow<'_, str> {
    match message.text() {
        Some(text) => text.into(),
        None => BASE64_STANDARD.encode(&message.payload().bytes).into(),
    }
}

/// Returns the JSON text in which the gateway sent `message`, on one line and with its control
/// characters escaped. The text is not parsed, so large numbers keep their digits.
pub fn frame_line(message: &Message) -> String {
    json_line(&String::from_utf8_lossy(message.frame()))
}

/// Returns equivalent JSON on one line, with its control characters escaped.
pub fn json_line(json: &str) -> String {
    // In valid JSON, line breaks and tabs appear only between tokens, where a space is equivalent.
    // Other control characters appear only in strings, where an escape is equivalent.
    escape_controls(&json.replace(['\n', '\r', '\t'], " "))
}

/// Replaces control characters, Unicode line and paragraph separators, and text direction controls with JSON
/// escapes.
pub fn escape_controls(text: &str) -> String {
    let mut output = String::with_capacity(text.len());
    for character in text.chars() {
        match character {
            '\n' => output.push_str("\\n"),
            '\t' => output.push_str("\\t"),
            '\0'..='\x1f'
            | '\x7f'..='\u{9f}'
            | '\u{2028}'..='\u{202e}'
            | '\u{2066}'..='\u{2069}' => {
                output.push_str(&format!("\\u{:04x}", u32::from(character)));
            }
            _ => output.push(character),
        }
    }
    output
}

/// Prints a notice to standard error.
pub fn print_notice(text: &str) {
    // Ignore errors, so that the command keeps running if standard error is closed.
    let _ = writeln!(
        std::io::stderr(),
        "{}",
        style(escape_controls(text)).for_stderr().dim()
    );
}

/// Creates a `Failure::Runtime` from `error`. Control characters are escaped, because the text may quote the
/// gateway.
pub fn escaped_failure(error: impl Display) -> Failure {
    Failure::Runtime(anyhow::anyhow!(escape_controls(&error.to_string())))
}
