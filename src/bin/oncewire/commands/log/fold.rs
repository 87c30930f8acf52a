//! Restores a hub and folds its log as a gateway does at its start, without serving the hub.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use anyhow::bail;
use futures_util::stream::StreamExt;
use indicatif::HumanCount;
use oncewire::engine::{HubUnavailable, find_losses, restore};
use oncewire::store::{
    BlockingPool, LogReader, NatsStore, Store as _, StoreError, StoreErrorCause,
};
use oncewire_core::hub::{CheckpointConfig, Hub, HubConfig, Input};
use oncewire_core::log::{BootId, Offset, Record};
use oncewire_core::session::MemoryBudget;
use oncewire_protocol::wire::{HubName, SubscriptionName};
use tokio::time::timeout;

use crate::progress;

/// The longest wait for more records. A log in NATS has no timeout of its own.
const READ_TIMEOUT: Duration = Duration::from_secs(60);

/// The result of [`verify_hub`].
pub(super) struct Verified {
    pub sessions: u64,
    /// What the hub has, in numbers that an operator can compare with those of a gateway.
    pub contents: String,
    pub losses: Vec<LostMessages>,
}

/// The messages that a subscription has lost.
#[derive(PartialEq, Eq)]
pub(super) struct LostMessages {
    subscription: SubscriptionName,
    count: u64,
}

impl LostMessages {
    /// Describes the loss, and what to do about it in a gateway's own store.
    pub fn with_advice(&self, hub: &HubName) -> String {
        format!(
            "{self}. Restore a backup. On disk, `oncewire log repair` looks for other copies. Or give them up on the \
             running gateway with `oncewire subscription purge {} --hub {hub} --state lost`",
            self.subscription
        )
    }
}

impl fmt::Display for LostMessages {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let count = HumanCount(self.count.max(1));
        write!(
            f,
            "lost messages of subscription {}: {count}",
            self.subscription
        )
    }
}

/// Restores a hub, and folds the rest of its log.
///
/// # Errors
/// Fails if a gateway could not start from this data. That happens if a checkpoint is unreadable, if records
/// are missing between the checkpoints and the first stored record, or if a message in a session's outbox is
/// neither in the log nor copied into a checkpoint.
pub(super) async fn fold_hub(log: &dyn LogReader) -> anyhow::Result<Hub> {
    // The default configuration suffices, because applying a record enforces no configured limit (R5).
    let config = HubConfig::default();
    let budget = Arc::new(MemoryBudget::new(usize::MAX));
    let restored = restore(
        log,
        &config,
        BootId(0),
        &budget,
        CheckpointConfig::default(),
        &BlockingPool::default(),
    )
    .await?;
    let mut hub = restored.hub;
    let from = restored
        .applied
        .map_or(Offset(0), |applied| Offset(applied.0 + 1));
    read_to_end(log, from, |offset, record| {
        let time = record.time;
        hub.handle(time, Input::Records(vec![(offset, record)]));
        while hub.has_pending_records() {
            hub.handle(time, Input::Continue);
        }
    })
    .await?;
    Ok(hub)
}

/// Folds a hub's log, and reads the backlogs of its subscriptions.
///
/// # Errors
/// Fails as [`fold_hub`] does, or if the store does not respond.
pub(super) async fn verify_hub(log: &dyn LogReader) -> anyhow::Result<Verified> {
    let mut hub = fold_hub(log).await?;
    let found = find_losses(&hub, log).await?;
    if !found.is_empty() {
        // A running gateway may only have moved or finished those messages.
        hub = fold_hub(log).await?;
    }
    let mut counts = BTreeMap::new();
    for (subscription, loss) in found {
        if let Some(count) = hub.backlogs().lost_count(&subscription, &loss) {
            *counts.entry(subscription).or_insert(0u64) += count;
        }
    }
    let mut losses = Vec::new();
    for (subscription, count) in counts {
        losses.push(LostMessages {
            subscription,
            count,
        });
    }
    Ok(Verified {
        sessions: hub.session_count() as u64,
        contents: describe_contents(&hub),
        losses,
    })
}

fn describe_contents(hub: &Hub) -> String {
    let mut jobs = 0;
    let mut dead_letters = 0;
    for status in hub.subscriptions(None, usize::MAX, hub.time()) {
        jobs += status.waiting + status.leased + status.delayed;
        dead_letters += status.dead;
    }
    format!(
        "{} subscriptions with {} jobs and {} dead letters, {} messages in history",
        HumanCount(hub.subscription_count() as u64),
        HumanCount(jobs),
        HumanCount(dead_letters),
        HumanCount(hub.history_size().messages as u64)
    )
}

/// Reads all of a hub's records in NATS, folds its log, and reads its backlogs. Returns a summary.
pub(super) async fn verify_stream(store: &NatsStore, hub: &HubName) -> anyhow::Result<String> {
    let log = store.open(hub).await?;
    let first = log.bounds().await?.first;
    let mut records = 0;
    read_to_end(&log, first, |_, _| records += 1).await?;
    let Verified {
        sessions,
        contents,
        losses,
    } = verify_hub(&log).await?;
    if !losses.is_empty() {
        let lines = Vec::from_iter(losses.iter().map(|loss| loss.with_advice(hub)));
        bail!("{}", lines.join("\n  "));
    }
    Ok(format!(
        "{} records, {} sessions: ok\n  {contents}",
        HumanCount(records),
        HumanCount(sessions)
    ))
}

/// Calls `on_record` for each record from `from` up to the current end of the log, and possibly for some that
/// are appended meanwhile. Returns the offset after the last one.
pub(super) async fn read_to_end(
    log: &dyn LogReader,
    from: Offset,
    mut on_record: impl FnMut(Offset, Arc<Record>),
) -> anyhow::Result<Offset> {
    let end = log.end_offset().await?;
    let mut pages = log.records(from);
    let mut next = from;
    let progress = progress::new_bar("reading", end.0.saturating_sub(from.0));
    while next < end {
        progress.set_position(next.0 - from.0);
        let Ok(Some(page)) = timeout(READ_TIMEOUT, pages.next()).await else {
            bail!("the store stopped responding");
        };
        for (offset, record) in page? {
            next = Offset(offset.0 + 1);
            on_record(offset, record);
        }
    }
    Ok(next)
}

/// Calls `on_record` for each record from `from` on that can still be read, in order.
///
/// # Errors
/// Fails if the store does not respond.
pub(super) async fn read_intact(
    log: &dyn LogReader,
    mut from: Offset,
    mut on_record: impl FnMut(Offset, Arc<Record>),
) -> anyhow::Result<()> {
    loop {
        let Err(error) = read_to_end(log, from, &mut on_record).await else {
            return Ok(());
        };
        let cause = error.downcast_ref::<StoreError>().map(|error| &error.cause);
        from = match cause {
            Some(StoreErrorCause::Trimmed { first }) if *first > from.0 => Offset(*first),
            Some(StoreErrorCause::Hole { offsets, .. }) => offsets.end,
            _ if is_damage(&error) => return Ok(()),
            _ => return Err(error),
        };
    }
}

/// Returns true if an error of this module means that no gateway can start the hub, whatever its version. A
/// subscription's lost messages don't count: a purge gives them up without emptying the hub.
pub(super) fn is_damage(error: &anyhow::Error) -> bool {
    let cause = match error.downcast_ref::<StoreError>() {
        Some(error) => Some(HubUnavailable::from(error.clone())),
        None => error.downcast_ref::<HubUnavailable>().cloned(),
    };
    cause.is_some_and(|cause| cause.is_permanent() && !cause.is_newer_version())
}
