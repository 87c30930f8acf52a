//! Turns the files that users save into text, whether they are on a disk, in an HTTP body or in a pipe.
//!
//! The rule is that of `encoding_rs`: a byte order mark at the start selects UTF-8 or UTF-16, and is removed.

use std::borrow::Cow;
use std::io::{self, BufRead, Read};
use std::path::Path;

use bytes::Bytes;
use encoding_rs::{Decoder, DecoderResult, Encoding, UTF_8};

/// The most text that a [`Reader`] holds, in bytes.
const BUFFER_BYTES: usize = 16 * 1024;

/// Bytes that are not valid in their encoding.
#[derive(Debug, thiserror::Error)]
#[error("it is not {} text: save it as UTF-8", .encoding.name())]
pub struct Malformed {
    /// The encoding that a byte order mark selected, or else the expected one.
    pub encoding: &'static Encoding,
}

impl From<Malformed> for io::Error {
    fn from(error: Malformed) -> Self {
        Self::new(io::ErrorKind::InvalidData, error)
    }
}

/// Returns the text, which has U+FFFD in place of invalid bytes, and whether there were any. UTF-8 is not copied.
fn decode_from<'a>(
    charset: &'static Encoding,
    bytes: &'a [u8],
) -> (Cow<'a, str>, Result<(), Malformed>) {
    match charset.decode(bytes) {
        (text, _, false) => (text, Ok(())),
        (text, encoding, true) => (text, Err(Malformed { encoding })),
    }
}

/// Returns the text of a file's contents, without a byte order mark. The contents are UTF-8, unless that mark says
/// UTF-16.
///
/// # Errors
/// Fails with [`io::ErrorKind::InvalidData`] if the bytes are not valid in that encoding.
pub fn decode(bytes: &[u8]) -> io::Result<String> {
    let (text, validity) = decode_from(UTF_8, bytes);
    validity?;
    Ok(text.into_owned())
}

/// Like [`decode`], but replaces invalid bytes with U+FFFD. This is for formats in which only ASCII matters.
pub(crate) fn decode_lossy(bytes: &[u8]) -> Cow<'_, str> {
    decode_from(UTF_8, bytes).0
}

/// Converts an HTTP body to UTF-8 without a byte order mark. The body is in `charset`, unless such a mark says
/// otherwise. A body in UTF-8 is not copied.
///
/// # Errors
/// Fails if the bytes are not valid in that encoding.
pub(crate) fn decode_body(charset: &'static Encoding, body: &Bytes) -> Result<Bytes, Malformed> {
    let (text, validity) = decode_from(charset, body);
    validity?;
    Ok(match text {
        Cow::Borrowed(text) => body.slice_ref(text.as_bytes()),
        // The decoder allocates for the worst case, and a message may be kept for long.
        Cow::Owned(text) => Bytes::copy_from_slice(text.as_bytes()),
    })
}

/// Reads a whole file, and returns its text as [`decode`] does.
///
/// # Errors
/// Fails if the file can't be read or decoded.
pub fn read(path: &Path) -> io::Result<String> {
    decode(&std::fs::read(path)?)
}

/// Decodes an input that may never end, as [`decode`] does, and yields UTF-8 as soon as it arrives. The buffer is always
/// filled with whole characters. At invalid bytes, it first yields the text before them, and then fails.
pub struct Reader<R> {
    input: R,
    decoder: Decoder,
    text: String,
    /// The number of bytes of `text` that the caller has consumed.
    consumed: usize,
    is_malformed: bool,
    has_ended: bool,
}

impl<R: BufRead> Reader<R> {
    /// Creates a reader of `input`, which must be at its start.
    pub fn new(input: R) -> Self {
        Self {
            input,
            decoder: UTF_8.new_decoder(),
            text: String::with_capacity(BUFFER_BYTES),
            consumed: 0,
            is_malformed: false,
            has_ended: false,
        }
    }

    /// Waits for more input, and replaces `text` with the whole characters in it, which may be none.
    fn decode_more(&mut self) -> io::Result<()> {
        let bytes = self.input.fill_buf()?;
        self.has_ended = bytes.is_empty();
        self.text.clear();
        self.consumed = 0;
        let (result, length) = self.decoder.decode_to_string_without_replacement(
            bytes,
            &mut self.text,
            self.has_ended,
        );
        self.input.consume(length);
        self.is_malformed = matches!(result, DecoderResult::Malformed(..));
        Ok(())
    }
}

impl<R: BufRead> BufRead for Reader<R> {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        while self.consumed == self.text.len() {
            if self.is_malformed {
                let encoding = self.decoder.encoding();
                return Err(Malformed { encoding }.into());
            }
            if self.has_ended {
                break;
            }
            self.decode_more()?;
        }
        Ok(&self.text.as_bytes()[self.consumed..])
    }

    fn consume(&mut self, length: usize) {
        self.consumed += length;
    }
}

impl<R: BufRead> Read for Reader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.fill_buf()?.read(buffer)?;
        self.consume(length);
        Ok(length)
    }
}

#[cfg(test)]
mod tests {
    use std::io::BufReader;

    use super::*;

    #[test]
    fn a_body_in_utf_8_is_not_copied() {
        for (body, start) in [("[\"é\"]", 0), ("\u{feff}[\"é\"]", 3)] {
            let body = Bytes::from(body);
            let text = decode_body(UTF_8, &body).unwrap();
            assert_eq!(text.as_ptr(), body[start..].as_ptr());
        }
    }

    #[test]
    fn a_reader_agrees_with_decode_however_the_input_is_split() {
        let long = format!("\u{feff}{}", "€😀\n".repeat(BUFFER_BYTES));
        let utf_16 = Vec::from_iter(long.encode_utf16().flat_map(u16::to_le_bytes));
        let truncated = &utf_16[..utf_16.len() - 1];
        for bytes in [
            long.as_bytes(),
            &utf_16,
            truncated,
            b"",
            b"\xef\xbb",
            b"\xff",
            b"a\xe9b",
        ] {
            for capacity in [1, 3, 4 * BUFFER_BYTES] {
                let reader = Reader::new(BufReader::with_capacity(capacity, bytes));
                let streamed = io::read_to_string(reader).map_err(|error| error.to_string());
                assert!(streamed == decode(bytes).map_err(|error| error.to_string()));
            }
        }
    }
}
