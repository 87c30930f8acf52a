//! Fetches the data for `top` from the admin API.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use anyhow::anyhow;
use axum::http::Request;
use axum::http::header::AUTHORIZATION;
use bytes::Bytes;
use oncewire::admin::api::responses::{Connection, EndedSession, ErrorBody, Group, List, Overview};
use oncewire::config::{Config, DEVELOPMENT_ADMIN_PORT, Overrides, Secret};
use oncewire::http::{HttpClient, Limits};
use oncewire_protocol::wire::HubName;
use serde::de::DeserializeOwned;
use url::Url;

use super::TopArgs;
use crate::commands::client::escape_controls;
use crate::failure::{Failure, usage_failure};

/// The timeout and the maximum response size of each admin request.
const LIMITS: Limits = Limits { timeout: Duration::from_secs(15), body_bytes_max: 4 << 20 };

/// The data for one screen.
pub struct Snapshot {
    pub overview: Overview,
    /// The sessions, ordered by the size of their outboxes.
    pub connections: List<Connection>,
    pub groups: List<Group>,
    pub ended_sessions: List<EndedSession>,
}

/// A client for the admin API of one gateway.
pub struct AdminClient {
    client: HttpClient,
    url: Url,
    admin_key: Option<Secret>,
    /// Limits the lists to this hub.
    hub: Option<HubName>,
}

impl AdminClient {
    /// Creates a client from the flags and the configuration file. Does not connect yet.
    pub fn new(args: &TopArgs) -> Result<Self, Failure> {
        let (admin_key, admin_listen) = (args.admin_key.clone(), args.admin_listen);
        let overrides = Overrides { admin_key, admin_listen, ..Overrides::default() };
        let config = Config::load_for_admin(args.config.as_deref(), overrides).map_err(usage_failure)?;
        let url = match &args.url {
            Some(url) => url.clone(),
            None => {
                format!("http://{}", admin_address(config.admin_listen)).parse().map_err(usage_failure)?
            }
        };
        let client =
            HttpClient::new(url.scheme() == "https", args.tls_ca.as_deref()).map_err(usage_failure)?;
        Ok(Self { client, url, admin_key: config.admin_key, hub: args.hub.clone() })
    }

    /// Fetches the overview, and up to 100 rows of each list.
    pub async fn fetch_snapshot(&self) -> Result<Snapshot, Failure> {
        let hub = self.hub.as_ref().map(|hub| ("hub", hub.as_str()));
        let list_query: Vec<_> = hub.into_iter().chain([("limit", "100")]).collect();
        Ok(Snapshot {
            overview: self.get("overview", &[]).await?,
            connections: self.get("connections", &[&list_query[..], &[("order", "outbox")]].concat()).await?,
            groups: self.get("groups", &list_query).await?,
            ended_sessions: self.get("ended-sessions", &list_query).await?,
        })
    }

    /// Requests `/admin/api/{operation}` and parses the JSON response.
    async fn get<T: DeserializeOwned>(&self, operation: &str, query: &[(&str, &str)]) -> Result<T, Failure> {
        // The user may have given the URL of the admin page, so strip a trailing `/admin`.
        let prefix = self.url.path().trim_end_matches('/');
        let prefix = prefix.strip_suffix("/admin").unwrap_or(prefix);
        let origin = self.url.origin().ascii_serialization();
        let url = Url::parse_with_params(&format!("{origin}{prefix}/admin/api/{operation}"), query)
            .map_err(usage_failure)?;
        let mut request = Request::get(url.as_str());
        if let Some(admin_key) = &self.admin_key {
            request = request.header(AUTHORIZATION, format!("Bearer {}", admin_key.expose()));
        }
        let response = self.client.fetch(request.body(Bytes::new()).map_err(usage_failure)?, LIMITS).await.map_err(|error| {
            Failure::Runtime(anyhow!("no response from {origin}: {error}. Start the gateway, or name its admin listener with --url"))
        })?;
        serde_json::from_slice(response.body()).map_err(|_| match serde_json::from_slice(response.body()) {
            Ok(ErrorBody { code, .. }) if code == "unauthorized" => Failure::Usage(
                "the admin key is missing or wrong: set ONCEWIRE_ADMIN_KEY, or give the gateway's file with --config".to_owned(),
            ),
            Ok(ErrorBody { message, .. }) => Failure::Runtime(anyhow!("{origin} returned an error: {}", escape_controls(&message))),
            Err(_) => Failure::Runtime(anyhow!(
                "the response from {origin} ({}) is not from the admin API: --url needs the address of admin_listen, not the client address",
                response.status()
            )),
        })
    }
}

/// Returns the address for reaching the admin listener from this machine. Defaults to the admin address of
/// `oncewire dev`.
fn admin_address(listen: Option<SocketAddr>) -> SocketAddr {
    match listen {
        None => (Ipv4Addr::LOCALHOST, DEVELOPMENT_ADMIN_PORT).into(),
        Some(address) => (oncewire::config::reachable_ip(address.ip()), address.port()).into(),
    }
}
