//! The flags of `oncewire top`.

use std::path::PathBuf;

use clap::Args;
use oncewire::config::{Secret, parse_public_url};
use oncewire_protocol::wire::HubName;
use url::Url;

/// Arguments of `top`.
#[derive(Debug, Args)]
pub struct TopArgs {
    /// URL of the admin listener; in a cluster, of any gateway [default: admin_listen of the configuration file, else
    /// http://127.0.0.1:7081]
    #[arg(long, value_name = "URL", env = "ONCEWIRE_ADMIN_URL", value_parser = parse_public_url)]
    pub url: Option<Url>,

    /// Admin key of the gateway; oncewire dev needs none. Other local users can see a command line: prefer the variable
    #[arg(long, value_name = "KEY", env = "ONCEWIRE_ADMIN_KEY", hide_env_values = true, value_parser = super::parse_secret)]
    pub admin_key: Option<Secret>,

    /// Configuration file of the gateway, for admin_listen and admin_key
    #[arg(long, value_name = "FILE", env = "ONCEWIRE_CONFIG")]
    pub config: Option<PathBuf>,

    /// Where the gateway listens, so that top needs no flag inside its container
    #[arg(long, value_name = "ADDRESS:PORT", env = "ONCEWIRE_ADMIN_LISTEN", hide = true)]
    pub admin_listen: Option<std::net::SocketAddr>,

    /// Certificates to trust, in PEM, if a proxy serves the admin listener over https
    #[arg(long, value_name = "FILE")]
    pub tls_ca: Option<PathBuf>,

    /// List the connections, groups and ends of this hub only
    #[arg(long, value_name = "HUB", value_parser = super::parse_hub_name)]
    pub hub: Option<HubName>,

    /// Print once and exit, as top does without a terminal
    #[arg(long)]
    pub once: bool,
}
