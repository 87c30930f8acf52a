//! Slows down reconnect loops.
//!
//! A client that cannot handle a queued message may close its socket, resume its session and receive the same
//! message again, forever. Such a client has to wait before each further resume. A client that loses its
//! network is not delayed: it did not close the socket, and may need to resume quickly.

use crate::log::Time;
use crate::wire::SequenceId;

/// The number of consecutive resumes without progress after which the next resume is delayed.
const RECOVERIES_IN_VAIN_MAX: u32 = 4;
/// The first delay, in milliseconds. It doubles with each further resume.
const WAIT_MS_MIN: u64 = 500;
/// The maximum delay, in milliseconds.
const RECOVERY_WAIT_MS_MAX: u64 = 5_000;
/// A socket that lasted this many milliseconds is assumed not to have been closed because of its first
/// message.
const SOCKET_MS: u64 = 1_000;

/// Detects a session's reconnect loop by counting consecutive resumes that made no progress.
#[derive(Debug, Default)]
pub struct Recoveries {
    in_vain: u32,
    /// Boxed, because it is `None` for most sessions.
    socket: Option<Box<Recovered>>,
}

/// A socket that resumed the session while messages were unacknowledged.
#[derive(Debug)]
struct Recovered {
    at: Time,
    first_unacknowledged: SequenceId,
}

impl Recoveries {
    /// Records that a socket has resumed the session.
    pub fn recovered(&mut self, now: Time, first_unacknowledged: Option<SequenceId>) {
        let recovered = |first_unacknowledged| Box::new(Recovered { at: now, first_unacknowledged });
        self.socket = first_unacknowledged.map(recovered);
    }

    /// Records that the socket was closed or lost. The resume counts as making no progress if the client
    /// closed the socket within `SOCKET_MS` and the first unacknowledged message is still the same.
    pub fn over(&mut self, now: Time, is_closed_by_client: bool, first_unacknowledged: Option<SequenceId>) {
        let was_in_vain = self.socket.take().is_some_and(|socket| {
            is_closed_by_client
                && first_unacknowledged == Some(socket.first_unacknowledged)
                && now.0.saturating_sub(socket.at.0) < SOCKET_MS
        });
        self.in_vain = if was_in_vain { self.in_vain.saturating_add(1) } else { 0 };
    }

    /// Returns the delay for the next resume in milliseconds, and true if it is the first delay of this loop.
    /// Returns `None` if there is no delay.
    pub fn wait(&self) -> Option<(u64, bool)> {
        let beyond = self.in_vain.checked_sub(RECOVERIES_IN_VAIN_MAX)?;
        let ms = WAIT_MS_MIN.checked_shl(beyond.min(16)).unwrap_or(RECOVERY_WAIT_MS_MAX);
        Some((ms.min(RECOVERY_WAIT_MS_MAX), beyond == 0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates a resume at time `at` whose socket the client closes after `ms` milliseconds.
    fn recover(recoveries: &mut Recoveries, at: u64, ms: u64, first: [Option<u64>; 2]) {
        recoveries.recovered(Time(at), first[0]);
        recoveries.over(Time(at + ms), true, first[1]);
    }

    #[test]
    fn from_the_fifth_recovery_in_vain_on_each_waits_longer_up_to_five_seconds() {
        let mut recoveries = Recoveries::default();
        let mut waits = Vec::new();
        for n in 0..10 {
            waits.push(recoveries.wait().map(|(ms, _)| ms));
            recover(&mut recoveries, n * 2_000, SOCKET_MS - 1, [Some(7); 2]);
        }
        let later = [500, 1_000, 2_000, 4_000, 5_000, 5_000];
        assert_eq!(waits, [[None; 4].as_slice(), &later.map(Some)].concat());
        recoveries.in_vain = u32::MAX;
        assert_eq!(recoveries.wait(), Some((RECOVERY_WAIT_MS_MAX, false)));
    }

    #[test]
    fn an_ack_a_longer_life_or_nothing_to_send_ends_the_row() {
        let ends = [
            (SOCKET_MS - 1, [Some(7), Some(8)]),
            (SOCKET_MS - 1, [Some(7), None]),
            (SOCKET_MS, [Some(7), Some(7)]),
            (SOCKET_MS - 1, [None, Some(7)]),
        ];
        for (ms, first) in ends {
            let mut recoveries = Recoveries::default();
            (0..4).for_each(|n| recover(&mut recoveries, n, 0, [Some(7); 2]));
            assert_eq!(recoveries.wait(), Some((WAIT_MS_MIN, true)));
            recover(&mut recoveries, 10, ms, first);
            assert_eq!(recoveries.wait(), None, "{ms} {first:?}");
        }
    }

    #[test]
    fn a_client_that_is_cut_off_again_and_again_does_not_wait() {
        let mut recoveries = Recoveries::default();
        for n in 0..100 {
            assert_eq!(recoveries.wait(), None);
            recoveries.recovered(Time(n), Some(7));
            recoveries.over(Time(n), false, Some(7));
        }
    }
}
