//! Compares the gateway with other servers.
//!
//! A [`scenario`] drives a [`fleet`] of clients against a [`server`], which [`launch`] starts. The clients differ
//! only in their [`adapter`], which speaks the server's protocol. A [`ledger`] checks every delivery. The [`results`]
//! of all [`rounds`] are saved as JSON, and [`page`] turns them into Markdown and SVG.

pub mod adapter;
pub mod fleet;
pub mod install;
pub mod launch;
pub mod ledger;
pub mod outcome;
pub mod page;
pub mod results;
pub mod rounds;
pub mod scenario;
pub mod server;
