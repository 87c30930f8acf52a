//! Floods: sustained traffic from hostile or careless clients, and the bystanders that it must not harm.
//!
//! A [`kind`] of flood is a series of [`crowd`]s, whose sockets a [`swarm`] drives. Unlike the other loads, a
//! swarm counts the server's errors and disconnects instead of failing. A [`witness`] is a hub's bystanders.

mod compression;
pub mod crowd;
pub mod handler;
mod http_sockets;
pub mod kind;
mod renewals;
mod requests;
mod session;
pub mod swarm;
pub mod witness;
