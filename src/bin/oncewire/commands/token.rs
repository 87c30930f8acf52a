//! `oncewire token`: prints a URL with which a client can connect.

use std::io::Write as _;
use std::path::PathBuf;

use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use oncewire::auth::ClientGrant;
use oncewire::config::{Overrides, Secret, parse_public_url, parse_secret};
use oncewire::engine;
use oncewire_core::log::{ProducerEpoch, SessionIdentity};
use oncewire_core::session::Permissions;
use oncewire_protocol::wire::{GroupName, HubName};
use url::Url;

use crate::access::load_signing;
use crate::failure::{Failure, print, usage_failure};

/// The last section of `token --help`.
pub const EXAMPLES: &str = "\
Examples, with the key of `oncewire dev`:
  oncewire token --access-key oncewire-development-key-for-loopback-only \\
    --hub chat --user ann --role webpubsub.joinLeaveGroup --role webpubsub.sendToGroup
      Allow the user ann to join and publish to any group.
  oncewire token --access-key oncewire-development-key-for-loopback-only \\
    --hub chat --group news --minutes 1440
      Put a read-only client in the group news. The URL is valid for a day.";

/// Arguments of `token`.
#[derive(Debug, Args)]
pub struct TokenArgs {
    /// The hub that the client may connect to
    #[arg(long, value_name = "HUB", env = "ONCEWIRE_HUB")]
    hub: String,

    /// User id of the client [default: anonymous]
    #[arg(long, value_name = "USER", env = "ONCEWIRE_USER", value_parser = NonEmptyStringValueParser::new())]
    user: Option<String>,

    /// A role (permission) for the client, such as webpubsub.joinLeaveGroup or webpubsub.sendToGroup.news.
    /// Repeat the flag for several roles
    #[arg(long = "role", value_name = "ROLE", env = "ONCEWIRE_ROLE")]
    roles: Vec<String>,

    /// A group that the client joins when it connects. Repeat the flag for several groups
    #[arg(long = "group", value_name = "GROUP", env = "ONCEWIRE_GROUP")]
    groups: Vec<String>,

    /// How long the token is valid. By default, open connections stay open after the token expires
    #[arg(
        long,
        value_name = "MINUTES",
        env = "ONCEWIRE_MINUTES",
        default_value_t = 60,
        value_parser = clap::value_parser!(u32).range(1..)
    )]
    minutes: u32,

    /// URL at which clients reach the gateway. If you give several URLs, the command uses the first [default:
    /// from ONCEWIRE_PUBLIC_URLS or the configuration file, else http://127.0.0.1:7080]
    #[arg(
        long,
        visible_alias = "public-url",
        value_name = "URL",
        value_delimiter = ',',
        value_parser = parse_public_url
    )]
    endpoint: Vec<Url>,

    /// Access key of the gateway. Prefer ONCEWIRE_ACCESS_KEY, because other users of the machine can see
    /// the command line
    #[arg(long, value_name = "KEY", value_parser = parse_secret)]
    access_key: Option<Secret>,

    /// Configuration file of the gateway. The command reads the access key and the gateway's URL from this file
    #[arg(long, value_name = "FILE", env = "ONCEWIRE_CONFIG")]
    config: Option<PathBuf>,
}

/// Prints a client URL with a token built from the flags, the environment and the configuration file.
pub fn run(args: &TokenArgs) -> Result<(), Failure> {
    let overrides = Overrides {
        access_key: args.access_key.clone(),
        public_urls: args.endpoint.clone(),
        ..Overrides::from_env()
    };
    let (endpoint, keys) = load_signing(args.config.as_deref(), overrides)?;
    HubName::new(&args.hub).map_err(|error| Failure::Usage(format!("--hub: {error}")))?;
    for group in &args.groups {
        GroupName::new(group)
            .map_err(|error| Failure::Usage(format!("--group {group:?}: {error}")))?;
    }
    if args.roles.iter().any(|role| role.trim().is_empty()) {
        return Err(usage_failure("--role is empty"));
    }
    let mut unknown_roles = Vec::new();
    for role in &args.roles {
        match role.strip_prefix(ProducerEpoch::ROLE_PREFIX) {
            Some(epoch) if !ProducerEpoch::is_well_formed(epoch) => {
                return Err(usage_failure(
                    "--role: write oncewire.producer.NAME@POSITION, with the text that :fence returns",
                ));
            }
            None if role == SessionIdentity::HIDDEN_ROLE => {}
            None if !Permissions::is_role(role) => unknown_roles.push(role),
            _ => {}
        }
    }
    let grant = ClientGrant {
        endpoint: &endpoint,
        hub: &args.hub,
        user_id: args.user.as_deref(),
        roles: &args.roles,
        groups: &args.groups,
        validity_seconds: u64::from(args.minutes) * 60,
    };
    let url = keys
        .client_url(&grant, engine::issue_time())
        .map_err(usage_failure)?;
    for role in unknown_roles {
        // An unknown role gets only a warning, because the application may give it its own meaning.
        let _ = writeln!(
            std::io::stderr(),
            "oncewire: warning: the role {role:?} allows nothing. Roles are webpubsub.joinLeaveGroup, \
             webpubsub.sendToGroup and oncewire.subscribe, in this exact spelling. Add .NAME to limit one to a \
             group or subscription"
        );
    }
    print(url.as_str())
}
