//! Checks that the NATS servers' configuration supports the gateway's guarantees. Each error names the
//! setting to change.

use std::collections::BTreeMap;

use futures_util::future::join_all;

use super::client::connection::Connection;
use super::errors::{misconfigured, transient};
use super::settings::{NatsSettings, RECORD_OVERHEAD_BYTES};
use crate::store::StoreError;
use crate::store::error::Result;

/// The minimum NATS server version. Earlier ones don't sync the directory of a new file, so a power failure can lose
/// that file. A gateway warns of them.
pub const NATS_VERSION_MIN: &str = "2.15.4";
/// A gateway refuses versions before this one. They are too slow with replicated streams that sync every write.
const USABLE_VERSION_MIN: &str = "2.15";

/// What [`survey`] has learned about the servers.
pub struct Survey {
    /// A monitoring port that does not respond is a transient problem, and a wrong setting a permanent one.
    pub problems: Vec<StoreError>,
    /// The servers' versions, by their names.
    versions: BTreeMap<String, String>,
}

/// Checks the servers at startup. Some settings are visible only at a server's HTTP monitoring URL.
///
/// Fails if a server is misconfigured, or if monitoring URLs are configured and none responds. Otherwise logs
/// a warning for each monitoring URL that does not respond, or one warning if none is configured. Also warns of
/// each server that is older than `NATS_VERSION_MIN`.
pub async fn check_servers(connection: &Connection) -> Result<()> {
    let monitor_count = connection.settings.monitor_urls.len();
    let Survey { problems, versions } = survey(connection).await;
    if let Some(problem) = problems.iter().find(|problem| !problem.is_transient()) {
        return Err(problem.clone());
    }
    if problems.len() == monitor_count
        && let Some(problem) = problems.first()
    {
        return Err(problem.clone());
    }
    for error in &problems {
        tracing::warn!(%error, "the settings of a NATS server were not checked");
    }
    for (name, version) in versions {
        if is_older(&version, NATS_VERSION_MIN) {
            tracing::warn!(
                "NATS server {name} has version {version}, which can lose acknowledged messages in a power failure: \
                 upgrade it to {NATS_VERSION_MIN} or later"
            );
        }
    }
    if monitor_count == 0 {
        tracing::warn!(
            "NATS must run with `sync_interval: always` and must never reach its max_file_store; set \
             nats_monitor_urls to have that checked"
        );
    }
    Ok(())
}

/// Checks the connected server, and all servers with a configured monitoring URL.
pub async fn survey(connection: &Connection) -> Survey {
    let settings = &connection.settings;
    let server = connection.client.server_info();
    let monitored_results = join_all(
        settings
            .monitor_urls
            .iter()
            .map(|url| check_monitored_server(connection, url)),
    )
    .await;
    // The `max_payload` (message size limit) of this connection may be the NATS account's rather than the
    // server's. So pass `usize::MAX` to skip the check whose error would blame the server, and check the
    // limit separately.
    let connected_result = check_server(settings, &server.server_name, &server.version, usize::MAX)
        .and_then(|()| check_max_payload(connection));
    // The connected server usually has a monitoring URL too. To avoid reporting its problem twice, leave out
    // `connected_result` if any monitored server has a wrong setting.
    let is_reported = monitored_results
        .iter()
        .any(|outcome| outcome.as_ref().is_err_and(|error| !error.is_transient()));
    let mut problems = Vec::new();
    if !is_reported && let Err(problem) = connected_result {
        problems.push(problem);
    }
    let mut versions = BTreeMap::from([(server.server_name, server.version)]);
    for result in monitored_results {
        match result {
            Ok((name, version)) => versions.extend([(name, version)]),
            Err(problem) => problems.push(problem),
        }
    }
    Survey { problems, versions }
}

/// Compares versions such as `2.15.4`. A release candidate is older than its release.
fn is_older(version: &str, other: &str) -> bool {
    let numbers = |text: &str| -> Vec<u32> {
        let parts = text.split('.');
        parts.map_while(|number| number.parse().ok()).collect()
    };
    numbers(version) < numbers(other)
}

/// Checks that the largest record fits the connection's `max_payload`, which may be set for the NATS server,
/// account or user. NATS sends that limit after the login, so it is certain to be known only once a request
/// has been answered.
pub fn check_max_payload(connection: &Connection) -> Result<()> {
    let max_payload = connection.client.max_payload();
    let required_bytes = connection.settings.max_payload_min();
    if max_payload < required_bytes {
        return Err(misconfigured(format!(
            "the NATS server, account or user has a max_payload of {max_payload} bytes: raise it to {required_bytes} or more, \
             or lower message_bytes_max to {}",
            max_payload.saturating_sub(RECORD_OVERHEAD_BYTES)
        )));
    }
    Ok(())
}

/// Checks a server's version, and that the largest record fits its `max_payload`.
pub fn check_server(
    settings: &NatsSettings,
    name: &str,
    version: &str,
    max_payload: usize,
) -> Result<()> {
    if is_older(version, USABLE_VERSION_MIN) {
        return Err(misconfigured(format!(
            "NATS server {name} has version {version}: upgrade it to {NATS_VERSION_MIN} or later"
        )));
    }
    let required_bytes = settings.max_payload_min();
    if max_payload < required_bytes {
        return Err(misconfigured(format!(
            "NATS server {name} has a max_payload of {max_payload} bytes: raise it to {required_bytes} or more, or lower \
             message_bytes_max"
        )));
    }
    Ok(())
}

/// Checks a server through its monitoring port, which also shows whether it syncs every write. Returns the server's
/// name and version.
async fn check_monitored_server(connection: &Connection, url: &str) -> Result<(String, String)> {
    const ADVICE: &str = "start that server, or correct nats_monitor_urls";
    let no_response_error = || {
        transient(format!(
            "{url} does not respond as a monitoring port: {ADVICE}"
        ))
    };
    let server = connection
        .monitor
        .fetch_page(url, "varz")
        .await
        .ok_or_else(no_response_error)?;
    let name = server["server_name"]
        .as_str()
        .ok_or_else(no_response_error)?;
    let version = server["version"].as_str().ok_or_else(no_response_error)?;
    let max_payload = server["max_payload"]
        .as_u64()
        .ok_or_else(no_response_error)?;
    check_server(&connection.settings, name, version, max_payload as usize)?;
    // A server that is still starting does not report its JetStream settings yet.
    if server["jetstream"]
        .get("config")
        .ok_or_else(no_response_error)?["sync_always"]
        != true
    {
        return Err(misconfigured(format!(
            "NATS server {name} acknowledges messages before they are on its disk: set `sync_interval: always` in its \
             jetstream block"
        )));
    }
    Ok((name.to_owned(), version.to_owned()))
}
