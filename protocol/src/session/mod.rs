//! The state of one session: its permissions, groups, executed requests and outbox.
//!
//! This module also holds the limits that sessions share, such as the memory budget. It does no I/O and reads
//! no clock.

mod account;
mod ack_floor_tracker;
mod ack_window;
mod events;
mod eviction;
mod handler_calls;
mod idle_capacity;
mod ledger;
mod limits;
mod memberships;
mod memory_budget;
mod outbox;
mod partial_messages;
mod pattern;
mod permissions;
mod reconnect_loop;
mod reply;
mod request_queue;
mod resume_check;
mod retry_order;
mod sequence_ids;
#[expect(clippy::module_inception, reason = "the room is named after its one main type")]
mod session;
mod shared_message;
#[cfg(test)]
pub(crate) mod testing;
mod throttle;
mod token_bucket;
mod user_sessions;

pub use account::{Account, HubId, Principal, tagged_connection_id};
pub use ack_floor_tracker::{AckFloorQueue, AckFloorTracker};
pub use ack_window::{AckIdStatus, AckWindow};
pub use events::{EventCall, SessionEvents};
pub use eviction::{EvictionCandidate, EvictionParticipant, EvictionWork, UsageReport};
pub use handler_calls::CallOutcome;
pub use ledger::Usage;
pub use limits::{OutboxLimits, RequestLimits};
pub use memberships::{Memberships, group_name_bytes, is_within_group_limits, membership_bytes};
pub use memory_budget::{MemoryBudget, MemoryCharge, PartialCharge, Reservation, SessionCharge};
pub use outbox::{
    AttachEpoch, CloseRequest, DeliveryObserver, OBSERVED_DELIVERIES_MAX, Outbox, SentItem, SharedOutbox,
    TransmitStatus,
};
pub use partial_messages::Abort;
pub use permissions::{PermissionError, Permissions, rule_bytes};
pub use reconnect_loop::ReconnectLoopDetector;
pub use request_queue::{AppendOutcome, BatchWork, Request, RequestQueue, ResolvedRequest, Slot};
pub use resume_check::FIRST_ACK_WAIT_MS;
pub use retry_order::{RETRIES_MAX, RETRY_WAIT_MS};
pub use sequence_ids::SequenceIdGenerator;
pub use session::{JoinLimits, NextBatch, Phase, Session};
pub use shared_message::SharedMessage;
pub use throttle::{Backlog, RATE_WAIT_MS_MAX, Throttle};
pub use token_bucket::{RateLimits, RatesPerSecond, UserRates};
pub use user_sessions::{SessionLimits, UserPermit, UserSessions};
