//! Formats received messages, and the client's own notices. Messages are untrusted, so control
//! characters are escaped for the terminal.

use std::borrow::Cow;
use std::fmt::Display;
use std::io::{IsTerminal as _, Write as _};

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use console::style;
use oncewire_client::Message;
use oncewire_protocol::wire::{PayloadKind, StreamId, StreamPart};

use crate::failure::{Failure, print, print_now};

/// Prints messages as text. On a terminal, each line starts with its group and sender.
pub struct Printer {
    is_terminal: bool,
    /// The group and the id of the stream whose text has left the last line unfinished.
    open_line: Option<(Option<String>, StreamId)>,
}

impl Printer {
    pub fn new() -> Self {
        Self {
            is_terminal: std::io::stdout().is_terminal(),
            open_line: None,
        }
    }

    /// Prints a message on a line of its own, but joins the text parts of a stream.
    pub fn print(&mut self, message: &Message) -> Result<(), Failure> {
        match message.stream() {
            Some(part) if part.is_end => {
                self.finish_line()?;
                if let Some(error) = &part.error {
                    let (id, name) = (part.stream_id.as_str(), error.name.as_str());
                    print_notice(&format!(
                        "stream {id} is incomplete: {name}: {}",
                        error.message
                    ));
                }
                Ok(())
            }
            Some(part) if message.payload().kind == PayloadKind::Text => {
                self.print_part(message, part)
            }
            _ => {
                self.finish_line()?;
                print(&(self.prefix(message) + &self.escape(&payload_text(message))))
            }
        }
    }

    fn print_part(&mut self, message: &Message, part: &StreamPart) -> Result<(), Failure> {
        let stream = (message.group().map(str::to_owned), part.stream_id.clone());
        for piece in payload_text(message).split_inclusive('\n') {
            if self.open_line.as_ref() != Some(&stream) {
                self.finish_line()?;
                print_now(&self.prefix(message))?;
                self.open_line = Some(stream.clone());
            }
            print_now(&self.escape(piece.trim_end_matches('\n')))?;
            if piece.ends_with('\n') {
                self.finish_line()?;
            }
        }
        Ok(())
    }

    fn finish_line(&mut self) -> Result<(), Failure> {
        match self.open_line.take() {
            Some(_) => print(""),
            None => Ok(()),
        }
    }

    fn prefix(&self, message: &Message) -> String {
        if self.is_terminal {
            format_origin(message)
        } else {
            String::new()
        }
    }

    fn escape(&self, text: &str) -> String {
        if self.is_terminal {
            escape_controls(text)
        } else {
            text.to_owned()
        }
    }
}

/// Formats a message's group and sender.
fn format_origin(message: &Message) -> String {
    let source = match message.group() {
        Some(group) => format!("[{}]", escape_controls(group)),
        None => "(server)".to_owned(),
    };
    let user = match message.user_id() {
        Some(user) => format!("{}: ", style(escape_controls(user)).bold()),
        None => String::new(),
    };
    format!("{} {user}", style(source).cyan())
}

/// Returns a message's payload as text. Binary data is base64-encoded.
fn payload_text(message: &Message) -> Cow<'_, str> {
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
