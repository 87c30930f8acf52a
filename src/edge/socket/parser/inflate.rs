//! Inflates the messages that clients have compressed (RFC 7692, section 7.2.2).

use std::cell::RefCell;

use flate2::{Decompress, FlushDecompress, Status};
use oncewire_protocol::wire::FrameKind;
use tungstenite::Message;

use super::{ParseError, data_message};

/// The flush marker that the sender has removed, and then an empty last block. If the inflater does not reach that
/// block's end, the message was truncated.
const TAIL: &[u8] = b"\x00\x00\xff\xff\x01\x00\x00\xff\xff";
/// The least number of bytes by which the output grows.
const GROWTH_BYTES_MIN: usize = 256;

thread_local! {
    /// No message may refer to an earlier one, so the sockets of a thread can share an inflater.
    static INFLATER: RefCell<Decompress> = RefCell::new(Decompress::new(false));
}

/// A complete message, as its client has compressed it.
#[derive(Debug)]
pub struct CompressedMessage {
    kind: FrameKind,
    bytes: Vec<u8>,
}

impl CompressedMessage {
    pub(super) fn new(kind: FrameKind, bytes: Vec<u8>) -> Self {
        Self { kind, bytes }
    }

    /// Returns the compressed size, in bytes.
    pub fn deflated_bytes(&self) -> usize {
        self.bytes.len()
    }

    /// Returns the capacity of the message's buffer, in bytes.
    pub fn held_bytes(&self) -> usize {
        self.bytes.capacity()
    }

    /// Returns the text or binary message.
    ///
    /// # Errors
    /// Fails as soon as the output exceeds `bytes_max`, if the data is invalid, or if a text is not UTF-8.
    pub fn inflate(&self, bytes_max: usize) -> Result<Message, ParseError> {
        let mut output = Output {
            bytes: Vec::new(),
            bytes_max,
        };
        INFLATER.with_borrow_mut(|inflater| output.inflate_message(inflater, &self.bytes))?;
        data_message(self.kind, output.bytes)
    }
}

/// A message's inflated bytes so far, and their limit.
struct Output {
    bytes: Vec<u8>,
    bytes_max: usize,
}

impl Output {
    /// Appends a whole message. Its data may go on after a block that is marked as the last (section 7.2.3.4).
    fn inflate_message(
        &mut self,
        inflater: &mut Decompress,
        mut input: &[u8],
    ) -> Result<(), ParseError> {
        while !input.is_empty() {
            inflater.reset(false);
            if self.inflate_blocks(inflater, &mut input)? == Status::StreamEnd {
                continue;
            }
            let mut tail = TAIL;
            if self.inflate_blocks(inflater, &mut tail)? != Status::StreamEnd {
                return Err(ParseError::BadCompression);
            }
        }
        Ok(())
    }

    /// Appends what `input` holds up to the end of a last block, and removes that from `input`. Returns `StreamEnd`
    /// if there was such a block.
    fn inflate_blocks(
        &mut self,
        inflater: &mut Decompress,
        input: &mut &[u8],
    ) -> Result<Status, ParseError> {
        loop {
            if self.is_full() {
                let wanted = self.bytes.len().max(4 * input.len()).max(GROWTH_BYTES_MIN);
                // One byte more than the limit shows that the message exceeds it.
                let allowed = self.bytes_max + 1 - self.bytes.len();
                self.bytes.reserve_exact(wanted.min(allowed));
            }
            let read_before = inflater.total_in();
            let status = inflater
                .decompress_vec(input, &mut self.bytes, FlushDecompress::None)
                .map_err(|_| ParseError::BadCompression)?;
            let read = (inflater.total_in() - read_before) as usize;
            *input = &input[read..];
            if self.bytes.len() > self.bytes_max {
                return Err(ParseError::TooLarge);
            }
            if status == Status::StreamEnd || !self.is_full() {
                return Ok(status);
            }
        }
    }

    fn is_full(&self) -> bool {
        self.bytes.len() == self.bytes.capacity()
    }
}
