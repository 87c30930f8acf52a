//! A NATS operator with one account, which issues JWTs as a hosted NATS does.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use nkeys::KeyPair;
use serde_json::{Value, json};

pub struct Operator {
    key: KeyPair,
    account: KeyPair,
}

impl Operator {
    pub fn new() -> Self {
        Self {
            key: KeyPair::new_operator(),
            account: KeyPair::new_account(),
        }
    }

    /// Returns the lines for a server's configuration. `limits` holds the account's JetStream limits.
    pub fn configuration(&self, mut limits: Value) -> String {
        for name in ["subs", "data", "payload", "conn"] {
            limits[name] = json!(-1);
        }
        let system = KeyPair::new_account().public_key();
        let account = self.account.public_key();
        format!(
            "operator: {:?}\nsystem_account: {system}\nresolver: MEMORY\nauthorization {{ timeout: 180 }}\n\
             resolver_preload {{ {system}: {:?}, {account}: {:?} }}\n",
            sign(
                &self.key,
                &self.key.public_key(),
                0,
                json!({ "type": "operator" })
            ),
            sign(&self.key, &system, 0, json!({ "type": "account" })),
            sign(
                &self.key,
                &account,
                0,
                json!({ "type": "account", "limits": limits })
            ),
        )
    }

    /// Returns the credentials file of a new user. `expiry` is a Unix time in seconds, or 0 for none.
    pub fn credentials(&self, expiry: i64) -> String {
        let (user, claims) = (
            KeyPair::new_user(),
            json!({ "type": "user", "subs": -1, "data": -1, "payload": -1 }),
        );
        format!(
            "-----BEGIN NATS USER JWT-----\n{}\n------END NATS USER JWT------\n\n*** Keep it secret. ***\n\n\
             -----BEGIN USER NKEY SEED-----\n{}\n------END USER NKEY SEED------\n",
            sign(&self.account, &user.public_key(), expiry, claims),
            user.seed().unwrap()
        )
    }
}

fn sign(issuer: &KeyPair, subject: &str, expiry: i64, mut nats: Value) -> String {
    nats["version"] = json!(2);
    let claims = json!({ "iss": issuer.public_key(), "sub": subject, "iat": 1, "exp": expiry, "nats": nats });
    let parts = [json!({ "typ": "JWT", "alg": "ed25519-nkey" }), claims];
    let text = parts
        .map(|part| URL_SAFE_NO_PAD.encode(part.to_string()))
        .join(".");
    format!(
        "{text}.{}",
        URL_SAFE_NO_PAD.encode(issuer.sign(text.as_bytes()).unwrap())
    )
}
