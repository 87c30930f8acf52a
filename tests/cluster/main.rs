//! End-to-end tests of several gateway processes on NATS, using the helpers of `tests/gateway`.
//!
//! With `ONCEWIRE_FULL_SIZE=1`, scaled tests use three NATS servers instead of one and run their full counts.
//! `--nocapture` shows their timings.

// Test helpers panic on failure, like the tests themselves.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

#[path = "../gateway/support/mod.rs"]
#[allow(
    dead_code,
    unused_imports,
    reason = "shared with tests/gateway, which uses the rest"
)]
mod support;

mod accounts;
mod clocks;
mod events;
mod failures;
mod full_storage;
mod handoff;
mod log;
mod logins;
mod lost_history;
mod nodes;
mod operator;
mod rest;
mod rules;
mod startup;
mod status;
mod telemetry;
mod upgrade;
