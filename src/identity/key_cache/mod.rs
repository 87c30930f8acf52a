//! Caches and refreshes the public keys of one issuer, an OpenID Connect provider.
//!
//! A request is a client's or REST caller's request whose token must be verified. A single background loop
//! does all fetching, so dropping a request never cancels a fetch. A request is handled according to whether
//! the key that signed its token is in the cache:
//!
//! | Token's key | State of fetching | Request |
//! |---|---|---|
//! | known | any | proceeds at once |
//! | unknown | the first fetch, or one that a request triggered, has not finished | waits for that fetch |
//! | unknown | the last fetch failed | fails at once as unavailable; the loop keeps retrying |
//! | unknown | the last fetch succeeded, and no cooldown is running | triggers a fetch and waits for it |
//! | unknown | the last fetch succeeded, and a cooldown is running | fails at once: the token is refused |
//!
//! A cooldown starts whenever a request triggers a fetch, and lasts `COOLDOWN`. A key counts
//! as unknown if it was last fetched more than `KEYS_AGE_MAX` ago. Unavailable
//! (`TokenError::IssuerUnavailable`) means that the token can't be checked now, and may be valid. A request
//! for an unknown key also fails in that way if too many requests are already waiting.

use std::fmt::Display;
use std::time::Duration;

use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, sleep, timeout};

use crate::auth::{PublicKeys, TokenError};
use crate::telemetry::{Counters, KeyFetchResult};

/// The interval between fetches. A key that the issuer has revoked stays valid until the next fetch.
const REFRESH_INTERVAL: Duration = Duration::from_secs(300);
/// The minimum time between fetches that requests trigger, and the maximum delay between retries. An
/// unauthenticated client can make the gateway call the issuer this often.
const COOLDOWN: Duration = Duration::from_secs(30);
/// Maximum age of cached keys while fetches fail. Without it, an attacker who blocks access to the issuer
/// could keep a stolen key valid indefinitely.
const KEYS_AGE_MAX: Duration = Duration::from_secs(24 * 3600);
/// Initial delay after a failed fetch. It doubles with each further failure, up to the cooldown.
const INITIAL_RETRY_DELAY: Duration = Duration::from_secs(1);

/// The cached public keys of one issuer.
pub(super) struct KeyCache {
    issuer: String,
    state: watch::Sender<State>,
    /// Limits the number of requests that wait for a fetch.
    waiter_permits: Semaphore,
}

struct State {
    /// The keys, and the time at which they were fetched. `None` until a fetch has succeeded.
    keys: Option<(PublicKeys, Instant)>,
    fetch_status: FetchStatus,
    /// The last time that a request triggered a fetch.
    triggered_at: Option<Instant>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum FetchStatus {
    /// A fetch is needed or in flight, and requests for unknown keys wait for it.
    Pending,
    /// The last fetch succeeded.
    Done,
    /// The last fetch failed. The status stays the same during the retries, so no request waits for them.
    Failed,
}

impl State {
    /// Returns the cached keys, unless they are older than `KEYS_AGE_MAX`.
    fn usable_keys(&self) -> Option<&PublicKeys> {
        let (keys, fetched_at) = self.keys.as_ref()?;
        (fetched_at.elapsed() <= KEYS_AGE_MAX).then_some(keys)
    }
}

impl KeyCache {
    /// Creates an empty cache. Up to `waiters_max` requests may wait for a fetch at a time. The status starts
    /// as `Pending`, so early requests wait for the first fetch.
    pub(super) fn new(issuer: &str, waiters_max: usize) -> Self {
        let state = State {
            keys: None,
            fetch_status: FetchStatus::Pending,
            triggered_at: None,
        };
        Self {
            issuer: issuer.to_owned(),
            state: watch::Sender::new(state),
            waiter_permits: Semaphore::new(waiters_max),
        }
    }

