//! Finds the ack to drop for the `lose-next-ack` fault, a simulated network failure. That fault lets the
//! client's next request execute, and then breaks the connection instead of sending the ack.
//!
//! The fault is pending from its injection until an ack is dropped. During that time, the bytes from the
//! client are scanned for new requests, and the bytes to the client for the acks of those requests. Scanning
//! must begin at the start of a WebSocket message, and a fault can be injected at any time. So message
//! boundaries are tracked for the socket's whole life, but payloads are decoded only while the fault is
//! pending.

use std::io::Cursor;

use bytes::Bytes;
use oncewire_core::hub::split_receipt;
use oncewire_protocol::wire::{
    AckId, Downstream, Encoding, FrameKind, ServerMessage, decode_downstream, decode_upstream,
};
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::protocol::frame::FrameHeader;
use tokio_tungstenite::tungstenite::protocol::frame::coding::{Data, OpCode};

use super::boundary::BoundaryTracker;
use crate::edge::socket::parser::{Parser, ParserSettings};

/// The requests read since the fault was injected whose acks have not been written yet. The socket's limits
/// on pending requests also limit this list.
#[derive(Default)]
pub(super) struct UnackedRequests {
    ack_ids: Vec<AckId>,
    /// The requests whose error acks are in the buffer that is being written: each ack's byte offset in that
    /// buffer, and its ack id. These ids have been taken out of `ack_ids`. If the write ends before an ack's
    /// offset, `AckScanner::advance` puts its id back.
    error_acks: Vec<(usize, AckId)>,
}

impl UnackedRequests {
    /// Removes `ack_id` from the list. Returns true if it was there.
    fn remove(&mut self, ack_id: AckId) -> bool {
        let position = self.ack_ids.iter().position(|pending| *pending == ack_id);
        if let Some(position) = position {
            self.ack_ids.swap_remove(position);
        }
        position.is_some()
    }
}

/// Scans the client's bytes for requests.
pub(super) struct RequestScanner {
    /// Tracks whether the bytes read so far end between two WebSocket messages.
    boundary: BoundaryTracker,
    /// The parser for the client's frames, created when scanning starts.
    parser: Option<Parser>,
    /// Set once the client has closed or violated the protocol. Later bytes are not parsed as frames.
    has_ended: bool,
    encoding: Encoding,
    settings: ParserSettings,
}

impl RequestScanner {
    /// Creates a scanner. `read_ahead` contains the WebSocket bytes that were received together with the
    /// upgrade request.
    pub(super) fn new(read_ahead: &[u8], encoding: Encoding, settings: ParserSettings) -> Self {
        let mut boundary = BoundaryTracker::default();
        boundary.advance(read_ahead);
        Self {
            boundary,
            parser: None,
            has_ended: false,
            encoding,
            settings,
        }
    }

    /// Advances over the next bytes from the client. `unacked` is `Some` while the fault is pending. In that
    /// case, the ack id of each request that ends in `bytes` is added to `unacked`.
    pub(super) fn advance(&mut self, mut bytes: &[u8], unacked: Option<&mut UnackedRequests>) {
        if self.has_ended {
            return;
        }
        let Some(unacked) = unacked else {
            return self.boundary.advance(bytes);
        };
        // Skip the rest of a message that began before the fault was injected.
        while self.parser.is_none() && !self.boundary.is_at_boundary() {
            let Some((first, remainder)) = bytes.split_first() else {
                return;
            };
            self.boundary.advance(std::slice::from_ref(first));
            bytes = remainder;
        }
        self.boundary.advance(bytes);
        let parser = self
            .parser
            .get_or_insert_with(|| Parser::new(self.settings));
        parser.feed(bytes);
        loop {
            let message = match parser.read() {
                Ok(None) => return,
                Ok(Some(parsed)) => parsed.into_message(self.settings.message_bytes_max),
                Err(error) => Err(error),
            };
            let (kind, data) = match message {
                Ok(Message::Text(text)) => (FrameKind::Text, Bytes::from(text)),
                Ok(Message::Binary(data)) => (FrameKind::Binary, data),
                Ok(Message::Ping(_) | Message::Pong(_) | Message::Frame(_)) => continue,
                Ok(Message::Close(_)) | Err(_) => {
                    self.has_ended = true;
                    self.parser = None;
                    return;
                }
            };
            let request = decode_upstream(self.encoding, kind, &data).ok();
            unacked
                .ack_ids
                .extend(request.and_then(|request| request.ack_id()));
        }
    }
}

