//! End-to-end tests of a running gateway.
//!
//! The tests follow the Web PubSub client specification, not the implementation: messages are written as
//! literal JSON, and tokens are built by hand.

mod ack_floors;
mod acks;
mod appends;
mod client;
#[cfg(target_os = "linux")]
mod clock_hints;
mod clocks;
mod close_codes;
mod compression;
mod conversions;
mod crashes;
mod crowds;
mod damage;
mod definitions;
mod delivery;
mod demo;
mod dev;
mod diagnostics;
mod erasure;
mod event_handlers;
mod exactly_once;
mod faults;
#[cfg(target_os = "linux")]
mod floods;
#[cfg(target_os = "linux")]
mod full_disk;
pub mod full_store;
mod handshake;
mod history_pool;
mod http_sockets;
mod hubs;
pub mod lag;
mod limits;
#[cfg(target_os = "linux")]
mod lockouts;
mod lost_history;
#[cfg(target_os = "linux")]
mod memory;
mod memory_shares;
mod metrics;
mod ordering;
mod origins;
mod outbound_proxy;
#[cfg(target_os = "linux")]
mod overload_reports;
#[cfg(target_os = "linux")]
mod owners;
mod payloads;
mod permissions;
mod pools;
mod presence;
mod process;
mod proxy;
mod raw;
mod recovery;
mod refused_request_list;
mod requests;
pub mod rest;
mod restarts;
mod rewind;
mod root_path;
mod rule_changes;
mod saved;
mod shutdown;
mod soak;
mod sse;
mod startup;
mod takeover;
mod tls;
mod traces;
#[cfg(target_os = "linux")]
mod unauthenticated;
mod undelivered;
mod why_nothing;
mod wire_limits;
