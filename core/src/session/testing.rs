//! Test helpers that pull from an outbox like a socket's writer, and decode the frames like a client.

use std::sync::Arc;
use std::task::{Wake, Waker};

use bytes::{Bytes, BytesMut};

use super::{AttachId, MemoryBudget, Outbox, Ping, SharedMessage, SharedOutbox, TransmitStatus};
use crate::log::{MessageRef, Time};
use crate::wire::limits::FRAME_PAYLOAD_BYTES_MAX;
use crate::wire::{
    Downstream, Encoding, FrameKind, GroupName, Message, Metadata, Payload, PayloadKind,
    PositionFields, Sender, ServerMessage, decode_downstream,
};

/// Hands a new session's `connected` message to its socket's writer, unless that has it, so that the session can be
/// resumed.
pub(crate) fn take_connected(outbox: &SharedOutbox, attach_id: AttachId) {
    let mut outbox = outbox.lock();
    if outbox.is_unannounced() {
        let mut out = BytesMut::new();
        outbox.transmit(
            attach_id,
            Time(0),
            1,
            &mut out,
            &mut Vec::new(),
            Waker::noop(),
        );
    }
}

/// Returns a text message to the group `g`.
pub(crate) fn text_message(payload: &str) -> Message {
    Message {
        sender: Sender::Group {
            group: GroupName::new("g").unwrap(),
            user_id: None,
        },
        payload: Payload {
            kind: PayloadKind::Text,
            bytes: Bytes::copy_from_slice(payload.as_bytes()),
        },
        metadata: Metadata::default(),
        revision: None,
        part: 0,
        is_separate: false,
        detail: None,
    }
}

/// Returns a shared text message that never expires, with an unlimited memory budget.
pub(crate) fn shared_message(payload: &str) -> Arc<SharedMessage> {
    SharedMessage::new(
        MessageRef::default(),
        text_message(payload),
        None,
        &Arc::new(MemoryBudget::new(usize::MAX)),
    )
}

/// Like `shared_message`, with an expiry time.
pub(crate) fn expiring_message(payload: &str, expires_at: Time) -> Arc<SharedMessage> {
    SharedMessage::new(
        MessageRef::default(),
        text_message(payload),
        Some(expires_at),
        &Arc::new(MemoryBudget::new(usize::MAX)),
    )
}

/// Transmits until nothing is left. Returns a summary of each message, as `read_frames` describes, and the
/// last status.
pub(crate) fn drain(
    outbox: &mut Outbox,
    attach_id: AttachId,
    now: Time,
) -> (Vec<String>, TransmitStatus) {
    let mut received = Vec::new();
    loop {
        let mut out = BytesMut::new();
        let progress = outbox.transmit(
            attach_id,
            now,
            1 << 16,
            &mut out,
            &mut Vec::new(),
            Waker::noop(),
        );
        received.extend(read_frames(&out));
        if !matches!(
            progress,
            TransmitStatus::Frames | TransmitStatus::LastFrames
        ) {
            return (received, progress);
        }
    }
}

/// Like [`drain`], and asserts that the outbox is idle afterwards.
pub(crate) fn read_until_idle(outbox: &mut Outbox, attach_id: AttachId, now: Time) -> Vec<String> {
    let (received, progress) = drain(outbox, attach_id, now);
    assert_eq!(progress, TransmitStatus::Idle);
    received
}

