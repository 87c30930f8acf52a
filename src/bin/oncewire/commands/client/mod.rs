//! `oncewire send` and `listen`: a reliable client for the terminal and for scripts.
//!
//! This module handles flags and the terminal. The crate `oncewire_client` resumes, acknowledges and resends.

mod connector;
mod input;
pub mod listen;
mod output;
mod runner;
pub mod send;
mod stream;
mod target;

pub use output::{escape_controls, json_line, print_notice};
pub use target::{Gateway, parse_gateway};
