//! Webhook validation: checks that a handler accepts events from this gateway before any are sent. It follows
//! CloudEvents' "HTTP 1.1 Web Hooks for Event Delivery", without rate negotiation and callbacks.
//!
//! Events trigger validation; there is no timer. The first event starts it, and events that arrive meanwhile
//! wait for the same result.

use std::sync::Arc;
use std::time::Duration;

use axum::http::{HeaderMap, HeaderName, Method, Request, StatusCode, Uri};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use http_body_util::Full;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use super::attempts::attempts;
use super::exchange::{self, Answer};
use super::request::{AWPS_VERSION, REQUEST_ORIGIN, Sender, VERSION};
use crate::http::HttpClient;

/// Time for which a successful validation is cached.
const FRESH: Duration = Duration::from_secs(60);
/// Maximum backoff after a failed validation, in seconds.
const BACKOFF_SECONDS_MAX: u64 = 60;
/// Timeout for one validation request, including its retries.
const ASKING_MAX: Duration = Duration::from_secs(10);

const ALLOWED_ORIGIN: HeaderName = HeaderName::from_static("webhook-allowed-origin");

/// The reason a validation failed. Each message starts with the name that Azure Web PubSub uses for that
/// cause.
#[derive(Debug, thiserror::Error)]
pub(super) enum Refusal {
    /// The response does not list this gateway in `WebHook-Allowed-Origin`.
    #[error(
        "AbuseProtectionResponseMissingAllowedOrigin: the answer ({1}) has no WebHook-Allowed-Origin that names {0}"
    )]
    MissingAllowedOrigin(String, StatusCode),
    /// The response status is not 2xx.
    #[error("AbuseProtectionResponseInvalidStatusCode: {0}")]
    InvalidStatusCode(StatusCode),
    /// The request failed or timed out.
    #[error("AbuseProtectionResponseFailed: {0}")]
    Failed(String),
}

/// The validation request for one handler.
pub(super) struct Question {
    pub client: HttpClient,
    pub uri: Uri,
    pub delays: Vec<Duration>,
}

impl Question {
    /// Validates the handler with `OPTIONS`, falling back to `GET` on a 404. Returns the successful status.
    pub(super) async fn ask(&self, sender: &Sender) -> Result<StatusCode, Refusal> {
        let mut answer = self.answer(Method::OPTIONS, sender).await?;
        if answer.status == StatusCode::NOT_FOUND {
            answer = self.answer(Method::GET, sender).await?;
        }
        if !answer.status.is_success() {
            return Err(Refusal::InvalidStatusCode(answer.status));
        }
        let origin = sender.origin.to_str().unwrap_or_default();
        if !allows(&answer.headers, origin) {
            return Err(Refusal::MissingAllowedOrigin(origin.to_owned(), answer.status));
        }
        Ok(answer.status)
    }

    async fn answer(&self, method: Method, sender: &Sender) -> Result<Answer, Refusal> {
        let send = || {
            let mut request = Request::new(Full::new(Bytes::new()));
            *request.method_mut() = method.clone();
            *request.uri_mut() = self.uri.clone();
            request.headers_mut().insert(REQUEST_ORIGIN, sender.origin.clone());
            request.headers_mut().insert(AWPS_VERSION, VERSION);
            exchange::send(&self.client, request, sender.memory.answer())
        };
        match tokio::time::timeout(ASKING_MAX, attempts(&self.delays, send)).await {
            Ok(Ok(answer)) => Ok(answer),
            Ok(Err(error)) => Err(Refusal::Failed(error.to_string())),
            Err(_) => Err(Refusal::Failed(format!("no answer in {} s", ASKING_MAX.as_secs()))),
        }
    }
}

/// Returns true if `WebHook-Allowed-Origin` lists `*` or `host`, with or without a port. Values are split at
/// commas, because proxies may join header lines and an origin never contains a comma.
fn allows(headers: &HeaderMap, host: &str) -> bool {
    let lines = headers.get_all(ALLOWED_ORIGIN).iter().filter_map(|line| line.to_str().ok());
    let is_host = |origin: &str| {
        let rest = origin.get(..host.len()).filter(|start| start.eq_ignore_ascii_case(host));
        rest.is_some_and(|_| {
            let port = &origin[host.len()..];
            port.is_empty() || port.strip_prefix(':').is_some_and(is_port)
        })
    };
    lines.flat_map(|line| line.split(',')).map(str::trim).any(|origin| origin == "*" || is_host(origin))
}

