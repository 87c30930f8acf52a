//! Ways to look at a hub without changing it.

pub mod list;
mod query;
