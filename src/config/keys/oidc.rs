//! Settings for OpenID Connect providers.

use std::path::PathBuf;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use url::Url;

use super::macros::{Table, record_key_order, table};
use crate::config::values::address::{is_base_url, is_loopback};

table! {
    /// An OpenID Connect provider whose tokens are accepted.
    #[schemars(extend("required" = ["issuer"]))]
    pub struct Oidc {
        /// The provider's URL, exactly as in the `iss` claim of its tokens. It must use `https`, except on
        /// loopback.
        issuer: String = String::new(), example: "https://login.example.com/realms/main";

        /// The accepted values of a token's `aud` claim. A trailing slash is ignored. The default is the
        /// audience that the server SDKs request.
        ///
        /// Danger: another service with the same audience can take the tokens that it receives and use them
        /// here.
        audiences: Vec<String> = vec!["https://webpubsub.azure.com".into()];

        /// The endpoints that accept this provider's tokens.
        ///
        /// Danger: with `clients`, anyone who can get a token for one of the audiences can connect.
        r#for: Vec<TokenUse> = vec![TokenUse::Rest];

        /// The claim that lists a REST caller's rights: `owner`, `reader` or individual rights. In this and
        /// all other claim names, dots select nested claims.
        rights_claim: String = "roles".into();

        /// The hubs that this provider's tokens are valid for. `*` matches all hubs.
        ///
        /// Danger: with `*`, a client can create hubs, up to its share of `hubs_max`.
        hubs: Vec<String> = vec!["*".into()];

        /// The claim that restricts a token to some of `hubs`. `*` in the claim matches all of them, and a
        /// token without the claim is valid for none. If unset, every token is valid for all of `hubs`.
        hubs_claim: Option<String> = None, example: "hubs";

        /// The claim with a client's user id, and with the caller's name for the audit log. A token without
        /// it is refused.
        ///
        /// Danger: users who can edit this claim can impersonate others.
        user_claim: String = "sub".into();

        /// The claim that lists a client's roles, such as `webpubsub.sendToGroup`.
        roles_claim: String = "role".into();

        /// The claim that lists the groups that a client joins when it connects.
        groups_claim: String = "webpubsub.group".into();

        /// Interval between fetches of the provider's keys, in seconds.
        ///
        /// Danger: a key that the provider has revoked stays valid until the next fetch.
        keys_refresh_seconds: u64 = 300, range: 1..=3600;

        /// Minimum time between the extra fetches that tokens with an unknown key trigger, in seconds.
        ///
        /// Cost: an unauthenticated client can make each gateway call the provider this often.
        keys_cooldown_seconds: u64 = 30, range: 1..=3600;

        /// PEM file with the certificate authorities for the provider. Defaults to the system's authorities.
        tls_ca: Option<PathBuf> = None, example: "login-ca.pem";
    }
}

/// The endpoint at which a token is presented.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize, Serialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum TokenUse {
    /// The REST API.
    Rest,
    /// The endpoint for WebSocket clients.
    Clients,
}

impl Oidc {
    /// Returns the URL of the provider's discovery document. Returns `None` unless `issuer` is an `https` URL
    /// (or `http` on loopback) without credentials, a query or a fragment.
    pub fn discovery_url(&self) -> Option<Url> {
        let url = format!("{}/.well-known/openid-configuration", self.issuer.trim_end_matches('/'));
        let url = Url::parse(&url).ok()?;
        (is_base_url(&url) && (url.scheme() == "https" || is_loopback(&url))).then_some(url)
    }
}
