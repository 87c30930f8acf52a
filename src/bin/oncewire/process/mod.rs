//! Process-wide support for the commands.

pub mod allocator;
pub mod lifecycle;
pub mod resolver;
pub mod runtime;
pub mod signals;
pub mod systemd;
