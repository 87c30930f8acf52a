//! Retries of requests to event handlers.

use std::time::Duration;

use axum::http::StatusCode;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::exchange::{ExchangeError, HttpResponse};
use crate::engine::ConnectTurn;

/// The client that waits for a `connect` event.
pub(super) struct WaitingClient {
    /// Cancelled when the client has left.
    pub left: CancellationToken,
    /// The turn of the current attempt. `None` if there is no limit, and during a pause.
    pub turn: Option<ConnectTurn>,
}

impl WaitingClient {
    /// Waits for `delay`, and then for a new turn. Returns false as soon as the client has left.
    async fn pause(&mut self, delay: Duration) -> bool {
        let pause = async {
            match self.turn.take() {
                Some(turn) => self.turn = Some(turn.retry_after(delay).await),
                None => sleep(delay).await,
            }
        };
        self.left.run_until_cancelled(pause).await.is_some()
    }
}

/// Returns true if a request that got this status is worth retrying.
pub(super) fn is_retryable(status: StatusCode) -> bool {
    status == StatusCode::REQUEST_TIMEOUT || status.is_server_error()
}

/// Calls `send` to send a request. While that fails with a network error or a retryable status, waits for the
/// next of `delays` and retries, until the delays are used up or the `client` has left. Returns the last result.
pub(super) async fn send_with_retries<F: Future<Output = Result<HttpResponse, ExchangeError>>>(
    delays: &[Duration],
    mut client: Option<&mut WaitingClient>,
    mut send: impl FnMut() -> F,
) -> Result<HttpResponse, ExchangeError> {
    for delay in delays {
        let outcome = send().await;
        match &outcome {
            Ok(response) if is_retryable(response.status) => {}
            Err(ExchangeError::Network(_)) => {}
            _ => return outcome,
        }
        let Some(client) = &mut client else {
            sleep(*delay).await;
            continue;
        };
        if !client.pause(*delay).await {
            return outcome;
        }
    }
    send().await
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use axum::http::HeaderMap;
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
        let result = send_with_retries(delays, None, || {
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
