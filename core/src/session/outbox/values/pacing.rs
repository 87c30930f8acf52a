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
//! The idle link's round trip is the shortest one seen. But the route can change, and even the shortest ping may have
//! queued behind other messages. So a slow link is measured anew now and then, as in TCP BBR, by a *probe*: a ping that
//! travels alone. A value behind it would delay it, because TLS puts both into one record.

use std::ops::RangeInclusive;

use crate::log::Time;
use crate::session::slow_transfer_ms;

/// How long values may queue on the link, in milliseconds.
const QUEUE_MS: u64 = 250;
const FIRST_WINDOW_BYTES: u32 = 32 << 10;
/// The smallest window after a timely pong. A smaller one would need a ping for each small value.
const TIMELY_WINDOW_BYTES_MIN: u32 = 4 << 10;
/// A ping follows each quarter of the window, or this many bytes if that is less.
const UNPINGED_BYTES_MAX: u32 = 16 << 10;
/// The shortest time between two probes, in milliseconds. A link whose pongs take at most [`QUEUE_MS`] gets none.
const PROBE_INTERVAL_MS: u64 = 20_000;
/// The bounds of a client's recent upload, as the time that the slowest supported link would still need for it, in
/// milliseconds. From the first on, values are not paced. The second limits for how long.
const UPLOAD_MS: RangeInclusive<u64> = 800..=3_000;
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
    phase: Phase,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Phase {
    /// A ping goes ahead of the first value, so that even a large one does not delay the first pong.
    #[default]
    Starting,
    Flowing,
    /// Values wait until all are confirmed, for a probe.
    Draining,
    /// Values wait for the probe's pong.
    Probing,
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
    next_probe_at: Time,
    /// When the slowest supported link would have carried what the client has sent.
    upload_ends_at: Time,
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
            next_probe_at: Time::default(),
            upload_ends_at: Time::default(),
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
        let must_wait = self.is_full() && !self.is_uploading(now);
        if must_wait {
            self.deadline.get_or_insert(now.plus_ms(PONG_WAIT_MS));
        }
        must_wait
    }

    pub fn deadline(&self) -> Option<Time> {
        self.deadline
    }

    /// Counts bytes from the client.
    pub fn on_read(&mut self, bytes: usize, now: Time) {
        let ends_at = self
            .upload_ends_at
            .max(now)
            .plus_ms(slow_transfer_ms(bytes));
        self.upload_ends_at = ends_at.min(now.plus_ms(*UPLOAD_MS.end()));
    }

    /// Returns true if the client's pongs may be queued behind its own messages, so that they say nothing of the way to it.
    pub fn is_uploading(&self, now: Time) -> bool {
        self.upload_ends_at >= now.plus_ms(*UPLOAD_MS.start())
    }

    /// A client that has never answered is not paced until it does. Any other is pinged again, and half of its
    /// unconfirmed bytes are written off. So its values go on, but a long outage leaves few in the buffers.
    fn on_missing_pong(&mut self) {
        if self.idle_delay_ms.is_none() {
            self.window_bytes = u32::MAX;
        }
        self.progress.pinged = self.confirmed;
        self.progress.phase = Phase::Flowing;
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
        progress.phase = match progress.phase {
            Phase::Starting => Phase::Flowing,
            Phase::Draining if ahead_bytes == 0 => Phase::Probing,
            phase if is_needed && unpinged_bytes > 0 => phase,
            Phase::Flowing | Phase::Draining | Phase::Probing => return None,
        };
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
        if self.idle_delay_ms.is_none() {
            self.window_bytes = FIRST_WINDOW_BYTES;
        }
        if self.progress.phase == Phase::Probing {
            self.progress.phase = Phase::Flowing;
            self.idle_delay_ms = None;
        } else if u64::from(delay_ms) > QUEUE_MS && now >= self.next_probe_at {
            self.progress.phase = Phase::Draining;
            self.next_probe_at = now.plus_ms(PROBE_INTERVAL_MS);
        }
        let idle_delay_ms = self.idle_delay_ms.unwrap_or(u32::MAX).min(delay_ms);
        self.idle_delay_ms = Some(idle_delay_ms);

        let delay_ms = u64::from(delay_ms);
        let goal_ms = u64::from(idle_delay_ms) + QUEUE_MS;
        // One pong at most doubles what was on its way.
        let fitting =
            u64::from(ping.ahead_bytes).saturating_mul(goal_ms) / delay_ms.max(goal_ms / 2);
        let fitting_bytes = u32::try_from(fitting).unwrap_or(u32::MAX);
        if delay_ms > goal_ms {
            self.window_bytes = fitting_bytes.max(1);
        } else {
            self.window_bytes = fitting_bytes.max(self.kept_window_bytes());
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
        matches!(self.progress.phase, Phase::Draining | Phase::Probing)
            || self.unconfirmed_bytes() >= self.window_bytes
    }

    fn unconfirmed_bytes(&self) -> u32 {
        self.progress.sent.wrapping_sub(self.confirmed)
    }
}
