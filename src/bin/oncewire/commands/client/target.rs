//! The connection flags, and the client URL built from them: the WebSocket URL of a hub, with an access
//! token in its query. Errors never contain a key or a token.

use std::net::SocketAddr;
use std::path::PathBuf;

use clap::Args;
use oncewire::auth::AccessKeys;
use oncewire::config::{
    DEVELOPMENT_KEY, Overrides, Secret, is_loopback, parse_listen_address, parse_public_url,
    parse_secret,
};
use oncewire_protocol::wire::HubName;
use url::Url;

use crate::access::{DEVELOPMENT_ADDRESS, DEVELOPMENT_HUB, load_signing, url_for_all_groups};
use crate::failure::{Failure, usage_failure};

const FORMAT_ADVICE: &str = "give a connection string (Endpoint=https://…;AccessKey=…;) in quotes, or a client URL (wss://…)";

/// The flags that select the gateway, the hub and the user.
#[derive(Debug, Args)]
#[command(next_help_heading = "Connection")]
pub struct ConnectionArgs {
    /// The gateway to connect to: a connection string, a client URL (ws or wss), or the loopback URL of a
    /// running `oncewire dev`. Prefer the environment variable, because other users of the machine can see the
    /// command line [default: the local `oncewire dev`]
    #[arg(long, value_name = "TARGET", env = "ONCEWIRE_CONNECT", hide_env_values = true, value_parser = parse_secret)]
    pub connect: Option<Secret>,

    /// Configuration file of the gateway, instead of --connect. The command reads the access key and the gateway's URL
    /// from this file and from the gateway's environment variables
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,

    /// Address of the local `oncewire dev`, which reads the same variable
    #[arg(long, env = "ONCEWIRE_LISTEN", default_value = DEVELOPMENT_ADDRESS, value_parser = parse_listen_address, hide = true)]
    pub dev_address: SocketAddr,

    /// The hub to connect to. Not allowed with a client URL [default: chat]
    #[arg(long, value_name = "HUB", value_parser = HubName::new)]
    pub hub: Option<HubName>,

    /// The user to connect as. Not allowed with a client URL
    #[arg(long, value_name = "USER")]
    pub user: Option<String>,

    /// Trust the certificates in this PEM file instead of the system's
    #[arg(long, value_name = "FILE", env = "ONCEWIRE_TLS_CA")]
    pub tls_ca: Option<PathBuf>,

    /// How long to keep trying when the connection is lost or the gateway is busy
    #[arg(long, value_name = "SECONDS", default_value_t = 60, value_parser = clap::value_parser!(u32).range(1..))]
    pub retry_seconds: u32,
}

/// A gateway, and the hub and the user to connect as.
pub struct Target {
    gateway: Gateway,
    hub: Option<HubName>,
    user: Option<String>,
}

impl Target {
    /// Parses the connection flags.
    ///
    /// # Errors
    /// Fails if the flags do not identify a gateway, or contradict each other.
    pub fn new(args: &ConnectionArgs) -> Result<Self, Failure> {
        // Clap's own error for such a conflict would name only the flag, even if the variable is the cause.
        if args.config.is_some() && args.connect.is_some() {
            return Err(invalid_target_error(
                "not allowed with --config, which also selects a gateway",
            ));
        }
        let gateway = match &args.config {
            Some(file) => {
                let (endpoint, keys) = load_signing(Some(file), Overrides::from_env())?;
                Gateway::AccessKey {
                    endpoint,
                    keys: Box::new(keys),
                    is_dev: false,
                }
            }
            None => parse_gateway(args.connect.as_ref(), args.dev_address)?,
        };
        if matches!(gateway, Gateway::ClientUrl(_)) && (args.hub.is_some() || args.user.is_some()) {
            return Err(invalid_target_error(
                "--hub and --user are not allowed with a client URL",
            ));
        }
        Ok(Self {
            gateway,
            hub: args.hub.clone(),
            user: args.user.clone(),
        })
    }

    /// Returns the client URL, including its token. With an access key, each call signs a new token.
    ///
    /// # Errors
    /// Fails if a token cannot be created for this user or endpoint.
    pub fn url(&self) -> Result<Url, Failure> {
        match &self.gateway {
            Gateway::ClientUrl(url) => Ok(url.clone()),
            Gateway::AccessKey { endpoint, keys, .. } => {
                url_for_all_groups(keys, endpoint, &self.hub_name(), self.user.as_deref(), true)
            }
        }
    }

