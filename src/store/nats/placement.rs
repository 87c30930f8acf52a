//! Ensures that each hub is served by only one *set* of gateways. This matters if several sets share a NATS
//! cluster, each with its own `nats_prefix`.
//!
//! Two copies of a hub would each acknowledge messages that the other's sessions never get. So a hub belongs
//! to the set that has its stream, and the configuration decides only where a new hub is created.
//!
//! Sets whose configurations differ may still create the same hub at the same time. So after creating a hub's
//! stream, and before using it, a gateway checks again that no other set has a stream for that hub. At least
//! one of the two sets then sees the other's stream, and refuses the hub.

use oncewire_protocol::wire::HubName;

use super::client::connection::Connection;
use super::client::stream::Stream;
use super::errors::misconfigured;
use super::settings::{hub_stream_of, hub_token};
use crate::config::GatewaySet;
use crate::store::StoreErrorCause;
use crate::store::error::{Result, definite};

/// Checks that this set may create `hub`, for which it has no stream yet. Fails with `OtherSet` if another
/// set has a stream for the hub, or if the configuration assigns the hub to another set.
pub async fn check_new_hub(connection: &Connection, hub: &HubName) -> Result<()> {
    let settings = &connection.settings;
    let configured = || GatewaySet::for_new_hub(&settings.gateway_sets, hub);
    match other_set_with_stream(connection, hub).await?.or_else(configured) {
        Some(set) if set.nats_prefix != settings.prefix => {
            Err(definite(StoreErrorCause::OtherSet(set.nats_prefix.clone())))
        }
        _ => Ok(()),
    }
}

/// Checks that no other set has a copy of a hub that this set stores. Fails with `Misconfigured` if one does.
pub async fn check_only_copy(connection: &Connection, hub: &HubName) -> Result<()> {
    let Some(other) = other_set_with_stream(connection, hub).await? else { return Ok(()) };
    Err(misconfigured(format!(
        "the gateway sets {} and {} both store the hub {hub}: remove one copy with `oncewire log remove --hub`",
        connection.settings.prefix, other.nats_prefix
    )))
}

async fn other_set_with_stream<'a>(
    connection: &'a Connection,
    hub: &HubName,
) -> Result<Option<&'a GatewaySet>> {
    let settings = &connection.settings;
    if settings.gateway_sets.is_empty() {
        return Ok(None);
    }
    let streams = Stream::names(connection, &format!("*.log.{}.*", hub_token(hub))).await?;
    let mut others = settings.gateway_sets.iter().filter(|set| set.nats_prefix != settings.prefix);
    Ok(others.find(|set| streams.contains(&hub_stream_of(&set.nats_prefix, hub))))
}