/// Scans the gateway's output for acks. It parses only buffers that start at a message boundary, and can't
/// find an ack that is split over two buffers. So the socket's writer must pass whole frames to
/// `poll_write`, and must pass a frame again in full if none of it was written.
pub(super) struct AckScanner {
    /// Tracks whether the bytes written so far end between two WebSocket messages.
    boundary: BoundaryTracker,
    encoding: Encoding,
}

impl AckScanner {
    pub(super) fn new(encoding: Encoding) -> Self {
        Self {
            boundary: BoundaryTracker::default(),
            encoding,
        }
    }

    /// Returns the number of bytes that may be written before the ack to drop, which is the first success ack
    /// for a request in `unacked`. Returns the length of `bytes` if they contain no such ack. `unacked` is
    /// `Some` while the fault is pending.
    ///
    /// An ack that reports an error is not dropped, because its request was not executed. Its id moves from
    /// `unacked.ack_ids` to `unacked.error_acks`.
    ///
    /// # Errors
    /// If `bytes` starts with the ack to drop, returns its id. The caller must then break the connection.
    pub(super) fn bytes_before_lost_ack(
        &self,
        bytes: &[u8],
        unacked: Option<&mut UnackedRequests>,
    ) -> Result<usize, AckId> {
        let unacked = match unacked {
            Some(unacked) if self.boundary.is_at_boundary() => unacked,
            _ => return Ok(bytes.len()),
        };
        let mut offset = 0;
        // The start of the previous frame, if that is a receipt. A network would lose it with its ack.
        let mut receipt_offset = None;
        while !unacked.ack_ids.is_empty()
            && let Some(frame) = first_frame(&bytes[offset..])
        {
            let control = frame
                .message
                .and_then(|(kind, data)| self.parse_control(kind, data));
            if let Some(Downstream::Ack {
                ack_id, ref error, ..
            }) = control
                && unacked.remove(ack_id)
            {
                if error.is_none() {
                    // Put the id back, so that this ack is found again once the bytes before it are written.
                    unacked.ack_ids.push(ack_id);
                    let end = receipt_offset.unwrap_or(offset);
                    return if end == 0 { Err(ack_id) } else { Ok(end) };
                }
                unacked.error_acks.push((offset, ack_id));
            }
            let is_receipt = matches!(control, Some(Downstream::Connected { reconnection_token: Some(token), .. }) if split_receipt(&token.0).1.is_some());
            receipt_offset = is_receipt.then_some(offset);
            offset += frame.length;
        }
        Ok(bytes.len())
    }

    /// Must be called after each write. `bytes` is the part of the buffer that was written, which may be
    /// empty. If error acks were found in the rest of the buffer, their ids move back from
    /// `unacked.error_acks` to `unacked.ack_ids`, because the next write will scan those frames again.
    pub(super) fn advance(&mut self, bytes: &[u8], unacked: Option<&mut UnackedRequests>) {
        self.boundary.advance(bytes);
        if let Some(UnackedRequests {
            ack_ids,
            error_acks,
        }) = unacked
        {
            let unwritten = error_acks
                .drain(..)
                .filter(|(offset, _)| *offset >= bytes.len());
            ack_ids.extend(unwritten.map(|(_, ack_id)| ack_id));
        }
    }

    /// Decodes the frame, unless it is a message.
    fn parse_control(&self, kind: FrameKind, payload: &[u8]) -> Option<Downstream> {
        match decode_downstream(self.encoding, kind, &Bytes::copy_from_slice(payload)).ok()? {
            ServerMessage::Control(control) => Some(control),
            _ => None,
        }
    }
}

/// A complete WebSocket frame.
struct Frame<'a> {
    /// The length in bytes, including the header.
    length: usize,
    /// The kind and payload, or `None` for a control or continuation frame.
    message: Option<(FrameKind, &'a [u8])>,
}

