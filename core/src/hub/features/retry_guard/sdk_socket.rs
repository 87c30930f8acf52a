//! The state of a socket that gets receipts, which `receipts` describes.

use crate::log::{Offset, Time};
use crate::session::AttachId;
use crate::wire::ReconnectionToken;

/// What the holder knows of a socket that may be an SDK's.
#[derive(Debug)]
pub struct SdkSocket {
    pub(super) socket: AttachId,
    /// The session's token, without a receipt.
    pub(super) token: ReconnectionToken,
    pub(super) probe: Probe,
    /// The offset in the last receipt on this socket.
    pub(super) sent_through: Offset,
}

/// The progress of the test whether a client stays quiet at a further `connected`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Probe {
    NotBegun,
    /// The ping was queued at this time.
    AwaitsPong(Time),
    /// The client passes unless it sends a request before this time.
    AwaitsAnswer(Time),
    Passed,
    Failed,
}

impl SdkSocket {
    /// Returns the approximate size in memory, in bytes.
    pub(super) fn memory_bytes(&self) -> usize {
        size_of::<Self>() + self.token.0.len()
    }

    /// Returns true while the probe holds acks back.
    pub(super) fn is_probing(&self) -> bool {
        matches!(self.probe, Probe::AwaitsPong(_) | Probe::AwaitsAnswer(_))
    }

    /// Returns true if the publishes of `socket` are to get receipts.
    pub(super) fn serves(&self, socket: AttachId) -> bool {
        self.socket == socket && self.probe != Probe::Failed
    }

    /// Notes that the client has sent a request.
    pub(super) fn on_request(&mut self) {
        if let Probe::AwaitsAnswer(_) = self.probe {
            self.probe = Probe::Failed;
        }
    }
}
