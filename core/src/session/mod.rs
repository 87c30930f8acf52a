//! The parts of a session that need no hub, and the limits that sessions share. The hub combines them with each
//! feature's state, in its `Session`.
//!
//! * `requests`: queues and batches a client's requests, and detects duplicates.
//! * `outbox`: messages and replies on their way to the client. `ack_floor` tracks how far they are
//!   acknowledged.
//! * `memberships` and `permissions`: the session's groups, and the groups and subscriptions that it may use.
//! * `events`: the session's state for the application's event handlers.
//! * `rates` and `reconnect_loop`: limits on the rates of requests and of resumes.
//! * `slow_link`: the time that timeouts allow for data in transit.
//! * `memory`: the process-wide memory budget, and eviction.

mod ack_floor;
mod events;
mod group_states;
mod limits;
mod memberships;
mod memory;
mod outbox;
mod permissions;
mod rates;
mod reconnect_loop;
mod requests;
mod slow_link;
#[cfg(test)]
pub(crate) mod testing;

pub use ack_floor::{AckFloorQueue, AckFloorTracker, Urgency};
pub use events::SessionEvents;
pub use group_states::{SessionGroupStates, group_state_bytes};
pub use limits::{OutboxLimits, RequestLimits};
pub use memberships::{
    Memberships, group_name_bytes, is_within_group_limits, member_metadata_bytes, membership_bytes,
};
pub use memory::{
    Abort, Account, Charge, EvictionCandidate, EvictionParticipant, EvictionWork, HistoryShare,
    Holdings, HubId, MemoryBudget, MemoryCharge, PartialCharge, Pool, Principal, Ranking,
    SessionCharge, Usage, UsageReport, history_pool_bytes,
};
pub use outbox::{
    AttachId, BURST_BYTES_MAX, BURST_MESSAGES_MAX, Burst, ClientState, CloseRequest,
    DELIVERY_BYTES, Deflation, DeliveryObserver, DeltaSizes, DeltaTask, FIRST_ACK_WAIT_MS,
    MembershipChange, OBSERVED_DELIVERIES_MAX, Outbox, PacingPing, Ping, ReaderEvent, SentItem,
    SessionCounters, SessionTotals, SharedMessage, SharedOutbox, SocketTimes, TransmitStatus,
    Transport,
};
pub use permissions::StatePermission;
pub use permissions::{
    GroupPattern, PermissionError, Permissions, RoleNames, permission_entry_bytes,
};
pub use rates::{Bucket, RATE_WAIT_MS_MAX, Rate, RateLimits, Throttle, ThrottleStatus, UserRates};
pub use reconnect_loop::ReconnectLoopDetector;
pub use requests::{
    APPEND_BYTES_MAX, AckIdStatus, AckWindow, AppendOutcome, Arrival, BatchBuilder, BatchShares,
    Fingerprints, FoldCost, Load, LoadShare, Rejection, Request, RequestQueue, ResolvedRequest,
    Slot, WaitingInvocations, ack_for_applied, reused_ack_id_error, rewind_error, rewind_refusal,
    spare_entries,
};
pub use slow_link::slow_transfer_ms;
