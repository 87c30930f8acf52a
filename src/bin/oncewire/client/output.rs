//! How messages and notices look. Strangers write the messages, so none of their control characters reaches a terminal.

use std::borrow::Cow;
use std::fmt::Display;
use std::io::Write as _;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use console::style;
use oncewire_protocol::wire::{Message, PayloadKind, Sender};

use crate::failure::Failure;

/// A message for a person: group, sender and data.
pub fn for_people(message: &Message) -> String {
    let (source, user) = match &message.sender {
        Sender::Group { group, user_id } => (format!("[{group}]"), user_id.as_ref()),
        Sender::Server => ("(server)".to_owned(), None),
    };
    let user = user.map(|user| format!("{}: ", style(escaped(user.as_str())).bold())).unwrap_or_default();
    format!("{} {user}{}", style(escaped(&source)).cyan(), escaped(&data(message)))
}

/// The data of a message as it was sent; bytes in base64.
pub fn data(message: &Message) -> Cow<'_, str> {
    match message.payload.kind {
        PayloadKind::Text | PayloadKind::Json => String::from_utf8_lossy(&message.payload.bytes),
        PayloadKind::Binary | PayloadKind::Any => BASE64_STANDARD.encode(&message.payload.bytes).into(),
    }
}

/// The same JSON value on one line. It is not parsed, so large numbers keep their digits.
pub fn json_line(json: &str) -> String {
    // In valid JSON these three appear only between tokens, and other control characters only in strings.
    escaped(&json.replace(['\n', '\r', '\t'], " "))
}

/// Writes control characters, and those that turn the direction of text, as JSON escapes.
pub fn escaped(text: &str) -> String {
    let mut safe = String::with_capacity(text.len());
    for character in text.chars() {
        match character {
            '\n' => safe.push_str("\\n"),
            '\t' => safe.push_str("\\t"),
            '\0'..='\x1f' | '\x7f'..='\u{9f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}' => {
                safe.push_str(&format!("\\u{:04x}", u32::from(character)));
            }
            _ => safe.push(character),
        }
    }
    safe
}

/// Tells the user something on standard error.
pub fn notice(text: &str) {
    // The messages matter more than the notice.
    let _ = writeln!(std::io::stderr(), "{}", style(escaped(text)).for_stderr().dim());
}

/// A failure whose text may quote the other side.
pub fn failed(error: impl Display) -> Failure {
    Failure::Runtime(anyhow::anyhow!(escaped(&error.to_string())))
}
