//! Checks that a token from an issuer, a trusted OpenID Connect provider, is meant for this gateway.

use crate::auth::{ExpectedAudience, IssuedClaims, TokenError};
use crate::config::Oidc;

/// Checks that the token names one of the configured audiences, and has all claims that `settings` require.
///
/// A token without an audience is accepted if it was issued to one of the OAuth clients in
/// `settings.client_ids`. A token that has an audience is never accepted on the strength of its client id.
/// Otherwise the gateway would also accept those clients' ID tokens, and the tokens that they obtained for
/// other services.
pub(super) fn check(settings: &Oidc, claims: &IssuedClaims) -> Result<(), TokenError> {
    let is_known_client = |id: &str| settings.client_ids.iter().any(|known| known == id);
    match claims
        .audiences()
        .map(|mut audiences| audiences.any(|aud| settings.has_audience(aud)))
    {
        Some(true) => {}
        Some(false) if settings.audiences.is_empty() => return Err(TokenError::UnexpectedAudience),
        Some(false) => {
            let expected = ExpectedAudience::one_of(settings.audiences.iter().cloned());
            return Err(TokenError::WrongIssuerAudience(expected));
        }
        None if claims.client_id().is_some_and(is_known_client) => {}
        None => return Err(TokenError::NoAudience),
    }
    match settings
        .required_claims
        .iter()
        .find(|(name, value)| !claims.contains(name, value))
    {
        Some((name, _)) => Err(TokenError::RequiredClaim(name.as_str().into())),
        None => Ok(()),
    }
}
