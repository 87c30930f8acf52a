//! The decisions that this gateway makes about its sessions: when one ends, and when its requests must wait.

pub mod end;
pub mod eviction;
pub mod expiry;
pub mod rate_limit;
pub mod suspension;
