//! The plain types and tables that the rest of a hub is built from. None of them knows a feature, a session's
//! state or a context.

pub mod appends;
pub mod class;
pub mod config;
pub mod holder_counts;
pub mod ids;
pub mod log_state;
pub mod messages;
pub mod name_index;
pub mod nodes;
pub mod proposals;
pub mod refusals;
pub mod retry_order;
pub mod space;
pub mod stats;
pub mod timer;
pub mod token_refusal;
pub mod verdict;
