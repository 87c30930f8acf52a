//! Tracks WebSocket message boundaries in a byte stream.

/// Length values that mean that the real length is in the next 2 or 8 bytes (RFC 6455, section 5.2).
const LENGTH_IN_2_BYTES: u8 = 126;
const LENGTH_IN_8_BYTES: u8 = 127;
/// The size of a frame's masking key.
const MASK_BYTES: u64 = 4;

/// The bit in a frame's first byte that marks the last frame of a message.
const FIN_BIT: u8 = 0x80;
/// The bit in a frame's second byte that says that a masking key follows the length.
const MASK_BIT: u8 = 0x80;
/// The lowest opcode of a control frame. Control frames may appear between the fragments of a message.
const CONTROL_OPCODE_MIN: u8 = 0x8;
/// The bits in a frame's first byte that hold its opcode.
const OPCODE_MASK: u8 = 0x0F;

/// A minimal frame parser that detects when the stream is between messages, with no partial frame or
/// unfinished fragmented message. It inspects only frame headers.
#[derive(Debug, Default)]
pub struct BoundaryTracker {
    part: FramePart,
    /// The number of bytes of the current frame's masking key and payload that are still to come. While the
    /// length field is being parsed, this holds the length read so far instead.
    remaining: u64,
    /// True if the latest data frame is not the last fragment of its message.
    is_in_message: bool,
}

/// The part of the frame that the next byte belongs to.
#[derive(Debug, Default, Clone, Copy)]
enum FramePart {
    #[default]
    FirstByte,
    SecondByte,
    /// The extended length field, of which `bytes_left` bytes remain.
    ExtendedLength {
        bytes_left: u8,
        is_masked: bool,
    },
    Payload,
}

impl BoundaryTracker {
    /// Advances the parser over the next bytes of the stream.
    pub fn advance(&mut self, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            let count = self.step(bytes);
            bytes = &bytes[count..];
        }
    }

    /// Advances over one byte of a header, or over the start of `bytes` that belongs to a payload. Returns the number
    /// of bytes. `bytes` must not be empty.
    fn step(&mut self, bytes: &[u8]) -> usize {
        if !matches!(self.part, FramePart::Payload) {
            self.parse_header_byte(bytes[0]);
            return 1;
        }
        let skipped = usize::try_from(self.remaining)
            .unwrap_or(usize::MAX)
            .min(bytes.len());
        self.remaining -= skipped as u64;
        if self.remaining == 0 {
            self.part = FramePart::FirstByte;
        }
        skipped
    }

    fn parse_header_byte(&mut self, byte: u8) {
        match self.part {
            FramePart::FirstByte => {
                if byte & OPCODE_MASK < CONTROL_OPCODE_MIN {
                    self.is_in_message = byte & FIN_BIT == 0;
                }
                self.part = FramePart::SecondByte;
            }
            FramePart::SecondByte => {
                let is_masked = byte & MASK_BIT != 0;
                self.remaining = 0;
                match byte & !MASK_BIT {
                    LENGTH_IN_2_BYTES => {
                        self.part = FramePart::ExtendedLength {
                            bytes_left: 2,
                            is_masked,
                        }
                    }
                    LENGTH_IN_8_BYTES => {
                        self.part = FramePart::ExtendedLength {
                            bytes_left: 8,
                            is_masked,
                        }
                    }
                    length => {
                        self.remaining = u64::from(length);
                        self.start_payload(is_masked);
                    }
                }
            }
            FramePart::ExtendedLength {
                bytes_left,
                is_masked,
            } => {
                self.remaining = self.remaining << 8 | u64::from(byte);
                match bytes_left - 1 {
                    0 => self.start_payload(is_masked),
                    bytes_left => {
                        self.part = FramePart::ExtendedLength {
                            bytes_left,
                            is_masked,
                        }
                    }
                }
            }
            FramePart::Payload => {}
        }
    }

    fn start_payload(&mut self, is_masked: bool) {
        let mask_bytes = if is_masked { MASK_BYTES } else { 0 };
        self.remaining = self.remaining.saturating_add(mask_bytes);
        if self.remaining == 0 {
            self.part = FramePart::FirstByte;
        } else {
            self.part = FramePart::Payload;
        }
    }

    /// Returns true if the bytes seen so far end at a message boundary.
    pub fn is_at_boundary(&self) -> bool {
        matches!(self.part, FramePart::FirstByte) && !self.is_in_message
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame(first: u8, payload: usize) -> Vec<u8> {
        let mut bytes = vec![first];
        match payload {
            0..=125 => bytes.push(0x80 | payload as u8),
            126..=0xFFFF => {
                bytes.push(0xFE);
                bytes.extend_from_slice(&(payload as u16).to_be_bytes());
            }
            _ => {
                bytes.push(0xFF);
                bytes.extend_from_slice(&(payload as u64).to_be_bytes());
            }
        }
        bytes.resize(bytes.len() + 4 + payload, 0x81);
        bytes
    }

    /// Feeds `sent` in chunks of `chunk_bytes` bytes. Returns the offsets at which a chunk ends on a message
    /// boundary.
    fn boundaries(sent: &[u8], chunk_bytes: usize) -> Vec<usize> {
        let mut tracker = BoundaryTracker::default();
        let mut boundaries = Vec::new();
        for (index, bytes) in sent.chunks(chunk_bytes).enumerate() {
            tracker.advance(bytes);
            if tracker.is_at_boundary() {
                boundaries.push(index * chunk_bytes + bytes.len());
            }
        }
        boundaries
    }

    #[test]
    fn messages_end_where_their_last_frame_does() {
        let messages: &[&[(u8, usize)]] = &[
            &[(0x81, 0)],
            &[(0x82, 125)],
            &[(0x81, 126)],
            &[(0x81, 65_535)],
            &[(0x82, 65_536)],
            &[(0x01, 0), (0x00, 70_000), (0x80, 0)],
            &[(0x02, 3), (0x89, 5), (0x00, 200), (0x8A, 0), (0x80, 7)],
            &[(0x88, 2)],
        ];
        let mut sent = Vec::new();
        let mut expected = Vec::new();
        for frames in messages {
            frames
                .iter()
                .for_each(|(first, payload)| sent.extend(frame(*first, *payload)));
            expected.push(sent.len());
        }
        assert_eq!(boundaries(&sent, 1), expected);
        for chunk_bytes in [2, 7, 1000, 16 * 1024] {
            let boundaries = boundaries(&sent, chunk_bytes);
            assert!(
                boundaries.iter().all(|end| expected.contains(end)),
                "in portions of {chunk_bytes}: {boundaries:?}"
            );
            assert_eq!(boundaries.last(), expected.last());
        }
    }

    #[test]
    fn unmasked_frames_and_huge_lengths_are_handled() {
        let mut tracker = BoundaryTracker::default();
        tracker.advance(b"\x81\x02ab");
        assert!(tracker.is_at_boundary());
        tracker.advance(b"\x81\xff\xff\xff\xff\xff\xff\xff\xff\xff");
        tracker.advance(&[0; 1000]);
        assert!(!tracker.is_at_boundary());
    }
}
