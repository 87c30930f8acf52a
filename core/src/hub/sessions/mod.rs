//! This gateway's decisions about its sessions: when one ends or is suspended, and when its requests must wait.

pub mod end;
pub mod eviction;
pub mod expiry;
pub mod rate_limit;
pub mod suspension;
