//! The subcommands. Each parses its flags, runs its load and prints a report.

pub mod accept;
pub mod capacity;
pub mod compression;
pub mod crowds;
pub mod durable;
pub mod exactly_once;
pub mod fanout;
pub mod floods;
pub mod fold;
pub mod growth;
pub mod memory;
pub mod ordered;
pub mod page;
pub mod peers;
pub mod publish;
pub mod restart;
pub mod store;
pub mod subscriptions;
