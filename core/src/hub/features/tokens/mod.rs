//! Revocation and renewal of access tokens (R16).
//!
//! ```text
//!                 a revocation, or expiry               a resume that can't renew it, or retention
//! a valid token ---------------------------> suspended ----------------------------------------> ended
//!       ^                                        |
//!       '--- renewal: a resume with a new token -'
//! ```
//! A suspended session has no socket and executes nothing. It still collects messages, and its renewal skips those
//! that the new token does not allow.
//!
//! A routine renewal carries the connection state forward, so a new token does not show that the state is new. That is
//! why a revocation also suspends each session of its user that has ever been renewed. If such a session's token is not
//! revoked, the same token can renew it.
//!
//! * [`revocations`] is the hub-wide state, by which the fold ignores the records of revoked tokens.
//! * `pages` has the same revocations in the form in which they are stored.
//! * [`session`] has each session's token, and says whether the session is suspended.
//! * [`flag`] marks the suspended sessions that a filter on groups may have favoured.
//! * [`renewal`] checks a new token, and applies it with the `Attached` record of its socket.
//!
//! `hub::sessions::suspension` closes the sockets.

pub mod flag;
mod pages;
pub mod renewal;
pub mod revocations;
pub mod session;

pub use pages::RevocationPages;
pub use revocations::Revocations;
