//! The limits that follow from a setting.

use std::time::Duration;

use oncewire_core::session::RateLimits;

use super::limits::RequestIdWindow;
use super::{Config, machine_memory_bytes};

/// The burst size of rate limits: an idle client may save up this many seconds of each rate.
const BURST_SECONDS: u64 = 5;
/// The time for which an idle HTTP connection stays open if there are trusted proxies. A proxy responds with
/// 502 if it uses a connection that the gateway has just closed, and some keep theirs for ten minutes.
const PROXY_KEEP_ALIVE: Duration = Duration::from_secs(620);
/// The minimum time for which REST request ids are remembered, in seconds.
const REQUEST_ID_SECONDS_MIN: u32 = 300;
/// The lower bound of [`RequestIdWindow::ids_max`].
const REQUEST_IDS_MIN: u32 = 100_000;
/// The upper bound of [`RequestIdWindow::ids_max`]. Each id takes 40 bytes in every checkpoint.
const REQUEST_IDS_MAX: u32 = 1_000_000;
/// The memory of the machine for each socket that is allowed by default, in bytes. An idle socket with TLS takes about a
/// third of that.
const MEMORY_PER_SOCKET_BYTES: u64 = 32 * 1024;

impl Config {
    /// Returns the number of file descriptors that the gateway may use, or `None` if there is no limit. That is the lower
    /// of `sockets_max` and `open_files_max`, the operating system's limit.
    pub fn descriptors_max(&self, open_files_max: Option<u64>) -> Option<u64> {
        let sockets_max = self.sockets_max.or(self.sockets_by_memory());
        sockets_max.into_iter().chain(open_files_max).min()
    }

    /// Returns the number of sockets that the memory allows, or `None` if it is unknown or `sockets_max` is set.
    pub fn sockets_by_memory(&self) -> Option<u64> {
        if self.sockets_max.is_some() {
            return None;
        }
        Some(machine_memory_bytes()? / MEMORY_PER_SOCKET_BYTES)
    }

    /// Returns the maximum number of connections per listener that have not finished their request head or
    /// their upgrade.
    pub fn handshakes_max(&self) -> usize {
        let derived = 2 * self.http_connections_max;
        self.limits.handshakes_max.unwrap_or(derived)
    }

    /// Returns the maximum number of events that clients may wait for at one event handler.
    pub fn handler_requests_max(&self) -> usize {
        2 * self.http_connections_max
    }

    /// Returns the time limit for an HTTP request, an upgrade, or a blocked write of a response.
    pub fn request_timeout(&self) -> Duration {
        Duration::from_secs(self.request_timeout_seconds)
    }

    /// Returns the time for which an idle HTTP connection stays open.
    pub fn keep_alive(&self) -> Duration {
        if self.trusted_proxies.is_empty() {
            self.limits.keep_alive
        } else {
            PROXY_KEEP_ALIVE
        }
    }

    /// Returns a hub's window of REST request ids. It grows with the window of message ids, but does not
    /// shrink with it, because the server SDKs rely on it whenever they retry.
    pub fn request_id_window(&self, hub: &str) -> RequestIdWindow {
        if let Some(window) = self.limits.request_id_window {
            return window;
        }
        let settings = self.hub(hub);
        RequestIdWindow {
            seconds: settings
                .message_id_window_seconds
                .max(REQUEST_ID_SECONDS_MIN),
            ids_max: settings
                .message_id_messages_max
                .clamp(REQUEST_IDS_MIN, REQUEST_IDS_MAX),
        }
    }

    /// Returns a hub's rate limits.
    pub fn rate_limits(&self, hub: &str) -> RateLimits {
        let settings = self.hub(hub);
        RateLimits {
            messages_per_second: settings.messages_per_second,
            bytes_per_second: settings.bytes_per_second,
            burst_seconds: BURST_SECONDS,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Overrides;

    fn read(text: &str) -> Config {
        Config::from_toml(text, Overrides::default()).unwrap()
    }

    #[test]
    fn the_limits_have_their_documented_values() {
        let config = Config::default();
        assert_eq!(config.handshakes_max(), 4096);
        assert_eq!(config.handler_requests_max(), 4096);
        assert_eq!(config.request_timeout().as_secs(), 30);
        assert_eq!(config.keep_alive().as_secs(), 75);
        let limits = config.limits;
        assert_eq!(limits.head_timeout.as_secs(), 10);
        assert_eq!(limits.socket_slots, None);
        assert_eq!(limits.requests.requests_max, 1024);
        assert_eq!(limits.requests.request_bytes_max, 4_194_304);
        assert_eq!(limits.requests.reply_bytes_max, 65_536);
        assert_eq!(limits.ack_window_ids, 10_000);
        assert_eq!(limits.groups_per_session_max, 10_000);
    }

    #[test]
    fn memory_limits_the_sockets_unless_a_setting_or_the_open_files_do() {
        let by_memory = machine_memory_bytes().map(|bytes| bytes / 32_768);
        assert_eq!(Config::default().descriptors_max(None), by_memory);
        assert_eq!(Config::default().descriptors_max(Some(64)), Some(64));
        let raised = read("sockets_max = 100000000");
        assert_eq!(raised.descriptors_max(Some(u64::MAX)), Some(100_000_000));
        assert_eq!(raised.descriptors_max(Some(1024)), Some(1024));
    }

    #[test]
    fn idle_connections_outlast_those_of_a_proxy() {
        let config = read("trusted_proxies = ['10.0.0.0/8']");
        assert!(config.keep_alive() > Duration::from_secs(600));
    }

    #[test]
    fn the_window_of_request_ids_grows_with_that_of_message_ids_but_never_shrinks() {
        let config = read(
            "[hubs.small]\nmessage_id_window_seconds = 60\nmessage_id_messages_max = 1000\n\
             [hubs.large]\nmessage_id_window_seconds = 3600\nmessage_id_messages_max = 200000\n\
             [hubs.huge]\nmessage_id_messages_max = 10000000",
        );
        for (hub, seconds, ids_max) in [
            ("other", 300, 100_000),
            ("small", 300, 100_000),
            ("large", 3600, 200_000),
            ("huge", 300, REQUEST_IDS_MAX),
        ] {
            let expected = RequestIdWindow { seconds, ids_max };
            assert_eq!(config.request_id_window(hub), expected, "{hub}");
        }
    }

    #[test]
    fn a_hub_overrides_individual_rates() {
        let config = read(
            "messages_per_second = 1\nbytes_per_second = 2\n[hubs.Game]\nmessages_per_second = 0",
        );
        for (hub, messages) in [("chat", 1), ("GAME", 0)] {
            let expected = RateLimits {
                messages_per_second: messages,
                bytes_per_second: 2,
                burst_seconds: 5,
            };
            assert_eq!(config.rate_limits(hub), expected, "{hub}");
        }
        assert!(Config::default().rate_limits("chat").is_unlimited());
    }
}
