//! Erasure: removes from the store what a hub no longer needs, however quiet the hub is. Without it, storage is freed only
//! by size.
//!
//! A pass visits every hub, soon after the gateway's start and then periodically. A record can also request an erasure of its
//! hub: see [`Hub::erasure_requests`]. Only the hub's leader erases, in these steps:
//!
//! 1. Look for anything to erase. If there is nothing, write nothing, and leave a closed hub closed.
//! 2. Seal the log, so that a trim can discard all records so far.
//! 3. Run two rounds of checkpoints. The compactor then trims the log as after any round, and subscriptions copy their
//!    unfinished jobs into pages.
//! 4. Have the store discard the bytes that no read returns.
//!
//! No step is remembered. The first one looks at the store itself, so it also finds what an interrupted erasure has left.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use futures_util::stream::{FuturesUnordered, StreamExt};
use oncewire_core::hub::{Hub, may_have_content};
use oncewire_core::log::{Offset, Time};
use oncewire_protocol::wire::HubName;
use tokio::time::{sleep, timeout};

use super::task::HubMessage;
use super::{CommandError, Engine, HubHandle, HubUnavailable};
use crate::store::{Log, StoreError};
use crate::telemetry::LogThrottle;

/// The time from the gateway's start to its first pass. It is short, so that frequent restarts don't put erasure off.
const FIRST_PASS_DELAY: Duration = Duration::from_secs(2 * 60);
/// The time between two passes. The docs promise 24 hours, and a payload may need two passes: history that expires during
/// an erasure leaves its stored page only in the next one.
const PASS_INTERVAL: Duration = Duration::from_secs(8 * 60 * 60);
/// The interval at which postponed hubs are checked. A hub that another gateway leads is postponed again and again, because
/// that gateway may stop before its own pass, and this one must then take over.
const POSTPONE_DELAY: Duration = Duration::from_secs(15);
/// The time after which an erasure counts as failed.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(60 * 60);
/// The pause after a failed erasure.
const RETRY_DELAY: Duration = Duration::from_secs(10 * 60);
/// The most hubs that a pass erases at the same time.
const ERASING_HUBS_MAX: usize = 32;

