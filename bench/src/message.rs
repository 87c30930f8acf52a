//! Writes and parses the messages of `json.reliable.webpubsub.azure.v1` that the benchmarks use.

use anyhow::{Context as _, Result, bail, ensure};
use memchr::memmem;
use oncewire_core::log::MESSAGE_ID_KEY;
use serde::Deserialize;
use serde_json::value::RawValue;

/// The subprotocol of sessions that survive their socket.
pub const RELIABLE_JSON: &str = "json.reliable.webpubsub.azure.v1";
/// The subprotocol of sessions that end with their socket.
pub const JSON: &str = "json.webpubsub.azure.v1";
/// The hub of all benchmarks.
pub const HUB: &str = "bench";
/// The group of all benchmarks.
pub const GROUP: &str = "bench";

/// The user event of all benchmarks.
pub const EVENT: &str = "echo";

/// A function such as [`write_publish`].
pub type WriteRequest = fn(&str, Stamp, usize, &mut Vec<u8>);

/// The length of the [`Stamp`] at the start of a payload, and so the minimum payload size.
pub const STAMP_BYTES: usize = 16;

/// Identifies a publish within its payload, so that a subscriber can detect lost and duplicate messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stamp {
    /// Index of the publisher.
    pub publisher: u16,
    /// The number of earlier publishes by that publisher; below 2^48.
    pub number: u64,
}

/// A message from the server.
#[derive(Debug, PartialEq, Eq)]
pub enum Downstream {
    Connected,
    /// The ack of a request that succeeded.
    Ack {
        ack_id: u64,
    },
    Delivery {
        sequence_id: u64,
        stamp: Stamp,
    },
    Other,
}