/// Decodes complete frames, and returns a summary of each message:
///
/// * A published message: `7 hi` with sequence id 7, or `hi` without one. `@<revision>` follows if it has a
///   revision.
/// * A subscription's message: `7 <subscription>/<attempt> hi`.
/// * A message of stream `s`: `7 s#1 hi` for part 1, and `8 s#2 end` or `8 s#2 end Cancelled` for the
///   terminal message. `7 s#1-3 hi` for three joined parts.
/// * A response to the publisher of stream `s`: `next s 2` for an ack that expects part 2 next, `nack s 2`,
///   `closed s` or `closed s Forbidden`.
/// * An ack or a `connected` message: `ack 3`, `ack 3 Forbidden` or `connected`. If it has a position, `
///   @<offset>` follows. For a rewind, ` +<messages rewound>` follows too, and ` incomplete` if it was.
///   ` after <sequence id>` comes last if `rewoundAfter` is above 0.
/// * The response to invocation `id`: `response id hi`, `replay id hi` for a duplicate, or `response id
///   <error name>`.
/// * `receipt <token>` for a receipt, and the whole frame for group states.
/// * `pong`, `disconnected <reason>`, and `ping <offset> <time>` for a WebSocket ping.
pub(crate) fn read_frames(mut bytes: &[u8]) -> Vec<String> {
    let mut received = Vec::new();
    while !bytes.is_empty() {
        let (first, payload, mut rest) = split_frame(bytes);
        let kind = match first & 0x7f {
            1 => FrameKind::Text,
            2 => FrameKind::Binary,
            9 => {
                // The others follow frames of group state.
                if let Some(Ping { through, sent_at }) = Ping::from_bytes(payload) {
                    received.push(format!("ping {} {}", through.0, sent_at.0));
                }
                bytes = rest;
                continue;
            }
            other => panic!("a message that begins with opcode {other}"),
        };
        let mut message = payload.to_vec();
        let mut is_last = first & 0x80 != 0;
        while !is_last {
            let (next_first, payload, remainder) = split_frame(rest);
            assert_eq!(next_first & 0x7f, 0, "a fragment");
            message.extend_from_slice(payload);
            (is_last, rest) = (next_first & 0x80 != 0, remainder);
        }
        received.push(summarize(kind, &message));
        bytes = rest;
    }
    received
}

/// Returns the first frame's first byte, its payload, and the bytes after the frame.
fn split_frame(bytes: &[u8]) -> (u8, &[u8], &[u8]) {
    let (header, payload) = match bytes[1] {
        126 => (4, usize::from(u16::from_be_bytes([bytes[2], bytes[3]]))),
        127 => (
            10,
            u64::from_be_bytes(bytes[2..10].try_into().unwrap()) as usize,
        ),
        length => (2, usize::from(length)),
    };
    assert!(
        payload <= FRAME_PAYLOAD_BYTES_MAX,
        "the frame is too large for Netty"
    );
    (
        bytes[0],
        &bytes[header..header + payload],
        &bytes[header + payload..],
    )
}