/// Parses the first frame of `bytes`. Returns `None` if it is incomplete or invalid.
fn first_frame(bytes: &[u8]) -> Option<Frame<'_>> {
    let mut cursor = Cursor::new(bytes);
    let (header, payload_bytes) = FrameHeader::parse(&mut cursor).ok()??;
    let offset = usize::try_from(cursor.position()).ok()?;
    let end = offset.checked_add(usize::try_from(payload_bytes).ok()?)?;
    let payload = bytes.get(offset..end)?;
    let kind = match header.opcode {
        OpCode::Data(Data::Text) => Some(FrameKind::Text),
        OpCode::Data(Data::Binary) => Some(FrameKind::Binary),
        _ => None,
    };
    Some(Frame {
        length: end,
        message: kind.map(|kind| (kind, payload)),
    })
}

#[cfg(test)]
mod tests {
    use oncewire_protocol::wire::{Opcode, write_frame_header};

    use super::*;

    const SETTINGS: ParserSettings = ParserSettings {
        message_bytes_max: 1000,
        has_compression: false,
    };

    /// Builds a client frame with an all-zero mask.
    fn client_frame(first: u8, payload: &str) -> Vec<u8> {
        assert!(payload.len() < 126);
        let mut frame = vec![first, 0x80 | payload.len() as u8, 0, 0, 0, 0];
        frame.extend_from_slice(payload.as_bytes());
        frame
    }

    fn publish(ack_id: u64) -> String {
        format!(
            r#"{{"type":"sendToGroup","group":"g","dataType":"text","data":"x","ackId":{ack_id}}}"#
        )
    }

    /// Returns the ack ids recorded when the fault is injected `injected_at` bytes into `messages`.
    fn scanned_ack_ids(messages: &[Vec<u8>], injected_at: usize, chunk_bytes: usize) -> Vec<AckId> {
        let bytes = messages.concat();
        let mut publishes =
            RequestScanner::new(&bytes[..injected_at.min(3)], Encoding::Json, SETTINGS);
        publishes.advance(&bytes[injected_at.min(3)..injected_at], None);
        let mut unacked = UnackedRequests::default();
        for bytes in bytes[injected_at..].chunks(chunk_bytes) {
            publishes.advance(bytes, Some(&mut unacked));
        }
        unacked.ack_ids
    }

