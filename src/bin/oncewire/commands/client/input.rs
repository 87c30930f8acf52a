//! Reads lines from standard input or a line editor, on a separate thread so that the session keeps running.

use std::io::{self, BufRead, Read as _};

use rustyline::error::ReadlineError;
use rustyline::{DefaultEditor, ExternalPrinter};
use tokio::sync::mpsc;

/// Maximum line length, in bytes. The line editor does not enforce it. The gateway's limit on message size is
/// usually lower.
pub const LINE_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Maximum number of lines that wait in the channel for the receiver.
const LINES_AHEAD_MAX: usize = 8;

/// A channel of lines without their line endings, which closes at the end of the input. An item from the line
/// editor may hold several pasted lines.
pub type Lines = mpsc::Receiver<io::Result<String>>;

/// Returns the lines of standard input.
pub fn stdin_lines() -> Lines {
    spawn_reader(std::iter::from_fn(|| {
        read_line(&mut io::stdin().lock()).transpose()
    }))
}

/// Starts a line editor. Returns the entries typed at the prompt and a printer that writes above the prompt,
/// or `None` if the terminal does not support line editing.
///
/// An *entry* is the text that the user submits at one prompt. It has several lines if the user has pasted
/// them. `is_last_line` recognises a line that ends the input, such as `quit`. An entry that contains such a
/// line is still returned, but no further prompt is shown.
pub fn start_editor(is_last_line: fn(&str) -> bool) -> Option<(Lines, Box<dyn ExternalPrinter>)> {
    let mut editor =
        DefaultEditor::with_config(rustyline::Config::builder().auto_add_history(true).build())
            .ok()?;
    let printer = editor.create_external_printer().ok()?;
    let mut is_finished = false;
    let entries = std::iter::from_fn(move || {
        // A prompt puts the terminal in raw mode until it is answered. After the last line the process exits,
        // so another prompt would leave the terminal in that mode.
        if is_finished {
            return None;
        }
        let entry = match editor.readline("> ") {
            Err(ReadlineError::Eof | ReadlineError::Interrupted) => return None,
            entry => entry.map_err(io::Error::other),
        };
        is_finished = entry
            .as_ref()
            .map_or(true, |entry| entry.lines().any(is_last_line));
        Some(entry)
    });
    Some((spawn_reader(entries), Box::new(printer)))
}

/// Runs the blocking iterator `lines` on a new thread, and returns a channel that receives its items.
pub fn spawn_reader(mut lines: impl Iterator<Item = io::Result<String>> + Send + 'static) -> Lines {
    let (sender, receiver) = mpsc::channel(LINES_AHEAD_MAX);
    std::thread::spawn(move || lines.try_for_each(|line| sender.blocking_send(line)));
    receiver
}

/// Reads one line without its ending, or `None` at the end of the input. Fails if it is too long or not
/// UTF-8.
fn read_line(input: &mut impl BufRead) -> io::Result<Option<String>> {
    let mut line = Vec::new();
    if input
        .take((LINE_BYTES_MAX + "\r\n".len()) as u64)
        .read_until(b'\n', &mut line)?
        == 0
    {
        return Ok(None);
    }
    if line.pop_if(|last_byte| *last_byte == b'\n').is_some() {
        line.pop_if(|last_byte| *last_byte == b'\r');
    }
    if line.len() > LINE_BYTES_MAX {
        return Err(io::Error::other(format!(
            "the line is longer than {LINE_BYTES_MAX} bytes"
        )));
    }
    String::from_utf8(line)
        .map(Some)
        .map_err(|_| io::Error::other("the line is not UTF-8"))
}
