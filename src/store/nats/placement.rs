//! Ensures that each hub is served by only one *set* of gateways. This matters if several sets share a NATS
//! cluster, each with its own `nats_prefix`.
//!
//! Two copies of a hub would each acknowledge messages that the other's sessions never get. So a hub belongs
//! to the set that has its stream, and the configuration decides only where a new hub is created.
//!
//! Independent clusters may share NATS too, and use the same hub names. So a stream with another prefix counts
//! only if this gateway's `gateway_sets` has that prefix, or the list of the gateway that created the stream
//! had this gateway's. The second case protects a hub from gateways whose list is out of date.
//!
//! Sets whose configurations differ may still create the same hub at the same time. So after creating a hub's
//! stream, and before using it, a gateway checks again that no other set has a stream for that hub. At least
//! one of the two sets then sees the other's stream, and refuses the hub.

use std::sync::Arc;

use oncewire_protocol::wire::HubName;

use super::client::connection::Connection;
use super::client::stream::Stream;
use super::errors::misconfigured;
use super::key_value::KeyValueStore;
use super::layout::{StreamKind, sets_of};
use super::losses::lost_key;
use super::settings::{hub_stream_of, hub_token};
use crate::config::GatewaySet;
use crate::store::StoreErrorCause;
use crate::store::error::{Result, definite};

/// Checks that this set may create `hub`, for which it has no stream yet. Fails with `OtherSet` if another
/// set has or has lost a stream for the hub, or if the configuration assigns the hub to another set.
pub async fn check_new_hub(connection: &Arc<Connection>, hub: &HubName) -> Result<()> {
    let settings = &connection.settings;
    let owner = match other_set_with_stream(connection, hub).await? {
        Some(set) => Some(set),
        None => other_set_with_lost_stream(connection, hub).await?,
    };
    let configured = || Some(GatewaySet::for_new_hub(&settings.gateway_sets, hub)?.nats_prefix.clone());
    match owner.or_else(configured) {
        Some(set) if set != settings.prefix => Err(definite(StoreErrorCause::OtherSet(set))),
        _ => Ok(()),
    }
}

/// Checks that no other set has a copy of a hub that this set stores. Fails with `Misconfigured` if one does.
pub async fn check_only_copy(connection: &Arc<Connection>, hub: &HubName) -> Result<()> {
    let Some(other) = other_set_with_stream(connection, hub).await? else { return Ok(()) };
    Err(misconfigured(format!(
        "the gateway sets {} and {other} both store the hub {hub}: remove one copy with `oncewire log remove \
         --hub {hub} --nats-prefix SET`",
        connection.settings.prefix
    )))
}

/// Returns the prefix of another set that has a stream for `hub`.
async fn other_set_with_stream(connection: &Arc<Connection>, hub: &HubName) -> Result<Option<String>> {
    let settings = &connection.settings;
    for name in Stream::names(connection, &format!("*.log.{}.*", hub_token(hub))).await? {
        let prefix = name.split('_').next().unwrap_or_default().to_ascii_lowercase();
        if prefix == settings.prefix || name != hub_stream_of(&prefix, hub) {
            continue;
        }
        if settings.gateway_sets.iter().any(|set| set.nats_prefix == prefix) {
            return Ok(Some(prefix));
        }
        let stream = Stream { connection: Arc::clone(connection), name };
        let info = connection.with_retries(|| stream.info_from_any_replica()).await?;
        if info.is_some_and(|info| sets_of(&info).any(|set| set == settings.prefix)) {
            return Ok(Some(prefix));
        }
    }
    Ok(None)
}

/// Returns the prefix of another set that remembers `hub` although it has no stream for it. Creating the hub
/// anew would hide that loss. Only `oncewire log remove` makes a set forget a hub.
async fn other_set_with_lost_stream(connection: &Arc<Connection>, hub: &HubName) -> Result<Option<String>> {
    let settings = &connection.settings;
    for set in settings.gateway_sets.iter().filter(|set| set.nats_prefix != settings.prefix) {
        let keys = KeyValueStore::of_set(connection, &set.nats_prefix);
        let remembers_hub = || async {
            Ok(keys.exists().await?
                && (keys.high_water_mark(&StreamKind::Hub(hub.clone())).await?.is_some()
                    || keys.get(&lost_key(hub)).await?.is_some()))
        };
        if connection.with_retries(remembers_hub).await? {
            return Ok(Some(set.nats_prefix.clone()));
        }
    }
    Ok(None)
}