    #[test]
    fn only_requests_that_start_after_the_injection_are_recorded() {
        let message = publish(3);
        let remainder = publish(3).split_off(20);
        let messages = [
            client_frame(0x81, &publish(1)),
            client_frame(0x81, r#"{"type":"joinGroup","group":"g","ackId":2}"#),
            [
                client_frame(0x01, &message[..20]),
                client_frame(0x89, "ping"),
                client_frame(0x80, &remainder),
            ]
            .concat(),
            client_frame(
                0x81,
                r#"{"type":"sendToGroup","group":"g","dataType":"text","data":"no ack"}"#,
            ),
            client_frame(0x81, &publish(4)),
        ];
        let mut offsets = Vec::new();
        let mut offset = 0;
        for (message, ack_id) in messages
            .iter()
            .zip([Some(1), Some(2), Some(3), None, Some(4)])
        {
            offsets.push((offset, ack_id));
            offset += message.len();
        }
        for injected_at in 0..=messages.concat().len() {
            let counted = offsets.iter().filter(|(offset, _)| *offset >= injected_at);
            let expected: Vec<AckId> = counted.filter_map(|(_, ack_id)| *ack_id).collect();
            for chunk_bytes in [1, 7, 100, 10_000] {
                assert_eq!(
                    scanned_ack_ids(&messages, injected_at, chunk_bytes),
                    expected,
                    "{injected_at}, {chunk_bytes}"
                );
            }
        }
    }

    #[test]
    fn scanning_stops_after_a_message_that_ends_the_socket() {
        let too_long = b"\x81\xff\x00\x00\x00\x01\x00\x00\x00\x00\0\0\0\0".to_vec();
        for end in [too_long, client_frame(0x88, ""), client_frame(0x83, "x")] {
            let mut publishes = RequestScanner::new(&[], Encoding::Json, SETTINGS);
            let mut unacked = UnackedRequests::default();
            publishes.advance(&client_frame(0x81, &publish(1)), Some(&mut unacked));
            publishes.advance(&end, Some(&mut unacked));
            for _ in 0..3 {
                publishes.advance(&client_frame(0x81, &publish(2)), Some(&mut unacked));
            }
            assert_eq!(unacked.ack_ids, [1], "{end:?}");
        }
    }

    fn server_frame(opcode: Opcode, payload: &str) -> Vec<u8> {
        let mut frame = Vec::new();
        write_frame_header(opcode, payload.len(), &mut frame);
        frame.extend_from_slice(payload.as_bytes());
        frame
    }

    fn ack(ack_id: u64, is_executed: bool) -> Vec<u8> {
        let error = if is_executed {
            ""
        } else {
            r#","error":{"name":"Forbidden","message":"x"}"#
        };
        server_frame(
            Opcode::Text,
            &format!(r#"{{"type":"ack","ackId":{ack_id},"success":{is_executed}{error}}}"#),
        )
    }

    /// Writes frames like the real writer, to a connection that alternately accepts no bytes and up to
    /// `chunk_bytes` bytes.
    fn write(
        frames: &[Vec<u8>],
        publishes: &[AckId],
        chunk_bytes: usize,
    ) -> (Vec<u8>, Result<(), AckId>) {
        let mut unacked = UnackedRequests {
            ack_ids: publishes.to_vec(),
            error_acks: Vec::new(),
        };
        let mut scanner = AckScanner::new(Encoding::Json);
        let mut out = Vec::new();
        let mut partial_frame = Vec::new();
        let mut next = 0;
        let mut accepts_bytes = false;
        while !partial_frame.is_empty() || next < frames.len() {
            let offered = if partial_frame.is_empty() {
                frames[next..].concat()
            } else {
                partial_frame.clone()
            };
            let writable_bytes = match scanner.bytes_before_lost_ack(&offered, Some(&mut unacked)) {
                Ok(writable_bytes) => writable_bytes,
                Err(ack_id) => return (out, Err(ack_id)),
            };
            accepts_bytes = !accepts_bytes;
            let mut accepted = if accepts_bytes {
                writable_bytes.min(chunk_bytes)
            } else {
                0
            };
            scanner.advance(&offered[..accepted], Some(&mut unacked));
            out.extend_from_slice(&offered[..accepted]);
            if !partial_frame.is_empty() {
                partial_frame.drain(..accepted);
                continue;
            }
            while accepted > 0 {
                let frame = &frames[next];
                next += 1;
                partial_frame = frame[accepted.min(frame.len())..].to_vec();
                accepted -= accepted.min(frame.len());
            }
        }
        (out, Ok(()))
    }

    #[test]
    fn everything_before_the_lost_ack_is_written_and_a_retried_error_ack_counts_once() {
        let message = r#"{"type":"message","from":"server","dataType":"text","data":"ack"}"#;
        let frames = [
            server_frame(Opcode::Ping, ""),
            ack(7, true),
            ack(1, false),
            server_frame(Opcode::Text, message),
            ack(2, false),
            server_frame(Opcode::Pong, "x"),
            ack(1, true),
            ack(2, true),
        ];
        for chunk_bytes in (1..400).chain([10_000]) {
            for (publishes, lost) in [
                (&[1, 2, 1][..], Some(6)),
                (&[2, 1, 2], Some(7)),
                (&[8], None),
                (&[1, 2], None),
            ] {
                let (out, end) = write(&frames, publishes, chunk_bytes);
                let (before, expected) = match lost {
                    Some(6) => (6, Err(1)),
                    Some(before) => (before, Err(2)),
                    None => (frames.len(), Ok(())),
                };
                assert_eq!(end, expected, "{publishes:?}, {chunk_bytes}");
                assert!(
                    out == frames[..before].concat(),
                    "{publishes:?}, {chunk_bytes}"
                );
            }
        }
    }
}
