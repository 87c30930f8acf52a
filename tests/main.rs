//! The tests of the `oncewire` package that start a gateway or read the source tree.
//!
//! They are one program, so that the helpers are compiled and linked once and all tests share one
//! pool of threads. Select a suite by its module, as in `cargo test --test main cli::`.

// Clippy allows these in tests, but not in the helpers of an integration test.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

#[cfg_attr(
    not(target_os = "linux"),
    allow(dead_code, reason = "some helpers serve only tests that need Linux")
)]
#[path = "tools/rust/mod.rs"]
mod support;

#[path = "lint/architecture/mod.rs"]
mod architecture;
#[path = "faults/chaos.rs"]
mod chaos;
mod cli;
#[path = "clients/rust/mod.rs"]
mod client;
mod cluster;
mod gateway;
// Only a debug build lets a test set its clock.
#[cfg(debug_assertions)]
mod upgrade;
