//! A hub's sessions: the table that holds them, and the decisions that this gateway makes about them, such
//! as admitting a request or ending a session.

pub mod end;
pub mod eviction;
pub mod expiry;
pub mod pacing;
pub mod rate_limit;
pub mod sockets;
pub mod state;
pub mod table;
pub mod token_expiry;
pub mod user_limit;

slotmap::new_key_type! {
    /// Identifies a session within its hub. The key of a removed session never matches a later session.
    pub struct SessionKey;
}
