//! Moves sessions between the gateways that share a log.
//!
//! A session's *holder* is the gateway that its client last attached to, and sends its messages. Its *owner*
//! is the gateway that may append its requests. The two differ during a *handoff*, the move to another
//! gateway. An *orphan* is a session whose holder is gone.
//!
//! ```text
//! resume at B --Attached{B}--> B sends;  A drops its socket, resolves its appends --Released{A}--> B owns
//! NodeGone{A} --> A's sessions become orphans, or their new holder owns them;  unreliable ones end
//! ```
//! [`Ownership`](crate::log::Ownership) records the holder and the owner as part of the fold.

pub mod counts;
pub mod handoff;
pub mod nodes;
pub mod pending;
pub mod resume;
pub mod role;
