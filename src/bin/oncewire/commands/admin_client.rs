//! A client for a gateway's admin API.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::anyhow;
use axum::http::{Method, StatusCode};
use clap::Args;
use oncewire::config::{
    Config, DEVELOPMENT_ADMIN_PORT, DefaultArgs, Overrides, Secret, parse_public_url, parse_secret,
};
use oncewire::http::{HttpClient, Limits};
use oncewire::rest::client::{ApiClient, CallError, Credential};
use serde::de::DeserializeOwned;
use url::Url;

use crate::commands::client::escape_controls;
use crate::failure::{Failure, usage_failure};

/// The timeout and the maximum response size of each admin request.
const LIMITS: Limits = Limits {
    timeout: Duration::from_secs(15),
    body_bytes_max: 4 << 20,
};

/// The flags with which a command finds a gateway's admin API.
#[derive(Debug, Args)]
pub struct AdminArgs {
    /// URL of the gateway's admin listener. In a cluster, you can use any gateway [default: admin_listen from
    /// its variable or the configuration file, else http://127.0.0.1:7081]
    #[arg(long, value_name = "URL", env = "ONCEWIRE_ADMIN_URL", value_parser = parse_public_url)]
    pub url: Option<Url>,

    /// Admin key of the gateway. You don't need one for `oncewire dev`. Prefer ONCEWIRE_ADMIN_KEY,
    /// because other users of the machine can see the command line
    #[arg(long, value_name = "KEY", value_parser = parse_secret)]
    admin_key: Option<Secret>,

    /// Configuration file of the gateway. The command reads admin_listen and admin_key from this file
    #[arg(long, value_name = "FILE", env = "ONCEWIRE_CONFIG")]
    config: Option<PathBuf>,

    /// PEM file with the certificates to trust, if a proxy serves the admin listener over HTTPS
    #[arg(long, value_name = "FILE")]
    tls_ca: Option<PathBuf>,

    #[command(flatten)]
    defaults: DefaultArgs,
}

impl AdminArgs {
    /// Loads the settings that are needed to reach the gateway, such as `admin_listen` and `admin_key`.
    pub fn load_config(&self) -> Result<Config, Failure> {
        let overrides = Overrides {
            admin_key: self.admin_key.clone(),
            ..self.defaults.with_env()
        };
        Config::load_for_admin(self.config.as_deref(), overrides).map_err(usage_failure)
    }
}

/// A client for the admin API of one gateway.
pub struct AdminClient(ApiClient);

impl AdminClient {
    /// Creates a client from the flags and the configuration file. Does not connect yet.
    pub fn new(args: &AdminArgs, config: Config) -> Result<Self, Failure> {
        let url = match &args.url {
            Some(url) => url.clone(),
            None => format!("http://{}", admin_address(config.admin_listen))
                .parse()
                .map_err(usage_failure)?,
        };
        // Keep the URL's path as a prefix, because a proxy may serve the admin listener under one. Remove a
        // trailing `/admin`, which is there if the user has given the URL of the admin page.
        let prefix = url.path().trim_end_matches('/');
        let prefix = prefix.strip_suffix("/admin").unwrap_or(prefix);
        let origin = url.origin().ascii_serialization();
        Ok(Self(ApiClient {
            http: HttpClient::new(url.scheme() == "https", args.tls_ca.as_deref())
                .map_err(usage_failure)?,
            base: Url::parse(&format!("{origin}{prefix}/admin/api")).map_err(usage_failure)?,
            credential: config
                .admin_key
                .map_or(Credential::None, Credential::AdminKey),
            limits: LIMITS,
        }))
    }

    /// Requests `/admin/api/{operation}` and parses the JSON response.
    pub async fn call<T: DeserializeOwned>(
        &self,
        method: Method,
        operation: &str,
        query: &[(&str, &str)],
    ) -> Result<T, Failure> {
        let outcome = self.0.call_for_json(method, &[operation], query).await;
        outcome.map_err(|error| self.explain(error))
    }

    /// Describes a failed call, with advice.
    fn explain(&self, error: CallError) -> Failure {
        let origin = self.0.base.origin().ascii_serialization();
        match error {
            CallError::Invalid(reason) => Failure::Usage(reason),
            CallError::NoResponse(error) => Failure::Runtime(anyhow!(
                "no response from {origin}: {error}. \
                 Start the gateway, or name its admin listener with --url"
            )),
            CallError::Refused {
                status: StatusCode::UNAUTHORIZED,
                ..
            } => usage_failure(
                "the admin key is missing or wrong: \
                 set ONCEWIRE_ADMIN_KEY, or give the gateway's file with --config",
            ),
            CallError::Refused { message, .. } => {
                let message = escape_controls(&message);
                Failure::Runtime(anyhow!("{origin} returned an error: {message}"))
            }
            CallError::Unexpected(status) => Failure::Runtime(anyhow!(
                "the response from {origin} ({status}) is not from the admin API: \
                 --url needs the address of admin_listen, not the client address"
            )),
        }
    }
}

/// Returns the address at which this machine can reach an admin listener bound to `listen`. If `listen` is
/// `None`, returns the default admin address of `oncewire dev`.
fn admin_address(listen: Option<SocketAddr>) -> SocketAddr {
    match listen {
        None => (Ipv4Addr::LOCALHOST, DEVELOPMENT_ADMIN_PORT).into(),
        Some(address) => (oncewire::config::reachable_ip(address.ip()), address.port()).into(),
    }
}
