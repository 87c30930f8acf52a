//! End-to-end tests of several gateway processes on NATS.
//!
//! With `ONCEWIRE_FULL_SIZE=1`, scaled tests use three NATS servers instead of one and run their full counts.
//! `--nocapture` shows their timings.

mod accounts;
mod clocks;
mod events;
mod failures;
mod full_storage;
mod handoff;
mod http_sockets;
mod lag;
mod log;
mod logins;
mod lost_history;
pub(crate) mod nodes;
mod operator;
mod pages;
mod rest;
mod restore;
mod rules;
mod saved;
mod slow_link;
mod startup;
mod status;
mod telemetry;
mod versions;
