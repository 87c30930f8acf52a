//! Keeps `latest` values out of the buffers of kernels and proxies, where no newer value can replace them.
//!
//! This is congestion control by delay, like TCP Vegas, but from end to end. A value waits in the outbox while a *window*
//! of earlier values is unconfirmed. A WebSocket ping follows the values, and its pong confirms them. Sequence acks would
//! not do: they come late, and plain sockets send none.
//!
//! The window is what the link carries in a round trip plus [`QUEUE_MS`]. Suppose that an idle link's round trip takes
//! 50 ms, so the goal is 300 ms. If a ping behind 12 kB is answered after 900 ms, the window becomes 4 kB. If it is
//! answered after 200 ms, the window grows to 18 kB.
//!
//! The idle link's round trip comes from a *probe*: a ping with no value ahead of it.

use crate::log::Time;

/// How long values may queue on the link, in milliseconds.
const QUEUE_MS: u64 = 250;
const FIRST_WINDOW_BYTES: u32 = 32 << 10;
/// The smallest window after a timely pong. A smaller one would need a ping for each small value.
const TIMELY_WINDOW_BYTES_MIN: u32 = 4 << 10;
/// A ping follows each quarter of the window, or this many bytes if that is less.
const UNPINGED_BYTES_MAX: u32 = 16 << 10;
/// A probe that took longer than [`QUEUE_MS`] may have queued behind other messages, and values would then keep that queue
/// full. So it is repeated after this many milliseconds, as in TCP BBR.
const SLOW_PROBE_VALID_MS: u32 = 10_000;
/// How long a value waits without any pong, in milliseconds. See [`Pacer::on_missing_pong`].
pub const PONG_WAIT_MS: u64 = 5_000;

/// The payload of a ping, which its pong returns. A client that forges it changes only its own window.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PacingPing {
    /// The socket's `Progress::sent` at the ping.
    position: u32,
    /// The bytes of values that were unconfirmed then.
    ahead_bytes: u32,
    /// The low bits of the time, in milliseconds.
    sent_at: u32,
}

impl PacingPing {
    pub(super) fn to_bytes(self) -> [u8; 12] {
        let mut bytes = [0; 12];
        bytes[..4].copy_from_slice(&self.position.to_be_bytes());
        bytes[4..8].copy_from_slice(&self.ahead_bytes.to_be_bytes());
        bytes[8..].copy_from_slice(&self.sent_at.to_be_bytes());
        bytes
    }

    /// Decodes a pong's payload. Returns `None` if it answers another kind of ping.
    pub fn from_bytes(payload: &[u8]) -> Option<Self> {
        let (&[position, ahead_bytes, sent_at], []) = payload.as_chunks() else {
            return None;
        };
        Some(Self {
            position: u32::from_be_bytes(position),
            ahead_bytes: u32::from_be_bytes(ahead_bytes),
            sent_at: u32::from_be_bytes(sent_at),
        })
    }
}

/// What has been handed to the writer. Positions count the bytes of values, and wrap around.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Progress {
    sent: u32,
    /// The position of the last ping.
    pinged: u32,
    probe: Probe,
}

/// Whether the idle link's round trip is to be measured.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Probe {
    /// When the link happens to be idle. This follows each late pong, because the route may have changed.
    #[default]
    Wanted,
    /// Now, so values wait until the link is idle.
    Urgent,
    Sent,
}

#[derive(Debug)]
pub(super) struct Pacer {
    /// The caller puts an earlier one back if the writer returns values or pings.
    pub progress: Progress,
    /// The position of the last pong.
    confirmed: u32,
    window_bytes: u32,
    /// The round trip of the idle link, in milliseconds. `None` until the first pong.
    idle_delay_ms: Option<u32>,
    /// The `PacingPing::sent_at` of the last probe that was answered.
    probed_at: u32,
    /// Set while a value waits.
    deadline: Option<Time>,
}

impl Default for Pacer {
    fn default() -> Self {
        Self {
            progress: Progress::default(),
            confirmed: 0,
            window_bytes: FIRST_WINDOW_BYTES,
            idle_delay_ms: None,
            probed_at: 0,
            deadline: None,
        }
    }
}

impl Pacer {
    /// Returns true if the next value must wait for a pong, or until [`Pacer::deadline`].
    pub fn must_wait(&mut self, now: Time) -> bool {
        if self.deadline.take_if(|deadline| now >= *deadline).is_some() {
            self.on_missing_pong();
        }
        let must_wait = self.is_full();
        if must_wait {
            self.deadline.get_or_insert(now.plus_ms(PONG_WAIT_MS));
        }
        must_wait
    }