fn is_port(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit())
}

/// Caches a handler's validation result, and admits events only while the handler accepts them.
pub(super) struct Gate {
    ask: Box<dyn Fn() -> BoxFuture<'static, bool> + Send + Sync>,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    last: Option<Outcome>,
    /// Receives the result of the validation in flight, if any.
    asking: Option<watch::Receiver<Option<bool>>>,
    /// The current backoff, in seconds. Each failure doubles it, and a success resets it.
    backoff_seconds: u64,
}

#[derive(Clone, Copy)]
enum Outcome {
    Allowed { since: Instant },
    Refused { until: Instant },
}

impl Gate {
    /// Creates a gate that calls `ask` to validate the handler.
    pub(super) fn new(ask: impl Fn() -> BoxFuture<'static, bool> + Send + Sync + 'static) -> Self {
        Self { ask: Box::new(ask), state: Arc::default() }
    }

    /// Returns true if an event may be sent.
    ///
    /// An expired success still admits events while revalidation runs in the background. After a failure,
    /// events are refused until the backoff ends. The next event then revalidates and waits for the result.
    pub(super) async fn is_open(&self) -> bool {
        let mut asking = {
            let mut state = self.state.lock();
            let now = Instant::now();
            match state.last {
                Some(Outcome::Allowed { since }) => {
                    if now.duration_since(since) >= FRESH {
                        self.asking(&mut state);
                    }
                    return true;
                }
                Some(Outcome::Refused { until }) if now < until => return false,
                Some(Outcome::Refused { .. }) | None => self.asking(&mut state),
            }
        };
        // The sender is dropped without a result only when the process exits.
        asking.wait_for(Option::is_some).await.is_ok_and(|outcome| *outcome == Some(true))
    }

    /// Joins the validation in flight, or starts one. It runs to completion even if all waiters are dropped.
    fn asking(&self, state: &mut State) -> watch::Receiver<Option<bool>> {
        if let Some(asking) = &state.asking {
            return asking.clone();
        }
        let (outcome, asking) = watch::channel(None);
        state.asking = Some(asking.clone());
        let (question, state) = ((self.ask)(), Arc::clone(&self.state));
        tokio::spawn(async move {
            let is_allowed = question.await;
            state.lock().conclude(is_allowed);
            outcome.send_replace(Some(is_allowed));
        });
        asking
    }
}

