//! Reads standard input, on a separate thread so that the session keeps running.

use std::io::{self, BufRead, Read};

use tokio::sync::mpsc;

/// Maximum line length, in bytes. The gateway's limit on message size is usually lower.
const LINE_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Maximum number of bytes that one read adds to a chunk.
const CHUNK_BYTES_MAX: usize = 16 * 1024;
/// Maximum number of lines or chunks that wait in the channel for the receiver.
const READ_AHEAD_MAX: usize = 8;

/// A channel of lines or chunks, which closes at the end of the input.
pub type Input = mpsc::Receiver<io::Result<String>>;

/// Returns the lines of standard input, without their line endings.
pub fn stdin_lines() -> Input {
    spawn_reader(|| read_line(&mut io::stdin().lock()))
}

/// Returns the text of standard input as it arrives.
pub fn stdin_chunks() -> Input {
    let mut pending = Vec::new();
    spawn_reader(move || read_chunk(&mut io::stdin(), &mut pending))
}

fn spawn_reader(mut read: impl FnMut() -> io::Result<Option<String>> + Send + 'static) -> Input {
    let (sender, receiver) = mpsc::channel(READ_AHEAD_MAX);
    std::thread::spawn(move || {
        while let Some(text) = read().transpose() {
            if sender.blocking_send(text).is_err() {
                return;
            }
        }
    });
    receiver
}

/// Reads the whole characters that have arrived, at least one, or `None` at the end of the input. `pending` keeps
/// the other bytes for the next call. Fails if the input is not UTF-8.
fn read_chunk(input: &mut impl Read, pending: &mut Vec<u8>) -> io::Result<Option<String>> {
    let not_utf8 = || io::Error::other("the input is not UTF-8");
    let mut buffer = [0; CHUNK_BYTES_MAX];
    loop {
        let text = pending
            .utf8_chunks()
            .next()
            .map_or("", |chunk| chunk.valid())
            .to_owned();
        if !text.is_empty() {
            pending.drain(..text.len());
            return Ok(Some(text));
        }
        // Without a length, the error is a character that more input may complete.
        if str::from_utf8(pending).is_err_and(|error| error.error_len().is_some()) {
            return Err(not_utf8());
        }
        match input.read(&mut buffer)? {
            0 if pending.is_empty() => return Ok(None),
            0 => return Err(not_utf8()),
            length => pending.extend_from_slice(&buffer[..length]),
        }
    }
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
