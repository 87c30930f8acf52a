//! Ensures that each hub is served by only one *set* of gateways. This matters if several sets share a NATS
//! cluster, each with its own `nats_prefix`.
//!
//! Two copies of a hub would each acknowledge messages that the other's sessions never get. So a hub belongs
//! to the set that has its stream, and the configuration decides only where a new hub is created.
//!
//! Independent clusters may share NATS too, and use the same hub names. So another prefix counts as a set only
//! if a gateway of one of the two has ever had the other in its `gateway_sets`. A gateway's own list may be
//! out of date, so the lists are also kept in NATS:
//!
//! * The key-value stream of the set `a` has the subject `a.sets.b` if a gateway of `a` has listed `b`. Nothing
//!   is published there. NATS can search subjects without asking the streams, so an independent cluster whose
//!   streams are unavailable does not hold up this one.
//! * A hub's stream has the list of the gateway that created it, in case the key-value stream is deleted.
//!
//! Sets whose configurations differ may still create the same hub at the same time. So after creating a hub's
//! stream, and before using it, a gateway checks again that no other set has a stream for that hub. At least
//! one of the two sets then sees the other's stream, and refuses the hub.

use std::collections::BTreeSet;
use std::sync::Arc;

use oncewire_protocol::wire::HubName;

use super::client::connection::Connection;
use super::client::stream::Stream;
use super::errors::misconfigured;
use super::key_value::KeyValueStore;
use super::layout::{StreamKind, sets_of};
use super::settings::{hub_stream_of, hub_token, key_stream_of};
use crate::config::GatewaySet;
use crate::store::StoreErrorCause;
use crate::store::error::{Result, definite};

/// Creates the key-value stream if necessary, and adds the other sets in this gateway's list to its subjects.
/// Does not retry. Call it periodically, because a concurrent call on another gateway may undo it.
pub async fn register(connection: &Arc<Connection>) -> Result<()> {
    let settings = &connection.settings;
    let mut subjects = StreamKind::Keys.ensure(connection).await?.config.subjects;
    let stored_count = subjects.len();
    for set in settings.gateway_sets.iter().filter(|set| set.nats_prefix != settings.prefix) {
        let subject = set_subject(&settings.prefix, &set.nats_prefix);
        if !subjects.contains(&subject) {
            subjects.push(subject);
        }
    }
    if subjects.len() == stored_count {
        return Ok(());
    }
    StreamKind::Keys.stream(connection).set_subjects(&subjects).await
}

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
    let own_prefix = &connection.settings.prefix;
    for name in Stream::names(connection, &format!("*.log.{}.*", hub_token(hub))).await? {
        let prefix = prefix_of(&name);
        if prefix == *own_prefix || name != hub_stream_of(&prefix, hub) {
            continue;
        }
        if other_sets(connection).await?.contains(&prefix) {
            return Ok(Some(prefix));
        }
        let stream = Stream { connection: Arc::clone(connection), name };
        let info = connection.with_retries(|| stream.info_from_any_replica()).await?;
        if info.is_some_and(|info| sets_of(&info).any(|set| set == own_prefix)) {
            return Ok(Some(prefix));
        }
    }
    Ok(None)
}

/// Returns the prefix of another set that remembers `hub` although it has no stream for it. Creating the hub
/// anew would hide that loss. Only `oncewire log remove` makes a set forget a hub.
async fn other_set_with_lost_stream(connection: &Arc<Connection>, hub: &HubName) -> Result<Option<String>> {
    for prefix in other_sets(connection).await? {
        let keys = KeyValueStore::of_set(connection, &prefix);
        if connection.with_retries(|| keys.remembers(hub)).await? {
            return Ok(Some(prefix));
        }
    }
    Ok(None)
}

/// Returns the prefixes that a gateway of this set has listed, and those whose gateways have listed this set.
async fn other_sets(connection: &Arc<Connection>) -> Result<BTreeSet<String>> {
    let (settings, own_prefix) = (&connection.settings, &connection.settings.prefix);
    let (keys, listing_subjects) = (StreamKind::Keys.stream(connection), set_subject("*", own_prefix));
    let (info, listing_streams) = tokio::try_join!(
        connection.with_retries(|| keys.info_from_any_replica()),
        Stream::names(connection, &listing_subjects),
    )?;
    let mut sets: BTreeSet<_> = settings.gateway_sets.iter().map(|set| set.nats_prefix.clone()).collect();
    let parent = set_subject(own_prefix, "");
    let subjects = info.iter().flat_map(|info| &info.config.subjects);
    sets.extend(subjects.filter_map(|subject| Some(subject.strip_prefix(&parent)?.to_owned())));
    // Another application's stream may match too, through a wildcard.
    let key_streams = listing_streams.iter().filter(|name| **name == key_stream_of(&prefix_of(name)));
    sets.extend(key_streams.map(|name| prefix_of(name)));
    sets.remove(own_prefix);
    Ok(sets)
}

/// Returns the subject that shows that a gateway of the set `prefix` has listed the set `listed`.
fn set_subject(prefix: &str, listed: &str) -> String {
    format!("{prefix}.sets.{listed}")
}

/// Returns the `nats_prefix` in the name of a stream.
fn prefix_of(stream: &str) -> String {
    stream.split('_').next().unwrap_or_default().to_ascii_lowercase()
}
