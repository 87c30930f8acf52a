//! Counts the bytes that a socket has written and that its client may not have received yet.
//!
//! The buffers of kernels and proxies can take megabytes at once, and a client answers a ping only after it has
//! received all that precedes it. So the time to wait for a pong depends on this count. A ping carries the number
//! of bytes written before it, and its pong returns that number.

use std::sync::atomic::{AtomicU32, Ordering};

use bytes::BytesMut;

use super::frames;

/// A ping that follows fewer unconfirmed bytes has no payload.
const CONFIRM_BYTES_MIN: usize = 16 * 1024;
/// A ping is due each time that the output passes a multiple of this. Its pong tells that those bytes are no longer
/// in transit, so a link that dies afterwards gets no extra time.
const PING_EVERY_BYTES: u32 = 256 * 1024;

/// Two positions in a socket's output, in bytes. They wrap around.
#[derive(Debug, Default)]
pub struct Transit {
    /// Changed only by the writer.
    written: AtomicU32,
    /// Changed only by the reader. A client can forge it, so the caller must limit what follows from it.
    confirmed: AtomicU32,
}

impl Transit {
    /// Handles a pong's payload. Ignores one that does not answer a ping from `write_ping`.
    pub fn on_pong(&self, payload: &[u8]) {
        if let Ok(position) = payload.try_into() {
            let position = u32::from_be_bytes(position);
            self.confirmed.store(position, Ordering::Relaxed);
        }
    }

    /// Counts bytes that precede any later ping. Returns true if a ping should follow them.
    pub(super) fn on_written(&self, bytes: usize) -> bool {
        let before = self.written.load(Ordering::Relaxed);
        let after = before.wrapping_add(bytes as u32);
        self.written.store(after, Ordering::Relaxed);
        before / PING_EVERY_BYTES != after / PING_EVERY_BYTES
    }

    /// Returns the number of written bytes that no pong has confirmed.
    pub(super) fn unconfirmed_bytes(&self) -> usize {
        let written = self.written.load(Ordering::Relaxed);
        let confirmed = self.confirmed.load(Ordering::Relaxed);
        written.wrapping_sub(confirmed) as usize
    }

    /// Appends a keepalive ping.
    pub(super) fn write_ping(&self, out: &mut BytesMut) {
        if self.unconfirmed_bytes() < CONFIRM_BYTES_MIN {
            return frames::write_ping(&[], out);
        }
        let written = self.written.load(Ordering::Relaxed);
        frames::write_ping(&written.to_be_bytes(), out);
    }
}
