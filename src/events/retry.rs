//! Retries of requests to event handlers.

use std::num::IntErrorKind;
use std::time::{Duration, SystemTime};

use axum::http::header::RETRY_AFTER;
use axum::http::{HeaderMap, StatusCode};
use httpdate::parse_http_date;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::exchange::{ExchangeError, HttpResponse};
use crate::engine::ConnectTurn;

/// The longest pause that a handler can ask for with `Retry-After`.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(60);

/// The client that waits for a `connect` event.
pub(super) struct WaitingClient {
    /// Cancelled when the client has left.
    pub left: CancellationToken,
    /// The turn of the current attempt. `None` if there is no limit, and during a pause.
    pub turn: Option<ConnectTurn>,
}

impl WaitingClient {
    pub(super) fn new(left: CancellationToken, turn: Option<ConnectTurn>) -> Self {
        if let Some(turn) = &turn {
            turn.watch_client(&left);
        }
        Self { left, turn }
    }

    /// Waits for `delay`, and then for a new turn. Returns false as soon as the client has left.
    async fn pause(&mut self, delay: Duration) -> bool {
        let pause = async {
            match self.turn.take() {
                Some(turn) => {
                    let turn = turn.retry_after(delay).await;
                    turn.watch_client(&self.left);
                    self.turn = Some(turn);
                }
                None => sleep(delay).await,
            }
        };
        self.left.run_until_cancelled(pause).await.is_some()
    }
}

/// Returns true if the status means that the handler has failed, so that any kind of request is worth retrying.
pub(super) fn is_retryable(status: StatusCode) -> bool {
    status == StatusCode::REQUEST_TIMEOUT || status.is_server_error()
}

/// Decides whether a response leads to a retry. Returns the least pause before that retry, or `None` if there is to be none.
pub(super) type RetryRule = fn(&HttpResponse) -> Option<Duration>;

/// The rule for an event that a client waits for. A 429 is the handler's refusal, which the client should get at once, and
/// the client would give up during a long `Retry-After`.
pub(super) fn retry_promptly(response: &HttpResponse) -> Option<Duration> {
    is_retryable(response.status).then_some(Duration::ZERO)
}

/// The rule for notifications, which nobody else would send again. It also retries after 429, and honours `Retry-After`.
pub(super) fn retry_patiently(response: &HttpResponse) -> Option<Duration> {
    if !is_retryable(response.status) && response.status != StatusCode::TOO_MANY_REQUESTS {
        return None;
    }
    let pause = retry_after(&response.headers, SystemTime::now());
    Some(pause.unwrap_or_default().min(RETRY_AFTER_MAX))
}

/// Returns the pause that `Retry-After` asks for, as seconds or as a date. Returns `None` if the header is missing or
/// invalid, or if its date has passed.
fn retry_after(headers: &HeaderMap, now: SystemTime) -> Option<Duration> {
    let text = headers.get(RETRY_AFTER)?.to_str().ok()?;
    match text.parse::<u64>() {
        Ok(seconds) => Some(Duration::from_secs(seconds)),
        Err(error) if *error.kind() == IntErrorKind::PosOverflow => Some(Duration::MAX),
        Err(_) => parse_http_date(text).ok()?.duration_since(now).ok(),
    }
}

