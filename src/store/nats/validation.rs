//! Checks that the NATS servers' configuration supports the gateway's guarantees. Each error names the
//! setting to change.

use futures_util::future::join_all;

use super::client::connection::Connection;
use super::errors::{misconfigured, transient};
use super::settings::{NatsSettings, RECORD_OVERHEAD_BYTES};
use crate::store::StoreError;
use crate::store::error::Result;

/// The minimum NATS server version (major, minor). Earlier versions are too slow with replicated streams that
/// sync every write.
pub const NATS_VERSION_MIN: [u32; 2] = [2, 15];

/// Checks the servers at startup. Some settings are visible only at a server's HTTP monitoring URL.
///
/// Fails if a server is misconfigured, or if monitoring URLs are configured and none responds. Otherwise logs
/// a warning for each monitoring URL that does not respond, or one warning if none is configured.
pub async fn check_servers(connection: &Connection) -> Result<()> {
    let monitor_count = connection.settings.monitor_urls.len();
    let problems = find_problems(connection).await;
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
    if monitor_count == 0 {
        tracing::warn!(
            "NATS must run with `sync_interval: always` and must never reach its max_file_store; set \
             nats_monitor_urls to have that checked"
        );
    }
    Ok(())
}

/// Returns the problems of the connected server and of all servers with a configured monitoring URL. A
/// monitoring port that does not respond is a transient problem, and a wrong setting a permanent one.
pub async fn find_problems(connection: &Connection) -> Vec<StoreError> {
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
    problems.extend(monitored_results.into_iter().filter_map(Result::err));
    problems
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
    if version
        .split('.')
        .map_while(|number| number.parse::<u32>().ok())
        .lt(NATS_VERSION_MIN)
    {
        let [major, minor] = NATS_VERSION_MIN;
        return Err(misconfigured(format!(
            "NATS server {name} has version {version}: upgrade it to {major}.{minor} or later"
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

/// Checks a server through its monitoring port, which also shows whether it syncs every write.
async fn check_monitored_server(connection: &Connection, url: &str) -> Result<()> {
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
    Ok(())
}
