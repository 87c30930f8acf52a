//! `oncewire client`, `send` and `listen`: a reliable client for interactive use and for scripts.
//!
//! This module handles URLs, sockets and the terminal. `oncewire_protocol::client`, driven by the `session`
//! module, decides when to resume, acknowledge and resend.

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

pub use output::escape_controls;
