//! The target for a client's WebSocket bytes, with and without compression.

// The gateway's own source. Depending on its crate would optimise and instrument all of the gateway.
#[path = "../../../../src/edge/socket/parser/mod.rs"]
#[allow(dead_code, unused_imports, reason = "the gateway uses more of it")]
mod parser;

use flate2::{Compress, Compression, FlushCompress};
use tungstenite::Message;

use parser::{ParseError, Parser, ParserSettings};

/// Parses bytes from a client. The first byte chooses the settings, and the second the size of a read.
///
/// The result must not depend on how the bytes are split into reads, and no message may exceed the limit. The bytes are
/// then also compressed as a message, which must come back unchanged.
pub fn websocket(data: &[u8]) {
    let [choice, read_bytes, bytes @ ..] = data else {
        return;
    };
    let settings = ParserSettings {
        message_bytes_max: 1 << (choice % 16),
        has_compression: choice & 0x80 == 0,
    };
    let read_bytes = usize::from(*read_bytes) + 1;
    let whole = parse(bytes, settings, usize::MAX);
    assert_eq!(parse(bytes, settings, read_bytes), whole);
    if !settings.has_compression {
        return;
    }
    let mut expected = Ok(Message::binary(bytes.to_vec()));
    if bytes.len() > settings.message_bytes_max {
        expected = Err(ParseError::TooLarge);
    }
    assert_eq!(parse(&compress(bytes), settings, read_bytes), [expected]);
}

/// Returns the messages up to the first error or close frame. Like a socket, it replaces its parser between messages.
fn parse(
    bytes: &[u8],
    settings: ParserSettings,
    read_bytes: usize,
) -> Vec<Result<Message, ParseError>> {
    let mut results = Vec::new();
    let mut parser = Parser::new(settings);
    for read in bytes.chunks(read_bytes) {
        parser.feed(read);
        loop {
            let result = match parser.read() {
                Ok(None) => break,
                Ok(Some(parsed)) => parsed.into_message(settings.message_bytes_max),
                Err(error) => Err(error),
            };
            if let Ok(message @ (Message::Text(_) | Message::Binary(_))) = &result {
                assert!(message.len() <= settings.message_bytes_max);
            }
            let is_last = matches!(result, Ok(Message::Close(_)) | Err(_));
            results.push(result);
            if is_last {
                return results;
            }
        }
        if parser.is_at_boundary() {
            parser = Parser::new(settings);
        }
    }
    results
}

/// Returns a compressed binary message, in fragments of 100 bytes.
fn compress(content: &[u8]) -> Vec<u8> {
    let mut deflated = Vec::with_capacity(2 * content.len() + 64);
    let mut deflater = Compress::new(Compression::fast(), false);
    let result = deflater.compress_vec(content, &mut deflated, FlushCompress::Sync);
    assert!(result.is_ok());
    deflated.truncate(deflated.len() - 4);

    let mut frames = Vec::new();
    let mut first_byte = 0x42;
    for fragment in deflated.chunks(100) {
        frames.extend([first_byte, 0x80 | fragment.len() as u8, 0, 0, 0, 0]);
        frames.extend(fragment);
        first_byte = 0;
    }
    frames.extend([0x80, 0x80, 0, 0, 0, 0]);
    frames
}
