//! The WebSocket pings with which the gateway learns that replies have reached the client. They confirm acks,
//! for the retry guard and the expiry of fingerprints, and the `streamClosed` messages that tell a publisher that
//! its stream has ended.

use crate::log::{Offset, Time};

/// The payload of a ping that is queued behind replies, such as acks. The client returns the payload in its
/// pong, which proves that those replies have arrived. The retry guard then stops watching for retries of the
/// acknowledged requests. A client that forges a pong only weakens that protection for its own session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Ping {
    /// A log offset. The pong confirms the acks of the socket's requests whose records are at or before it.
    /// It is 0 unless the retry guard has sent the ping.
    pub through: Offset,
    /// The time at which the ping was queued.
    pub sent_at: Time,
}

impl Ping {
    /// Encodes the payload.
    pub fn to_bytes(self) -> [u8; 16] {
        (u128::from(self.through.0) << 64 | u128::from(self.sent_at.0)).to_be_bytes()
    }

    /// Decodes a pong's payload. Returns `None` if it is not 16 bytes long, for example because the pong
    /// answers one of the gateway's keepalive pings.
    pub fn from_bytes(payload: &[u8]) -> Option<Self> {
        let number = u128::from_be_bytes(payload.try_into().ok()?);
        Some(Self {
            through: Offset((number >> 64) as u64),
            sent_at: Time(number as u64),
        })
    }
}
