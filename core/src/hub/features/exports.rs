//! The types and limits of features that are part of the public interface of `hub`.

pub use super::ack_floor::{
    ACK_FLOOR_DELAY_MS, ACK_FLOOR_DELAY_MS_MAX, ACK_FLOORS_PER_RECORD_MAX, ack_floor_delay_ms,
};
pub use super::group_states::requests::{GROUP_STATES_MAX, STATE_SUBSCRIPTIONS_MAX};
pub use super::history::buffers::{HISTORY_MESSAGE_BYTES, HistorySize, HistoryView};
pub use super::history::listing::{
    Cursor, HistoryPage, PAGE_BYTES_MAX, PAGE_SCAN_BYTES_MAX, PageError, PageReader, PageStart,
};
pub use super::history::losses::LossSearch;
pub use super::history::reader::ReaderStart;
pub use super::invocations::RUNNING_INVOCATIONS_MAX;
pub use super::invocations::session::{INVOCATION_IDS_MAX, RESPONSES_BYTES_MAX, RESPONSES_MAX};
pub use super::message_ids::state::MESSAGE_ID_BYTES;
pub use super::presence::away::{AWAY_AFTER_MS, AWAY_MEMBERSHIPS_IN_FLIGHT_MAX};
pub use super::presence::events::PRESENCE_EVENTS_IN_FLIGHT_MAX;
pub use super::producers::PRODUCERS_MAX;
pub use super::reports::REPORT_DELAY_MS;
pub use super::retry_guard::GUARD_PING_INTERVAL_MS;
pub use super::retry_guard::receipts::{PROBE_ANSWER_WAIT_MS, PROBE_PONG_WAIT_MS, split_receipt};
pub use super::retry_guard::session::UNCONFIRMED_MAX;
pub use super::rules::{RulesStatus, WantedRules};
pub use super::streams::STREAM_PING_INTERVAL_MS;
pub use super::streams::append::{AppendError, AppendStep, StreamAppend};
pub use super::streams::cancels::{FINISHED_STREAMS_MAX, PENDING_CANCELS_MAX};
pub use super::streams::ends::REMEMBERED_STREAMS_BYTES_MAX;
pub use super::streams::session::ENDED_STREAMS_MAX;
pub use super::subscriptions::EXTENT_BYTES;
pub use super::subscriptions::backpressure::{BacklogFull, BacklogLimit};
pub use super::subscriptions::crowding::GROUP_WAIT_MS;
pub use super::subscriptions::leader::{EXPIRY_GRACE_SECONDS_MAX, READS_MAX};
pub use super::subscriptions::listing::{
    Backlogs, LIST_BYTES_MAX, ListError, ListedMessage, Listing, MessageList,
};
pub use super::subscriptions::pulls::PULL_MESSAGES_MAX;
pub use super::subscriptions::purged_groups::PURGED_GROUPS_MAX;
pub use super::subscriptions::read::{BacklogRead, Source};
pub use super::subscriptions::settings::{
    DELIVERIES_MAX, OUTSTANDING_MAX, SUBSCRIPTION_PATTERNS_MAX, SettingsError,
};
pub use super::subscriptions::state::SUBSCRIPTIONS_MAX;
pub use super::subscriptions::status::{
    DegradedSubscription, SubscriptionDetails, SubscriptionStatus,
};
pub use super::subscriptions::sweep::Sweep;
pub use super::subscriptions::workers::WORKERS_MAX;
pub use super::tombstones::{TOMBSTONE_SECONDS, TOMBSTONES_PER_CHUNK_MAX, TombstoneLookup};
