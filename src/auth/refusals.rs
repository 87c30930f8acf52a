//! Counts refused access tokens. Also logs a rate-limited warning if the likely cause is a misconfigured
//! deployment rather than a single client.

use std::fmt::Display;
use std::sync::Arc;
use std::time::Instant;

use oncewire_core::hub;

use super::TokenError;
use crate::telemetry::{Counters, LogThrottle, TokenRefusal};

/// Reports the tokens refused at one endpoint: the client endpoint or the REST API.
pub struct TokenRefusalReporter {
    counters: Arc<Counters>,
    endpoint: &'static str,
    wrong_key_throttle: LogThrottle,
    wrong_audience_throttle: LogThrottle,
}

impl TokenRefusalReporter {
    /// Creates a reporter. `endpoint` names the endpoint in log lines.
    pub fn new(endpoint: &'static str, counters: Arc<Counters>) -> Self {
        let wrong_key_throttle =
            LogThrottle::new("access tokens are signed with another access key", endpoint);
        let wrong_audience_throttle =
            LogThrottle::new("access tokens are for another URL", endpoint);
        Self {
            counters,
            endpoint,
            wrong_key_throttle,
            wrong_audience_throttle,
        }
    }

    /// Counts a refusal, and logs a throttled warning if the token is signed with the wrong access key or was
    /// issued for another URL. `error` is `None` if the request had no token, and `request` describes the
    /// request in warnings. Logging each refused request is left to the caller.
    pub fn report(&self, error: Option<&TokenError>, request: &dyn Display) {
        self.counters
            .tokens_refused
            .inc(error.map_or(TokenRefusal::Missing, TokenRefusal::from));
        let endpoint = self.endpoint;
        let now = Instant::now();
        match error {
            Some(TokenError::BadSignature) if self.wrong_key_throttle.should_log(now) => {
                tracing::warn!(
                    endpoint, %request,
                    "requests are refused: their access tokens are signed with another access key than this gateway's"
                )
            }
            Some(TokenError::WrongAudience(expected))
                if self.wrong_audience_throttle.should_log(now) =>
            {
                tracing::warn!(
                    endpoint, %request, %expected,
                    "requests are refused: their access tokens are for another URL than the expected one, which comes from \
                     public_urls or, if that is empty, from the Host header"
                )
            }
            _ => {}
        }
    }
}

impl From<&TokenError> for TokenRefusal {
    fn from(error: &TokenError) -> Self {
        match error {
            TokenError::Malformed | TokenError::ClaimType(_) => Self::Malformed,
            TokenError::UnsupportedAlgorithm | TokenError::UnsupportedIssuerAlgorithm => {
                Self::Algorithm
            }
            TokenError::BadSignature
            | TokenError::NotSignedByIssuer
            | TokenError::BadIssuerSignature => Self::WrongKey,
            TokenError::NoExpiry => Self::NoExpiry,
            TokenError::Expired | TokenError::Refused(hub::TokenRefusal::Expired) => Self::Expired,
            TokenError::Refused(_) => Self::Revoked,
            TokenError::NotYetValid => Self::NotYetValid,
            TokenError::BadUser | TokenError::NoUser(_) => Self::BadUser,
            TokenError::WrongAudience(_)
            | TokenError::WrongIssuerAudience(_)
            | TokenError::NoAudience
            | TokenError::UnexpectedAudience
            | TokenError::RequiredClaim(_)
            | TokenError::HubNotAllowed => Self::WrongAudience,
            TokenError::LocalAuthOff => Self::LocalAuthOff,
            TokenError::UnknownIssuer => Self::UnknownIssuer,
            TokenError::IssuerUnavailable => Self::IssuerUnavailable,
        }
    }
}
