//! Why a genuine access token is not accepted (R16).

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
    pub(in crate::hub) fn of_revoked(token: &SessionToken) -> Self {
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
