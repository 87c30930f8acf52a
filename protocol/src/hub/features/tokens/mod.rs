//! Revocation and renewal of access tokens (R16).
//!
//! ```text
//!                 a revocation, or expiry               a resume without a token, or retention
//! a valid token ---------------------------> suspended ----------------------------------------> ended
//!       ^                                        |
//!       '--- renewal: a resume with a new token -'
//! ```
//! A suspended session has no socket and executes nothing. It still collects messages, and its renewal skips those
//! that the new token does not allow.
//!
//! * [`revocations`] is the hub-wide state, by which the fold ignores the records of revoked tokens.
//! * [`session`] has each session's token, and says whether the session is suspended.
//! * [`renewal`] checks a new token, and applies it with the `Attached` record of its socket.
//!
//! `hub::sessions::suspension` closes the sockets.

pub mod renewal;
pub mod revocations;
pub mod session;

pub use revocations::Revocations;

use crate::log::{EndReason, IssueTime, SessionToken};
use crate::wire::Close;

/// The reason why a genuine access token is not accepted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum TokenRefusal {
    /// The token is older than a revocation.
    #[error("the access token has been revoked")]
    Revoked,
    /// The user's tokens have been revoked, and this one can't show that it is newer.
    #[error(
        "the access token counts as revoked: it has no iat, or one that is more than 300 s ahead"
    )]
    Undated,
    /// The token has expired, and its session may not outlive it.
    #[error("the access token has expired")]
    Expired,
}

impl TokenRefusal {
    /// Returns the refusal of a token that a revocation covers.
    fn of_revoked(token: &SessionToken) -> Self {
        match token.issued_at {
            None | Some(IssueTime::OLDEST) => Self::Undated,
            Some(_) => Self::Revoked,
        }
    }

    /// Returns the close frame, whose code is 4001.
    pub fn to_close(self) -> Close {
        match self {
            Self::Revoked => Close::TOKEN_REVOKED,
            Self::Undated => Close::TOKEN_UNDATED,
            Self::Expired => Close::TOKEN_EXPIRED,
        }
    }

    /// Returns the reason for the end of a session that does not renew such a token.
    pub(in crate::hub) fn to_end_reason(self) -> EndReason {
        match self {
            Self::Revoked | Self::Undated => EndReason::TokenRevoked,
            Self::Expired => EndReason::TokenExpired,
        }
    }
}
