//! Turns the bytes from a client into WebSocket messages, without I/O.
//!
//! tungstenite parses the frames' headers, but the parser joins their payloads itself. tungstenite's `WebSocket` does
//! not know `permessage-deflate`, and its buffers can be neither measured nor shrunk, so the memory budget could not
//! count them.
//!
//! The fuzz target `websocket` compiles this directory too, so it must import nothing from this crate.

mod inflate;

use std::io::Cursor;

use bytes::Bytes;
use oncewire_protocol::wire::FrameKind;
use tungstenite::protocol::CloseFrame;
use tungstenite::protocol::frame::FrameHeader;
use tungstenite::protocol::frame::coding::{CloseCode, Control, Data, OpCode};
use tungstenite::{Message, Utf8Bytes};

pub use inflate::CompressedMessage;

/// The maximum size of a control frame's payload (RFC 6455, section 5.5).
const CONTROL_BYTES_MAX: usize = 125;

/// What a socket accepts from its client.
#[derive(Debug, Clone, Copy)]
pub struct ParserSettings {
    /// The maximum size of a message, in bytes. For a compressed message, this is its inflated size.
    pub message_bytes_max: usize,
    /// True if the socket has negotiated `permessage-deflate`.
    pub has_compression: bool,
}

impl ParserSettings {
    /// Returns the most bytes that a message may take on the wire. Clients also compress data that does not shrink,
    /// and DEFLATE may then need nine bits for a byte, and some bytes for each block.
    fn wire_bytes_max(self, is_compressed: bool) -> usize {
        if !is_compressed {
            return self.message_bytes_max;
        }
        self.message_bytes_max + self.message_bytes_max / 4 + 64
    }
}

/// A message or control frame from the client.
#[derive(Debug)]
pub enum Parsed {
    /// A control frame, or a message that was sent uncompressed.
    Plain(Message),
    /// A message that has yet to be inflated.
    Compressed(CompressedMessage),
}

impl Parsed {
    /// Returns the message, inflated on this thread if it is compressed. See [`CompressedMessage::inflate`].
    pub fn into_message(self, bytes_max: usize) -> Result<Message, ParseError> {
        match self {
            Self::Plain(message) => Ok(message),
            Self::Compressed(message) => message.inflate(bytes_max),
        }
    }
}

/// The reason why a client's bytes can't be parsed any further.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ParseError {
    /// A message exceeds the size limit.
    TooLarge,
    /// A text message or a close reason is not UTF-8.
    NotUtf8,
    /// A compressed message is not valid DEFLATE data.
    BadCompression,
    /// A frame violates RFC 6455.
    BrokenFraming,
    /// The thread that was to inflate a message has panicked, or the runtime is stopping.
    InflaterLost,
}

/// Parses one client's bytes. Between messages it has no state that matters, so it can be dropped, and a new one
/// created for the next read.
pub struct Parser {
    settings: ParserSettings,
    /// The bytes that were fed. Those from `position` on have not been parsed.
    input: Vec<u8>,
    position: usize,
    /// The frame whose header has been parsed, and whose payload is incomplete.
    frame: Option<Frame>,
    /// The message whose first header has been parsed, and whose last frame is incomplete.
    message: Option<PartialMessage>,
}

/// What a valid header says about its frame.
#[derive(Clone, Copy)]
struct Frame {
    opcode: OpCode,
    is_final: bool,
    /// The masking key, rotated so that it starts at the next byte of the payload.
    mask: [u8; 4],
    /// The bytes of the payload that have not been parsed.
    remaining: usize,
}

/// A text or binary message that has only partly arrived.
struct PartialMessage {
    kind: FrameKind,
    is_compressed: bool,
    /// The unmasked payloads so far.
    bytes: Vec<u8>,
    /// The length of the start of `bytes` that is known to be UTF-8.
    checked_bytes: usize,
}

impl Parser {
    /// Creates a parser for a stream that is at a message boundary.
    pub fn new(settings: ParserSettings) -> Self {
        Self {
            settings,
            input: Vec::new(),
            position: 0,
            frame: None,
            message: None,
        }
    }