    pub fn deadline(&self) -> Option<Time> {
        self.deadline
    }

    /// A client that has never answered is not paced until it does. Any other is pinged again, and half of its
    /// unconfirmed bytes are written off. So its values go on, but a long outage leaves few in the buffers.
    fn on_missing_pong(&mut self) {
        if self.idle_delay_ms.is_none() {
            self.window_bytes = u32::MAX;
        }
        self.progress.pinged = self.confirmed;
        self.progress.probe = Probe::Wanted;
        let written_off = self.unconfirmed_bytes().div_ceil(2);
        self.confirmed = self.confirmed.wrapping_add(written_off);
    }

    /// Counts a value of this many bytes on the wire.
    pub fn on_sent(&mut self, bytes: usize) {
        self.progress.sent = self.progress.sent.wrapping_add(bytes as u32);
        self.deadline = None;
    }

    /// Returns the ping to send now, if one is due. Call it before and after each value, and when a value must wait.
    pub fn take_ping(&mut self, now: Time) -> Option<PacingPing> {
        let ahead_bytes = self.unconfirmed_bytes();
        let is_full = self.is_full();
        let progress = &mut self.progress;
        let unpinged_bytes = progress.sent.wrapping_sub(progress.pinged);
        let is_needed = is_full || unpinged_bytes >= UNPINGED_BYTES_MAX.min(self.window_bytes / 4);
        if ahead_bytes == 0 && progress.probe != Probe::Sent {
            progress.probe = Probe::Sent;
        } else if !is_needed || unpinged_bytes == 0 {
            return None;
        }
        progress.pinged = progress.sent;
        Some(PacingPing {
            position: progress.sent,
            ahead_bytes,
            sent_at: now.0 as u32,
        })
    }

    pub fn on_pong(&mut self, ping: PacingPing, now: Time) {
        self.confirmed = ping.position;
        self.deadline = None;
        let delay_ms = (now.0 as u32).wrapping_sub(ping.sent_at);
        let idle_delay_ms = match self.idle_delay_ms {
            Some(idle_delay_ms) if ping.ahead_bytes > 0 => idle_delay_ms.min(delay_ms),
            Some(_) => delay_ms,
            None => {
                self.window_bytes = FIRST_WINDOW_BYTES;
                delay_ms
            }
        };
        self.idle_delay_ms = Some(idle_delay_ms);
        if ping.ahead_bytes == 0 {
            self.probed_at = ping.sent_at;
        }

        let delay_ms = u64::from(delay_ms);
        let goal_ms = u64::from(idle_delay_ms) + QUEUE_MS;
        // One pong at most doubles what was on its way.
        let fitting =
            u64::from(ping.ahead_bytes).saturating_mul(goal_ms) / delay_ms.max(goal_ms / 2);
        let fitting_bytes = u32::try_from(fitting).unwrap_or(u32::MAX);
        if delay_ms > goal_ms {
            self.window_bytes = fitting_bytes.max(1);
            self.progress.probe = Probe::Wanted;
        } else {
            self.window_bytes = fitting_bytes.max(self.kept_window_bytes());
        }
        let is_probe_old = ping.sent_at.wrapping_sub(self.probed_at) >= SLOW_PROBE_VALID_MS;
        if is_probe_old && u64::from(idle_delay_ms) > QUEUE_MS {
            self.progress.probe = Probe::Urgent;
        }
    }

    /// Returns what a timely pong leaves of the window. A large one that goes unused shrinks, or it would all fill with
    /// old values in the next outage.
    fn kept_window_bytes(&self) -> u32 {
        let shrunk = self.window_bytes - self.window_bytes / 8;
        let least = self
            .window_bytes
            .clamp(TIMELY_WINDOW_BYTES_MIN, FIRST_WINDOW_BYTES);
        shrunk.max(least)
    }

    fn is_full(&self) -> bool {
        match self.progress.probe {
            Probe::Urgent => self.unconfirmed_bytes() > 0,
            Probe::Wanted | Probe::Sent => self.unconfirmed_bytes() >= self.window_bytes,
        }
    }

    fn unconfirmed_bytes(&self) -> u32 {
        self.progress.sent.wrapping_sub(self.confirmed)
    }
}
