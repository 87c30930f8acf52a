//! The limits that are fixed instead of being settings.

use std::time::Duration;

use oncewire_core::hub::{FingerprintLimits, HubConfig};
use oncewire_core::session::RequestLimits;

/// The fixed limits. Users can't change them, but tests that run a gateway in their own process can.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Limits {
    /// Replaces the value that `Config::handshakes_max` derives.
    pub handshakes_max: Option<usize>,
    /// The time that a client has to send a request head.
    pub head_timeout: Duration,
    /// The time for which an idle HTTP connection stays open if there are no trusted proxies.
    pub keep_alive: Duration,
    /// Replaces the number of slots for WebSockets and Server-Sent Events, which is derived from `Config::descriptors_max`.
    pub socket_slots: Option<usize>,
    /// The limits on a socket's pending requests and replies.
    pub requests: RequestLimits,
    /// The number of entries for a session's executed ack ids. It must be at least `requests.requests_max`,
    /// because a request and its duplicate can be that many requests apart.
    pub ack_window_ids: u32,
    /// The executed ack ids that keep their fingerprints.
    pub fingerprints: FingerprintLimits,
    /// The maximum number of groups that a client may join. The application may add it to twice as many.
    pub groups_per_session_max: usize,
    /// Replaces the value that `Config::request_id_window` derives.
    pub request_id_window: Option<RequestIdWindow>,
    /// The times from which a `connect` handler counts as slow or hanging.
    pub connect_times: ConnectTimes,
}

impl Default for Limits {
    fn default() -> Self {
        let hub = HubConfig::default();
        Self {
            handshakes_max: None,
            head_timeout: Duration::from_secs(10),
            keep_alive: Duration::from_secs(75),
            socket_slots: None,
            requests: hub.requests,
            ack_window_ids: hub.ack_window_ids,
            fingerprints: hub.fingerprints,
            groups_per_session_max: hub.groups_per_session_max,
            request_id_window: None,
            connect_times: ConnectTimes::default(),
        }
    }
}

/// The times from which a `connect` handler counts as slow or hanging.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ConnectTimes {
    /// The duration from which a call is slow. Only slow calls and timeouts can be signs of overload.
    pub slow_call: Duration,
    /// The time after which a call counts as hanging, if no turn has come free or a call that began this much later has
    /// succeeded.
    pub stall: Duration,
}

impl Default for ConnectTimes {
    fn default() -> Self {
        Self {
            slow_call: Duration::from_secs(3),
            stall: Duration::from_secs(3),
        }
    }
}

/// The REST request ids that a hub remembers, so that it executes a retried request only once.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RequestIdWindow {
    /// The time for which an id is remembered.
    pub seconds: u32,
    /// The maximum number of ids of each kind. At the limit, the oldest is dropped.
    pub ids_max: u32,
}