    /// Adds the next bytes.
    pub fn feed(&mut self, bytes: &[u8]) {
        self.input.reserve_exact(bytes.len());
        self.input.extend_from_slice(bytes);
    }

    /// Returns the next message or control frame, or `None` if that needs more bytes.
    ///
    /// # Errors
    /// Fails if the bytes are invalid. The parser must not be used after that, or after a close frame.
    pub fn read(&mut self) -> Result<Option<Parsed>, ParseError> {
        while let Some(mut frame) = self.next_frame()? {
            let unread = &mut self.input[self.position..];
            let count = unread.len().min(frame.remaining);
            let payload = &mut unread[..count];
            if let OpCode::Control(control) = frame.opcode {
                // A control frame is small, so it stays in `input` until it is complete.
                if count < frame.remaining {
                    self.frame = Some(frame);
                    break;
                }
                self.position += count;
                frame.consume(payload);
                return Ok(Some(Parsed::Plain(parse_control(control, payload)?)));
            }
            // This is `None` for a continuation frame that continues nothing.
            let message = self.message.as_mut().ok_or(ParseError::BrokenFraming)?;
            message.reserve(count, &frame, self.settings);
            self.position += count;
            frame.consume(payload);
            message.bytes.extend_from_slice(payload);
            if frame.remaining > 0 {
                self.frame = Some(frame);
                break;
            }
            if frame.is_final {
                return self.message.take().map(PartialMessage::finish).transpose();
            }
            message.check_text()?;
        }
        // Keep only the start of a header or of a control frame, and free the rest of the buffer.
        self.input = self.input[self.position..].to_vec();
        self.position = 0;
        Ok(None)
    }

    /// Takes the incomplete frame, or else parses and checks the next header. Returns `None` if that needs more bytes.
    fn next_frame(&mut self) -> Result<Option<Frame>, ParseError> {
        if self.frame.is_some() || self.position == self.input.len() {
            return Ok(self.frame.take());
        }
        let mut cursor = Cursor::new(&self.input[self.position..]);
        let parsed = FrameHeader::parse(&mut cursor).map_err(|_| ParseError::BrokenFraming)?;
        let Some((header, length)) = parsed else {
            return Ok(None);
        };
        self.position += cursor.position() as usize;
        let frame = Frame {
            opcode: header.opcode,
            is_final: header.is_final,
            mask: header.mask.ok_or(ParseError::BrokenFraming)?,
            remaining: usize::try_from(length).unwrap_or(usize::MAX),
        };
        if header.rsv2 || header.rsv3 {
            return Err(ParseError::BrokenFraming);
        }
        match header.opcode {
            OpCode::Data(Data::Text) => self.start_message(FrameKind::Text, header.rsv1)?,
            OpCode::Data(Data::Binary) => self.start_message(FrameKind::Binary, header.rsv1)?,
            // Only a message's first frame may be marked as compressed (RFC 7692, section 6.1).
            _ if header.rsv1 => return Err(ParseError::BrokenFraming),
            _ => {}
        }
        self.check_size(&frame)?;
        Ok(Some(frame))
    }

    fn start_message(&mut self, kind: FrameKind, is_compressed: bool) -> Result<(), ParseError> {
        if self.message.is_some() || (is_compressed && !self.settings.has_compression) {
            return Err(ParseError::BrokenFraming);
        }
        self.message = Some(PartialMessage {
            kind,
            is_compressed,
            bytes: Vec::new(),
            checked_bytes: 0,
        });
        Ok(())
    }

    /// Refuses a control frame that is large or fragmented, and a frame that would make its message too large.
    fn check_size(&self, frame: &Frame) -> Result<(), ParseError> {
        if let OpCode::Control(_) = frame.opcode {
            if !frame.is_final || frame.remaining > CONTROL_BYTES_MAX {
                return Err(ParseError::BrokenFraming);
            }
        } else if let Some(message) = &self.message {
            let bytes_max = self.settings.wire_bytes_max(message.is_compressed);
            if frame.remaining > bytes_max - message.bytes.len() {
                return Err(ParseError::TooLarge);
            }
        }
        Ok(())
    }

    /// Returns true if all bytes so far have been parsed, and end between two messages.
    pub fn is_at_boundary(&self) -> bool {
        self.position == self.input.len() && self.frame.is_none() && self.message.is_none()
    }

