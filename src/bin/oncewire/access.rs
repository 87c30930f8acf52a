//! Validates access keys, and formats connection strings and client URLs. An access key is the secret that
//! signs access tokens. A connection string gives a server SDK the gateway's URL and that key.

use std::net::SocketAddr;
use std::path::Path;

use anyhow::Context as _;
use oncewire::auth::{AccessKeyError, AccessKeys, ClientGrant, KeyName};
use oncewire::config::{Config, DEVELOPMENT_KEY, Overrides, Scheme, Secret};
use oncewire::engine;
use oncewire_core::log::SessionIdentity;
use url::Url;

use crate::failure::{Failure, usage_failure};

/// The default listen address of `oncewire dev`.
pub const DEVELOPMENT_ADDRESS: &str = "127.0.0.1:7080";
/// The hub that `oncewire dev` prints a URL for, and that the client commands use by default.
pub const DEVELOPMENT_HUB: &str = "chat";

/// Returns the endpoint URL to advertise to clients: the first of the configured `public_urls`, or else a URL
/// for the first of the listening `addresses`.
pub fn endpoint(addresses: &[(Scheme, SocketAddr)], config: &Config) -> Result<String, Failure> {
    let (scheme, address) = addresses
        .first()
        .context("there is no address to listen on")?;
    Ok(config.endpoint(*scheme, *address))
}

/// Returns the line that is printed for the user: the label `connection string:` and then the connection
/// string. The line contains the access key, so never log it.
pub fn connection_string(endpoint: &str, access_key: &Secret) -> String {
    format!(
        "connection string: Endpoint={endpoint};AccessKey={};Version=1.0;",
        access_key.expose()
    )
}

/// Returns a WebSocket URL for `hub`, with an access token that is valid for a day and allows joining and
/// sending to every group. With `is_hidden`, the token also keeps its session out of presence.
pub fn url_for_all_groups(
    keys: &AccessKeys,
    endpoint: &Url,
    hub: &str,
    user_id: Option<&str>,
    is_hidden: bool,
) -> Result<Url, Failure> {
    let mut roles =
        Vec::from(["webpubsub.joinLeaveGroup", "webpubsub.sendToGroup"].map(str::to_owned));
    if is_hidden {
        roles.push(SessionIdentity::HIDDEN_ROLE.to_owned());
    }
    let grant = ClientGrant {
        endpoint,
        hub,
        user_id,
        roles: &roles,
        groups: &[],
        validity_seconds: 24 * 60 * 60,
    };
    keys.client_url(&grant, engine::issue_time())
        .map_err(usage_failure)
}

/// Reads a gateway's URL and access key from its configuration file, if any, and from `overrides`, to sign tokens for it.
pub fn load_signing(
    file: Option<&Path>,
    overrides: Overrides,
) -> Result<(Url, AccessKeys), Failure> {
    let config = Config::load_for_tokens(file, overrides).map_err(usage_failure)?;
    if !config.local_auth {
        let advice = "local_auth is off, so the gateway would refuse this token: use :generateToken of the REST API";
        return Err(usage_failure(advice));
    }
    let advice = format!("the key of oncewire dev is {DEVELOPMENT_KEY}");
    let keys = parse_access_keys(require_access_key(&config, &advice)?, None)?;
    Ok((configured_endpoint(&config)?, keys))
}

/// Returns the URL at which clients reach a gateway with this configuration.
fn configured_endpoint(config: &Config) -> Result<Url, Failure> {
    // Prefer https, as a running gateway does when it prints its endpoint.
    let endpoint = match (config.https_address(), config.http_address()) {
        (Some(address), _) => config.endpoint(Scheme::Https, address),
        (None, Some(address)) => config.endpoint(Scheme::Http, address),
        (None, None) => config.endpoint(Scheme::Https, config.tls_listen),
    };
    Ok(endpoint.parse()?)
}

/// Returns the configured access key. If there is none, fails with a message that ends in `advice`.
pub fn require_access_key<'a>(config: &'a Config, advice: &str) -> Result<&'a Secret, Failure> {
    let sources = "ONCEWIRE_ACCESS_KEY, --access-key, or access_key in the configuration file";
    config
        .access_key
        .as_ref()
        .ok_or_else(|| usage_failure(format!("no access key: set {sources}; {advice}")))
}

/// Validates the access keys. If a key is invalid, the error names the environment variable, flag and setting
/// that it may have come from.
pub fn parse_access_keys(
    primary: &Secret,
    secondary: Option<&Secret>,
) -> Result<AccessKeys, Failure> {
    AccessKeys::new(primary.expose(), secondary.map(Secret::expose)).map_err(|error| {
        let (AccessKeyError::TooShort(name) | AccessKeyError::BadCharacter(name)) = error;
        let source = match name {
            KeyName::Primary => "ONCEWIRE_ACCESS_KEY, --access-key or access_key",
            KeyName::Secondary => "ONCEWIRE_SECONDARY_ACCESS_KEY, ONCEWIRE_SECONDARY_KEY, --secondary-key or secondary_access_key",
        };
        Failure::Usage(format!("{error} ({source})"))
    })
}
