//! Detects a socket that is open but no longer reaches a working gateway, for example because a gateway is
//! frozen or a router has forgotten the connection.

use super::ClientTime;
use super::settings::WatchdogSettings;

/// The action to take on a socket that may be dead. The order of the variants matters: if both are due at the
/// same time, `Reconnect` wins.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum WatchdogAction {
    Reconnect,
    Ping,
}

/// Tracks the activity on one socket, to decide when to ping it and when to replace it.
#[derive(Debug)]
pub(super) struct Watchdog {
    last_traffic_at: ClientTime,
    /// The time of the latest ack of a request or progress of a long transfer, initially the time the socket
    /// opened.
    last_progress_at: ClientTime,
    last_message_at: Option<ClientTime>,
    /// The start of the current wait for a response, or `None` if no response is expected. Any traffic ends
    /// or restarts the wait.
    awaits_response_since: Option<ClientTime>,
    /// The time of the first ping since the last traffic.
    pinged_at: Option<ClientTime>,
}

impl Watchdog {
    pub(super) fn new(now: ClientTime) -> Self {
        Self {
            last_traffic_at: now,
            last_progress_at: now,
            last_message_at: None,
            awaits_response_since: None,
            pinged_at: None,
        }
    }

    pub(super) fn expect_response(&mut self, now: ClientTime) {
        self.awaits_response_since.get_or_insert(now);
    }

    /// Notes that the peer has sent bytes. If requests are pending, a response is still expected,
    /// and the wait for it restarts.
    pub(super) fn on_traffic(&mut self, now: ClientTime, has_pending_requests: bool) {
        self.last_traffic_at = now;
        self.pinged_at = None;
        self.awaits_response_since = has_pending_requests.then_some(now);
    }

    /// Restarts the ack timeout.
    pub(super) fn on_progress(&mut self, now: ClientTime) {
        self.last_progress_at = now;
    }

    pub(super) fn on_message(&mut self, now: ClientTime) {
        self.last_message_at = Some(now);
    }

    /// Returns true if a message has arrived within the last `response_timeout_ms`.
    pub(super) fn is_receiving(&self, settings: WatchdogSettings, now: ClientTime) -> bool {
        self.last_message_at
            .is_some_and(|time| now < time.plus_ms(settings.response_timeout_ms))
    }

    pub(super) fn on_ping(&mut self, now: ClientTime) {
        self.pinged_at.get_or_insert(now);
    }

    /// Returns the action that is due first, and its time, assuming that no traffic comes before then:
    ///
    /// * `Ping`, after `silence_ms` without traffic, or after only `response_timeout_ms` while a response is
    ///   expected.
    /// * `Reconnect`, if there is no traffic for `response_timeout_ms` after a ping.
    /// * `Reconnect`, if a request has waited for `ack_timeout_ms` and there was no progress in that time.
    ///   `awaits_ack_since` is the time at which the waiting request was sent. `None` disables this case.
    pub(super) fn next_action(
        &self,
        settings: WatchdogSettings,
        awaits_ack_since: Option<ClientTime>,
    ) -> (ClientTime, WatchdogAction) {
        let after_silence = match self.pinged_at {
            Some(time) => (
                time.plus_ms(settings.response_timeout_ms),
                WatchdogAction::Reconnect,
            ),
            None => {
                let idle_at = self.last_traffic_at.plus_ms(settings.silence_ms);
                let late_at = self
                    .awaits_response_since
                    .map(|time| time.plus_ms(settings.response_timeout_ms));
                (
                    late_at.map_or(idle_at, |late_at| late_at.min(idle_at)),
                    WatchdogAction::Ping,
                )
            }
        };
        // An ack of any request restarts the ack timeout: a gateway that limits the rate is slow, but not
        // stuck.
        let Some(since) = awaits_ack_since else {
            return after_silence;
        };
        let stuck_at = since
            .max(self.last_progress_at)
            .plus_ms(settings.ack_timeout_ms);
        after_silence.min((stuck_at, WatchdogAction::Reconnect))
    }
}
