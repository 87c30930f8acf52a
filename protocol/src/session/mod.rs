//! The state of one session, and the limits that sessions share.
//!
//! * `state`: the [`Session`] type, which holds all the parts below.
//! * `requests`: queues and batches a client's requests, and detects duplicates.
//! * `outbox`: messages and replies on their way to the client. `ack_floor` tracks how far they are
//!   acknowledged.
//! * `memberships` and `permissions`: the session's groups, and the groups and subscriptions that it may use.
//! * `events`: the session's state for the application's event handlers.
//! * `invocations`: executed invocations and their responses.
//! * `receipts`: the positions of joins and publishes in groups with history.
//! * `streams`: the streams that have ended, and the responses that their publisher is owed.
//! * `retry_guard`: the requests that the client may retry under a new ack id.
//! * `rates` and `reconnect_loop`: limits on the rates of requests and of resumes.
//! * `memory`: the process-wide memory budget, and eviction.

mod ack_floor;
mod events;
mod invocations;
mod limits;
mod memberships;
mod memory;
mod outbox;
mod permissions;
mod rates;
mod receipts;
mod reconnect_loop;
mod requests;
mod retry_guard;
mod state;
mod streams;
#[cfg(test)]
pub(crate) mod testing;

pub use ack_floor::{AckFloorQueue, AckFloorTracker};
pub use events::{CallOutcome, SessionEvents};
pub use invocations::{
    INVOCATION_IDS_MAX, InvocationStatus, Invocations, RESPONSES_BYTES_MAX, RESPONSES_MAX,
    RunningInvocation,
};
pub use limits::{OutboxLimits, RequestLimits};
pub use memberships::{
    Memberships, group_name_bytes, is_within_group_limits, member_metadata_bytes, membership_bytes,
};
pub use memory::{
    Abort, Account, Charge, EvictionCandidate, EvictionParticipant, EvictionWork, Holdings, HubId,
    MemoryBudget, MemoryCharge, PartialCharge, Pool, Principal, Ranking, SessionCharge, Usage,
    UsageReport, history_pool_bytes, tagged_connection_id,
};
pub use outbox::{
    AttachId, BURST_BYTES_MAX, BURST_MESSAGES_MAX, Burst, CloseRequest, DeliveryObserver,
    FIRST_ACK_WAIT_MS, OBSERVED_DELIVERIES_MAX, Outbox, Ping, SentItem, SharedMessage,
    SharedOutbox, TransmitStatus,
};
pub use permissions::{GroupPattern, PermissionError, Permissions, permission_entry_bytes};
pub use rates::{Backlog, RATE_WAIT_MS_MAX, RateLimits, RatesPerSecond, Throttle, UserRates};
pub use receipts::Receipts;
pub use reconnect_loop::ReconnectLoopDetector;
pub use requests::{
    APPEND_BYTES_MAX, AckIdStatus, AckWindow, AppendOutcome, Arrival, Attempt, BATCH_WEIGHT_MAX,
    BatchBuilder, RETRIES_MAX, RETRY_WAIT_MS, Rejection, Request, RequestQueue, ResolvedRequest,
    RetryOrder, STRICT_RETRY_WAIT_MS, Slot, WaitingInvocations, ack_for_applied,
    reused_ack_id_error, rewind_refusal,
};
pub use retry_guard::{RetryGuard, UNCONFIRMED_MAX};
pub use state::{Phase, Session};
pub use streams::{ENDED_STREAMS_MAX, SessionStreams, StreamProgress, stream_ack, stream_closed};
