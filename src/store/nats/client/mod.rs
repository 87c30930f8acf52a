//! Access to NATS: connections, stream operations and free space. It does not decode the streams' messages.

pub mod api;
pub mod connection;
pub mod failover;
pub mod login;
pub mod monitor;
pub mod payload_limit;
pub mod read_budget;
pub mod router;
pub mod space;
pub mod standby;
pub mod stream;
mod timeouts;
pub mod tls;
