//! A hub's configuration.

use std::sync::Arc;

use super::name_index::HashKey;
use super::space::StoreSpace;
use crate::log::OPEN_MESSAGES_MAX;
use crate::session::{OutboxLimits, Pool, RequestLimits};

/// The configuration of a hub. A record's effect on shared state never depends on it: the values that the
/// fold needs are copied into records, such as a session's `Opened` record (R5).
#[derive(Debug, Clone)]
pub struct HubConfig {
    /// Limits on each session's outbox.
    pub outbox: OutboxLimits,
    /// The number of sessions above which the hub writes their ack floors less often than once a second, so that
    /// it writes about this many a second. Tests lower it.
    pub ack_floors_per_second: u64,
    /// Limits on each socket's pending requests, and on the replies that wait to be sent to it.
    pub requests: RequestLimits,
    /// The number of entries for a new session's executed ack ids. Each is one id, or a range of them.
    pub ack_window_ids: u32,
    /// The executed ack ids that keep their fingerprints.
    pub fingerprints: FingerprintLimits,
    /// The time that a new session waits for its client after losing its socket, in seconds.
    pub session_retention_seconds: u32,
    /// A shorter retention, in seconds, for a client that has sent a close frame without a close code. Such a
    /// client has either stopped for good, or will resume at once.
    pub retention_after_close_seconds: u32,
    /// The number of sessions in the process, including those without a socket, at which their pool is
    /// full. A resume, or a session restored from the log, is never refused.
    pub sessions_max: usize,
    /// The number of one user's sessions in this hub at which new ones are refused.
    pub sessions_per_user_max: Option<usize>,
    /// The number of groups per session at which a client's joins are refused. The application may add a
    /// session to twice as many.
    pub groups_per_session_max: usize,
    /// True if the hub's log is in memory, where a retained record takes more space than its encoding.
    pub is_log_in_memory: bool,
    /// The bytes of the subscriptions' backlogs, in all hubs that share this hub's store.
    pub backlogs: Arc<Pool>,
    /// The size at which `backlogs` is full, in bytes. It replaces the pool's own capacity, because the size of
    /// a store can change. The pool is also full once it has half of [`StoreSpace::usable_bytes`].
    pub backlogs_bytes_max: u64,
    /// The number of a subscription's held messages at which its cursor stops. By default, the limit on all its open
    /// messages comes first. Tests lower it.
    pub held_messages_max: usize,
    /// The free space of this hub's store.
    pub space: Arc<StoreSpace>,
    /// If true, a session ends when the event handler fails to handle an event that its client sent. A raw
    /// client's session always ends in that case.
    pub closes_on_event_failure: bool,
    /// A size limit, in bytes, that keeps the records which the gateway itself builds within the log's limit
    /// on a record's size. It applies to:
    ///
    /// * the payload of an invocation's response, which is not stored if it is larger;
    /// * the presence messages of one record;
    /// * the messages of a subscription that are combined into one record.
    pub response_bytes_max: usize,
    /// The key of the indexes that find sessions and groups. A hub that serves clients needs a random one.
    pub hash_key: HashKey,
    /// True while the configuration has rules that the hub can't adopt by itself. It only changes the advice in errors.
    pub is_rule_change_waiting: bool,
}

/// An ack id keeps its fingerprint while either limit covers it, and the session's ack window has room. Without one,
/// a request with that id gets `AlreadyUsed`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FingerprintLimits {
    /// The number of a session's newest ids that keep theirs at any age.
    pub newest: u64,
    /// The age up to which an id keeps it, in milliseconds. Time that the session is away does not count.
    pub age_ms: u64,
}

impl Default for HubConfig {
    fn default() -> Self {
        Self {
            outbox: OutboxLimits {
                messages_max: 30_000,
                bytes_max: 32 << 20,
            },
            ack_floors_per_second: 100_000,
            requests: RequestLimits {
                requests_max: 1024,
                request_bytes_max: 4 << 20,
                reply_bytes_max: 64 << 10,
            },
            ack_window_ids: 10_000,
            fingerprints: FingerprintLimits {
                newest: 64,
                age_ms: 120_000,
            },
            session_retention_seconds: 60,
            retention_after_close_seconds: 10,
            sessions_max: usize::MAX,
            sessions_per_user_max: None,
            groups_per_session_max: 10_000,
            is_log_in_memory: false,
            backlogs: Pool::new(usize::MAX),
            backlogs_bytes_max: u64::MAX,
            held_messages_max: OPEN_MESSAGES_MAX,
            space: Arc::default(),
            closes_on_event_failure: false,
            response_bytes_max: 1 << 20,
            hash_key: HashKey::default(),
            is_rule_change_waiting: false,
        }
    }
}
