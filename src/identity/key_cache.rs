//! Caches and refreshes the public keys of one issuer.
//!
//! A single background loop does all fetching, so dropping a request never cancels a fetch. Requests are
//! handled as follows:
//!
//! | Token's key | Last fetch | Request |
//! |---|---|---|
//! | known | any | proceeds at once |
//! | unknown | failed | fails at once as "unavailable"; the loop keeps retrying |
//! | unknown | succeeded | triggers a fetch, or joins the pending one, and waits for it |
//! | unknown | succeeded, and a request triggered a fetch within the cooldown | is refused at once |

use std::fmt::Display;
use std::time::Duration;

use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, sleep, timeout};

use crate::auth::{PublicKeys, TokenError};
use crate::config::Oidc;
use crate::telemetry::{Counters, KeyFetch};

/// Maximum age of cached keys while fetches fail. Without it, an attacker who blocks access to the issuer
/// could keep a stolen key valid indefinitely.
const KEYS_AGE_MAX: Duration = Duration::from_secs(24 * 3600);
/// Initial delay after a failed fetch. It doubles up to the cooldown.
const RETRY_FIRST: Duration = Duration::from_secs(1);

/// The cached public keys of one issuer.
pub(super) struct KeyCache {
    issuer: String,
    refresh: Duration,
    cooldown: Duration,
    state: watch::Sender<State>,
    waiting: Semaphore,
}

struct State {
    keys: Option<(PublicKeys, Instant)>,
    fetch: Fetch,
    /// The last time that a request triggered a fetch.
    asked_at: Option<Instant>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Fetch {
    /// A fetch is needed or in flight, and requests for unknown keys wait for it.
    Wanted,
    Done,
    Failed,
}

impl State {
    fn usable_keys(&self) -> Option<&PublicKeys> {
        self.keys
            .as_ref()
            .filter(|(_, fetched_at)| fetched_at.elapsed() <= KEYS_AGE_MAX)
            .map(|(keys, _)| keys)
    }
}

impl KeyCache {
    /// Creates an empty cache. Up to `waiting_max` requests may wait for a fetch, including the first fetch.
    pub(super) fn new(settings: &Oidc, waiting_max: usize) -> Self {
        Self {
            issuer: settings.issuer.clone(),
            refresh: Duration::from_secs(settings.keys_refresh_seconds),
            cooldown: Duration::from_secs(settings.keys_cooldown_seconds),
            state: watch::Sender::new(State { keys: None, fetch: Fetch::Wanted, asked_at: None }),
            waiting: Semaphore::new(waiting_max),
        }
    }

    /// Returns the key that `pick` selects, waiting for a fetch if necessary.
    pub(super) async fn find<K>(&self, pick: impl Fn(&PublicKeys) -> Option<K>) -> Result<K, TokenError> {
        if let Some(key) = self.state.borrow().usable_keys().and_then(&pick) {
            return Ok(key);
        }
        self.state.send_if_modified(|state| {
            let asks =
                state.fetch == Fetch::Done && state.asked_at.is_none_or(|at| at.elapsed() >= self.cooldown);
            if asks {
                (state.fetch, state.asked_at) = (Fetch::Wanted, Some(Instant::now()));
            }
            asks
        });
        let _place = self.waiting.try_acquire().map_err(|_| TokenError::IssuerUnavailable)?;
        let mut states = self.state.subscribe();
        let state = states.wait_for(|state| state.fetch != Fetch::Wanted).await;
        let state = state.map_err(|_| TokenError::IssuerUnavailable)?;
        state.usable_keys().and_then(&pick).ok_or(match state.fetch {
            Fetch::Done => TokenError::NotSignedByIssuer,
            Fetch::Wanted | Fetch::Failed => TokenError::IssuerUnavailable,
        })
    }

    /// Runs the fetch loop until dropped. `fetch` must enforce its own timeout.
    pub(super) async fn keep_fresh<F, E>(&self, fetch: impl Fn() -> F, counters: &Counters)
    where
        F: Future<Output = Result<PublicKeys, E>>,
        E: Display,
    {
        let mut states = self.state.subscribe();
        let mut retry = RETRY_FIRST;
        loop {
            let before = states.borrow().fetch;
            match fetch().await {
                Ok(keys) => {
                    self.take(keys, before);
                    counters.issuer_key_fetches.count(KeyFetch::Done);
                    retry = RETRY_FIRST;
                    // Fetch again after the refresh interval, or earlier if a request needs it.
                    let _ =
                        timeout(self.refresh, states.wait_for(|state| state.fetch == Fetch::Wanted)).await;
                }
                Err(error) => {
                    self.fail(&error, before);
                    counters.issuer_key_fetches.count(KeyFetch::Failed);
                    sleep(retry).await;
                    retry = (retry * 2).min(self.cooldown);
                }
            }
        }
    }

    /// Replaces the cached keys, even with an empty set: a key that is no longer listed has been revoked.
    fn take(&self, keys: PublicKeys, before: Fetch) {
        let (issuer, ids) = (&self.issuer, keys.ids());
        let count = ids.len();
        let is_same = self.state.borrow().keys.as_ref().is_some_and(|(old, _)| old.ids() == ids);
        self.state.send_modify(|state| {
            state.keys = Some((keys, Instant::now()));
            // A request that arrived during this fetch may need a newer key, so leave `Wanted` set for it.
            if state.fetch == before {
                state.fetch = Fetch::Done;
            }
        });
        match count {
            _ if is_same && before != Fetch::Failed => {}
            0 => tracing::warn!(
                issuer,
                "an issuer has no key for RS256, ES256 or EdDSA: its tokens are refused"
            ),
            keys => tracing::info!(issuer, keys, "the keys of an issuer were fetched"),
        }
    }

    fn fail(&self, error: &dyn Display, before: Fetch) {
        self.state.send_modify(|state| state.fetch = Fetch::Failed);
        let issuer = &self.issuer;
        if before == Fetch::Failed {
            tracing::debug!(issuer, %error, "can't fetch the keys of an issuer");
        } else {
            tracing::warn!(issuer, %error, "can't fetch the keys of an issuer; trying again until it works");
        }
    }
}

#[cfg(test)]
#[path = "key_cache_tests.rs"]
mod tests;
