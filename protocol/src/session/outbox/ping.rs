//! The WebSocket pings with which the retry guard learns that acks have arrived.

use crate::log::{Offset, Time};

/// The payload of a ping that confirms requests. The client returns it in its pong. A forged pong can only
/// make the client's own session forget requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Ping {
    /// A log offset. The current socket's requests whose records are at or before it were acknowledged before
    /// the ping was sent.
    pub through: Offset,
    /// The time at which the ping was queued.
    pub sent_at: Time,
}

impl Ping {
    /// Encodes the payload.
    pub fn to_bytes(self) -> [u8; 16] {
        (u128::from(self.through.0) << 64 | u128::from(self.sent_at.0)).to_be_bytes()
    }

    /// Decodes a pong's payload. Returns `None` if it has another length, as the pong for a keepalive does.
    pub fn from_bytes(payload: &[u8]) -> Option<Self> {
        let number = u128::from_be_bytes(payload.try_into().ok()?);
        Some(Self { through: Offset((number >> 64) as u64), sent_at: Time(number as u64) })
    }
}
