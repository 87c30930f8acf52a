//! The part of Oncewire's core that the gateway and the Rust client have in common: the [`wire`] formats, and the
//! [`client`] side of the protocol. `oncewire-protocol` re-exports both.
//!
//! Like the rest of the core, this crate uses no async runtime, sockets, files, clock or randomness.

#![cfg_attr(not(test), warn(clippy::too_many_lines))]

#[doc(hidden)]
pub mod cbor;
pub mod client;
pub mod wire;
