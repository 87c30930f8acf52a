//! Per-session cookies set by handlers, so that a load balancer can route a session's events to the same
//! handler instance.
//!
//! A jar holds the cookies of one session. Jars are kept only in memory, so after a restart of the gateway,
//! a session's events may go to another handler instance.

use std::sync::atomic::{AtomicBool, Ordering};

use axum::http::header::SET_COOKIE;
use axum::http::{HeaderMap, HeaderValue, Uri};
use bytes::Bytes;
use cookie_store::CookieStore;
use lru::LruCache;
use oncewire_protocol::wire::{ConnectionId, HubName};
use parking_lot::Mutex;
use url::Url;

/// The maximum number of sessions with cookies. Above it, the least recently used jar is evicted.
const JARS_MAX: usize = 50_000;
/// The maximum size of a `Set-Cookie` header, in bytes. Longer ones are ignored, as in browsers.
const COOKIE_BYTES_MAX: usize = 4096;
/// The maximum size of one session's cookies, including attributes and overhead, in bytes. If a jar exceeds
/// this size, all its cookies are dropped.
const JAR_BYTES_MAX: usize = 8 * 1024;
/// The approximate memory that a parsed cookie takes in addition to its text, in bytes.
const COOKIE_OVERHEAD_BYTES: usize = 512;
/// The maximum total size of all cookies, in bytes. Above it, the least recently used jars are evicted.
const TOTAL_BYTES_MAX: usize = 32 * 1024 * 1024;

/// The session that a cookie jar belongs to.
pub(super) type SessionKey = (HubName, ConnectionId);

/// The cookies of all sessions.
pub(super) struct CookieJars {
    /// Set once any handler sets a cookie. Most applications never do, and then lookups skip the lock.
    is_used: AtomicBool,
    cache: Mutex<JarCache>,
}

/// The jars, in order of last use.
struct JarCache {
    by_session: LruCache<SessionKey, Jar>,
    /// The total size of all jars.
    bytes: usize,
}

#[derive(Default)]
struct Jar {
    cookies: CookieStore,
    /// The estimated memory use of the cookies, which counts against the size limits.
    bytes: usize,
}

impl Default for CookieJars {
    fn default() -> Self {
        // A cache with a fixed capacity would allocate all of it up front.
        let cache = JarCache {
            by_session: LruCache::unbounded(),
            bytes: 0,
        };
        Self {
            is_used: AtomicBool::default(),
            cache: Mutex::new(cache),
        }
    }
}

impl CookieJars {
    /// Returns the `Cookie` header for a session's request to `uri`, if any.
    pub(super) fn header(&self, session: &SessionKey, uri: &Uri) -> Option<HeaderValue> {
        if !self.is_used.load(Ordering::Relaxed) {
            return None;
        }
        let mut cache = self.cache.lock();
        let jar = &cache.by_session.get(session)?.cookies;
        let url = Url::parse(&uri.to_string()).ok()?;
        let mut text = String::new();
        for (name, value) in jar.get_request_values(&url) {
            let separator = if text.is_empty() { "" } else { "; " };
            text.extend([separator, name, "=", value]);
        }
        if text.is_empty() {
            None
        } else {
            HeaderValue::from_maybe_shared(Bytes::from(text)).ok()
        }
    }

    /// Stores the cookies that a response from `uri` sets. Then enforces the limits, which may empty this jar
    /// or evict others.
    pub(super) fn store(&self, session: &SessionKey, uri: &Uri, headers: &HeaderMap) {
        if !headers.contains_key(SET_COOKIE) {
            return;
        }
        let Ok(url) = Url::parse(&uri.to_string()) else {
            return;
        };
        self.is_used.store(true, Ordering::Relaxed);
        let mut cache = self.cache.lock();
        let jar = cache
            .by_session
            .get_or_insert_mut_ref(session, Jar::default);
        for line in headers
            .get_all(SET_COOKIE)
            .iter()
            .filter(|line| line.len() <= COOKIE_BYTES_MAX)
        {
            if let Ok(line) = std::str::from_utf8(line.as_bytes()) {
                // Cookies that are malformed or not valid for this URL are ignored.
                let _ = jar.cookies.parse(line, &url);
            }
        }
        let cookies = jar.cookies.iter_any();
        let mut bytes = cookies
            .map(|cookie| COOKIE_OVERHEAD_BYTES + cookie.to_string().len())
            .sum();
        if bytes > JAR_BYTES_MAX {
            jar.cookies = CookieStore::default();
            bytes = 0;
        }
        let old_bytes = std::mem::replace(&mut jar.bytes, bytes);
        cache.bytes = cache.bytes - old_bytes + bytes;
        while cache.by_session.len() > JARS_MAX || cache.bytes > TOTAL_BYTES_MAX {
            let Some((_, jar)) = cache.by_session.pop_lru() else {
                break;
            };
            cache.bytes -= jar.bytes;
        }
    }

