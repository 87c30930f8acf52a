//! Tokens issued by an identity provider, and signed with one of its private keys.
//!
//! The token's `iss` claim and its `alg` and `kid` headers are read before it is verified, but only to choose
//! one of the configured providers (issuers) and one of its keys. Keys and URLs in the token's header
//! (`jwk`, `jku`, `x5u`, `x5c`) are never used.

use std::fmt;

use jsonwebtoken::Algorithm;
use serde::Deserialize;
use serde::de::IgnoredAny;

use super::access_token::{TokenError, check_validity_period};
use super::issued_claims::{IssuedClaims, for_log};
use super::jwt;
use super::public_keys::{PublicKey, PublicKeys, parse_algorithm};

/// A parsed but unverified token from an identity provider. `Display` shows its `iss`, `alg` and `kid`, for
/// log messages.
pub struct IssuedToken<'a> {
    text: &'a str,
    header: Header,
    issuer: Option<String>,
}

/// The header parameters that the gateway reads. `jsonwebtoken::Header` is not used, because it can't hold an
/// unknown algorithm.
#[derive(Deserialize)]
struct Header {
    alg: String,
    kid: Option<String>,
    crit: Option<IgnoredAny>,
}

impl<'a> IssuedToken<'a> {
    /// Parses the header and the issuer. Returns `None` for an HS256 token. Such a token is not from an
    /// identity provider, and must be verified with one of the gateway's access keys.
    ///
    /// # Errors
    /// Fails if the token is malformed.
    pub fn parse(text: &'a str) -> Result<Option<Self>, TokenError> {
        #[derive(Deserialize)]
        struct IssuerClaim {
            iss: Option<String>,
        }

        let header: Header = jwt::unverified_header(text).ok_or(TokenError::Malformed)?;
        if header.alg == "HS256" {
            return Ok(None);
        }
        let IssuerClaim { iss } = jwt::unverified_claims(text).ok_or(TokenError::Malformed)?;
        Ok(Some(Self {
            text,
            header,
            issuer: iss,
        }))
    }

    /// Returns the algorithm that the header names.
    ///
    /// # Errors
    /// Fails if it is not a supported public-key algorithm, or the header has a `crit` parameter, which
    /// demands JWT extensions that the gateway does not support.
    pub fn algorithm(&self) -> Result<Algorithm, TokenError> {
        match parse_algorithm(&self.header.alg) {
            Some(algorithm) if self.header.crit.is_none() => Ok(algorithm),
            _ => Err(TokenError::UnsupportedIssuerAlgorithm),
        }
    }

    /// Returns true if the `iss` claim equals `issuer`.
    pub fn has_issuer(&self, issuer: &str) -> bool {
        self.issuer.as_deref() == Some(issuer)
    }

    /// Returns the key in `keys` that matches the token's `alg` and `kid`, if any.
    pub fn find_key(&self, keys: &PublicKeys) -> Option<PublicKey> {
        keys.find(self.algorithm().ok()?, self.header.kid.as_deref())
            .cloned()
    }

    /// Returns the claims without checking the signature, or `None` if they are malformed.
    pub fn unverified_claims(&self) -> Option<IssuedClaims> {
        jwt::unverified_claims(self.text).map(IssuedClaims::new)
    }

    /// Verifies the token and returns its claims. `key` must belong to the issuer that the token names. The
    /// caller must check that the token is meant for this gateway.
    ///
    /// # Errors
    /// Fails if the signature or the validity period is wrong, checked in that order.
    pub fn verify(
        &self,
        key: &PublicKey,
        now_unix_seconds: u64,
    ) -> Result<IssuedClaims, TokenError> {
        if !jwt::has_valid_signature(self.text, &key.key, key.algorithm) {
            return Err(TokenError::BadIssuerSignature);
        }
        let claims = self.unverified_claims().ok_or(TokenError::Malformed)?;
        check_validity_period(claims.time("exp")?, claims.time("nbf")?, now_unix_seconds)?;
        Ok(claims)
    }
}

impl fmt::Display for IssuedToken<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Header { alg, kid, .. } = &self.header;
        write!(
            f,
            "iss={} alg={} kid={}",
            for_log(&self.issuer),
            for_log(alg),
            for_log(kid)
        )
    }
}