/// The reason why a hub has not been erased.
#[derive(Debug, thiserror::Error)]
pub enum ErasureError {
    /// The hub has stopped, or another gateway leads it.
    #[error("this gateway does not lead the hub")]
    NotLeader,
    /// The checkpoints could not be written for an hour.
    #[error("the hub's checkpoints were not written in time")]
    TimedOut,
    /// The hub can't be started.
    #[error(transparent)]
    Unavailable(#[from] HubUnavailable),
    /// The store has failed.
    #[error(transparent)]
    Store(#[from] StoreError),
}

impl From<CommandError> for ErasureError {
    fn from(_: CommandError) -> Self {
        Self::NotLeader
    }
}

/// The hubs that wait for an erasure, or are being erased.
#[derive(Default)]
struct Agenda {
    /// The hubs that are due.
    due: VecDeque<HubName>,
    /// The hubs that are not due yet, each with its time.
    postponed: BTreeMap<HubName, Instant>,
    running: BTreeSet<HubName>,
}

impl Agenda {
    fn add_pass(&mut self, hubs: Vec<HubName>) {
        self.postponed.clear();
        self.due = hubs.into();
    }

    fn postpone(&mut self, hub: HubName, delay: Duration) {
        self.postponed.insert(hub, Instant::now() + delay);
    }

    fn resume_postponed(&mut self) {
        let now = Instant::now();
        for (hub, _) in self.postponed.extract_if(.., |_, time| *time <= now) {
            self.due.push_back(hub);
        }
    }

    /// Marks a hub as running. If it is running already, postpones it and returns false, because that erasure may have
    /// started too early to cover the new request.
    fn start(&mut self, hub: &HubName) -> bool {
        let is_new = self.running.insert(hub.clone());
        if !is_new {
            self.postpone(hub.clone(), Duration::ZERO);
        }
        is_new
    }

    /// Starts the next hub that is due, if there is room for it.
    fn start_next(&mut self) -> Option<HubName> {
        while self.running.len() < ERASING_HUBS_MAX {
            let hub = self.due.pop_front()?;
            if self.start(&hub) {
                return Some(hub);
            }
        }
        None
    }
}

impl Engine {
    /// Erases from the store what the hubs no longer need: periodically, and when a record requests it. Never returns.
    pub async fn run_erasures(self) {
        let (first_delay, interval) =
            test_pass_times().unwrap_or((FIRST_PASS_DELAY, PASS_INTERVAL));
        let failure_throttle = LogThrottle::new("hubs could not be erased", "");
        let mut next_pass = Box::pin(sleep(first_delay));
        let mut next_check = Box::pin(sleep(POSTPONE_DELAY));
        let mut agenda = Agenda::default();
        let mut attempts = FuturesUnordered::new();
        loop {
            while let Some(hub) = agenda.start_next() {
                attempts.push(self.attempt_erasure(hub, &failure_throttle));
            }
            tokio::select! {
                () = &mut next_pass => {
                    next_pass.set(sleep(interval));
                    agenda.add_pass(self.hub_names());
                }
                () = &mut next_check => {
                    next_check.set(sleep(POSTPONE_DELAY));
                    agenda.resume_postponed();
                }
                hubs = self.0.erasures.take() => {
                    for hub in hubs {
                        if agenda.start(&hub) {
                            attempts.push(self.attempt_erasure(hub, &failure_throttle));
                        }
                    }
                }
                Some((hub, retry_delay)) = attempts.next() => {
                    agenda.running.remove(&hub);
                    if let Some(delay) = retry_delay {
                        agenda.postpone(hub, delay);
                    }
                    agenda.resume_postponed();
                }
            }
        }
    }

    /// Erases a hub, and reports a failure. Returns the hub, and the pause before the next attempt if it needs one.
    async fn attempt_erasure(
        &self,
        hub: HubName,
        failure_throttle: &LogThrottle,
    ) -> (HubName, Option<Duration>) {
        let error = match self.erase_hub(&hub).await {
            Ok(()) => return (hub, None),
            Err(ErasureError::NotLeader) => return (hub, Some(POSTPONE_DELAY)),
            Err(_) if self.is_shutting_down() => return (hub, None),
            Err(error) => error,
        };
        if let ErasureError::Store(error) = &error {
            self.0.fatal_errors.report_if_fatal(error);
        }
        self.0.counters.metrics.erasure_failures.inc();
        if failure_throttle.should_log(Instant::now()) {
            tracing::warn!(%hub, %error, "what a hub no longer needs could not be erased, and stays stored until the next attempt");
        }
        (hub, Some(RETRY_DELAY))
    }

    /// Erases what one hub no longer needs. The trim of its log may finish a few seconds later. Does nothing if the hub does
    /// not exist, or has nothing to erase.
    ///
    /// # Errors
    /// See [`ErasureError`].
    pub async fn erase_hub(&self, name: &HubName) -> Result<(), ErasureError> {
        let hub = loop {
            if let Some(hub) = self.hub_with_sessions(name).await? {
                break hub;
            }
            if !self.reopen_hub_to_erase(name) {
                return Ok(());
            }
        };
        if !hub.query(Hub::leads).await? {
            return Err(ErasureError::NotLeader);
        }
        let erase_at = hub.next_erasure().await;
        if erase_at.is_none_or(|time| time > Instant::now()) {
            return Ok(());
        }
        let outcome = timeout(ATTEMPT_TIMEOUT, hub.erase()).await;
        outcome.unwrap_or(Err(ErasureError::TimedOut))?;
        self.0.counters.metrics.erasures.inc();
        tracing::debug!(hub = %name, "erased what the hub no longer needs");
        Ok(())
    }
}

impl HubHandle {
    /// Returns the time from which the store may have something of this hub to erase, unless the hub is used again. `None`
    /// means never. If the hub or the store can't tell, that time is now.
    pub(super) async fn next_erasure(&self) -> Option<Instant> {
        if !self.0.is_persistent {
            return None;
        }
        let mut time = Time(0);
        if let Ok(false) = has_erasable_bytes(&*self.0.log).await
            && let Ok(checkpoint_time) = self.request(HubMessage::NextErasure).await
        {
            time = checkpoint_time?;
        }
        let delay_ms = time.0.saturating_sub(self.now().0);
        Instant::now().checked_add(Duration::from_millis(delay_ms))
    }

    /// Runs steps 2 to 4 of an erasure.
    async fn erase(&self) -> Result<(), ErasureError> {
        let log = &self.0.log;
        log.seal().await?;
        let Offset(end) = log.fetch_end().await?;
        let last_sealed = Offset(end.saturating_sub(1));
        // The rounds cover only the records that the hub has applied.
        self.query_after(Some(last_sealed), |_| ()).await?;
        let term = self.request(HubMessage::Erase).await?;
        Ok(log.erase_leftovers(term).await?)
    }
}

/// Returns true if the store has replaced checkpoints, or a record with content. The hub may still need that record.
async fn has_erasable_bytes(log: &dyn Log) -> Result<bool, StoreError> {
    if log.has_leftovers().await? {
        return Ok(true);
    }
    let end = log.fetch_end().await?;
    let mut next = log.bounds().await?.first;
    let mut runs = log.scan(next, Offset(end.0.saturating_sub(1)));
    while next < end
        && let Some(run) = runs.next().await
    {
        for (offset, record) in run? {
            if may_have_content(&record.body) {
                return Ok(true);
            }
            next = Offset(offset.0 + 1);
        }
    }
    Ok(next < end)
}

/// Returns the time until the first pass and that between two passes, if a test has set them. That takes a debug build, and
/// two numbers in `ONCEWIRE_TEST_ERASURE_MS`, such as `500,2000`.
pub(super) fn test_pass_times() -> Option<(Duration, Duration)> {
    if !cfg!(debug_assertions) {
        return None;
    }
    let text = std::env::var("ONCEWIRE_TEST_ERASURE_MS").ok()?;
    let (first, interval) = text.split_once(',')?;
    let first = Duration::from_millis(first.parse().ok()?);
    let interval = Duration::from_millis(interval.parse().ok()?);
    Some((first, interval))
}
