//! Keys and tokens for authenticating clients and applications, and for resuming sessions.
//!
//! This module holds the access keys, which are secrets shared with the application, and the public keys of
//! identity providers. It signs and verifies JWTs, checks their audience, and issues reconnection tokens and
//! the continuation tokens with which the REST API pages through a list. It does not interpret roles or
//! groups. Callers pass in settings, and the time in seconds since the Unix epoch.
//!
//! Errors and `Debug` output from this module never contain a key or a token.

mod access_token;
mod audience;
mod continuation;
mod issued_claims;
mod issued_token;
mod jwt;
mod keys;
mod payer;
mod public_keys;
mod reconnection;
mod refusals;

use axum::http::HeaderMap;
use axum::http::header::AUTHORIZATION;
use hmac::Hmac;
use sha2::Sha256;

pub use access_token::{
    CLOCK_SKEW_SECONDS, ClientClaims, ClientGrant, SignError, TokenError, TokenTimes, USER_RULE,
    all_claims, is_valid_user, unverified_user,
};
pub use audience::{ClientAudience, ExpectedAudience, RestAudience, url_from_authority};
pub use continuation::ContinuationTokens;
pub use issued_claims::IssuedClaims;
pub use issued_token::IssuedToken;
pub use keys::{ACCESS_KEY_BYTES_MIN, AccessKeyError, AccessKeys, KeyName};
pub use payer::Payer;
pub use public_keys::{PublicKey, PublicKeys};
pub use reconnection::{ReconnectionError, ReconnectionTokens};
pub use refusals::TokenRefusalReporter;

/// Returns the token in the `Authorization` header, or `None` if the header is missing, uses a scheme other
/// than `Bearer`, or has an empty token.
pub fn bearer_token(headers: &HeaderMap) -> Option<&str> {
    let (scheme, token) = headers.get(AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
    let token = token.trim();
    if !scheme.eq_ignore_ascii_case("bearer") || token.is_empty() {
        return None;
    }
    Some(token)
}

/// Creates an HMAC-SHA256 with this key. Unlike `Hmac::new_from_slice`, this function returns no `Result`.
fn keyed_mac(secret: [u8; 32]) -> Hmac<Sha256> {
    // HMAC pads a short key with zeros to the block size (64 bytes), so padding it here changes nothing.
    let mut block = hmac::digest::Key::<Hmac<Sha256>>::default();
    block[..secret.len()].copy_from_slice(&secret);
    hmac::digest::KeyInit::new(&block)
}