/// Calls `send` to send a request. While that fails with a network error or a response that `rule` retries, waits for at
/// least the next of `delays` and retries, until the delays are used up or the `client` has left. Returns the last result.
pub(super) async fn send_with_retries<F: Future<Output = Result<HttpResponse, ExchangeError>>>(
    delays: &[Duration],
    rule: RetryRule,
    mut client: Option<&mut WaitingClient>,
    mut send: impl FnMut() -> F,
) -> Result<HttpResponse, ExchangeError> {
    for &delay in delays {
        let outcome = send().await;
        let least_pause = match &outcome {
            Ok(response) => rule(response),
            Err(ExchangeError::Network(_)) => Some(Duration::ZERO),
            Err(_) => None,
        };
        let Some(least_pause) = least_pause else {
            return outcome;
        };
        let delay = delay.max(least_pause);
        let Some(client) = &mut client else {
            sleep(delay).await;
            continue;
        };
        if !client.pause(delay).await {
            return outcome;
        }
    }
    send().await
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use bytes::Bytes;
    use tokio::time::Instant;

    use super::super::memory::test_reservation;
    use super::*;

    const DELAYS: [Duration; 3] = [
        Duration::from_secs(1),
        Duration::from_secs(3),
        Duration::from_secs(5),
    ];

    /// Runs attempts with these results in turn, where `None` is a network error. Returns the last result and
    /// the time of each attempt, in seconds.
    async fn run(delays: &[Duration], results: &[Option<u16>]) -> (Option<u16>, Vec<u64>) {
        let start = Instant::now();
        let mut attempt_seconds = Vec::new();
        let mut remaining = results.iter();
        let result = send_with_retries(delays, retry_promptly, None, || {
            attempt_seconds.push(start.elapsed().as_secs());
            ready(match remaining.next().expect("an attempt too many") {
                Some(status) => {
                    let status = StatusCode::from_u16(*status).unwrap();
                    Ok(HttpResponse {
                        status,
                        headers: HeaderMap::new(),
                        body: Bytes::new(),
                        reservation: test_reservation(),
                    })
                }
                None => Err(crate::http::NetworkError::new(&std::io::Error::other("lost")).into()),
            })
        })
        .await;
        (
            result.ok().map(|response| response.status.as_u16()),
            attempt_seconds,
        )
    }

    #[tokio::test(start_paused = true)]
    async fn retryable_failures_are_retried_after_each_delay() {
        assert_eq!(
            run(&DELAYS, &[Some(503), Some(503), Some(200)]).await,
            (Some(200), vec![0, 1, 4])
        );
        assert_eq!(
            run(&DELAYS, &[Some(408), None, Some(500), Some(599)]).await,
            (Some(599), vec![0, 1, 4, 9])
        );
        assert_eq!(
            run(&DELAYS, &[None, None, None, None]).await,
            (None, vec![0, 1, 4, 9])
        );
    }

    fn response(status: u16, retry_after: &str) -> HttpResponse {
        HttpResponse {
            status: StatusCode::from_u16(status).unwrap(),
            headers: HeaderMap::from_iter([(RETRY_AFTER, retry_after.parse().unwrap())]),
            body: Bytes::new(),
            reservation: test_reservation(),
        }
    }

    #[test]
    fn only_notifications_honour_retry_after_and_only_up_to_a_limit() {
        for (text, seconds) in [
            ("3", 3),
            ("61", 60),
            ("99999999999999999999999", 60),
            ("Fri, 31 Dec 9999 23:59:59 GMT", 60),
            ("Sun, 06 Nov 1994 08:49:37 GMT", 0),
            ("-1", 0),
            ("soon", 0),
            ("", 0),
        ] {
            for status in [408, 429, 503] {
                let pause = retry_patiently(&response(status, text));
                assert_eq!(pause, Some(Duration::from_secs(seconds)), "{text}");
            }
            assert_eq!(retry_patiently(&response(403, text)), None);
            assert_eq!(retry_promptly(&response(429, text)), None);
            assert_eq!(retry_promptly(&response(503, text)), Some(Duration::ZERO));
        }
        let now = parse_http_date("Sun, 06 Nov 1994 08:49:30 GMT").unwrap();
        let headers = response(429, "Sun, 06 Nov 1994 08:49:37 GMT").headers;
        assert_eq!(retry_after(&headers, now), Some(Duration::from_secs(7)));
    }

    #[tokio::test(start_paused = true)]
    async fn a_pause_is_the_longer_of_the_delay_and_retry_after() {
        let start = Instant::now();
        let mut attempt_seconds = Vec::new();
        let send = || {
            attempt_seconds.push(start.elapsed().as_secs());
            ready(Ok(response(429, "4")))
        };
        let last = send_with_retries(&DELAYS, retry_patiently, None, send).await;
        assert!(last.is_ok());
        assert_eq!(attempt_seconds, [0, 4, 8, 13]);
    }

    #[tokio::test(start_paused = true)]
    async fn other_statuses_are_not_retried() {
        for status in [200, 204, 302, 400, 401, 404, 429] {
            assert_eq!(
                run(&DELAYS, &[Some(status)]).await,
                (Some(status), vec![0]),
                "{status}"
            );
        }
        assert_eq!(run(&[], &[Some(503)]).await, (Some(503), vec![0]));
    }
}
