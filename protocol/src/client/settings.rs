//! Client settings, with presets that imitate the official SDKs.

use crate::wire::Subprotocol;

/// Timeouts, limits and retry behavior of a client. Durations are in milliseconds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClientSettings {
    /// The subprotocol to offer. It must be a JSON or protobuf one, because raw frames carry no ack ids or
    /// sequence ids.
    pub subprotocol: Subprotocol,
    /// The time allowed for resuming a session after its socket is lost.
    pub recovery_window_ms: u64,
    /// The pause after a failed attempt to connect or resume. A socket that is lost within this time of
    /// opening, without having received a frame, counts as a failed attempt. After the loss of any other
    /// socket, the client resumes without a pause.
    pub connect_retry_ms: u64,
    /// The timeout for one attempt, including the `connected` message of a new session, and the `renewed`
    /// message that `confirm_resume` waits for.
    pub connect_timeout_ms: u64,
    /// If true, a resume holds back the client's requests until the `renewed` message shows that the gateway has
    /// accepted it. So a request that was submitted while disconnected is not sent into a session that has already
    /// ended, which would make its outcome unknown. The driver must put `oncewire_client` in the URL of a new session.
    pub confirm_resume: bool,
    /// If true, each message is acknowledged on arrival. If false, only
    /// [`Client::acknowledge`](super::Client::acknowledge) acknowledges messages.
    pub acknowledge_on_receipt: bool,
    /// The delay before a sequence id is acknowledged. Without an open socket, the ack waits for the resume.
    pub sequence_ack_ms: u64,
    /// If true, a jump in sequence ids is acknowledged immediately, provided that `acknowledge_on_receipt` is
    /// set too. See [`QUICK_ACK_JUMP`].
    pub quick_ack: bool,
    /// If true, the delay of a scheduled sequence ack starts again when a socket opens for a resume.
    pub restart_ack_timer_on_resume: bool,
    /// The timeout after which an unacknowledged request is resent with the same ack id. `None` waits
    /// forever.
    pub ack_timeout_ms: Option<u64>,
    /// The pause before a request is sent again under the same ack id, after `InternalServerError` or, with
    /// `retry_too_many_requests`, after `TooManyRequests`. With `first_retry_ms`, this is the longest pause.
    pub request_retry_ms: u64,
    /// The pause before a request's first retry. It doubles with each further retry, up to
    /// `request_retry_ms`. If `None`, every pause is `request_retry_ms`.
    pub first_retry_ms: Option<u64>,
    /// The maximum number of retries of one request. A retry counts if its cause is the error
    /// `InternalServerError`, the expiry of `ack_timeout_ms` or, with `resend_to_new_session`, a lost
    /// session. Resending after a resume or after the error `TooManyRequests` does not count.
    pub request_retries_max: u32,
    /// Like `request_retries_max`, but only for events, where each retry calls the application's event
    /// handler again. The lower of the two limits applies.
    pub event_retries_max: u32,
    /// If true, a request that gets `TooManyRequests` is retried under the same ack id, without limit.
    pub retry_too_many_requests: bool,
    /// The maximum number of pending requests.
    pub pending_requests_max: usize,
    /// The maximum total size of the pending requests' frames, in bytes.
    pub pending_bytes_max: usize,
    /// The interval of periodic pings. `None` disables them, but not the pings that `watchdog` sends.
    pub ping_interval_ms: Option<u64>,
    /// The idle timeout: the socket is abandoned if nothing arrives for this long. `None` disables it.
    pub idle_timeout_ms: Option<u64>,
    /// How to detect a socket that is open but dead. `None` leaves that to the idle timeout.
    pub watchdog: Option<WatchdogSettings>,
    /// If true, requests are sent as soon as the socket opens, without waiting for the gateway's `connected`
    /// message. If the socket is lost before that message arrives, the session can't be resumed, and the
    /// outcome of those requests is unknown.
    pub requests_before_connected: bool,
    /// If true, a new session rejoins the client's groups.
    pub auto_rejoin: bool,
    /// If true, a new session sends the queued requests only at [`Client::send_queued`](super::Client::send_queued),
    /// so that the caller's own rejoins can go first.
    pub defer_queued: bool,
    /// The maximum number of groups to remember for rejoining, including pending joins.
    pub rejoin_groups_max: usize,
    /// If true, unacknowledged requests of a lost session are resent in the next one. That session does not
    /// know their ack ids, so they may execute twice. If false, they are reported as
    /// [`Unknown`](super::Outcome::Unknown).
    pub resend_to_new_session: bool,
    /// If true, the client asks for the tombstone of a session that ends. Beyond `recovery_window_ms`, it asks only with
    /// unanswered publishes or settlements. A publish that was executed is then done, and one that was not is sent in
    /// the next session, unless that has another user. The driver must put `oncewire_client` in the URL of a
    /// new session, `confirm_resume` must be on, and `requests_before_connected` must be off.
    pub use_tombstones: bool,
    /// The close code sent on `Input::Stop`. `None` closes without a code. Only 1000 makes a gateway end the
    /// session immediately.
    pub stop_code: Option<u16>,
}

