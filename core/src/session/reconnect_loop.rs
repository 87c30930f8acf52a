//! Slows down reconnect loops.
//!
//! A client that cannot handle a queued message may close its socket, resume its session and receive the same
//! message again, forever. After a few such resumes, the client has to wait before each further one. A client
//! that loses its network is not delayed: it did not close the socket, and may need to resume quickly.
//!
//! A resume makes no progress if the client soon closes the socket again, without having acknowledged the
//! first queued message.

use crate::log::Time;
use crate::wire::SequenceId;

/// The number of consecutive resumes without progress after which the next resume is delayed.
const RESUMES_WITHOUT_PROGRESS_MAX: u32 = 4;
/// The first delay, in milliseconds. It doubles with each further resume.
const RESUME_DELAY_MS_MIN: u64 = 500;
/// The maximum delay, in milliseconds.
const RESUME_DELAY_MS_MAX: u64 = 5_000;
/// A socket that lasts this many milliseconds is not part of a loop. A client that can't handle a redelivered
/// message would have closed it sooner.
const STABLE_SOCKET_MS: u64 = 1_000;

/// Detects a session's reconnect loop by counting consecutive resumes that made no progress.
#[derive(Debug, Default)]
pub struct ReconnectLoopDetector {
    resumes_without_progress: u32,
    /// The current socket, if it resumed with unacknowledged messages.
    socket: Option<ResumedSocket>,
}

/// A socket that resumed the session while messages were unacknowledged.
#[derive(Debug)]
struct ResumedSocket {
    resumed_at: Time,
    first_unacknowledged: SequenceId,
}

impl ReconnectLoopDetector {
    /// Records that a socket has resumed the session. `first_unacknowledged` is the id of the oldest message
    /// in the outbox, if any.
    pub fn on_resume(&mut self, now: Time, first_unacknowledged: Option<SequenceId>) {
        self.socket = first_unacknowledged.map(|first_unacknowledged| ResumedSocket {
            resumed_at: now,
            first_unacknowledged,
        });
    }

    /// Records that the socket was closed or lost. The resume counts as making no progress if the client
    /// closed the socket within `STABLE_SOCKET_MS` and the first unacknowledged message is still the same.
    /// Any other disconnect resets the count of such resumes.
    pub fn on_disconnect(
        &mut self,
        now: Time,
        is_closed_by_client: bool,
        first_unacknowledged: Option<SequenceId>,
    ) {
        let made_no_progress = self.socket.take().is_some_and(|socket| {
            is_closed_by_client
                && first_unacknowledged == Some(socket.first_unacknowledged)
                && now.0.saturating_sub(socket.resumed_at.0) < STABLE_SOCKET_MS
        });
        self.resumes_without_progress = if made_no_progress {
            self.resumes_without_progress.saturating_add(1)
        } else {
            0
        };
    }

    /// Returns the delay for the next resume in milliseconds, and a flag that is true if this is the loop's
    /// first delay. Returns `None` if there is no delay.
    pub fn resume_delay(&self) -> Option<(u64, bool)> {
        let excess = self
            .resumes_without_progress
            .checked_sub(RESUMES_WITHOUT_PROGRESS_MAX)?;
        let ms = RESUME_DELAY_MS_MIN
            .checked_shl(excess.min(16))
            .unwrap_or(RESUME_DELAY_MS_MAX);
        Some((ms.min(RESUME_DELAY_MS_MAX), excess == 0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates a resume at time `resumed_at` whose socket the client closes after `ms` milliseconds.
    fn resume_and_close(
        detector: &mut ReconnectLoopDetector,
        resumed_at: u64,
        ms: u64,
        first_unacknowledged: [Option<u64>; 2],
    ) {
        detector.on_resume(Time(resumed_at), first_unacknowledged[0]);
        detector.on_disconnect(Time(resumed_at + ms), true, first_unacknowledged[1]);
    }

    #[test]
    fn the_delay_starts_at_the_fifth_resume_without_progress_and_doubles_up_to_five_seconds() {
        let mut detector = ReconnectLoopDetector::default();
        let mut delays = Vec::new();
        for n in 0..10 {
            delays.push(detector.resume_delay().map(|(ms, _)| ms));
            resume_and_close(&mut detector, n * 2_000, STABLE_SOCKET_MS - 1, [Some(7); 2]);
        }
        let later = [500, 1_000, 2_000, 4_000, 5_000, 5_000];
        assert_eq!(delays, [[None; 4].as_slice(), &later.map(Some)].concat());
        detector.resumes_without_progress = u32::MAX;
        assert_eq!(detector.resume_delay(), Some((RESUME_DELAY_MS_MAX, false)));
    }

    #[test]
    fn an_ack_a_stable_socket_or_an_empty_outbox_resets_the_delay() {
        let cases = [
            (STABLE_SOCKET_MS - 1, [Some(7), Some(8)]),
            (STABLE_SOCKET_MS - 1, [Some(7), None]),
            (STABLE_SOCKET_MS, [Some(7), Some(7)]),
            (STABLE_SOCKET_MS - 1, [None, Some(7)]),
        ];
        for (ms, first_unacknowledged) in cases {
            let mut detector = ReconnectLoopDetector::default();
            (0..4).for_each(|n| resume_and_close(&mut detector, n, 0, [Some(7); 2]));
            assert_eq!(detector.resume_delay(), Some((RESUME_DELAY_MS_MIN, true)));
            resume_and_close(&mut detector, 10, ms, first_unacknowledged);
            assert_eq!(
                detector.resume_delay(),
                None,
                "{ms} {first_unacknowledged:?}"
            );
        }
    }

    #[test]
    fn a_client_that_keeps_losing_its_network_is_not_delayed() {
        let mut detector = ReconnectLoopDetector::default();
        for n in 0..100 {
            assert_eq!(detector.resume_delay(), None);
            detector.on_resume(Time(n), Some(7));
            detector.on_disconnect(Time(n), false, Some(7));
        }
    }
}
