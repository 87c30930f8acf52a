//! The subcommands. Each parses its flags, runs its load and prints a report.

pub mod accept;
pub mod cluster;
pub mod exactly_once;
pub mod fanout;
pub mod floods;
pub mod fold;
pub mod growth;
pub mod idle_memory;
pub mod ordered;
pub mod peers;
pub mod publish;
pub mod store;
pub mod subscriptions;
