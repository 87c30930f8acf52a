//! The subcommands. Each parses its flags, runs its load and prints a report.

pub mod accept;
pub mod background_load;
pub mod backlog;
pub mod cluster;
pub mod events;
pub mod exactly_once;
pub mod fanout;
pub mod floods;
pub mod generator;
pub mod growth;
pub mod history;
pub mod idle_memory;
pub mod joins;
pub mod peers;
pub mod publish;
pub mod rest;
pub mod restart;
pub mod store;
pub mod subscriptions;
