//! WebSockets whose bytes travel in HTTP requests (long polling), for networks that block upgrades. The wire is in
//! `docs/reference/http-transport.md`.
//!
//! ```text
//!            --send--> endpoint --+--> pipe --> reader
//!   client                        |              (the ordinary socket's task)
//!            <--poll-- endpoint <-+--- pipe <-- writer
//!                                 |
//!                 the cluster's relay, if another gateway has the pipe
//! ```
//!
//! `upgrade::http_open` opens the session, and starts its socket on a [`PipeEnd`](table::PipeEnd). The client gets a `key` that names the
//! pipe and its gateway. Nothing is ever repeated here: a request that doesn't fit closes the pipe, the session sees a lost
//! connection, and the client's resume repairs that.

mod ended;
mod endpoint;
mod exchange;
mod key;
mod pipe;
mod table;

pub(super) use endpoint::{Operation, allow_origin, respond, success};
pub(super) use table::HttpSockets;
