//! Settings for OpenID Connect providers.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use url::Url;

use super::macros::{Table, record_key_order, table};
use crate::config::values::address::{has_login, is_base_url, is_loopback};

table! {
    /// An OpenID Connect provider whose tokens are accepted.
    #[schemars(extend("required" = ["issuer"]))]
    pub struct Oidc {
        /// The provider's URL, exactly as in the `iss` claim of its tokens. Unless `jwks_url` is set, the
        /// gateway finds the provider's keys through the discovery document under this URL.
        issuer: String = String::new(), example: "https://login.example.com/realms/main";

        /// The URL of the provider's key set. If it is set, no discovery document is read.
        #[schemars(with = "Option<String>")]
        jwks_url: Option<Url> = None, example: "https://login.internal/realms/main/protocol/openid-connect/certs";

        /// Allows fetching the discovery document and the keys over plain `http` from other hosts than
        /// loopback.
        ///
        /// Danger: whoever can alter that traffic can forge any token.
        allow_insecure_http: bool = false;

        /// The accepted values of a token's `aud` claim. A trailing slash is ignored. The default is the
        /// audience that the server SDKs request.
        ///
        /// Danger: another service with the same audience can take the tokens that it receives and use them
        /// here.
        audiences: Vec<String> = vec!["https://webpubsub.azure.com".into()];

        /// The OAuth clients whose tokens are accepted without an `aud` claim, as Amazon Cognito issues them.
        /// A token names its client in `client_id`, `azp` or `cid`. A token that has an `aud` must match
        /// `audiences` instead. If this key is set, `required_claims` must be set too.
        client_ids: Vec<String> = Vec::new();

        /// Claims that every token must have, each with a required value. The claim must equal that value, or
        /// be a list that contains it. Use this key to tell access tokens from ID tokens. Write numbers and
        /// booleans in quotes.
        #[schemars(extend("examples" = [{"token_use": "access"}]))]
        required_claims: BTreeMap<String, String> = BTreeMap::new();

        /// The endpoints that accept this provider's tokens.
        ///
        /// Danger: with `clients`, anyone who can get a token for one of the audiences can connect.
        r#for: Vec<TokenUse> = vec![TokenUse::Rest];

        /// The claim that lists a REST caller's rights: `owner`, `reader` or individual rights. In this and
        /// all other claim names, dots select nested claims, whose own names may contain dots too. A name
        /// that starts with `/` is a JSON Pointer.
        rights_claim: String = "roles".into();

        /// The hubs that this provider's tokens are valid for. `*` matches all hubs.
        ///
        /// Danger: with `*`, any client can create hubs, and so use up most of `hubs_max`.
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

        /// A prefix of the rights in `rights_claim` and the roles in `roles_claim`, such as `ow/` for the
        /// scope `ow/owner`. Values without it are ignored.
        permission_prefix: Option<String> = None, example: "ow/";

        /// The claim that lists the groups that a client joins when it connects.
        groups_claim: String = "webpubsub.group".into();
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

/// The place where the gateway starts to look for a provider's keys.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum KeySource {
    /// The URL of a discovery document, which names the key set.
    Discovery(Url),
    /// The URL of the key set.
    KeySet(Url),
}

impl KeySource {
    /// Returns the URL.
    pub fn url(&self) -> &Url {
        let (Self::Discovery(url) | Self::KeySet(url)) = self;
        url
    }
}

impl Oidc {
    /// Returns the source of the provider's keys: `jwks_url` if it is set, else the standard discovery
    /// document under `issuer`. In that case, returns `None` if `issuer` is not a URL that
    /// [`Oidc::may_fetch`] accepts, or if it has a query or a fragment.
    pub fn key_source(&self) -> Option<KeySource> {
        if let Some(url) = &self.jwks_url {
            return Some(KeySource::KeySet(url.clone()));
        }
        let issuer = self.issuer.trim_end_matches('/');
        let url = Url::parse(&format!("{issuer}/.well-known/openid-configuration")).ok()?;
        if !is_base_url(&url) || !self.may_fetch(&url) {
            return None;
        }
        Some(KeySource::Discovery(url))
    }

    /// Returns true if `url` has no user name or password, and uses `https`. Plain `http` is also accepted if
    /// the host is loopback or `allow_insecure_http` is set.
    pub fn may_fetch(&self, url: &Url) -> bool {
        let allows_http = self.allow_insecure_http || is_loopback(url);
        !has_login(url) && (url.scheme() == "https" || (url.scheme() == "http" && allows_http))
    }

    /// Returns true if `audience` is one of `audiences`, apart from a trailing slash.
    pub fn has_audience(&self, audience: &str) -> bool {
        fn trimmed(audience: &str) -> &str {
            audience.strip_suffix('/').unwrap_or(audience)
        }
        self.audiences
            .iter()
            .any(|accepted| trimmed(accepted) == trimmed(audience))
    }
}