    /// Drops the cookies of a session that has ended.
    pub(super) fn remove(&self, session: &SessionKey) {
        if self.is_used.load(Ordering::Relaxed) {
            let mut cache = self.cache.lock();
            if let Some(jar) = cache.by_session.pop(session) {
                cache.bytes -= jar.bytes;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const URL: &str = "http://app.example/hooks/message";

    fn session_key(id: &str) -> SessionKey {
        (HubName::new("chat").unwrap(), ConnectionId::new(id))
    }

    fn set(jars: &CookieJars, id: &str, url: &str, lines: &[&str]) {
        let mut headers = HeaderMap::new();
        for line in lines {
            headers.append(SET_COOKIE, line.parse().unwrap());
        }
        jars.store(&session_key(id), &url.parse().unwrap(), &headers);
    }

    fn cookie_header(jars: &CookieJars, id: &str, url: &str) -> Option<String> {
        jars.header(&session_key(id), &url.parse().unwrap())
            .map(|value| value.to_str().unwrap().to_owned())
    }

    #[test]
    fn each_session_has_its_own_jar_with_standard_cookie_rules() {
        let jars = CookieJars::default();
        assert_eq!(cookie_header(&jars, "a", URL), None);
        set(
            &jars,
            "a",
            URL,
            &[
                "node=1",
                "deep=2; Path=/hooks/message",
                "safe=3; Secure",
                "gone=4; Max-Age=0",
            ],
        );
        set(
            &jars,
            "b",
            URL,
            &["node=9", "other=8; Domain=other.example"],
        );
        let cookies = cookie_header(&jars, "a", URL).unwrap();
        let mut cookies: Vec<_> = cookies.split("; ").collect();
        cookies.sort_unstable();
        assert_eq!(cookies, ["deep=2", "node=1"]);
        assert_eq!(
            cookie_header(&jars, "a", "http://app.example/hooks/other").as_deref(),
            Some("node=1")
        );
        assert_eq!(
            cookie_header(&jars, "a", "http://other.example/hooks/message"),
            None
        );
        assert_eq!(cookie_header(&jars, "b", URL).as_deref(), Some("node=9"));
        assert!(
            cookie_header(&jars, "a", "https://app.example/hooks/x")
                .unwrap()
                .contains("safe=3")
        );
        set(&jars, "b", URL, &["node=; Max-Age=0"]);
        assert_eq!(cookie_header(&jars, "b", URL), None);
        jars.remove(&session_key("a"));
        assert_eq!(cookie_header(&jars, "a", URL), None);
        assert_eq!(jars.cache.lock().by_session.len(), 1);
    }

    #[test]
    fn the_jar_size_limit_counts_cookie_attributes() {
        let jars = CookieJars::default();
        let max_value = "v".repeat(COOKIE_BYTES_MAX - 2);
        set(&jars, "a", URL, &[&format!("n={max_value}v")]);
        assert_eq!(
            cookie_header(&jars, "a", URL),
            None,
            "longer than a cookie may be"
        );
        set(&jars, "a", URL, &[&format!("n={max_value}")]);
        assert!(cookie_header(&jars, "a", URL).is_some());
        set(&jars, "a", URL, &[&format!("m={max_value}")]);
        assert_eq!(
            cookie_header(&jars, "a", URL),
            None,
            "both together are too much"
        );
        let long_path = format!("Path=/hooks/{}", "d".repeat(COOKIE_BYTES_MAX / 2));
        for number in 0..1_000 {
            set(&jars, "a", URL, &[&format!("c{number}=; {long_path}")]);
            assert!(
                jars.cache.lock().bytes <= JAR_BYTES_MAX,
                "paths counted for nothing"
            );
        }
    }

    #[test]
    fn the_total_size_of_all_jars_is_limited() {
        let jars = CookieJars::default();
        let value = "v".repeat(COOKIE_BYTES_MAX - 2);
        for number in 0..2 * TOTAL_BYTES_MAX / COOKIE_BYTES_MAX {
            set(&jars, &number.to_string(), URL, &[&format!("n={value}")]);
            assert!(jars.cache.lock().bytes <= TOTAL_BYTES_MAX);
        }
        assert_eq!(cookie_header(&jars, "0", URL), None);
        let last = 2 * TOTAL_BYTES_MAX / COOKIE_BYTES_MAX - 1;
        assert!(cookie_header(&jars, &last.to_string(), URL).is_some());
        let total_bytes: usize = jars
            .cache
            .lock()
            .by_session
            .iter()
            .map(|(_, jar)| jar.bytes)
            .sum();
        assert_eq!(jars.cache.lock().bytes, total_bytes);
    }

    #[test]
    fn the_least_recently_used_jars_are_evicted_at_the_limit() {
        let jars = CookieJars::default();
        set(&jars, "used", URL, &["n=1"]);
        for number in 0..JARS_MAX - 1 {
            set(&jars, &number.to_string(), URL, &["n=1"]);
        }
        assert_eq!(cookie_header(&jars, "used", URL).as_deref(), Some("n=1"));
        assert_eq!(jars.cache.lock().by_session.len(), JARS_MAX);
        for number in 0..10 {
            set(&jars, &format!("new {number}"), URL, &["n=1"]);
            assert_eq!(cookie_header(&jars, &number.to_string(), URL), None);
        }
        assert!(
            ["used", "10", "new 9"]
                .iter()
                .all(|id| cookie_header(&jars, id, URL).is_some())
        );
        assert_eq!(jars.cache.lock().by_session.len(), JARS_MAX);
    }
}
