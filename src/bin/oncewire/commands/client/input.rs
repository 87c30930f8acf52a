//! Reads standard input, on a separate thread so that the session keeps running.

use std::io::{self, BufRead, BufReader, Read, Stdin};

use oncewire::text;
use tokio::sync::mpsc;

/// Maximum line length, in bytes. The gateway's limit on message size is usually lower.
const LINE_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Maximum number of bytes in one read.
const READ_BYTES_MAX: usize = 16 * 1024;
/// Maximum number of lines or chunks that wait in the channel for the receiver.
const READ_AHEAD_MAX: usize = 8;

/// A channel of lines or chunks, which closes at the end of the input.
pub type Input = mpsc::Receiver<io::Result<String>>;

/// Standard input, decoded.
type Text = text::Reader<BufReader<Stdin>>;

/// Returns the lines of standard input, without their line endings.
pub fn stdin_lines() -> Input {
    spawn_reader(read_line)
}

/// Returns the text of standard input as it arrives.
pub fn stdin_chunks() -> Input {
    spawn_reader(read_chunk)
}

fn spawn_reader(read: fn(&mut Text) -> io::Result<Option<String>>) -> Input {
    let (sender, receiver) = mpsc::channel(READ_AHEAD_MAX);
    std::thread::spawn(move || {
        let mut input = Text::new(BufReader::with_capacity(READ_BYTES_MAX, io::stdin()));
        while let Some(text) = read(&mut input).transpose() {
            if sender.blocking_send(text.and_then(clean)).is_err() {
                return;
            }
        }
    });
    receiver
}

/// Removes a byte order mark at the start of each line, where `cat` has joined files. Fails at a NUL, which no text file has.
fn clean(mut text: String) -> io::Result<String> {
    const MARK: char = '\u{feff}';
    if text.contains('\0') {
        return Err(io::Error::other(
            "it has a NUL, as UTF-16 without a byte order mark does: save it as UTF-8",
        ));
    }
    if text.contains(MARK) {
        text = text.trim_start_matches(MARK).replace("\n\u{feff}", "\n");
    }
    Ok(text)
}

/// Reads the whole characters that have arrived, at least one, or `None` at the end of the input. Fails if the input
/// is not text.
fn read_chunk(input: &mut Text) -> io::Result<Option<String>> {
    let chunk = str::from_utf8(input.fill_buf()?)
        .map_err(io::Error::other)?
        .to_owned();
    input.consume(chunk.len());
    Ok((!chunk.is_empty()).then_some(chunk))
}

/// Reads one line without its ending, or `None` at the end of the input. Fails if it is too long or not text.
fn read_line(input: &mut Text) -> io::Result<Option<String>> {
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
    String::from_utf8(line).map(Some).map_err(io::Error::other)
}
