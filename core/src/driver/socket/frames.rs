//! Control frames from server to client.

use crate::wire::{Close, Opcode, frame_header_bytes, write_frame_header};
use bytes::{BufMut, Bytes, BytesMut};

/// Appends a ping.
pub fn write_ping(payload: &[u8], out: &mut BytesMut) {
    write_frame_header(Opcode::Ping, payload.len(), out);
    out.extend_from_slice(payload);
}

/// The maximum total size of queued pong frames, in bytes.
const PONGS_BYTES_MAX: usize = 4096;

/// A queue of encoded pong frames. Every ping gets a pong unless the queue overflows. Older pongs are then
/// dropped, as RFC 6455, section 5.5.3 allows.
#[derive(Debug, Default)]
pub struct PongQueue(Vec<u8>);

impl PongQueue {
    /// Queues the pong for a ping with this payload.
    pub fn push(&mut self, payload: &[u8]) {
        let frame_bytes = frame_header_bytes(payload.len()) + payload.len();
        if self.0.len() + frame_bytes > PONGS_BYTES_MAX {
            self.0.clear();
        }
        write_frame_header(Opcode::Pong, payload.len(), &mut self.0);
        self.0.extend_from_slice(payload);
    }

    /// Moves all pongs to the end of `out`. Frees the buffer, because pings from clients are rare.
    pub fn write(&mut self, out: &mut BytesMut) {
        out.extend_from_slice(&std::mem::take(&mut self.0));
    }
}

/// Encodes the frame for a close that the gateway initiates.
pub fn close(close: &Close) -> Bytes {
    let mut out = BytesMut::new();
    let text = close.text();
    write_frame_header(Opcode::Close, 2 + text.len(), &mut out);
    out.put_u16(close.code as u16);
    out.extend_from_slice(text.as_bytes());
    out.freeze()
}

/// Encodes the reply to a client's close frame, echoing its code if it had one.
pub fn close_echo(code: Option<u16>) -> Bytes {
    let mut out = BytesMut::new();
    write_frame_header(Opcode::Close, if code.is_some() { 2 } else { 0 }, &mut out);
    if let Some(code) = code {
        out.put_u16(code);
    }
    out.freeze()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_frames_match_rfc_6455() {
        let mut out = BytesMut::new();
        write_ping(&[], &mut out);
        let mut pongs = PongQueue::default();
        pongs.push(b"ab");
        pongs.write(&mut out);
        assert_eq!(out, b"\x89\x00\x8a\x02ab"[..]);
        assert_eq!(close(&Close::NORMAL), b"\x88\x02\x03\xe8"[..]);
        assert_eq!(
            close(&Close::INTERNAL_ERROR),
            b"\x88\x17\x03\xf3Internal server error"[..]
        );
        assert_eq!(close_echo(Some(4001)), b"\x88\x02\x0f\xa1"[..]);
        assert_eq!(close_echo(None), b"\x88\x00"[..]);
    }

    #[test]
    fn every_ping_gets_a_pong_until_overflow_drops_the_older_ones() {
        const PINGS_MAX: u8 = 64;
        let payload = |ping: u8| vec![ping; PONGS_BYTES_MAX / usize::from(PINGS_MAX) - 2];
        let pongs_for = |pings: std::ops::Range<u8>| {
            let mut pongs = PongQueue::default();
            for ping in pings {
                pongs.push(&payload(ping));
            }
            pongs
        };
        let written_ids = |mut pongs: PongQueue| {
            let mut out = BytesMut::new();
            pongs.write(&mut out);
            assert!(pongs.0.is_empty());
            out.chunks(payload(0).len() + 2)
                .map(|frame| frame[2])
                .collect::<Vec<_>>()
        };
        let ping_ids = |pings: std::ops::Range<u8>| pings.collect::<Vec<_>>();
        assert_eq!(written_ids(pongs_for(0..PINGS_MAX)), ping_ids(0..PINGS_MAX));
        assert_eq!(written_ids(pongs_for(0..PINGS_MAX + 1)), [PINGS_MAX]);
    }
}
