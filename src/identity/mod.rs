//! Authenticates clients and REST callers. A token is signed with an access key, or by an issuer: a trusted
//! OpenID Connect provider. If the setting `local_auth` is off, access keys are not accepted, and the gateway
//! signs the client tokens that it creates with a key of its own.
//!
//! This module selects the issuer, fetches and caches its keys, and maps claims to users, roles and rights.
//! Roles are a client's permissions, and rights are a REST caller's. Signatures are verified by `auth`,
//! and `rest` defines the right that each operation requires.

mod audience;
mod caller;
mod discovery;
mod key_cache;

use std::sync::Arc;

use futures_util::future::join_all;

use crate::auth::{
    AccessKeyError, AccessKeys, ClientAudience, ClientClaims, IssuedClaims, IssuedToken,
    RestAudience, TokenError,
};
use crate::config::{Config, Oidc, TokenUse};
use crate::http::{ClientCache, ClientError};
use crate::telemetry::Counters;
use caller::AllowedHubs;
pub use caller::{Caller, Forbidden, Right};
use discovery::Discovery;
use key_cache::KeyCache;

/// Maximum number of requests that wait for an issuer's public keys to be fetched. It is divided evenly among
/// the issuers. The number is half of the REST API's limit on concurrent requests, so that an issuer that
/// does not respond can't block the whole API.
const KEY_WAITERS_MAX: usize = 512;

/// An error setting up token verification.
#[derive(Debug, thiserror::Error)]
pub enum AuthenticatorError {
    /// The configuration's `oidc` section at this index has an invalid issuer URL.
    #[error("oidc[{0}].issuer must be an https URL")]
    BadIssuer(usize),
    /// TLS can't be set up for the `oidc` section at this index.
    #[error("oidc[{0}]: {1}")]
    Client(usize, ClientError),
    /// The key for the gateway's own tokens can't be derived.
    #[error(transparent)]
    Key(#[from] AccessKeyError),
}

/// Verifies the access tokens of clients and REST callers. Clones share the keys.
#[derive(Clone)]
pub struct Authenticator {
    /// The keys for tokens that no issuer signed: the access keys, or the gateway's own key if `local_auth`
    /// is off.
    local_keys: AccessKeys,
    /// True if tokens signed with the configured access keys are accepted.
    local_auth: bool,
    issuers: Arc<[Issuer]>,
}

/// A configured OpenID Connect provider, with its cached keys.
struct Issuer {
    settings: Oidc,
    /// Fetches the issuer's keys.
    discovery: Discovery,
    keys: KeyCache,
}

impl Authenticator {
    /// Creates an authenticator for `access_keys` and the configured issuers. The issuers' tokens are
    /// accepted only once [`Authenticator::fetch_keys`] is running.
    ///
    /// `reconnection_secret` is the secret that signs reconnection tokens. If `local_auth` is off, a key
    /// derived from it signs and verifies the gateway's own client tokens, and `access_keys` is unused. All
    /// gateways in a cluster share that secret, so they accept each other's client tokens.
    ///
    /// # Errors
    /// Fails if an issuer's URL is invalid or its CA certificates cannot be loaded, or if the key cannot be
    /// derived.
    pub fn new(
        config: &Config,
        access_keys: AccessKeys,
        reconnection_secret: &[u8; 32],
    ) -> Result<Self, AuthenticatorError> {
        let mut clients = ClientCache::default();
        let mut issuers = Vec::new();
        for (index, settings) in config.oidc.iter().enumerate() {
            let source = settings
                .key_source()
                .ok_or(AuthenticatorError::BadIssuer(index))?;
            // Ask for an HTTP client with TLS even if the URL is `http`, because a discovery document may
            // name a key set on `https`. For an `http` URL, do without TLS if the system has no CA
            // certificates.
            let client = match clients.get_or_create(true, None) {
                Err(ClientError::NoSystemRoots) if source.url().scheme() == "http" => {
                    clients.get_or_create(false, None)
                }
                client => client,
            };
            let client = client.map_err(|error| AuthenticatorError::Client(index, error))?;
            issuers.push(Issuer {
                settings: settings.clone(),
                discovery: Discovery { client, source },
                keys: KeyCache::new(&settings.issuer, KEY_WAITERS_MAX / config.oidc.len()),
            });
        }
        let local_keys = if config.local_auth {
            access_keys
        } else {
            AccessKeys::derive(reconnection_secret)?
        };
        Ok(Self {
            local_keys,
            local_auth: config.local_auth,
            issuers: issuers.into(),
        })
    }

    /// Fetches and refreshes the keys of all issuers until the future is dropped.
    pub async fn fetch_keys(self, counters: Arc<Counters>) {
        let mut refresh_loops = Vec::new();
        for Issuer {
            settings,
            discovery,
            keys,
        } in self.issuers.iter()
        {
            refresh_loops.push(keys.refresh_loop(|| discovery.fetch(settings), &counters));
        }
        join_all(refresh_loops).await;
    }

    /// Returns the keys that the gateway signs client tokens with.
    pub fn local_keys(&self) -> &AccessKeys {
        &self.local_keys
    }