fn summarize(kind: FrameKind, payload: &[u8]) -> String {
    if kind == FrameKind::Binary || !payload.starts_with(b"{\"") {
        return String::from_utf8_lossy(payload).into_owned();
    }
    match decode_downstream(Encoding::Json, kind, &Bytes::copy_from_slice(payload)).unwrap() {
        ServerMessage::Message {
            message,
            sequence_id,
        } => {
            let mut text = String::from_utf8_lossy(&message.payload.bytes).into_owned();
            if let Some(part) = message.stream().cloned() {
                let error = part
                    .error
                    .map_or(String::new(), |error| format!(" {}", error.name.as_str()));
                let end = if part.is_end { "end" } else { "" };
                let mut numbers = part.number.to_string();
                if part.parts > 1 {
                    numbers += &format!("-{}", part.number + u64::from(part.parts) - 1);
                }
                text = format!("{}#{numbers} {text}{end}{error}", part.stream_id);
            }
            if let Some(delivery) = message.delivery() {
                text = format!("{}/{} {text}", delivery.subscription, delivery.attempt);
            }
            let text = message
                .revision
                .map_or(text.clone(), |revision| format!("{text}@{revision}"));
            sequence_id.map_or(text.clone(), |id| format!("{id} {text}"))
        }
        ServerMessage::Control(Downstream::Ack {
            ack_id,
            error,
            position,
        }) => {
            let error = error.map_or(String::new(), |error| format!(" {}", error.name.as_str()));
            format!(
                "ack {ack_id}{error}{}",
                summarize_position(position.as_deref())
            )
        }
        ServerMessage::Control(Downstream::InvokeResponse(response)) => {
            let kind = if response.is_duplicate {
                "replay"
            } else {
                "response"
            };
            let text = response
                .payload
                .as_ref()
                .map_or("-".into(), |data| String::from_utf8_lossy(&data.bytes));
            format!("{kind} {} {text}", response.invocation_id)
        }
        ServerMessage::Control(Downstream::InvokeFailed {
            invocation_id,
            error,
        }) => {
            format!("response {invocation_id} {}", error.name.as_str())
        }
        ServerMessage::Control(Downstream::StreamAck {
            stream_id,
            next_number,
        }) => {
            format!("next {stream_id} {next_number}")
        }
        ServerMessage::Control(Downstream::StreamNack {
            stream_id,
            next_number,
            ..
        }) => {
            format!("nack {stream_id} {next_number}")
        }
        ServerMessage::Control(Downstream::StreamClosed { stream_id, error }) => {
            let error = error.map_or(String::new(), |error| format!(" {}", error.name.as_str()));
            format!("closed {stream_id}{error}")
        }
        ServerMessage::Control(Downstream::Pong) => "pong".to_owned(),
        ServerMessage::Control(Downstream::Connected {
            reconnection_token: Some(token),
            ..
        }) if token.0.contains('.') => format!("receipt {}", token.0),
        ServerMessage::Unknown => String::from_utf8_lossy(payload).into_owned(),
        ServerMessage::Control(Downstream::Connected {
            position, groups, ..
        }) => {
            format!(
                "connected{}{}",
                summarize_position(position.as_deref()),
                summarize_groups("named", &groups.unwrap_or_default())
            )
        }
        ServerMessage::Control(Downstream::Disconnected { message }) => {
            format!("disconnected {message}")
        }
        ServerMessage::Control(Downstream::Unsubscribed {
            subscription,
            error,
        }) => {
            format!("unsubscribed {subscription} {}", error.name.as_str())
        }
        ServerMessage::Control(Downstream::Removed { groups, revision }) => {
            let names = Vec::from_iter(groups.iter().map(|group| group.as_str()));
            format!("removed [{}] @{revision}", names.join(" "))
        }
        ServerMessage::Control(Downstream::Added { groups, revision }) => {
            let names = Vec::from_iter(groups.iter().map(|group| group.as_str()));
            format!("added [{}] @{revision}", names.join(" "))
        }
        ServerMessage::Control(Downstream::Renewed {
            groups,
            named,
            interrupted,
            ..
        }) => {
            format!(
                "renewed [{}]{}{}",
                join_names(&groups),
                summarize_groups("named", &named.unwrap_or_default()),
                summarize_groups("interrupted", &interrupted)
            )
        }
        other => format!("{other:?}"),
    }
}

fn join_names(groups: &[GroupName]) -> String {
    Vec::from_iter(groups.iter().map(GroupName::as_str)).join(" ")
}

fn summarize_groups(label: &str, groups: &[GroupName]) -> String {
    if groups.is_empty() {
        return String::new();
    }
    format!(" {label} [{}]", join_names(groups))
}

fn summarize_position(fields: Option<&PositionFields>) -> String {
    let Some(PositionFields { position, rewind }) = fields else {
        return String::new();
    };
    let mut summary = format!(" @{}", position.split_once('.').unwrap().1);
    let Some(rewind) = rewind else {
        return summary;
    };
    summary += &format!(" +{}", rewind.rewound);
    if !rewind.is_complete {
        summary += " incomplete";
    }
    if let Some(after @ 1..) = rewind.after {
        summary += &format!(" after {after}");
    }
    summary
}

/// A waker that counts its wakeups.
#[derive(Debug, Default)]
pub(crate) struct WakeCounter(std::sync::atomic::AtomicUsize);

impl WakeCounter {
    pub(crate) fn new() -> (Arc<Self>, Waker) {
        let wakes = Arc::new(Self::default());
        (Arc::clone(&wakes), Waker::from(wakes))
    }

    pub(crate) fn count(&self) -> usize {
        self.0.load(std::sync::atomic::Ordering::Relaxed)
    }
}

impl Wake for WakeCounter {
    fn wake(self: Arc<Self>) {
        self.0.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
    }
}
