//! Several gateways over NATS, all of them real processes. Scenarios are dialogues, in the words of `tests/gateway`.
//!
//! | module | holds |
//! |---|---|
//! | [`nodes`] | NATS servers with gateways in front of them |
//! | `handoff` | sessions that go from one gateway to another |
//! | `startup` | what a start refuses, and what it finds |
//! | `failures` | gateways and servers that are killed, frozen or cut off |
//! | `lost_history` | streams that are deleted or rolled back |
//! | `full_storage` | NATS storage that runs full |
//! | `events` | what the event handler hears at moves, deaths and restarts |
//! | `rest` | the REST API at any gateway |
//! | `log` | `oncewire log` |
//! | `telemetry` | metrics and traces across gateways |
//! | `status` | `oncewire cluster status` |
//!
//! With `ONCEWIRE_TEST_FULL=1` three NATS servers stand in for one in the scenarios that repeat something. They then take their
//! full counts, and `--nocapture` shows how long that took.

// A failed expectation is how a test ends here, in helpers too.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

#[path = "../gateway/support/mod.rs"]
#[allow(dead_code, unused_imports, reason = "the tests of one gateway use the rest")]
mod support;

mod clocks;
mod events;
mod failures;
mod full_storage;
mod handoff;
mod log;
mod lost_history;
mod nodes;
mod rest;
mod startup;
mod status;
mod telemetry;