/// Writes a publish of `payload_bytes` (at least [`STAMP_BYTES`]) into `out`, replacing what it held. Its ack id
/// is the stamp's number plus one. `group` is not escaped.
pub fn write_publish(group: &str, stamp: Stamp, payload_bytes: usize, out: &mut Vec<u8>) {
    out.clear();
    out.extend_from_slice(br#"{"type":"sendToGroup","group":""#);
    out.extend_from_slice(group.as_bytes());
    out.extend_from_slice(br#"","ackId":"#);
    out.extend_from_slice(itoa::Buffer::new().format(stamp.number + 1).as_bytes());
    out.extend_from_slice(br#","dataType":"text","data":""#);
    let payload_start = out.len();
    out.extend_from_slice(format!("{:04x}{:012x}", stamp.publisher, stamp.number).as_bytes());
    out.resize(payload_start + payload_bytes.max(STAMP_BYTES), b'x');
    out.extend_from_slice(br#""}"#);
}

/// Like [`write_publish`], with a message id that is unique to the stamp.
pub fn write_publish_with_id(group: &str, stamp: Stamp, payload_bytes: usize, out: &mut Vec<u8>) {
    write_publish(group, stamp, payload_bytes, out);
    let Stamp { publisher, number } = stamp;
    let end = format!(r#","metadata":{{"{MESSAGE_ID_KEY}":"{publisher}-{number}"}}}}"#);
    out.pop();
    out.extend_from_slice(end.as_bytes());
}

/// Builds a `joinGroup` or `leaveGroup` request. The arguments are not escaped.
pub fn membership(kind: &str, group: &str, ack_id: u64) -> String {
    format!(r#"{{"type":"{kind}","group":"{group}","ackId":{ack_id}}}"#)
}

/// A sequence ack.
pub fn sequence_ack(sequence_id: u64) -> String {
    format!(r#"{{"type":"sequenceAck","sequenceId":{sequence_id}}}"#)
}

impl Downstream {
    /// Reads a message from the server.
    ///
    /// # Errors
    /// Fails on an invalid message, a refused request, or a delivery that this benchmark did not publish.
    pub fn parse(text: &[u8]) -> Result<Self> {
        match Self::parse_leading_sequence_id(text) {
            Some(delivery) => Ok(delivery),
            None => Self::parse_any(text),
        }
    }

    /// The fast path for deliveries that start with their sequence id, so that the generator is not the
    /// bottleneck.
    fn parse_leading_sequence_id(text: &[u8]) -> Option<Self> {
        let rest = text.strip_prefix(br#"{"sequenceId":"#)?;
        let digits = rest.iter().take_while(|byte| byte.is_ascii_digit()).count();
        let sequence_id = std::str::from_utf8(&rest[..digits]).ok()?.parse().ok()?;
        let data = memmem::find(rest, br#""data":""#)? + br#""data":""#.len();
        Some(Self::Delivery {
            sequence_id,
            stamp: Stamp::parse(&rest[data..])?,
        })
    }

    fn parse_any(text: &[u8]) -> Result<Self> {
        let fields: Fields<'_> =
            serde_json::from_slice(text).context("the server sent no JSON message")?;
        match fields.kind {
            "ack" => {
                let ack_id = fields.ack_id.context("an ack without an ackId")?;
                let error = fields.error.map_or("no error", RawValue::get);
                ensure!(
                    fields.success == Some(true),
                    "request {ack_id} was refused: {error}"
                );
                Ok(Self::Ack { ack_id })
            }
            "message" => {
                let sequence_id = fields
                    .sequence_id
                    .context("a delivery without a sequenceId")?;
                let stamp = fields
                    .stamp()
                    .context("a delivery that was not published here")?;
                Ok(Self::Delivery { sequence_id, stamp })
            }
            "system" => match fields.event {
                Some("connected") => Ok(Self::Connected),
                event => bail!("system event {event:?}"),
            },
            _ => Ok(Self::Other),
        }
    }
}

impl Stamp {
    /// Returns a payload of `bytes` bytes that starts with the stamp.
    pub fn to_payload(self, bytes: usize) -> String {
        format!(
            "{:04x}{:012x}{}",
            self.publisher,
            self.number,
            "x".repeat(bytes.saturating_sub(STAMP_BYTES))
        )
    }

    /// Reads the stamp at the start of a payload.
    pub fn parse(payload: &[u8]) -> Option<Self> {
        let text = std::str::from_utf8(payload.get(..STAMP_BYTES)?).ok()?;
        let publisher = u16::from_str_radix(text.get(..4)?, 16).ok()?;
        let number = u64::from_str_radix(text.get(4..)?, 16).ok()?;
        Some(Self { publisher, number })
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Fields<'a> {
    #[serde(rename = "type")]
    kind: &'a str,
    event: Option<&'a str>,
    ack_id: Option<u64>,
    sequence_id: Option<u64>,
    success: Option<bool>,
    #[serde(borrow)]
    error: Option<&'a RawValue>,
    #[serde(borrow)]
    data: Option<&'a RawValue>,
}

impl Fields<'_> {
    fn stamp(&self) -> Option<Stamp> {
        Stamp::parse(self.data?.get().as_bytes().strip_prefix(b"\"")?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STAMP: Stamp = Stamp {
        publisher: 3,
        number: 0x1f,
    };

    #[test]
    fn reads_a_delivery_with_its_sequence_id_first_or_last() {
        let expected = Downstream::Delivery {
            sequence_id: 302,
            stamp: STAMP,
        };
        let first = br#"{"sequenceId":302,"type":"message","from":"group","group":"bench","dataType":"text","data":"000300000000001fxx"}"#;
        assert_eq!(
            Downstream::parse_leading_sequence_id(first).unwrap(),
            expected
        );
        assert_eq!(Downstream::parse(first).unwrap(), expected);
        let last = br#"{"type":"message","from":"group","group":"bench","fromUserId":null,"dataType":"text","data":"000300000000001f","sequenceId":302}"#;
        assert_eq!(Downstream::parse(last).unwrap(), expected);
    }

    #[test]
    fn reads_the_other_messages() {
        let connected = br#"{"type":"system","event":"connected","userId":null,"connectionId":"c","reconnectionToken":"r"}"#;
        assert_eq!(Downstream::parse(connected).unwrap(), Downstream::Connected);
        let ack = br#"{"type":"ack","ackId":18446744073709551615,"success":true}"#;
        assert_eq!(
            Downstream::parse(ack).unwrap(),
            Downstream::Ack { ack_id: u64::MAX }
        );
        assert_eq!(
            Downstream::parse(br#"{"type":"pong"}"#).unwrap(),
            Downstream::Other
        );
    }

    #[test]
    fn refuses_errors_and_unknown_messages() {
        let refused =
            br#"{"type":"ack","ackId":1,"success":false,"error":{"name":"Forbidden","message":"no"}}"#;
        assert!(
            Downstream::parse(refused)
                .unwrap_err()
                .to_string()
                .contains("Forbidden")
        );
        assert!(Downstream::parse(br#"{"sequenceId":1,"type":"message","data":"short"}"#).is_err());
        assert!(
            Downstream::parse(br#"{"type":"message","data":"000300000000001f"}"#).is_err(),
            "no id"
        );
        assert!(
            Downstream::parse(br#"{"type":"system","event":"disconnected","message":"m"}"#)
                .is_err()
        );
        assert!(Downstream::parse(b"").is_err());
    }

    #[test]
    fn a_publish_has_the_requested_payload_size() {
        let mut out = Vec::new();
        for (asked, expected) in [(128, 128), (STAMP_BYTES, STAMP_BYTES), (0, STAMP_BYTES)] {
            write_publish(GROUP, STAMP, asked, &mut out);
            let publish: serde_json::Value = serde_json::from_slice(&out).unwrap();
            let data = publish["data"].as_str().unwrap();
            assert_eq!(
                (publish["ackId"].as_u64(), data.len()),
                (Some(0x20), expected)
            );
            assert_eq!(Stamp::parse(data.as_bytes()), Some(STAMP));
        }
    }
}