impl State {
    fn conclude(&mut self, is_allowed: bool) {
        let now = Instant::now();
        self.asking = None;
        if is_allowed {
            self.backoff_seconds = 0;
            self.last = Some(Outcome::Allowed { since: now });
        } else {
            self.backoff_seconds = (self.backoff_seconds * 2).clamp(1, BACKOFF_SECONDS_MAX);
            self.last = Some(Outcome::Refused { until: now + Duration::from_secs(self.backoff_seconds) });
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

    use axum::http::HeaderValue;
    use futures_util::FutureExt;
    use futures_util::future::join_all;

    use super::*;

    /// A gate whose handler responds after one second.
    struct Bench {
        gate: Gate,
        questions: Arc<AtomicUsize>,
        allows: Arc<AtomicBool>,
    }

    impl Bench {
        fn new(allows: bool) -> Self {
            let (questions, allows) = (Arc::<AtomicUsize>::default(), Arc::new(AtomicBool::new(allows)));
            let (asked, says) = (Arc::clone(&questions), Arc::clone(&allows));
            let gate = Gate::new(move || {
                asked.fetch_add(1, Ordering::SeqCst);
                let says = Arc::clone(&says);
                async move {
                    tokio::time::sleep(Duration::from_secs(1)).await;
                    says.load(Ordering::SeqCst)
                }
                .boxed()
            });
            Self { gate, questions, allows }
        }

        fn questions(&self) -> usize {
            self.questions.load(Ordering::SeqCst)
        }

        /// Returns the gate's decision for one event and the time it took, in milliseconds.
        async fn event(&self) -> (bool, u128) {
            let start = Instant::now();
            (self.gate.is_open().await, start.elapsed().as_millis())
        }
    }

    async fn pass(milliseconds: u64) {
        tokio::time::sleep(Duration::from_millis(milliseconds)).await;
    }

    #[tokio::test(start_paused = true)]
    async fn a_hundred_first_events_share_one_question() {
        let bench = Bench::new(true);
        let outcomes = join_all((0..100).map(|_| bench.event())).await;
        assert!(outcomes.iter().all(|outcome| *outcome == (true, 1000)));
        assert_eq!(bench.questions(), 1);
        assert_eq!(bench.event().await, (true, 0));
        assert_eq!(bench.questions(), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn a_question_goes_on_when_nobody_waits_for_it() {
        let bench = Bench::new(true);
        let waiting = tokio::time::timeout(Duration::from_millis(10), bench.event());
        assert!(waiting.await.is_err());
        pass(1000).await;
        assert_eq!((bench.event().await, bench.questions()), ((true, 0), 1));
    }

    #[tokio::test(start_paused = true)]
    async fn a_leave_is_renewed_after_a_minute_while_events_go_on() {
        let bench = Bench::new(true);
        bench.event().await;
        pass(59_999).await;
        assert_eq!((bench.event().await, bench.questions()), ((true, 0), 1));
        pass(1).await;
        assert_eq!((bench.event().await, bench.questions()), ((true, 0), 2));
        assert_eq!((bench.event().await, bench.questions()), ((true, 0), 2));
        pass(2000).await;
        bench.allows.store(false, Ordering::SeqCst);
        pass(60_000).await;
        assert_eq!((bench.event().await, bench.questions()), ((true, 0), 3));
        pass(1001).await;
        assert_eq!(bench.event().await, (false, 0));
    }

    #[tokio::test(start_paused = true)]
    async fn a_refusal_counts_for_a_second_and_then_twice_as_long_up_to_a_minute() {
        let bench = Bench::new(false);
        assert_eq!(bench.event().await, (false, 1000));
        for (index, seconds) in [1_u64, 2, 4, 8, 16, 32, 60, 60].into_iter().enumerate() {
            pass(seconds * 1000 - 1).await;
            assert_eq!(bench.event().await, (false, 0), "{seconds}");
            assert_eq!(bench.questions(), index + 1);
            pass(1).await;
            // The backoff has ended, so this event revalidates and waits for the result.
            assert_eq!(bench.event().await, (false, 1000), "{seconds}");
        }
        pass(60_000).await;
        bench.allows.store(true, Ordering::SeqCst);
        assert_eq!(bench.event().await, (true, 1000));
        // The success has reset the backoff.
        bench.allows.store(false, Ordering::SeqCst);
        pass(60_000).await;
        assert_eq!(bench.event().await, (true, 0));
        pass(1001).await;
        assert_eq!(bench.event().await, (false, 0));
        pass(1000).await;
        assert_eq!(bench.event().await, (false, 1000));
    }

    #[test]
    fn an_origin_is_allowed_by_name_with_or_without_port_or_with_all() {
        let allowed = |lines: &[&'static str], host: &str| {
            let mut headers = HeaderMap::new();
            lines.iter().for_each(|line| {
                headers.append(ALLOWED_ORIGIN, HeaderValue::from_static(line));
            });
            allows(&headers, host)
        };
        for lines in [
            &["*"][..],
            &["Gateway.Example.net"],
            &["gateway.example.net:8080"],
            &["a.net", "gateway.example.net"],
            &["a.net, gateway.example.net"],
            &["a.net,*"],
        ] {
            assert!(allowed(lines, "gateway.example.net"), "{lines:?}");
        }
        for lines in [
            &[][..],
            &[""],
            &["a.net"],
            &["gateway.example.net.evil.net"],
            &["gateway.example.net:"],
            &["gateway.example.net:80x"],
            &["xgateway.example.net"],
            &["*.example.net"],
            &["https://gateway.example.net"],
        ] {
            assert!(!allowed(lines, "gateway.example.net"), "{lines:?}");
        }
        assert!(allowed(&["[::1]:8080"], "[::1]") && allowed(&["[::1]"], "[::1]"));
    }
}