    /// Returns the capacity of all of the parser's buffers, in bytes.
    pub fn held_bytes(&self) -> usize {
        match &self.message {
            Some(message) => self.input.capacity() + message.bytes.capacity(),
            None => self.input.capacity(),
        }
    }
}

impl Frame {
    /// Unmasks the next bytes of the payload, and advances over them (RFC 6455, section 5.3).
    fn consume(&mut self, bytes: &mut [u8]) {
        self.remaining -= bytes.len();
        let [a, b, c, d] = self.mask;
        let word_mask = u64::from_ne_bytes([a, b, c, d, a, b, c, d]);
        let (words, tail) = bytes.as_chunks_mut();
        for word in words {
            *word = (u64::from_ne_bytes(*word) ^ word_mask).to_ne_bytes();
        }
        for byte in tail {
            let [a, b, c, d] = self.mask;
            *byte ^= a;
            self.mask = [b, c, d, a];
        }
    }
}

impl PartialMessage {
    /// Makes room for the next `count` bytes of `frame`. The buffer doubles as bytes arrive, so a header that only
    /// announces a megabyte takes no memory. It never grows beyond the size that the message can reach.
    fn reserve(&mut self, count: usize, frame: &Frame, settings: ParserSettings) {
        let length = self.bytes.len();
        if length + count <= self.bytes.capacity() {
            return;
        }
        let further_bytes_max = if frame.is_final {
            frame.remaining
        } else {
            settings.wire_bytes_max(self.is_compressed) - length
        };
        let wanted = length.max(count);
        self.bytes.reserve_exact(wanted.min(further_bytes_max));
    }

    /// Fails if the fragments so far can't be the start of a text, so that the client need not send the others.
    fn check_text(&mut self) -> Result<(), ParseError> {
        if self.kind != FrameKind::Text || self.is_compressed {
            return Ok(());
        }
        match str::from_utf8(&self.bytes[self.checked_bytes..]) {
            Ok(text) => self.checked_bytes += text.len(),
            // The next fragment may complete the last character.
            Err(error) if error.error_len().is_none() => self.checked_bytes += error.valid_up_to(),
            Err(_) => return Err(ParseError::NotUtf8),
        }
        Ok(())
    }

    fn finish(self) -> Result<Parsed, ParseError> {
        if self.is_compressed {
            let message = CompressedMessage::new(self.kind, self.bytes);
            return Ok(Parsed::Compressed(message));
        }
        Ok(Parsed::Plain(data_message(self.kind, self.bytes)?))
    }
}

/// Returns a text or binary message. Fails if a text is not UTF-8.
fn data_message(kind: FrameKind, mut bytes: Vec<u8>) -> Result<Message, ParseError> {
    // From here on, the memory budget is charged only for the length.
    bytes.shrink_to_fit();
    let bytes = Bytes::from(bytes);
    match kind {
        FrameKind::Binary => Ok(Message::Binary(bytes)),
        FrameKind::Text => Ok(Message::Text(parse_text(bytes)?)),
    }
}

fn parse_text(bytes: Bytes) -> Result<Utf8Bytes, ParseError> {
    bytes.try_into().map_err(|_| ParseError::NotUtf8)
}

fn parse_control(control: Control, payload: &[u8]) -> Result<Message, ParseError> {
    match (control, payload) {
        (Control::Ping, _) => Ok(Message::Ping(Bytes::copy_from_slice(payload))),
        (Control::Pong, _) => Ok(Message::Pong(Bytes::copy_from_slice(payload))),
        (Control::Close, []) => Ok(Message::Close(None)),
        (Control::Close, [high, low, reason @ ..]) => {
            let code = CloseCode::from(u16::from_be_bytes([*high, *low]));
            let reason = parse_text(Bytes::copy_from_slice(reason))?;
            if !code.is_allowed() {
                return Err(ParseError::BrokenFraming);
            }
            Ok(Message::Close(Some(CloseFrame { code, reason })))
        }
        (Control::Close | Control::Reserved(_), _) => Err(ParseError::BrokenFraming),
    }
}

#[cfg(test)]
mod tests;