    /// Returns the name of the hub. A client URL has it in the parameter `hub`, or at the end of its path.
    pub fn hub_name(&self) -> String {
        let Gateway::ClientUrl(url) = &self.gateway else {
            let hub = self.hub.as_ref().map_or(DEVELOPMENT_HUB, HubName::as_str);
            return hub.to_owned();
        };
        if let Some((_, hub)) = url.path().rsplit_once("/hubs/") {
            return hub.trim_end_matches('/').to_owned();
        }
        let hub = url
            .query_pairs()
            .find(|(name, _)| name.eq_ignore_ascii_case("hub"));
        hub.map(|(_, hub)| hub.into_owned()).unwrap_or_default()
    }

    /// Returns true if the target uses the development key, and so is presumably `oncewire dev`.
    pub fn is_dev(&self) -> bool {
        matches!(self.gateway, Gateway::AccessKey { is_dev: true, .. })
    }
}

/// The value of `--connect`: a gateway's address and the credentials for it.
pub enum Gateway {
    /// A complete client URL supplied by the user.
    ClientUrl(Url),
    /// An access key, with which a fresh token is signed for each connection attempt. `is_dev` is true if it
    /// is the publicly known key of `oncewire dev`.
    AccessKey {
        endpoint: Url,
        keys: Box<AccessKeys>,
        is_dev: bool,
    },
}

/// Parses `connect`, the value of `--connect`. It is one of:
///
/// - `None`: the gateway is the `oncewire dev` at `dev_address`.
/// - A `ws` or `wss` URL: a client URL, which is used as it is.
/// - An HTTP or HTTPS URL on loopback, without a query: the gateway is the `oncewire dev` at that URL.
/// - Anything else: a connection string, which holds the endpoint and the access key.
///
/// For `oncewire dev`, the access key is the publicly known `DEVELOPMENT_KEY`.
pub fn parse_gateway(
    connect: Option<&Secret>,
    dev_address: SocketAddr,
) -> Result<Gateway, Failure> {
    if let Some(problem) = connect.and_then(|secret| secret.problem()) {
        return Err(invalid_target_error(&problem.to_string()));
    }
    let dev_url = format!("http://{dev_address}");
    let text = connect.map_or(dev_url.as_str(), |secret| secret.expose().trim());
    let (endpoint, key) = match Url::parse(text) {
        Ok(url) if matches!(url.scheme(), "ws" | "wss") => return Ok(Gateway::ClientUrl(url)),
        Ok(url) if is_loopback(&url) && url.query().is_none() => (url, DEVELOPMENT_KEY),
        _ => parse_connection_string(text)?,
    };
    let keys = Box::new(AccessKeys::new(key, None).map_err(usage_failure)?);
    Ok(Gateway::AccessKey {
        endpoint,
        keys,
        is_dev: key == DEVELOPMENT_KEY,
    })
}

/// Parses a connection string (`Endpoint=URL;AccessKey=KEY;`) into its endpoint and key. As in the official
/// SDKs, field names are case-insensitive, and an optional `Port` field overrides the endpoint's port.
fn parse_connection_string(text: &str) -> Result<(Url, &str), Failure> {
    let value_of = |field_name: &str| {
        let mut parts = text.split(';').filter_map(|part| part.split_once('='));
        parts
            .find(|(name, _)| name.trim().eq_ignore_ascii_case(field_name))
            .map(|(_, value)| value.trim())
    };
    let endpoint = value_of("Endpoint").ok_or_else(|| invalid_target_error(FORMAT_ADVICE))?;
    let key = value_of("AccessKey").ok_or_else(|| invalid_target_error(FORMAT_ADVICE))?;
    let mut endpoint = parse_public_url(endpoint)
        .map_err(|_| invalid_target_error("Endpoint must be an http or https URL"))?;
    if let Some(port) = value_of("Port") {
        let invalid_port = || invalid_target_error("Port must be a number up to 65535");
        let port = port.parse().map_err(|_| invalid_port())?;
        endpoint.set_port(Some(port)).map_err(|()| invalid_port())?;
    }
    Ok((endpoint, key))
}

fn invalid_target_error(advice: &str) -> Failure {
    Failure::Usage(format!("--connect or ONCEWIRE_CONNECT: {advice}"))
}
