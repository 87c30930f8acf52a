//! Counts refused access tokens, and logs a throttled warning if the likely cause is a misconfigured
//! deployment rather than a single client.

use std::fmt::Display;
use std::sync::Arc;
use std::time::Instant;

use super::TokenError;
use crate::telemetry::{Counters, Episode, TokenRefusal};

/// Reports the tokens refused at one endpoint: the client endpoint or the REST API.
pub struct TokenRefusals {
    counters: Arc<Counters>,
    door: &'static str,
    other_key: Episode,
    other_audience: Episode,
}

impl TokenRefusals {
    /// Creates a reporter. `door` names the endpoint in log lines.
    pub fn new(door: &'static str, counters: Arc<Counters>) -> Self {
        let other_key = Episode::new("access tokens are signed with another access key", door);
        let other_audience = Episode::new("access tokens are for another URL", door);
        Self { counters, door, other_key, other_audience }
    }

    /// Records a refusal. `error` is `None` if the request had no token, and `of` describes the request in
    /// warnings. The caller logs the request itself.
    pub fn tell(&self, error: Option<&TokenError>, of: &dyn Display) {
        self.counters.tokens_refused.count(error.map_or(TokenRefusal::Missing, TokenRefusal::from));
        let (door, now) = (self.door, Instant::now());
        match error {
            Some(TokenError::BadSignature) if self.other_key.is_news(now) => tracing::warn!(
                door, %of,
                "requests are refused: their access tokens are signed with another access key than this gateway has"
            ),
            Some(TokenError::WrongAudience(wanted)) if self.other_audience.is_news(now) => tracing::warn!(
                door, %of, %wanted,
                "requests are refused: their access tokens are for another URL than the wanted one, which is one of \
                 public_urls, or where there are none the one that was dialled"
            ),
            _ => {}
        }
    }
}

impl From<&TokenError> for TokenRefusal {
    fn from(error: &TokenError) -> Self {
        match error {
            TokenError::Malformed => Self::Malformed,
            TokenError::UnsupportedAlgorithm | TokenError::UnsupportedIssuerAlgorithm => Self::Algorithm,
            TokenError::BadSignature | TokenError::NotSignedByIssuer => Self::WrongKey,
            TokenError::NoExpiry => Self::NoExpiry,
            TokenError::Expired => Self::Expired,
            TokenError::NotYetValid => Self::NotYetValid,
            TokenError::BadUser | TokenError::NoUser(_) => Self::BadUser,
            TokenError::WrongAudience(_) | TokenError::WrongIssuerAudience(_) | TokenError::OtherHub => {
                Self::WrongAudience
            }
            TokenError::LocalAuthOff => Self::LocalAuthOff,
            TokenError::UnknownIssuer => Self::UnknownIssuer,
            TokenError::IssuerUnavailable => Self::IssuerUnavailable,
        }
    }
}
