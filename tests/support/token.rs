//! Hand-built client access tokens: JSON Web Tokens signed with HS256, as in the server SDKs.

use std::time::{SystemTime, UNIX_EPOCH};

use data_encoding::BASE64URL_NOPAD;
use jsonwebtoken::Algorithm;
use ring::hmac;
use serde_json::{Map, Value, json};

use super::ACCESS_KEY;

/// Returns the current Unix time in seconds.
pub fn now_unix_seconds() -> i64 {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap()
        .as_secs() as i64
}

/// A builder for an access token.
#[derive(Clone)]
pub struct Token {
    claims: Map<String, Value>,
    key: String,
    algorithm: Algorithm,
}

impl Token {
    /// Creates a token without a user, roles or groups, valid for an hour.
    pub fn bare() -> Self {
        let mut token = Self {
            claims: Map::new(),
            key: ACCESS_KEY.to_owned(),
            algorithm: Algorithm::HS256,
        };
        token = token.claim("exp", json!(now_unix_seconds() + 3600));
        token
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

    /// Sets a claim. A null value removes it.
    pub fn claim(mut self, name: &str, value: Value) -> Self {
        match value {
            Value::Null => self.claims.remove(name),
            value => self.claims.insert(name.to_owned(), value),
        };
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
        claims.entry("aud").or_insert(json!(audience));
        let hash = match self.algorithm {
            Algorithm::HS384 => hmac::HMAC_SHA384,
            Algorithm::HS512 => hmac::HMAC_SHA512,
            _ => hmac::HMAC_SHA256,
        };
        let parts = [json!({"typ": "JWT", "alg": self.algorithm}), json!(claims)];
        let signed = parts
            .map(|part| BASE64URL_NOPAD.encode(part.to_string().as_bytes()))
            .join(".");
        let signature = hmac::sign(
            &hmac::Key::new(hash, self.key.as_bytes()),
            signed.as_bytes(),
        );
        format!("{signed}.{}", BASE64URL_NOPAD.encode(signature.as_ref()))
    }

    fn push(mut self, claim: &str, value: &str) -> Self {
        let list = self.claims.entry(claim).or_insert_with(|| json!([]));
        list.as_array_mut().unwrap().push(json!(value));
        self
    }
}
