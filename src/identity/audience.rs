//! Checks that a token which an issuer has signed is meant for this gateway.

use crate::auth::{ExpectedAudience, IssuedClaims, TokenError};
use crate::config::Oidc;

/// Checks the token's audience and then its required claims.
///
/// The client id stands in for the audience only if the token has none. So it never admits a token that the
/// same client got for another service, or an ID token, which always has an audience.
pub(super) fn check(settings: &Oidc, claims: &IssuedClaims) -> Result<(), TokenError> {
    let is_known_client = |id: &str| settings.client_ids.iter().any(|known| known == id);
    match claims.audiences().map(|mut audiences| audiences.any(|aud| settings.has_audience(aud))) {
        Some(true) => {}
        Some(false) if settings.audiences.is_empty() => return Err(TokenError::UnexpectedAudience),
        Some(false) => {
            let expected = ExpectedAudience::one_of(settings.audiences.iter().cloned());
            return Err(TokenError::WrongIssuerAudience(expected));
        }
        None if claims.client_id().is_some_and(is_known_client) => {}
        None => return Err(TokenError::NoAudience),
    }
    match settings.required_claims.iter().find(|(name, value)| !claims.contains(name, value)) {
        Some((name, _)) => Err(TokenError::RequiredClaim(name.as_str().into())),
        None => Ok(()),
    }
}
