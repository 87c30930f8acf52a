//! The admin API handler that shows one subscription with its outstanding messages.

use axum::Json;
use axum::extract::rejection::PathRejection;
use axum::extract::{Path, State};
use oncewire_protocol::hub::{OpenMessage, OpenState, SubscriptionStatus};
use oncewire_protocol::log::{BacklogPolicy, Time};
use oncewire_protocol::wire::{HubName, SubscriptionName};

use super::connection::parse_hub_name;
use super::error::AdminError;
use super::responses::{OutstandingMessage, Subscription, SubscriptionDetails};
use crate::engine::{Engine, wall_clock};

/// Handles `GET /admin/api/hubs/{hub}/subscriptions/{name}`.
pub(super) async fn show(
    State(engine): State<Engine>,
    path: Result<Path<(String, String)>, PathRejection>,
) -> Result<Json<SubscriptionDetails>, AdminError> {
    let Path((hub, name)) = path.map_err(|_| AdminError::NoSuchSubscription)?;
    let hub_name = parse_hub_name(&hub)?;
    let name = SubscriptionName::new(&name).map_err(|_| AdminError::NoSuchSubscription)?;
    let hub = engine
        .try_get_hub(&hub_name)
        .map_err(|_| AdminError::Unavailable)?
        .ok_or(AdminError::NoSuchSubscription)?;
    let details = hub
        .subscription_details(name)
        .await
        .map_err(|_| AdminError::Unavailable)?
        .ok_or(AdminError::NoSuchSubscription)?;
    let now = wall_clock();
    Ok(Json(SubscriptionDetails {
        subscription: subscription_row(&hub_name, details.status),
        messages: details
            .open
            .iter()
            .map(|message| message_row(message, now))
            .collect(),
    }))
}

/// Converts a subscription's status into its form in a response.
pub(super) fn subscription_row(hub: &HubName, status: SubscriptionStatus) -> Subscription {
    let SubscriptionStatus {
        name,
        settings,
        counts,
        ..
    } = status;
    let on_backlog_full = match settings.on_backlog_full {
        BacklogPolicy::Refuse => "refuse",
        BacklogPolicy::Skip => "skip",
    };
    Subscription {
        hub: hub.to_string(),
        name: name.to_string(),
        groups: settings.groups,
        dead_letter_group: settings.dead_letter_group.as_ref().map(ToString::to_string),
        workers: status.workers,
        waiting: status.waiting,
        outstanding: status.outstanding,
        leased: status.leased,
        in_backoff: status
            .outstanding
            .saturating_sub(status.leased + status.dead),
        completed: counts.completed,
        redelivered: counts.redelivered,
        dead_lettered: counts.dead_lettered,
        skipped: counts.skipped,
        backlog_bytes: status.backlog_bytes,
        backlog_bytes_max: settings.backlog_bytes_max,
        on_backlog_full: on_backlog_full.to_owned(),
    }
}

fn message_row(message: &OpenMessage, now: Time) -> OutstandingMessage {
    let (state, until) = match message.state {
        OpenState::Leased { until } => ("leased", Some(until)),
        OpenState::Backoff { until } => ("backoff", Some(until)),
        OpenState::Dead(_) => ("dead", None),
    };
    // A delivery id is `EPOCH.REVISION.PART.LEASE`. Leave out `LEASE`, because anyone who knows the whole id
    // could settle the message in place of its worker.
    let delivery = message.delivery.to_string();
    let (id, _lease) = delivery.rsplit_once('.').unwrap_or_default();
    OutstandingMessage {
        id: id.to_owned(),
        state: state.to_owned(),
        attempts: message.attempts,
        age_seconds: now.0.saturating_sub(message.published_at.0) / 1000,
        seconds_left: until.map(|until| until.0.saturating_sub(now.0).div_ceil(1000)),
        connection_id: message.connection_id.as_ref().map(ToString::to_string),
    }
}
