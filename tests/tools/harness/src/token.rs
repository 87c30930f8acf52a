//! Access tokens for tests and benchmarks: JSON Web Tokens, as the server SDKs make them.
//!
//! This module shares no code with the gateway, and can also make tokens that it must refuse.

use std::fmt::Display;
use std::time::UNIX_EPOCH;

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine as _};
use hmac::digest::KeyInit;
use hmac::{Hmac, Mac};
use serde_json::{Value, json};
use sha2::{Sha256, Sha384, Sha512};

/// The access key of gateways in tests.
pub const ACCESS_KEY: &str = "an access key for tests, which is long enough";

/// Long enough for a soak run.
const VALIDITY_SECONDS: i64 = 24 * 3600;

/// Returns the current Unix time in seconds.
pub fn now_unix_seconds() -> i64 {
    UNIX_EPOCH.elapsed().unwrap_or_default().as_secs() as i64
}

/// A signature algorithm, by its name in RFC 7518.
#[derive(Debug, Clone, Copy)]
pub enum Algorithm {
    /// HMAC with SHA-256, the only one that the gateway accepts.
    HS256,
    /// HMAC with SHA-384.
    HS384,
    /// HMAC with SHA-512.
    HS512,
}

/// A builder for an access token.
#[derive(Clone)]
pub struct Token {
    /// A JSON object.
    claims: Value,
    key: String,
    algorithm: Algorithm,
}

impl Token {
    /// Creates a token without a user, roles or groups. It is valid for a day, and is signed with
    /// [`ACCESS_KEY`].
    pub fn bare() -> Self {
        Self::with_claims(json!({}))
    }

    /// Like [`Token::bare`], with the claims in a JSON object.
    pub fn with_claims(claims: Value) -> Self {
        let token = Self {
            claims,
            key: ACCESS_KEY.to_owned(),
            algorithm: Algorithm::HS256,
        };
        token.claim("exp", json!(now_unix_seconds() + VALIDITY_SECONDS))
    }

    /// Creates a token for a user who may join and publish to any group.
    pub fn user(name: &str) -> Self {
        Self::bare()
            .named(name)
            .role("webpubsub.joinLeaveGroup")
            .role("webpubsub.sendToGroup")
    }

    /// Sets the user id.
    pub fn named(self, name: &str) -> Self {
        self.claim("sub", json!(name))
    }

    /// Adds a role.
    pub fn role(self, role: &str) -> Self {
        self.push("role", role)
    }

    /// Adds a group that the session joins on connecting.
    pub fn group(self, group: &str) -> Self {
        self.push("webpubsub.group", group)
    }

    /// Adds several such groups.
    pub fn groups(self, groups: &[impl AsRef<str>]) -> Self {
        groups
            .iter()
            .fold(self, |token, group| token.group(group.as_ref()))
    }

    /// Sets a claim. A null value removes it.
    pub fn claim(mut self, name: &str, value: Value) -> Self {
        if !value.is_null() {
            self.claims[name] = value;
        } else if let Some(claims) = self.claims.as_object_mut() {
            claims.remove(name);
        }
        self
    }

    /// Signs with another key.
    pub fn key(mut self, key: &str) -> Self {
        self.key = key.to_owned();
        self
    }

    /// Signs with another algorithm.
    pub fn algorithm(mut self, algorithm: Algorithm) -> Self {
        self.algorithm = algorithm;
        self
    }

    /// Signs the token for `audience`, unless the `aud` claim is already set.
    pub fn sign(&self, audience: &str) -> String {
        let mut claims = self.claims.clone();
        if claims["aud"].is_null() {
            claims["aud"] = json!(audience);
        }
        let header = json!({"typ": "JWT", "alg": format!("{:?}", self.algorithm)});
        let input = [header, claims]
            .map(|part| BASE64_URL_SAFE_NO_PAD.encode(part.to_string()))
            .join(".");
        let key = self.key.as_bytes();
        let signature = match self.algorithm {
            Algorithm::HS256 => signature::<Hmac<Sha256>>(&input, key),
            Algorithm::HS384 => signature::<Hmac<Sha384>>(&input, key),
            Algorithm::HS512 => signature::<Hmac<Sha512>>(&input, key),
        };
        format!("{input}.{signature}")
    }

    /// Returns the `ws` URL with which a client connects to `hub` at `host`.
    pub fn client_url(&self, host: impl Display, hub: &str) -> String {
        let token = self.sign(&format!("http://{host}/client/hubs/{hub}"));
        format!("ws://{host}/client/hubs/{hub}?access_token={token}")
    }

    fn push(mut self, claim: &str, value: &str) -> Self {
        match &mut self.claims[claim] {
            Value::Array(list) => list.push(json!(value)),
            other => *other = json!([value]),
        }
        self
    }
}

fn signature<M: Mac + KeyInit>(input: &str, key: &[u8]) -> String {
    let mac = M::new_from_slice(key).expect("a valid key");
    BASE64_URL_SAFE_NO_PAD.encode(mac.chain_update(input).finalize().into_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signs_like_the_sample_of_rfc_7515() {
        let key = BASE64_URL_SAFE_NO_PAD
            .decode("AyM1SysPpbyDfgZld3umj1qzKObwVMkoqQ-EstJQLr_T-1qS0gZH75aKtMN3Yj0iPS4hcgUuTwjAzZr1Z9CAow")
            .unwrap();
        let input = "eyJ0eXAiOiJKV1QiLA0KICJhbGciOiJIUzI1NiJ9.eyJpc3MiOiJqb2UiLA0KICJleHAiOjEzMDA4MTkzODAsDQogImh0dHA6Ly9leGFtcGxlLmNvbS9pc19yb290Ijp0cnVlfQ";
        assert_eq!(
            signature::<Hmac<Sha256>>(input, &key),
            "dBjftJeZ4CVP-mB92K27uhbUJU1p1r_wW1gFWFOEjXk"
        );
    }
}