    /// Returns the key that `select` picks from the key set, waiting for a fetch if necessary.
    pub(super) async fn find<K>(
        &self,
        select: impl Fn(&PublicKeys) -> Option<K>,
    ) -> Result<K, TokenError> {
        if let Some(key) = self.state.borrow().usable_keys().and_then(&select) {
            return Ok(key);
        }
        self.state.send_if_modified(|state| {
            let should_fetch = state.fetch_status == FetchStatus::Done
                && state
                    .triggered_at
                    .is_none_or(|triggered_at| triggered_at.elapsed() >= COOLDOWN);
            if should_fetch {
                state.fetch_status = FetchStatus::Pending;
                state.triggered_at = Some(Instant::now());
            }
            should_fetch
        });
        let _permit = self
            .waiter_permits
            .try_acquire()
            .map_err(|_| TokenError::IssuerUnavailable)?;
        let mut state_receiver = self.state.subscribe();
        let state = state_receiver
            .wait_for(|state| state.fetch_status != FetchStatus::Pending)
            .await;
        let state = state.map_err(|_| TokenError::IssuerUnavailable)?;
        state
            .usable_keys()
            .and_then(&select)
            .ok_or(match state.fetch_status {
                FetchStatus::Done => TokenError::NotSignedByIssuer,
                FetchStatus::Pending | FetchStatus::Failed => TokenError::IssuerUnavailable,
            })
    }

    /// Runs the fetch loop until the future is dropped. `fetch` must enforce its own timeout.
    pub(super) async fn refresh_loop<F, E>(&self, fetch: impl Fn() -> F, counters: &Counters)
    where
        F: Future<Output = Result<PublicKeys, E>>,
        E: Display,
    {
        let mut state_receiver = self.state.subscribe();
        let mut retry_delay = INITIAL_RETRY_DELAY;
        loop {
            let previous_status = state_receiver.borrow().fetch_status;
            match fetch().await {
                Ok(keys) => {
                    self.store_keys(keys, previous_status);
                    counters.issuer_key_fetches.inc(KeyFetchResult::Success);
                    retry_delay = INITIAL_RETRY_DELAY;
                    // Fetch again after the refresh interval, or earlier if a request needs it.
                    let trigger =
                        state_receiver.wait_for(|state| state.fetch_status == FetchStatus::Pending);
                    let _ = timeout(REFRESH_INTERVAL, trigger).await;
                }
                Err(error) => {
                    self.record_failure(&error, previous_status);
                    counters.issuer_key_fetches.inc(KeyFetchResult::Failure);
                    sleep(retry_delay).await;
                    retry_delay = (retry_delay * 2).min(COOLDOWN);
                }
            }
        }
    }

    /// Replaces the cached keys, even with an empty set: a key that is no longer listed has been revoked.
    /// `previous_status` is the status from before the fetch. Sets the status to `Done`, which wakes the
    /// waiting requests, unless a request has asked for another fetch while this one was in flight.
    fn store_keys(&self, keys: PublicKeys, previous_status: FetchStatus) {
        let issuer = &self.issuer;
        let ids = keys.ids();
        let count = ids.len();
        let is_unchanged = self
            .state
            .borrow()
            .keys
            .as_ref()
            .is_some_and(|(old_keys, _)| old_keys.ids() == ids);
        self.state.send_modify(|state| {
            state.keys = Some((keys, Instant::now()));
            // If the status changed during this fetch, a request has set it to `Pending`. That request may
            // need a key that was published after this fetch began. Leave the status as it is, so that the
            // loop fetches again.
            if state.fetch_status == previous_status {
                state.fetch_status = FetchStatus::Done;
            }
        });
        match count {
            _ if is_unchanged && previous_status != FetchStatus::Failed => {}
            0 => tracing::warn!(
                issuer,
                "an issuer has no signing key of a supported type: its tokens are refused"
            ),
            keys => tracing::info!(issuer, keys, "the keys of an issuer were fetched"),
        }
    }

    /// Sets the status to `Failed`, which fails the waiting requests, and logs the error. Only the first of
    /// consecutive failures is logged as a warning. `previous_status` is the status from before the fetch.
    fn record_failure(&self, error: &dyn Display, previous_status: FetchStatus) {
        self.state
            .send_modify(|state| state.fetch_status = FetchStatus::Failed);
        let issuer = &self.issuer;
        if previous_status == FetchStatus::Failed {
            tracing::debug!(issuer, %error, "can't fetch the keys of an issuer");
        } else {
            tracing::warn!(issuer, %error, "can't fetch the keys of an issuer; retrying");
        }
    }
}

#[cfg(test)]
mod tests;
