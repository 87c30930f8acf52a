//! Submits the action of a request that changes state to its hub, and converts the outcome to a response.

use axum::Json;
use axum::http::{HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};
use oncewire_core::log::{Offset, Position};
use oncewire_protocol::wire::RewindOutcome;
use serde_json::json;

use super::error::RestError;
use super::producers;
use super::{
    COMPLETE_HEADER, DUPLICATE_HEADER, POSITION_HEADER, REWOUND_HEADER, Request, RestApi, dedup,
};
use crate::engine::{Action, CommandError, CommandOutcome, CommandTarget};

/// The result of an action that succeeded.
pub(super) struct ActionOutcome {
    /// True if the response says that the request, or its message, is a duplicate.
    pub(super) is_duplicate: bool,
    /// True if the action created a subscription.
    pub(super) is_created: bool,
    /// True if the action is a cancel that waits for its stream.
    is_pending: bool,
    /// For `:fence`, which starts a new producer epoch: that epoch's id, in the form of a position.
    new_epoch: Option<Position>,
    /// The position of the action's record, if the action published a message that the hub keeps, as history
    /// or in the retained log, or added one connection to a group with history.
    position: Option<Position>,
    /// The outcome of the rewind, if the action added one connection to a group with history.
    rewind: Option<RewindOutcome>,
}

/// Executes an action that changes state. `body` is the request's body. It is used only to tell a retry from
/// a different request with the same id.
///
/// If the hub does not exist, it is created only if there is something to store in it: the outcome of a
/// repeatable request, a message for history or the retained log, a message id, a producer or a revocation.
///
/// The result is one of:
///
/// * `Ok(Ok(_))`: the action succeeded, now or in an earlier attempt.
/// * `Ok(Err(_))`: the hub refused the action or could not store it. The caller may treat some of these
///   errors specially, and converts the others with `response_error`.
/// * `Err(_)`: an error that is ready to be sent. A header is invalid, the hub is unavailable, or a
///   subscription's full backlog refused the action.
pub(super) async fn execute(
    api: &RestApi,
    request: &Request,
    action: Action,
    body: &[u8],
) -> Result<Result<ActionOutcome, CommandError>, RestError> {
    let Request { call, head, .. } = request;
    let producer = if call.kind.sends_or_settles() {
        producers::presented_epoch(&head.headers)?
    } else {
        None
    };
    let key = dedup::idempotency_key(request, &api.config.hub(call.hub.as_str()), body)?;
    // The outcome of a repeatable request is stored in its hub, so such a request creates a missing hub.
    let needs_hub =
        || request.repeatability.is_some() || api.engine.creates_hub(&call.hub, &action);
    let target = api.find_hub(request, needs_hub).await?;
    let outcome = match target.execute_as(producer, action, key).await {
        Ok(outcome) => outcome,
        Err(CommandError::BacklogFull(full)) if full.is_separable => {
            return Err(RestError::batch_does_not_fit());
        }
        Err(CommandError::BacklogFull(full)) => {
            return Err(RestError::backlog_full(
                full.limit,
                target.subscription_name(full.created).await,
            ));
        }
        Err(error) => return Ok(Err(error)),
    };
    let (serial, position, rewind) = match outcome {
        CommandOutcome::Executed
        | CommandOutcome::Counted(_)
        | CommandOutcome::Duplicate
        | CommandOutcome::Pending { .. }
        | CommandOutcome::Created { .. } => (None, None, None),
        CommandOutcome::NewEpoch { serial, .. } => (Some(serial), None, None),
        CommandOutcome::Positioned {
            position, rewind, ..
        } => (None, Some(position), rewind),
    };
    let mut is_duplicate = outcome == outcome.as_duplicate();
    let mut new_epoch = None;
    if let CommandTarget::Hub(hub) = &target {
        new_epoch = serial.map(|serial| Position::new(hub.epoch(), Offset(serial)));
        // A repeatable request can have a duplicate outcome in two cases:
        //
        // * It is a retry. It must get exactly the original response, so it is not marked as a duplicate. In
        //   this case the hub remembers `key`.
        // * Its message has a message id that another request has already published. It is marked as a
        //   duplicate. In this case the hub does not remember `key`, because it ignored the request.
        if is_duplicate
            && let Some(key) = key
            && key.is_repeatable()
        {
            is_duplicate = !hub.remembers_request(key).await?;
        }
    }
    let is_created = matches!(outcome, CommandOutcome::Created { .. });
    Ok(Ok(ActionOutcome {
        is_duplicate,
        is_created,
        is_pending: matches!(outcome, CommandOutcome::Pending { .. }),
        new_epoch,
        position,
        rewind,
    }))
}

/// Converts the hub's refusal of an action to the HTTP error.
pub(super) fn response_error(request: &Request, error: CommandError) -> RestError {
    match error {
        CommandError::UnknownConnection | CommandError::UnknownUser => {
            RestError::from(error).with_name(request.call.addressee())
        }
        error => error.into(),
    }
}

/// Converts the hub's outcome of an action to the HTTP response.
pub(super) fn build_response(
    request: &Request,
    outcome: Result<ActionOutcome, CommandError>,
) -> Result<Response, RestError> {
    let outcome = outcome.map_err(|error| response_error(request, error))?;
    let mut response = match outcome.new_epoch {
        Some(position) => {
            let epoch = format!("{}@{position}", request.call.producer()?);
            Json(json!({ "producer": epoch })).into_response()
        }
        None if outcome.is_pending => StatusCode::ACCEPTED.into_response(),
        None => request.call.operation.success_status.into_response(),
    };
    let headers = response.headers_mut();
    if outcome.is_duplicate {
        headers.insert(DUPLICATE_HEADER, HeaderValue::from_static("true"));
    }
    if let Some(position) = outcome.position
        && let Ok(position) = HeaderValue::try_from(position.to_string())
    {
        headers.insert(POSITION_HEADER, position);
    }
    if let Some(rewind) = outcome.rewind {
        let is_complete = if rewind.is_complete { "true" } else { "false" };
        headers.insert(REWOUND_HEADER, rewind.rewound.into());
        headers.insert(COMPLETE_HEADER, HeaderValue::from_static(is_complete));
    }
    Ok(response)
}
