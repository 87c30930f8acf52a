//! Reads lines from standard input, on a separate thread so that the session keeps running.

use std::io::{self, BufRead, Read as _};

use tokio::sync::mpsc;

/// Maximum line length, in bytes. The gateway's limit on message size is usually lower.
const LINE_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Maximum number of lines that wait in the channel for the receiver.
const LINES_AHEAD_MAX: usize = 8;

/// A channel of lines without their line endings, which closes at the end of the input.
pub type Lines = mpsc::Receiver<io::Result<String>>;

/// Returns the lines of standard input.
pub fn stdin_lines() -> Lines {
    let (sender, receiver) = mpsc::channel(LINES_AHEAD_MAX);
    std::thread::spawn(move || {
        while let Some(line) = read_line(&mut io::stdin().lock()).transpose() {
            if sender.blocking_send(line).is_err() {
                return;
            }
        }
    });
    receiver
}

/// Reads one line without its ending, or `None` at the end of the input. Fails if it is too long or not
/// UTF-8.
fn read_line(input: &mut impl BufRead) -> io::Result<Option<String>> {
    let mut line = Vec::new();
    let mut input = input.take((LINE_BYTES_MAX + "\r\n".len()) as u64);
    if input.read_until(b'\n', &mut line)? == 0 {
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
