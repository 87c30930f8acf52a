//! The header of a WebSocket frame from server to client (RFC 6455, section 5.2), which is never masked.

use bytes::BufMut;

/// The FIN bit, set in the first byte of a message's last frame.
const FIN_BIT: u8 = 0x80;
/// The RSV1 bit, set in the first byte of a compressed message's first frame (RFC 7692, section 6).
pub const COMPRESSED_BIT: u8 = 0x40;

/// The kind of a WebSocket data frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FrameKind {
    /// UTF-8 text.
    Text,
    /// Binary data.
    Binary,
}

/// The opcode of a WebSocket frame (RFC 6455, section 5.2).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Opcode {
    /// A further fragment of the message that an earlier frame started.
    Continuation = 0,
    /// UTF-8 text.
    Text = 1,
    /// Binary data.
    Binary = 2,
    /// A close code and reason.
    Close = 8,
    /// A request for a pong.
    Ping = 9,
    /// The response to a ping.
    Pong = 10,
}

/// Appends the header of an unfragmented message.
#[inline(always)]
pub fn write_frame_header(opcode: Opcode, payload_bytes: usize, out: &mut impl BufMut) {
    write_header(FIN_BIT | opcode as u8, payload_bytes, out);
}

/// Appends the header of an unfragmented, compressed message.
#[inline(always)]
pub(super) fn write_compressed_header(opcode: Opcode, payload_bytes: usize, out: &mut impl BufMut) {
    write_header(FIN_BIT | COMPRESSED_BIT | opcode as u8, payload_bytes, out);
}

/// Appends the header of one fragment. The first fragment has the message's opcode, and the others
/// `Opcode::Continuation`.
pub(super) fn write_fragment_header(
    opcode: Opcode,
    is_last: bool,
    payload_bytes: usize,
    out: &mut impl BufMut,
) {
    let fin_bit = if is_last { FIN_BIT } else { 0 };
    write_header(fin_bit | opcode as u8, payload_bytes, out);
}

/// Appends the first byte, and the payload length in the shortest of its three forms. The values 126 and 127 announce
/// a 16-bit and a 64-bit length.
#[inline(always)]
fn write_header(first_byte: u8, payload_bytes: usize, out: &mut impl BufMut) {
    match payload_bytes {
        0..=125 => out.put_slice(&[first_byte, payload_bytes as u8]),
        126..=0xFFFF => {
            let [high, low] = (payload_bytes as u16).to_be_bytes();
            out.put_slice(&[first_byte, 126, high, low]);
        }
        _ => {
            out.put_slice(&[first_byte, 127]);
            out.put_u64(payload_bytes as u64);
        }
    }
}

/// Returns the number of bytes that [`write_frame_header`] appends.
pub const fn frame_header_bytes(payload_bytes: usize) -> usize {
    match payload_bytes {
        0..=125 => 2,
        126..=0xFFFF => 4,
        _ => 10,
    }
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;

    use super::*;

    #[test]
    fn lengths_use_the_shortest_encoding_at_each_boundary() {
        let header = |bytes| {
            let mut out = BytesMut::new();
            write_frame_header(Opcode::Text, bytes, &mut out);
            assert_eq!(out.len(), frame_header_bytes(bytes));
            out.to_vec()
        };
        assert_eq!(header(0), [0x81, 0]);
        assert_eq!(header(125), [0x81, 125]);
        assert_eq!(header(126), [0x81, 126, 0, 126]);
        assert_eq!(header(0xFFFF), [0x81, 126, 0xFF, 0xFF]);
        assert_eq!(header(0x1_0000), [0x81, 127, 0, 0, 0, 0, 0, 1, 0, 0]);
    }
}
