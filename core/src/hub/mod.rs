//! A hub: its sessions, group index, timers and fan-out.
//!
//! A hub folds its log. It is a synchronous state machine without I/O. The driver calls [`Hub::handle`] with
//! one input, drains [`Hub::poll_output`], and then calls [`Hub::wake_writers`]. While
//! [`Hub::has_pending_records`] returns true, the driver passes [`Input::Continue`] in each iteration of its loop.
//!
//! The code has two sides, each with its own context (see `state::context`):
//!
//! ```text
//! input --> live side --record--> log --record--> apply side --changes--> live side --> outputs
//!           LiveContext                           ApplyContext            LiveContext
//! ```
//! The apply side computes the state that all gateways share, from records alone (R5). The live side
//! makes this gateway's decisions, and has the clock, the configuration and the timers.
//!
//! Imports run one way. A module imports only those above it in this list:
//!
//! * `base`: plain types and tables, such as ids, settings, timers and verdicts.
//! * `state`, `features`, `input` and `output`: the hub's state, and the features with their hooks. Start in
//!   `features` to add one. These four know each other, because the state includes that of each feature, and a
//!   feature's hooks get a view of the state.
//! * `apply`: validates and applies records, a limited amount of work at a time.
//! * `sessions`: ends and suspends sessions, and limits their rates.
//! * `requests`: validates a client's requests, appends their records, and answers them.
//! * `sockets`: opens sessions, and attaches and detaches their sockets.
//! * `ownership`: resumes sessions, and moves them between gateways that share a log.
//! * `commands`: validates the application's requests.
//! * `dispatch`: routes changes, timers and the outcomes of appends to the modules above.
//! * `machine`: [`Hub`] itself.
//! * `checkpoint`, `inspect` and `repair`: save and restore the state, query it, and recover it from damaged storage.
//! * `export`: moves the state to another store.

#![cfg_attr(
    not(test),
    deny(
        clippy::wildcard_enum_match_arm,
        clippy::match_wildcard_for_single_variants,
        reason = "a new record must not get a default by accident"
    )
)]

mod apply;
mod base;
mod checkpoint;
mod commands;
mod dispatch;
mod export;
mod features;
mod input;
mod inspect;
mod machine;
mod output;
mod ownership;
mod repair;
mod requests;
mod sessions;
mod sockets;
mod state;
#[cfg(test)]
mod tests;

pub use apply::scheduler::FOLD_STEPS_MAX;
pub use apply::trace::{FoldObserver, OBSERVED_RECEIVERS_MAX, Observer};
pub use base::config::{FingerprintLimits, HubConfig};
pub use base::holder_counts::HolderCounts;
pub use base::ids::{AppendId, CommandId, OpenId, SessionKey};
pub use base::log_state::may_have_content;
pub use base::name_index::HashKey;
pub use base::refusals::{REFUSALS_MAX, Refusals, RefusedRequest, RequestSummary};
pub use base::retry_order::{RETRIES_MAX, RETRY_WAIT_MS, STRICT_RETRY_WAIT_MS};
pub use base::space::{FreeSpace, PAGE_OVERHEAD_BYTES, SpaceReport, SpaceUse, StoreSpace};
pub use base::stats::{Stats, StreamStats, Traffic};
pub use base::token_refusal::TokenRefusal;
pub use checkpoint::checkpointer::{CheckpointStep, Checkpointer};
pub use checkpoint::config::{CheckpointConfig, StoragePressure};
pub use checkpoint::restore::{CheckpointLoader, MessageResolver, RestoredHub};
pub use export::{Export, FoundRevocations, RetainedMessages};
pub use features::exports::*;
pub use input::{
    Action, CallId, CallKind, Command, EventError, HandlerResponse, Input,
    MEMBERSHIPS_PER_REQUEST_MAX, NewSession, NewToken, OpenRequest, PullRequest, ResumeOptions,
    ResumeRequest, SdkClient, SessionHandle, SocketEnd,
};
pub use inspect::list::{GroupMember, LIST_PAGE_MAX, ListPage, SessionDetails, SessionSummary};
pub use machine::Hub;
pub use output::{
    Attachment, CommandError, CommandOutcome, ConnectedEvent, OpenError, Output, PullResult,
    SessionEnded, UserEvent,
};
pub use repair::{Repair, RepairError, RepairReport, RepairedSubscription, Search, StoredParts};
pub use state::debts::{CAUSED_COST, LOAD_MAX, MESSAGE_COST, NOTIFICATIONS, QUANTUM};

pub use crate::log::{HistoryMessage, Worker};
pub use crate::session::{ClientState, SessionTotals};
