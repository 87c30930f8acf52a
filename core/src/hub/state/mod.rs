//! The state of a hub that belongs to no feature, and the views through which code changes it.
//!
//! * `context`: the views for applying a record and for making this gateway's decisions.
//! * `session` and `table`: one session, and all of them with their indexes.
//! * `batch`: the view for validating a session's requests. `joins` checks the limits on its groups.
//! * `debts` and `user_limit`: share the hub between its users.
//! * `role` and `handoffs`: this boot's standing in a shared log, and the sessions that are moving.
//! * `burst`: messages that are added to the members' outboxes together.

pub mod batch;
pub mod burst;
pub mod context;
pub mod debts;
pub mod handoffs;
pub mod joins;
pub mod role;
pub mod session;
pub mod state_index;
pub mod table;
pub mod user_limit;
