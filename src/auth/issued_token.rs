//! Tokens issued by an identity provider, signed with RS256, ES256 or EdDSA.
//!
//! The token's `iss` claim and `kid` header are read before it is verified, but only to choose one of the
//! configured providers (*issuers*) and one of its keys. Keys and URLs in the token's header (`jwk`, `jku`,
//! `x5u`, `x5c`) are never used.

use jsonwebtoken::errors::ErrorKind;
use jsonwebtoken::{Algorithm, Header, dangerous};
use serde::Deserialize;
use serde_json::Value;

use super::access_token::{TokenError, check_validity_period, has_control_chars};
use super::audience::ExpectedAudience;
use super::jwt;
use super::public_keys::{PublicKey, PublicKeys};

/// A parsed but unverified token from an identity provider.
pub struct IssuedToken<'a> {
    text: &'a str,
    header: Header,
    issuer: Option<String>,
}

impl<'a> IssuedToken<'a> {
    /// Parses the header and the issuer. Returns `None` for an HS256 token, which needs an access key
    /// instead.
    ///
    /// # Errors
    /// Fails if the token is malformed, uses an unsupported algorithm, or has a `crit` header parameter.
    pub fn parse(text: &'a str) -> Result<Option<Self>, TokenError> {
        #[derive(Deserialize)]
        struct IssuerClaim {
            iss: Option<String>,
        }

        let header = jsonwebtoken::decode_header(text).map_err(|_| TokenError::Malformed)?;
        match header.alg {
            Algorithm::HS256 => return Ok(None),
            Algorithm::RS256 | Algorithm::ES256 | Algorithm::EdDSA if header.crit.is_none() => {}
            _ => return Err(TokenError::UnsupportedIssuerAlgorithm),
        }
        let IssuerClaim { iss } =
            dangerous::insecure_decode_claims(text).map_err(|_| TokenError::Malformed)?;
        Ok(Some(Self { text, header, issuer: iss }))
    }

    /// Returns true if the `iss` claim equals `issuer`.
    pub fn has_issuer(&self, issuer: &str) -> bool {
        self.issuer.as_deref() == Some(issuer)
    }

    /// Returns the key in `keys` that matches the token's `alg` and `kid`, if any.
    pub fn find_key(&self, keys: &PublicKeys) -> Option<PublicKey> {
        keys.find(self.header.alg, self.header.kid.as_deref()).cloned()
    }

    /// Verifies the token and returns its claims. `key` must belong to the issuer that the token names.
    ///
    /// # Errors
    /// Fails if the signature, the validity period or the audience is wrong, checked in that order.
    pub fn verify(
        &self,
        key: &PublicKey,
        audiences: &[String],
        now_unix_seconds: u64,
    ) -> Result<IssuedClaims, TokenError> {
        let verified =
            jwt::decode(self.text, &key.key, key.algorithm).map_err(|error| match error.kind() {
                ErrorKind::InvalidSignature => TokenError::NotSignedByIssuer,
                _ => TokenError::Malformed,
            })?;
        let claims = IssuedClaims(verified.claims);
        check_validity_period(claims.time("exp")?, claims.time("nbf")?, now_unix_seconds)?;
        let is_accepted = |aud: &String| {
            audiences.iter().any(|accepted| trim_trailing_slash(accepted) == trim_trailing_slash(aud))
        };
        if !claims.list("aud").iter().any(is_accepted) {
            return Err(TokenError::WrongIssuerAudience(ExpectedAudience::one_of(audiences.iter().cloned())));
        }
        Ok(claims)
    }
}

fn trim_trailing_slash(audience: &str) -> &str {
    audience.strip_suffix('/').unwrap_or(audience)
}

/// The claims of a verified token.
pub struct IssuedClaims(Value);

impl IssuedClaims {
    /// Returns the strings in a claim, which may be a string or an array. Other types are ignored. A `scope`
    /// or `scp` string is split at whitespace.
    pub fn list(&self, name: &str) -> Vec<String> {
        match self.get(name) {
            // Only scopes are split. Otherwise a role named "product owner" would count as "owner".
            Some(Value::String(scopes)) if matches!(name, "scope" | "scp") => {
                scopes.split_ascii_whitespace().map(str::to_owned).collect()
            }
            Some(Value::String(value)) => vec![value.clone()],
            Some(Value::Array(values)) => {
                values.iter().filter_map(Value::as_str).map(str::to_owned).collect()
            }
            _ => Vec::new(),
        }
    }

    /// Returns the user id in the claim `name`, which may be a string or an integer.
    ///
    /// # Errors
    /// Fails if the claim is missing, empty or of another type, or contains control characters.
    pub fn user(&self, name: &str) -> Result<String, TokenError> {
        match self.get(name) {
            Some(Value::String(user)) if has_control_chars(user) => Err(TokenError::BadUser),
            Some(Value::String(user)) if !user.is_empty() => Ok(user.clone()),
            // Floats are refused, because rounding could give two users the same id.
            Some(Value::Number(number)) if !number.is_f64() => Ok(number.to_string()),
            _ => Err(TokenError::NoUser(name.into())),
        }
    }

    /// Returns a claim that holds a time in seconds since the Unix epoch, if it is present.
    fn time(&self, name: &str) -> Result<Option<f64>, TokenError> {
        self.get(name).map(|time| time.as_f64().ok_or(TokenError::Malformed)).transpose()
    }

    /// Returns the claim `name`. If there is none, treats `name` as a dotted path into nested claims.
    fn get(&self, name: &str) -> Option<&Value> {
        self.0.get(name).or_else(|| name.split('.').try_fold(&self.0, |outer, part| outer.get(part)))
    }
}
