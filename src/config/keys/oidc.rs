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
        /// The identity provider's URL, exactly as it appears in the `iss` claim of the provider's tokens.
        /// Unless you set `jwks_url`, the gateway finds the provider's signing keys through the discovery
        /// document under this URL.
        issuer: String = String::new(), example: "https://login.example.com/realms/main";

        /// The URL of the identity provider's signing keys (JWKS). If you set this URL, the gateway does not
        /// read the provider's discovery document.
        #[schemars(with = "Option<String>")]
        jwks_url: Option<Url> = None, example: "https://login.internal/realms/main/protocol/openid-connect/certs";

        /// Allows the gateway to fetch the provider's discovery document and signing keys over plain `http`
        /// from any host. By default, plain `http` is allowed only for loopback hosts, such as `localhost`.
        ///
        /// Danger: anyone who can alter the traffic between the gateway and the provider can forge any token.
        allow_insecure_http: bool = false;

        /// The values that the gateway accepts in a token's `aud` (audience) claim. A trailing slash is
        /// ignored. The default is the audience that Azure's server SDKs request.
        ///
        /// Danger: if another service has the same audience, that service can take the tokens that it receives,
        /// and use them at this gateway.
        audiences: Vec<String> = vec!["https://webpubsub.azure.com".into()];

        /// The OAuth clients whose tokens the gateway accepts without an `aud` claim. Amazon Cognito issues
        /// such tokens. The gateway reads the client's id from the token's claim `client_id`, `azp` or `cid`. A
        /// token that does have an `aud` claim must match `audiences` instead. If you set this key, you must
        /// also set `required_claims`.
        client_ids: Vec<String> = Vec::new();

        /// Claims that every token must have, each with a required value. The token's claim must equal that
        /// value, or be a list that contains the value. To refuse the provider's ID tokens, require a value
        /// that only its access tokens have, such as `token_use = "access"` for Amazon Cognito. Write numbers
        /// and booleans in quotes.
        #[schemars(extend("examples" = [{"token_use": "access"}]))]
        required_claims: BTreeMap<String, String> = BTreeMap::new();

        /// The parts of the gateway that accept this provider's tokens.
        ///
        /// Danger: with `clients`, anyone who can get a token for one of the audiences can connect.
        r#for: Vec<TokenUse> = vec![TokenUse::Rest];

        /// The claim that lists the permissions of a caller of the REST API. The claim may contain `owner`
        /// (everything), `reader` (read only), or individual permissions such as `group/read`.
        ///
        /// In `rights_claim` and in all other keys that hold a claim's name, a dot selects a nested claim, as
        /// in `realm_access.roles`. The names of the claims themselves may contain dots too. A name that starts
        /// with `/` is read as a JSON Pointer.
        rights_claim: String = "roles".into();

        /// The hubs that this provider's tokens are valid for. `*` matches all hubs.
        ///
        /// Danger: with `*`, any client can create hubs, and so use up most of `hubs_max`.
        hubs: Vec<String> = vec!["*".into()];

        /// The claim that lists the hubs that a token is valid for. The claim can select only from the hubs
        /// that the setting `hubs` allows for this provider, and `*` in the claim selects all of those. If you
        /// set `hubs_claim`, a token without the claim is valid for no hub. If you don't set `hubs_claim`,
        /// every token is valid for all the hubs in `hubs`.
        hubs_claim: Option<String> = None, example: "hubs";

        /// The claim that contains a client's user id. For a caller of the REST API, this claim provides the
        /// caller's name in the audit log. The gateway refuses a token that lacks this claim.
        ///
        /// Danger: users who can edit this claim can impersonate others.
        user_claim: String = "sub".into();

        /// The claim that lists a client's roles, such as `webpubsub.sendToGroup`.
        roles_claim: String = "role".into();

        /// A prefix that the provider puts before the permissions in `rights_claim` and the roles in
        /// `roles_claim`. For example, with the prefix `ow/`, the scope `ow/owner` gives the permission
        /// `owner`. The gateway ignores values that don't start with the prefix.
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
