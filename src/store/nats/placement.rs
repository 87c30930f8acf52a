//! Ensures that each hub is served by only one set of gateways. This matters if several sets share a NATS
//! cluster, each with its own `nats_prefix`.
//!
//! Two copies of a hub would each acknowledge messages that the other's sessions never get. So a hub belongs
//! to the set that has its stream, and the configuration decides only where a new hub is created.
//!
//! Independent clusters may share NATS too, and use the same hub names. So two prefixes are sets of one cluster
//! only if a gateway of one has ever had the other in its `gateway_sets`, or if other sets link them in that
//! way. A gateway's own list may be out of date, so the lists are also kept in NATS, as subjects of streams:
//!
//! | stream of the set `a` | subject | meaning |
//! |---|---|---|
//! | key-value stream | `a.sets.b` | A gateway of `a` has listed `b`. |
//! | a hub's stream | `a.sets.b.<hub>` | The hub's creator listed `b`. This outlasts a deleted key-value stream. |
//!
//! Nothing is published on these subjects. NATS can search subjects while a stream is unavailable, so the outage
//! of an independent cluster does not block this one.
//!
//! Sets whose configurations differ may still create the same hub at the same time. So after creating a hub's
//! stream, and before using it, a gateway checks again that no other set has a stream for that hub. At least
//! one of the two sets then sees the other's stream, and refuses the hub.

use std::collections::BTreeSet;
use std::sync::Arc;

use oncewire_protocol::wire::HubName;

use super::client::connection::Connection;
use super::client::stream::{Stream, StreamInfo};
use super::errors::misconfigured;
use super::key_value::KeyValueStore;
use super::layout::StreamKind;
use super::settings::{hub_stream_of, hub_token, key_stream_of, set_subject};
use crate::config::GatewaySet;
use crate::store::StoreErrorCause;
use crate::store::error::{Result, definite};

/// Adds a subject to the key-value stream for each other set in this gateway's list. `keys` is that stream's
/// state. Does not retry. Call it periodically, because a concurrent call on another gateway may undo it.
pub async fn register(connection: &Arc<Connection>, keys: &StreamInfo) -> Result<()> {
    let subjects = Vec::from_iter(connection.settings.set_subjects());
    if subjects
        .iter()
        .all(|subject| keys.config.subjects.contains(subject))
    {
        return Ok(());
    }
    StreamKind::Keys
        .stream(connection)
        .add_subjects(&subjects)
        .await
}

/// Checks that this set may create `hub`, for which it has no stream yet. Fails with `OtherSet` if another
/// set has or has lost a stream for the hub, or if the configuration assigns the hub to another set.
pub async fn check_new_hub(connection: &Arc<Connection>, hub: &HubName) -> Result<()> {
    let settings = &connection.settings;
    let owner = match other_set_with_stream(connection, hub).await? {
        Some(set) => Some(set),
        None => other_set_with_lost_stream(connection, hub).await?,
    };
    let configured = || {
        Some(
            GatewaySet::for_new_hub(&settings.gateway_sets, hub)?
                .nats_prefix
                .clone(),
        )
    };
    match owner.or_else(configured) {
        Some(set) if set != settings.prefix => Err(definite(StoreErrorCause::OtherSet(set))),
        _ => Ok(()),
    }
}

/// Checks that no other set has a copy of a hub that this set stores. Fails with `Misconfigured` if one does.
pub async fn check_only_copy(connection: &Arc<Connection>, hub: &HubName) -> Result<()> {
    let mut other = other_set_with_stream(connection, hub).await?;
    // A stream without a high-water mark was never used. It may be left from a race that another set won, and
    // must not replace that set's copy if that is lost.
    let keys = KeyValueStore::new(connection);
    if other.is_none()
        && keys
            .high_water_mark(&StreamKind::Hub(hub.clone()))
            .await?
            .is_none()
    {
        other = other_set_with_lost_stream(connection, hub).await?;
    }
    let Some(other) = other else { return Ok(()) };
    Err(misconfigured(format!(
        "the gateway sets {} and {other} both store the hub {hub}: remove one copy with `oncewire log remove \
         --hub {hub} --nats-prefix SET`",
        connection.settings.prefix
    )))
}

/// Returns the prefix of another set that has a stream for `hub`.
async fn other_set_with_stream(
    connection: &Arc<Connection>,
    hub: &HubName,
) -> Result<Option<String>> {
    let own_prefix = &connection.settings.prefix;
    let token = hub_token(hub);
    let stream_of = |prefix: &str| hub_stream_of(prefix, hub);
    let mut prefixes = prefixes_with(connection, &format!("*.log.{token}.*"), stream_of).await?;
    prefixes.remove(own_prefix);
    if prefixes.is_empty() {
        return Ok(None);
    }
    let mut sets = other_sets(connection).await?;
    for listed in sets.clone().iter().chain([own_prefix]) {
        let subjects = format!("{}.{token}", set_subject("*", listed));
        sets.extend(prefixes_with(connection, &subjects, stream_of).await?);
    }
    Ok(prefixes.into_iter().find(|prefix| sets.contains(prefix)))
}

/// Returns the prefix of another set that remembers `hub` although it has no stream for it. Creating the hub
/// anew would hide that loss. Only `oncewire log remove` makes a set forget a hub.
async fn other_set_with_lost_stream(
    connection: &Arc<Connection>,
    hub: &HubName,
) -> Result<Option<String>> {
    for prefix in other_sets(connection).await? {
        let keys = KeyValueStore::of_set(connection, &prefix);
        if connection.with_retries(|| keys.remembers(hub)).await? {
            return Ok(Some(prefix));
        }
    }
    Ok(None)
}

/// Returns the prefixes of all sets that are linked to this one by lists, directly or through other sets.
async fn other_sets(connection: &Arc<Connection>) -> Result<BTreeSet<String>> {
    let settings = &connection.settings;
    let mut pending = Vec::from_iter(
        settings
            .gateway_sets
            .iter()
            .map(|set| set.nats_prefix.clone()),
    );
    pending.push(settings.prefix.clone());
    let mut sets = BTreeSet::new();
    while let Some(prefix) = pending.pop() {
        if !sets.insert(prefix.clone()) {
            continue;
        }
        // The sets that have listed `prefix`.
        pending.extend(prefixes_with(connection, &set_subject("*", &prefix), key_stream_of).await?);
        // The sets that `prefix` has listed.
        let keys = Stream {
            connection: Arc::clone(connection),
            name: key_stream_of(&prefix),
        };
        let info = connection
            .with_retries(|| keys.info_from_any_replica())
            .await?;
        let subjects = info.iter().flat_map(|info| &info.config.subjects);
        let parent = set_subject(&prefix, "");
        pending
            .extend(subjects.filter_map(|subject| Some(subject.strip_prefix(&parent)?.to_owned())));
    }
    sets.remove(&settings.prefix);
    Ok(sets)
}

/// Returns each prefix for which the stream `stream_of(prefix)` has a subject that matches `subjects`.
async fn prefixes_with(
    connection: &Connection,
    subjects: &str,
    stream_of: impl Fn(&str) -> String,
) -> Result<BTreeSet<String>> {
    let prefix_of = |name: String| {
        let prefix = name.split_once('_')?.0.to_ascii_lowercase();
        // The streams of other applications may match too.
        (name == stream_of(&prefix)).then_some(prefix)
    };
    Ok(Stream::names(connection, subjects)
        .await?
        .into_iter()
        .filter_map(prefix_of)
        .collect())
}
