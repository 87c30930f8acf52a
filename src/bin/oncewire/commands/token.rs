//! `oncewire token`: prints a URL with which a client can connect.

use std::io::Write as _;

use oncewire::auth::ClientGrant;
use oncewire::config::{Config, Overrides, Scheme};
use oncewire::engine;
use oncewire_protocol::session::Permissions;
use oncewire_protocol::wire::{GroupName, HubName};
use url::Url;

use crate::access::{DEVELOPMENT_KEY, missing_access_key_error, parse_access_keys};
use crate::cli::TokenArgs;
use crate::failure::{Failure, print, runtime_failure, usage_failure};

/// Prints a client URL with a token built from the flags, the environment and the configuration file.
pub fn run(arguments: &TokenArgs) -> Result<(), Failure> {
    let config =
        Config::load_for_tokens(arguments.config.as_deref(), overrides(arguments)).map_err(usage_failure)?;
    if !config.local_auth {
        let advice =
            "local_auth is off, so the gateway would refuse this token: use :generateToken of the REST API";
        return Err(Failure::Usage(advice.to_owned()));
    }
    let access_key = config
        .access_key
        .clone()
        .ok_or_else(|| missing_access_key_error(&format!("the key of oncewire dev is {DEVELOPMENT_KEY}")))?;
    let keys = parse_access_keys(&access_key, None)?;
    HubName::new(&arguments.hub).map_err(|error| Failure::Usage(format!("--hub: {error}")))?;
    for group in &arguments.groups {
        GroupName::new(group).map_err(|error| Failure::Usage(format!("--group {group:?}: {error}")))?;
    }
    if arguments.roles.iter().any(|role| role.trim().is_empty()) {
        return Err(Failure::Usage("--role is empty".to_owned()));
    }
    let grant = ClientGrant {
        endpoint: &endpoint(&config)?,
        hub: &arguments.hub,
        user_id: arguments.user.as_deref(),
        roles: &arguments.roles,
        groups: &arguments.groups,
        validity_seconds: u64::from(arguments.minutes) * 60,
    };
    let url = keys.client_url(&grant, engine::wall_clock().unix_seconds()).map_err(usage_failure)?;
    for role in arguments.roles.iter().filter(|role| !Permissions::is_role(role)) {
        // Only warn, because the application may give the role its own meaning.
        let _ = writeln!(
            std::io::stderr(),
            "oncewire: warning: the role {role:?} allows nothing. Roles are webpubsub.joinLeaveGroup and \
             webpubsub.sendToGroup, in this exact spelling. Add .GROUP to limit one to a group"
        );
    }
    print(url.as_str())
}

fn overrides(arguments: &TokenArgs) -> Overrides {
    Overrides {
        access_key: arguments.access_key.clone(),
        public_urls: arguments.endpoint.clone(),
        ..Overrides::default()
    }
}

/// Returns the URL at which clients reach a gateway with this configuration.
fn endpoint(config: &Config) -> Result<Url, Failure> {
    let http = config.http_address().map(|local_address| (Scheme::Http, local_address));
    let https = config.https_address().map(|local_address| (Scheme::Https, local_address));
    // Prefer https, as a running gateway does.
    let (scheme, local_address) = https.or(http).unwrap_or((Scheme::Https, config.tls_listen));
    config.endpoint(scheme, local_address).parse().map_err(runtime_failure)
}
