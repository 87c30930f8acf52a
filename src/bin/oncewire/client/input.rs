//! Lines from standard input or from a line editor. A thread reads them, so that the session goes on meanwhile.

use std::io::{self, BufRead, Read as _};

use rustyline::error::ReadlineError;
use rustyline::{DefaultEditor, ExternalPrinter};
use tokio::sync::mpsc;

/// The longest line, in bytes. The gateway has its own limit, which is usually lower.
pub const LINE_BYTES_MAX: usize = 16 * 1024 * 1024;
/// How many lines are read ahead.
const LINES_AHEAD_MAX: usize = 8;

/// Lines without their line ends. The channel closes at the end of the input.
pub type Lines = mpsc::Receiver<io::Result<String>>;

/// The lines of standard input.
pub fn standard_input() -> Lines {
    in_thread(std::iter::from_fn(|| read_line(&mut io::stdin().lock()).transpose()))
}

/// What the user types at a prompt, and a printer that writes above the prompt. One entry has several lines if they were
/// pasted. `None` if the terminal can't edit lines.
pub fn editor(is_last: fn(&str) -> bool) -> Option<(Lines, Box<dyn ExternalPrinter>)> {
    let mut editor =
        DefaultEditor::with_config(rustyline::Config::builder().auto_add_history(true).build()).ok()?;
    let printer = editor.create_external_printer().ok()?;
    let mut is_over = false;
    let entries = std::iter::from_fn(move || {
        // Another prompt would leave the terminal raw when the process exits.
        if is_over {
            return None;
        }
        let entry = match editor.readline("> ") {
            Err(ReadlineError::Eof | ReadlineError::Interrupted) => return None,
            entry => entry.map_err(io::Error::other),
        };
        is_over = entry.as_ref().map_or(true, |entry| entry.lines().any(is_last));
        Some(entry)
    });
    Some((in_thread(entries), Box::new(printer)))
}

/// Takes lines from an iterator that may block.
pub fn in_thread(mut lines: impl Iterator<Item = io::Result<String>> + Send + 'static) -> Lines {
    let (sender, receiver) = mpsc::channel(LINES_AHEAD_MAX);
    std::thread::spawn(move || lines.try_for_each(|line| sender.blocking_send(line)));
    receiver
}

fn read_line(input: &mut impl BufRead) -> io::Result<Option<String>> {
    let mut line = Vec::new();
    if input.take((LINE_BYTES_MAX + "\r\n".len()) as u64).read_until(b'\n', &mut line)? == 0 {
        return Ok(None);
    }
    if line.pop_if(|last| *last == b'\n').is_some() {
        line.pop_if(|last| *last == b'\r');
    }
    if line.len() > LINE_BYTES_MAX {
        return Err(io::Error::other(format!("the line is longer than {LINE_BYTES_MAX} bytes")));
    }
    String::from_utf8(line).map(Some).map_err(|_| io::Error::other("the line is not UTF-8"))
}
