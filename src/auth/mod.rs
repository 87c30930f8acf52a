//! Keys and tokens for authenticating clients and applications, and for resuming sessions.
//!
//! This module holds the access keys and the public keys of identity providers. It signs and verifies JWTs,
//! checks their audience, and issues reconnection and continuation tokens. It does not interpret roles or
//! groups. Callers pass in settings, and the time in seconds since the Unix epoch.
//!
//! Errors and `Debug` output from this module never contain a key or a token.

mod all_claims;
mod audience;
mod bearer;
mod client_token;
mod continuation;
mod expected_audience;
mod issued_token;
mod jwt;
mod keys;
mod public_keys;
mod reconnection;
mod refusals;
mod rest_audience;
mod url_parts;

pub use all_claims::all_claims;
pub use audience::ClientAudience;
pub use bearer::bearer_token;
pub use client_token::{CLOCK_SKEW_SECONDS, ClientClaims, ClientGrant, SignError, TokenError};
pub use continuation::ContinuationTokens;
pub use expected_audience::ExpectedAudience;
pub use issued_token::{IssuedClaims, IssuedToken};
pub use keys::{ACCESS_KEY_BYTES_MIN, AccessKeyError, AccessKeys, DEVELOPMENT_KEY, KeyName};
pub use public_keys::{PublicKey, PublicKeys};
pub use reconnection::{RECONNECTION_TOKEN_VALIDITY_SECONDS, ReconnectionError, ReconnectionTokens};
pub use refusals::TokenRefusalReporter;
pub use rest_audience::RestAudience;
pub use url_parts::url_from_authority;
