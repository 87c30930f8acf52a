//! One module per subcommand.

pub mod client;
pub mod cluster;
pub mod config;
pub mod dev;
pub mod health;
pub mod log;
pub mod manuals;
pub mod serve;
pub mod token;
pub mod top;
