//! Moves sessions between the gateways that share a log.
//!
//! A session's holder is the gateway that its client last attached to, and sends its messages. Its owner
//! is the gateway that may append its requests. The two differ during a handoff, the move to another
//! gateway. An orphan is a session whose holder is gone.
//!
//! A handoff from gateway A to gateway B has three steps:
//!
//! 1. The client resumes at B. B appends an `Attached` record, which makes B the holder.
//! 2. A reads that record, drops its socket, and waits for the outcome of its appends for the session.
//! 3. A appends a `HandedOff` record, which makes B the owner.
//!
//! If a `NodeGone` record declares A gone, the reliable sessions that A held become orphans, and the
//! unreliable ones end. Sessions that A had yet to hand off pass to their new holder at once.
//!
//! [`Ownership`](crate::log::Ownership) records the holder and the owner as part of the fold.

pub mod handoff;
pub mod resume;
