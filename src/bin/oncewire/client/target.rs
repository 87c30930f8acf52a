//! Builds the client URL from the connection flags. Errors never contain a key or a token.

use oncewire::auth::AccessKeys;
use oncewire::config::{is_loopback, public_url};
use url::Url;

use crate::access::{DEVELOPMENT_HUB, DEVELOPMENT_KEY, url_for_all_groups};
use crate::cli::client::Connection;
use crate::failure::{Failure, usage};

const FORMS: &str =
    "give a connection string (Endpoint=https://…;AccessKey=…;) in quotes, or a client URL (wss://…)";

/// A gateway's address and the credentials for it.
pub enum Target {
    /// A complete client URL supplied by the user.
    ClientUrl(Url),
    /// An access key. Each attempt gets a fresh token.
    Key { endpoint: Url, keys: Box<AccessKeys>, hub: String, user: Option<String>, is_dev: bool },
}

impl Target {
    /// Parses the connection flags.
    ///
    /// # Errors
    /// Fails if the flags do not identify a gateway, or contradict each other.
    pub fn new(flags: &Connection) -> Result<Self, Failure> {
        if let Some(problem) = flags.connect.as_ref().and_then(|secret| secret.problem()) {
            return Err(wrong(&problem.to_string()));
        }
        let local = format!("http://{}", flags.dev_address);
        let text = flags.connect.as_ref().map_or(local.as_str(), |secret| secret.expose().trim());
        let (endpoint, key) = match Url::parse(text) {
            Ok(url) if matches!(url.scheme(), "ws" | "wss") => {
                if flags.hub.is_some() || flags.user.is_some() {
                    return Err(wrong("a client URL names its hub and user: leave out --hub and --user"));
                }
                return Ok(Self::ClientUrl(url));
            }
            Ok(url) if is_loopback(&url) && url.query().is_none() => (url, DEVELOPMENT_KEY),
            _ => connection_string(text)?,
        };
        Ok(Self::Key {
            endpoint,
            keys: Box::new(AccessKeys::new(key, None).map_err(usage)?),
            hub: flags.hub.as_ref().map_or(DEVELOPMENT_HUB, |hub| hub.as_str()).to_owned(),
            user: flags.user.clone(),
            is_dev: key == DEVELOPMENT_KEY,
        })
    }

    /// Returns the client URL, including its token.
    ///
    /// # Errors
    /// Fails if a token cannot be created for this user or endpoint.
    pub fn url(&self) -> Result<Url, Failure> {
        match self {
            Self::ClientUrl(url) => Ok(url.clone()),
            Self::Key { endpoint, keys, hub, user, .. } => {
                url_for_all_groups(keys, endpoint, hub, user.as_deref())
            }
        }
    }

    /// Returns true if the target uses the development key, and so is presumably `oncewire dev`.
    pub fn is_dev(&self) -> bool {
        matches!(self, Self::Key { is_dev: true, .. })
    }
}

/// Parses a connection string into its endpoint and key. As in the official SDKs, names are case-insensitive
/// and `Port` overrides the endpoint's port.
fn connection_string(text: &str) -> Result<(Url, &str), Failure> {
    let part = |wanted: &str| {
        let mut parts = text.split(';').filter_map(|part| part.split_once('='));
        parts.find(|(name, _)| name.trim().eq_ignore_ascii_case(wanted)).map(|(_, value)| value.trim())
    };
    let (endpoint, key) = part("Endpoint").zip(part("AccessKey")).ok_or_else(|| wrong(FORMS))?;
    let mut endpoint = public_url(endpoint).map_err(|_| wrong("Endpoint must be an http or https URL"))?;
    if let Some(port) = part("Port") {
        let set = port.parse().ok().and_then(|port| endpoint.set_port(Some(port)).ok());
        set.ok_or_else(|| wrong("Port must be a number up to 65535"))?;
    }
    Ok((endpoint, key))
}

fn wrong(advice: &str) -> Failure {
    Failure::Usage(format!("--connect or ONCEWIRE_CONNECT: {advice}"))
}
