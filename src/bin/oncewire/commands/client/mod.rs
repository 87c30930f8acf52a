//! `oncewire client`, `send` and `listen`: a reliable client for interactive use and for scripts.
//!
//! This module handles flags and the terminal. The crate `oncewire_client` resumes, acknowledges and resends.

mod commands;
mod connector;
mod input;
pub mod interactive;
pub mod listen;
mod output;
mod runner;
pub mod send;
mod target;

pub use output::escape_controls;
pub use target::{Gateway, parse_gateway};
