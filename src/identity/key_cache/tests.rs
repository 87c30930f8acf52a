//! Tests of the cache on a paused clock.

use std::sync::Arc;

use futures_util::FutureExt;
use futures_util::future::join_all;
use parking_lot::Mutex;

use super::*;

const SECOND: Duration = Duration::from_secs(1);
const WAITERS_MAX: usize = 3;

/// A cache, and an issuer that takes two seconds to respond.
struct Fixture {
    cache: KeyCache,
    /// The issuer's only key, or `None` to make fetches fail.
    key: Mutex<Option<&'static str>>,
    fetches: Mutex<Vec<u64>>,
}

impl Fixture {
    fn start(key: Option<&'static str>) -> Arc<Self> {
        let cache = KeyCache::new("issuer", WAITERS_MAX);
        let fixture = Arc::new(Self {
            cache,
            key: Mutex::new(key),
            fetches: Mutex::default(),
        });
        let task_fixture = Arc::clone(&fixture);
        let started_at = Instant::now();
        tokio::spawn(async move {
            task_fixture
                .cache
                .refresh_loop(|| task_fixture.fetch(started_at), &Counters::default())
                .await
        });
        fixture
    }

    async fn fetch(&self, started_at: Instant) -> Result<PublicKeys, String> {
        self.fetches.lock().push(started_at.elapsed().as_secs());
        let key = *self.key.lock();
        sleep(2 * SECOND).await;
        let id = key.ok_or("down")?;
        let set = format!(r#"{{"keys":[{{"kty":"OKP","crv":"Ed25519","x":"AA","kid":"{id}"}}]}}"#);
        Ok(PublicKeys::parse(set.as_bytes()).unwrap())
    }

    async fn find(&self, id: &str) -> Result<(), TokenError> {
        self.cache
            .find(|keys| keys.ids().contains(&id).then_some(()))
            .await
    }

    fn find_without_waiting(&self, id: &str) -> Result<(), TokenError> {
        self.find(id).now_or_never().unwrap()
    }
}

#[tokio::test(start_paused = true)]
async fn unknown_keys_cause_one_fetch_per_cooldown() {
    let fixture = Fixture::start(Some("a"));
    fixture.find("a").await.unwrap();
    for _ in 0..70 {
        assert_eq!(fixture.find("x").await, Err(TokenError::NotSignedByIssuer));
        sleep(SECOND).await;
    }
    assert_eq!(*fixture.fetches.lock(), [0, 2, 32, 62]);
}

#[tokio::test(start_paused = true)]
async fn a_refresh_during_the_cooldown_adds_new_keys_and_drops_withdrawn_ones() {
    let fixture = Fixture::start(Some("a"));
    fixture.find("a").await.unwrap();
    assert_eq!(fixture.find("x").await, Err(TokenError::NotSignedByIssuer));
    *fixture.key.lock() = Some("b");
    sleep(REFRESH_INTERVAL - SECOND).await;
    assert_eq!(fixture.find_without_waiting("a"), Ok(()));
    // Start a cooldown without the fetch that would postpone the refresh.
    let now = Instant::now();
    fixture
        .cache
        .state
        .send_modify(|state| state.triggered_at = Some(now));
    sleep(4 * SECOND).await;
    assert_eq!(fixture.find_without_waiting("b"), Ok(()));
    assert_eq!(
        fixture.find_without_waiting("a"),
        Err(TokenError::NotSignedByIssuer)
    );
}

#[tokio::test(start_paused = true)]
async fn requests_share_a_fetch_and_fail_fast_above_the_waiter_limit() {
    let fixture = Fixture::start(Some("a"));
    fixture.find("a").await.unwrap();
    *fixture.key.lock() = Some("b");
    assert!(
        fixture.find("b").now_or_never().is_none(),
        "the request that triggered the fetch is dropped"
    );
    let results = join_all(["b", "b", "b", "b", "a"].map(|id| fixture.find(id))).await;
    assert_eq!(
        results,
        [
            Ok(()),
            Ok(()),
            Ok(()),
            Err(TokenError::IssuerUnavailable),
            Ok(())
        ]
    );
    assert_eq!(
        fixture.find_without_waiting("a"),
        Err(TokenError::NotSignedByIssuer)
    );
    assert_eq!(*fixture.fetches.lock(), [0, 2]);
}

#[tokio::test(start_paused = true)]
async fn a_key_that_is_newer_than_a_running_refresh_is_found() {
    let fixture = Fixture::start(Some("a"));
    sleep(303 * SECOND).await;
    *fixture.key.lock() = Some("b");
    fixture.find("b").await.unwrap();
    assert_eq!(*fixture.fetches.lock(), [0, 302, 304]);
}

#[tokio::test(start_paused = true)]
async fn fetches_from_a_failing_issuer_back_off_exponentially() {
    let fixture = Fixture::start(None);
    assert_eq!(fixture.find("a").await, Err(TokenError::IssuerUnavailable));
    for _ in 0..110 {
        assert_eq!(
            fixture.find_without_waiting("a"),
            Err(TokenError::IssuerUnavailable)
        );
        sleep(SECOND).await;
    }
    assert_eq!(*fixture.fetches.lock(), [0, 3, 7, 13, 23, 41, 73, 105]);
}

#[tokio::test(start_paused = true)]
async fn keys_outlast_an_outage_for_a_day() {
    let fixture = Fixture::start(Some("a"));
    fixture.find("a").await.unwrap();
    *fixture.key.lock() = None;
    sleep(KEYS_AGE_MAX - SECOND).await;
    assert_eq!(fixture.find_without_waiting("a"), Ok(()));
    sleep(2 * SECOND).await;
    assert_eq!(
        fixture.find_without_waiting("a"),
        Err(TokenError::IssuerUnavailable)
    );
    *fixture.key.lock() = Some("a");
    sleep(35 * SECOND).await;
    assert_eq!(fixture.find_without_waiting("a"), Ok(()));
}