    /// Verifies the token of a REST request. Waits only if the token is from an issuer, and the public key
    /// that verifies it has to be fetched.
    ///
    /// # Errors
    /// Fails if the token is refused or its issuer's keys are unavailable.
    pub async fn authenticate_caller(
        &self,
        token: &str,
        audience: &RestAudience<'_>,
        now_unix_seconds: u64,
    ) -> Result<Caller, TokenError> {
        match self
            .verify_issued_token(token, TokenUse::Rest, now_unix_seconds)
            .await?
        {
            Some((settings, claims)) => Caller::from_issued_claims(settings, &claims),
            None if !self.local_auth => Err(TokenError::LocalAuthOff),
            None => {
                let key = self
                    .local_keys
                    .verify_rest_token(token, audience, now_unix_seconds)?;
                Ok(Caller::from_access_key(key))
            }
        }
    }

    /// Verifies the token of a client and returns its claims. Waits only if the token is from an issuer, and
    /// the public key that verifies it has to be fetched.
    ///
    /// # Errors
    /// Fails if the token is refused or its issuer's keys are unavailable.
    pub async fn authenticate_client(
        &self,
        token: &str,
        audience: &ClientAudience<'_>,
        now_unix_seconds: u64,
    ) -> Result<ClientClaims, TokenError> {
        let Some((settings, claims)) = self
            .verify_issued_token(token, TokenUse::Clients, now_unix_seconds)
            .await?
        else {
            return match self
                .local_keys
                .verify_client_token(token, audience, now_unix_seconds)
            {
                Err(TokenError::BadSignature) if !self.local_auth => Err(TokenError::LocalAuthOff),
                verified => verified,
            };
        };
        let user_id = Some(claims.user(&settings.user_claim)?);
        let hubs = AllowedHubs::new(settings, &claims);
        if !hubs.contains(audience.hub) {
            tracing::debug!(?hubs, "an issuer's token is not valid for the hub");
            return Err(TokenError::HubNotAllowed);
        }
        Ok(ClientClaims {
            user_id,
            roles: claims
                .list_with_prefix(&settings.roles_claim, settings.permission_prefix.as_deref()),
            groups: claims.list(&settings.groups_claim),
            times: claims.times(now_unix_seconds),
        })
    }

    /// Returns the user that a client token names, without checking its signature. Anybody can write any name into a token.
    pub fn unverified_user(&self, token: &str) -> Option<String> {
        let Some(issued) = IssuedToken::parse(token).ok()? else {
            return crate::auth::unverified_user(token);
        };
        let Issuer { settings, .. } = self.issuer_of(&issued, TokenUse::Clients)?;
        issued.unverified_claims()?.user(&settings.user_claim).ok()
    }

    /// Verifies a token from an issuer, and returns that issuer's settings and the token's claims.
    /// `token_use` says whether a client or a REST caller presented the token; only issuers that are
    /// configured for that use count.
    ///
    /// Returns `None`, without verifying anything, if no issuer is configured or the token's algorithm is
    /// HS256. Such a token can only be valid if it is signed with one of `local_keys`.
    async fn verify_issued_token(
        &self,
        token: &str,
        token_use: TokenUse,
        now_unix_seconds: u64,
    ) -> Result<Option<(&Oidc, IssuedClaims)>, TokenError> {
        if self.issuers.is_empty() {
            return Ok(None);
        }
        let Some(token) = IssuedToken::parse(token)? else {
            return Ok(None);
        };
        let (settings, claims) = self
            .verify_signature(&token, token_use, now_unix_seconds)
            .await
            .inspect_err(|error| {
                tracing::debug!(%error, header = %token, "an issuer's token is refused");
            })?;
        let user =
            audience::check(settings, &claims).and_then(|()| claims.user(&settings.user_claim));
        if let Err(error) = user {
            tracing::debug!(%error, header = %token, %claims, "an issuer's token is refused");
            return Err(error);
        }
        Ok(Some((settings, claims)))
    }

    fn issuer_of(&self, token: &IssuedToken<'_>, token_use: TokenUse) -> Option<&Issuer> {
        self.issuers.iter().find(|Issuer { settings, .. }| {
            settings.r#for.contains(&token_use) && token.has_issuer(&settings.issuer)
        })
    }

    /// Finds the token's issuer and key, and checks the signature and the validity period.
    async fn verify_signature(
        &self,
        token: &IssuedToken<'_>,
        token_use: TokenUse,
        now_unix_seconds: u64,
    ) -> Result<(&Oidc, IssuedClaims), TokenError> {
        // Check the algorithm first, so that an unsupported one does not trigger a fetch of the issuer's
        // keys.
        token.algorithm()?;
        let issuer = self.issuer_of(token, token_use);
        let Issuer { settings, keys, .. } = issuer.ok_or(TokenError::UnknownIssuer)?;
        let key = keys.find(|keys| token.find_key(keys)).await?;
        Ok((settings, token.verify(&key, now_unix_seconds)?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl From<AccessKeys> for Authenticator {
        /// Accepts only tokens that are signed with these keys.
        fn from(local_keys: AccessKeys) -> Self {
            Self {
                local_keys,
                local_auth: true,
                issuers: Arc::default(),
            }
        }
    }
}
