//! Who brings an access token: somebody with an access key, or somebody whom an OpenID Connect provider vouches for.
//!
//! Knows: which issuers are trusted for what, how their keys are fetched and how long they are kept, which claim says
//! what. Does not know: signatures (they are `auth`'s), sessions, which operation needs which right.
//!
//! | file | holds |
//! |---|---|
//! | `caller.rs` | a caller of the REST API, and its rights |
//! | `discovery.rs` | one fetch of an issuer's keys |
//! | `key_cache.rs` | when keys are fetched, and who waits for them |

mod caller;
mod discovery;
mod key_cache;

use std::sync::Arc;

use futures_util::future::join_all;

use crate::auth::{
    AccessKeyError, AccessKeys, AudienceContext, ClientClaims, IssuedClaims, IssuedToken, RestAudience,
    TokenError,
};
use crate::config::{Config, Oidc, TokenUse};
use crate::http::{ClientError, Clients};
use crate::telemetry::Counters;
use caller::Hubs;
pub use caller::{Caller, Forbidden, Right};
use discovery::Discovery;
use key_cache::KeyCache;

/// Requests that may wait for keys, divided evenly among the issuers. It is half of what the REST API works on at once, so
/// an issuer that hangs leaves room for all others.
const WAITING_MAX: usize = 512;

/// Why tokens can't be verified as the configuration asks.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    /// The section with this number names no issuer that can be asked.
    #[error("oidc[{0}].issuer must be an https URL")]
    BadIssuer(usize),
    /// TLS can't be set up for the section with this number.
    #[error("oidc[{0}]: {1}")]
    Client(usize, ClientError),
    /// The key for the gateway's own tokens can't be made.
    #[error(transparent)]
    Key(#[from] AccessKeyError),
}

/// Verifies the access tokens of clients and of the REST API. Copies share the keys.
#[derive(Clone)]
pub struct Identity {
    own_keys: AccessKeys,
    local_auth: bool,
    issuers: Arc<[Issuer]>,
}

struct Issuer {
    settings: Oidc,
    discovery: Discovery,
    keys: KeyCache,
}

impl From<AccessKeys> for Identity {
    /// Accepts only tokens that are signed with these keys.
    fn from(own_keys: AccessKeys) -> Self {
        Self { own_keys, local_auth: true, issuers: Arc::default() }
    }
}

impl Identity {
    /// Trusts the configured issuers, once [`Identity::fetch_keys`] runs. Without `local_auth`, a key that is derived from
    /// `store_secret` replaces the access keys. So all gateways of a cluster accept the client tokens that one has made.
    ///
    /// # Errors
    /// When an issuer can't be asked, such as for a missing `tls_ca`.
    pub fn new(
        config: &Config,
        access_keys: AccessKeys,
        store_secret: &[u8; 32],
    ) -> Result<Self, IdentityError> {
        let mut clients = Clients::default();
        let mut issuers = Vec::new();
        for (index, settings) in config.oidc.iter().enumerate() {
            let url = settings.discovery_url().ok_or(IdentityError::BadIssuer(index))?;
            let client = clients.client(url.scheme() == "https", settings.tls_ca.as_deref());
            let client = client.map_err(|error| IdentityError::Client(index, error))?;
            issuers.push(Issuer {
                settings: settings.clone(),
                discovery: Discovery { client, url, issuer: settings.issuer.clone() },
                keys: KeyCache::new(settings, WAITING_MAX / config.oidc.len()),
            });
        }
        let own_keys = if config.local_auth { access_keys } else { AccessKeys::derived(store_secret)? };
        Ok(Self { own_keys, local_auth: config.local_auth, issuers: issuers.into() })
    }

    /// Keeps the keys of all issuers fresh, until it is dropped.
    pub async fn fetch_keys(self, counters: Arc<Counters>) {
        let mut loops = Vec::new();
        for Issuer { discovery, keys, .. } in self.issuers.iter() {
            loops.push(keys.keep_fresh(|| discovery.fetch(), &counters));
        }
        join_all(loops).await;
    }

    /// The keys that the gateway signs client tokens with.
    pub fn own_keys(&self) -> &AccessKeys {
        &self.own_keys
    }

    /// Verifies the token of a REST request. It waits only if the token names a key that is being fetched.
    ///
    /// # Errors
    /// When the token is refused, or can't be judged now.
    pub async fn caller(
        &self,
        token: &str,
        audience: &RestAudience<'_>,
        now_unix_seconds: u64,
    ) -> Result<Caller, TokenError> {
        match self.issued(token, TokenUse::Rest, now_unix_seconds).await? {
            Some((settings, claims)) => Caller::of_issuer(settings, &claims),
            None if !self.local_auth => Err(TokenError::LocalAuthOff),
            None => self.own_keys.verify_rest_token(token, audience, now_unix_seconds).map(Caller::of_key),
        }
    }

    /// The same for the token of a client.
    ///
    /// # Errors
    /// When the token is refused, or can't be judged now.
    pub async fn client(
        &self,
        token: &str,
        audience: &AudienceContext<'_>,
        now_unix_seconds: u64,
    ) -> Result<ClientClaims, TokenError> {
        let Some((settings, claims)) = self.issued(token, TokenUse::Clients, now_unix_seconds).await? else {
            return match self.own_keys.verify_client_token(token, audience, now_unix_seconds) {
                Err(TokenError::BadSignature) if !self.local_auth => Err(TokenError::LocalAuthOff),
                verified => verified,
            };
        };
        let user_id = Some(claims.user(&settings.user_claim)?);
        if !Hubs::of(settings, &claims).include(audience.hub) {
            return Err(TokenError::OtherHub);
        }
        Ok(ClientClaims {
            user_id,
            roles: claims.list(&settings.roles_claim),
            groups: claims.list(&settings.groups_claim),
        })
    }

    /// The verified claims of an issuer's token; none if the gateway's own keys have to judge it.
    async fn issued(
        &self,
        token: &str,
        used: TokenUse,
        now_unix_seconds: u64,
    ) -> Result<Option<(&Oidc, IssuedClaims)>, TokenError> {
        if self.issuers.is_empty() {
            return Ok(None);
        }
        let Some(token) = IssuedToken::read(token)? else { return Ok(None) };
        let issuer = self.issuers.iter().find(|Issuer { settings, .. }| {
            settings.r#for.contains(&used) && token.names_issuer(&settings.issuer)
        });
        let Issuer { settings, keys, .. } = issuer.ok_or(TokenError::UnknownIssuer)?;
        let key = keys.find(|keys| token.key_in(keys)).await?;
        Ok(Some((settings, token.verify(&key, &settings.audiences, now_unix_seconds)?)))
    }
}
