//! The keys of one issuer: when they are fetched, and who waits for them.
//!
//! One loop does all fetching, so a request that is dropped cancels nothing. A request finds one of these cases:
//!
//! | the token's key | the last fetch | the request |
//! |---|---|---|
//! | is known | any | goes on at once |
//! | is unknown | failed | gets "unavailable" at once; the loop retries by itself |
//! | is unknown | worked | asks for a fetch and waits for it, or joins those who wait |
//! | is unknown | worked, and a request asked within the cooldown | is refused at once |

use std::fmt::Display;
use std::time::Duration;

use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, sleep, timeout};

use crate::auth::{PublicKeys, TokenError};
use crate::config::Oidc;
use crate::telemetry::{Counters, KeyFetch};

/// How long keys are used while the issuer fails. Whoever blocks the way to it can't keep a stolen key alive for ever.
const KEYS_AGE_MAX: Duration = Duration::from_secs(24 * 3600);
/// The pause after a failed fetch. It doubles up to the cooldown.
const RETRY_FIRST: Duration = Duration::from_secs(1);

/// See the module.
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
    /// When a request last asked for a fetch.
    asked_at: Option<Instant>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Fetch {
    /// Requests wait for it.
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
    /// An empty cache. The first requests wait for the first fetch.
    pub(super) fn new(settings: &Oidc, waiting_max: usize) -> Self {
        Self {
            issuer: settings.issuer.clone(),
            refresh: Duration::from_secs(settings.keys_refresh_seconds),
            cooldown: Duration::from_secs(settings.keys_cooldown_seconds),
            state: watch::Sender::new(State { keys: None, fetch: Fetch::Wanted, asked_at: None }),
            waiting: Semaphore::new(waiting_max),
        }
    }

    /// The key that `pick` finds, now or after a fetch.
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

    /// Fetches until it is dropped. `fetch` must limit its own time.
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
                    // Either is a reason to fetch.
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

    /// Replaces all keys, also with none: the issuer has withdrawn what it does not list.
    fn take(&self, keys: PublicKeys, before: Fetch) {
        let (issuer, ids) = (&self.issuer, keys.ids());
        let count = ids.len();
        let is_same = self.state.borrow().keys.as_ref().is_some_and(|(old, _)| old.ids() == ids);
        self.state.send_modify(|state| {
            state.keys = Some((keys, Instant::now()));
            // Who asked during this fetch may have a newer key, and gets a fetch of their own.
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
