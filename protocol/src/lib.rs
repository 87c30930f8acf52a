//! What the gateway and the Rust client have in common: the [`wire`] formats with their limits, error names and close
//! codes, and the state machine of a [`client`], which resumes, acknowledges and resends.
//!
//! Like `oncewire-core`, this crate uses no async runtime, sockets, files, clock or randomness.

#![cfg_attr(not(test), warn(clippy::too_many_lines))]

#[doc(hidden)]
pub mod cbor;
pub mod client;
pub mod wire;