/// When to test a socket with a ping, and when to replace it. Durations are in milliseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WatchdogSettings {
    /// The silence after which the client sends a ping.
    pub silence_ms: u64,
    /// The time that the gateway has to respond. If the socket stays silent for this long after a request,
    /// the client sends a ping. If it stays silent for this long after a ping, the client replaces it.
    pub response_timeout_ms: u64,
    /// The socket is replaced if a request has waited this long for its ack, and no other request was
    /// acknowledged in that time. This applies even if pings are answered, because the gateway may be cut off
    /// from its log. It does not apply while the first request that awaits an ack is an event, because the
    /// application's event handler may take long.
    ///
    /// It starts again with each [`Input::Progress`](super::Input::Progress). If it ends while messages keep
    /// arriving, the ack may be behind them, so it is twice as long on the next socket, until an ack arrives.
    pub ack_timeout_ms: u64,
}

/// The largest difference between the sequence ids of consecutive messages that does not trigger a quick
/// (immediate) ack.
pub const QUICK_ACK_JUMP: u64 = 300;

impl Default for ClientSettings {
    fn default() -> Self {
        Self {
            subprotocol: Subprotocol::JsonReliable,
            recovery_window_ms: 30_000,
            connect_retry_ms: 1_000,
            connect_timeout_ms: 10_000,
            confirm_resume: false,
            acknowledge_on_receipt: true,
            sequence_ack_ms: 1_000,
            quick_ack: true,
            restart_ack_timer_on_resume: false,
            ack_timeout_ms: Some(30_000),
            request_retry_ms: 1_000,
            first_retry_ms: None,
            request_retries_max: 3,
            event_retries_max: u32::MAX,
            retry_too_many_requests: false,
            pending_requests_max: 1024,
            pending_bytes_max: 4 * 1024 * 1024,
            ping_interval_ms: Some(20_000),
            idle_timeout_ms: Some(120_000),
            watchdog: None,
            requests_before_connected: false,
            auto_rejoin: true,
            defer_queued: false,
            rejoin_groups_max: 1000,
            resend_to_new_session: false,
            use_tombstones: false,
            stop_code: Some(1000),
        }
    }
}

impl ClientSettings {
    /// Imitates the official JavaScript client: quick ack, pings, no ack timeout, no close code on stop.
    pub fn like_javascript() -> Self {
        Self {
            ack_timeout_ms: None,
            requests_before_connected: true,
            stop_code: None,
            ..Self::default()
        }
    }

    /// Imitates the official Python client: no quick ack and no pings.
    pub fn like_python() -> Self {
        Self {
            quick_ack: false,
            ping_interval_ms: None,
            idle_timeout_ms: None,
            requests_before_connected: true,
            ..Self::default()
        }
    }

    /// Imitates the official Java client: a sequence ack every 5 s per socket, no quick ack and no pings.
    pub fn like_java() -> Self {
        Self {
            sequence_ack_ms: 5_000,
            restart_ack_timer_on_resume: true,
            ..Self::like_python()
        }
    }
}
