//! Calls the `connect` handler for a new session or a renewal. The wait for a turn ends when the client leaves, but the
//! call does not, because the handler goes on working.

use std::sync::Arc;

use axum::http::request;
use tokio_util::sync::CancellationToken;

use crate::edge::admission::StageHandle;
use crate::edge::refusal::UpgradeError;
use crate::edge::shared::Shared;
use crate::engine::{ConnectError, ConnectKind, ConnectRequest, ConnectResponse, ConnectTurn};

/// Waits until the handler may get `event`, and returns the turn to pass to [`call`], or `None` if there is no limit.
/// Fails if too many clients wait, or the gateway stops.
pub(super) async fn take_turn(
    shared: &Shared,
    head: &request::Parts,
    event: &ConnectRequest,
    kind: ConnectKind,
) -> Result<Option<ConnectTurn>, UpgradeError> {
    let handlers = shared.edge.engine.event_handlers();
    let mut turn = handlers.connect_turn(event, kind)?;
    if let Some(turn) = &mut turn
        && turn.must_wait()
    {
        if let Some(stage_handle) = head.extensions.get::<Arc<StageHandle>>() {
            stage_handle.start_delay();
        }
        let waiting = shared.shutdown_token.run_until_cancelled(turn.wait());
        waiting.await.ok_or(UpgradeError::Unavailable)?;
    }
    Ok(turn)
}

/// Sends `event`, and passes an acceptance to `apply`, even if this future has been dropped meanwhile. Fails if the
/// handler refuses the client, fails or is busy, or if the gateway stops.
pub(super) async fn call<T: Send + 'static>(
    shared: &Shared,
    mut event: ConnectRequest,
    turn: Option<ConnectTurn>,
    apply: impl FnOnce(ConnectResponse) -> Result<T, UpgradeError> + Send + 'static,
) -> Result<T, UpgradeError> {
    let client_left = CancellationToken::new();
    // The server drops this future when the client disconnects.
    let _cancel_on_drop = client_left.clone().drop_guard();
    event.client_left = client_left;
    let call = shared.edge.engine.event_handlers().connect(event, turn);
    let shutdown_token = shared.shutdown_token.clone();
    let task = shared.tasks.spawn(async move {
        let result = shutdown_token.run_until_cancelled(call).await;
        let result = result.ok_or(UpgradeError::Unavailable)?;
        apply(result?)
    });
    task.await
        .unwrap_or(Err(UpgradeError::Handler(ConnectError::Failed)))
}
