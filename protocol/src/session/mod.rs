//! The state of one session: its permissions, groups, executed requests and outbox.
//!
//! This module also holds the limits that sessions share, such as the memory budget. It does no I/O and reads
//! no clock.

mod account;
mod ack_window;
mod calls;
mod events;
mod eviction;
mod kept_capacity;
mod ledger;
mod limits;
mod marking;
mod memberships;
mod memory_budget;
mod outbox;
mod partial_messages;
mod pattern;
mod permissions;
mod rates;
mod recoveries;
mod reply;
mod requests;
mod resume_check;
mod retry_order;
mod sequence_ids;
#[expect(clippy::module_inception, reason = "the room is named after its one main type")]
mod session;
mod shared_message;
#[cfg(test)]
pub(crate) mod testing;
mod throttle;
mod user_sessions;

pub use account::{Account, HubId, Principal, tagged_connection_id};
pub use ack_window::{AckWindow, Seen};
pub use calls::CallAnswered;
pub use events::{EventCall, SessionEvents};
pub use eviction::{Candidate, Census, Orders, Participant};
pub use ledger::Usage;
pub use limits::{OutboxLimits, RequestBounds};
pub use marking::{Marking, Unmarked};
pub use memberships::{Memberships, group_name_bytes, may_be_in, membership_bytes};
pub use memory_budget::{Charge, MemoryBudget, PartialCharge, Reservation, SessionCharge};
pub use outbox::{
    AttachEpoch, Closing, DeliveryObserver, OBSERVED_DELIVERIES_MAX, Outbox, Progress, SentItem, SharedOutbox,
};
pub use partial_messages::Abort;
pub use permissions::{PermissionError, Permissions, rule_bytes};
pub use rates::{PerSecond, RateLimits, UserRates};
pub use recoveries::Recoveries;
pub use requests::{Begun, Outcome, Request, Requests, Settled, Slot};
pub use resume_check::FIRST_ACK_WAIT_MS;
pub use retry_order::{RETRIES_MAX, RETRY_WAIT_MS};
pub use sequence_ids::SequenceIds;
pub use session::{GroupRoom, NextBatch, Phase, Session};
pub use shared_message::SharedMessage;
pub use throttle::{Backlog, RATE_WAIT_MS_MAX, Throttle};
pub use user_sessions::{SessionLimits, UserPlace, UserSessions};
