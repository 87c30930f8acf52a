//! `oncewire client`, `send` and `listen`: a reliable client for people and scripts.
//!
//! Knows: URLs, sockets, terminals. Does not know: when to resume, acknowledge or repeat. `oncewire_protocol::client`
//! decides that, and `session` drives it.

mod commands;
mod input;
pub mod interactive;
pub mod listen;
mod output;
mod runner;
pub mod send;
mod session;
mod socket;
mod target;

pub use output::escaped;
