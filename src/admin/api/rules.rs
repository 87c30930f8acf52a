//! The handler for `oncewire rules apply`, which replaces the rules stored in hubs' logs with those
//! in this gateway's configuration.

use axum::extract::State;
use axum::http::{Method, Uri};
use axum::{Extension, Json};
use futures_util::stream::{self, StreamExt as _};
use oncewire_protocol::wire::HubName;

use super::access::Caller;
use super::connection::parse_hub_name;
use super::responses::RulesOutcome;
use crate::engine::{CommandError, CommandTarget, Engine, RulesChange};
use crate::query::{Parameter, parameters};
use crate::rest::RestError;
use crate::telemetry::AuditEntry;

/// The maximum number of hubs that are checked or changed at the same time. It is small, because a
/// closed hub has to be started first.
const CONCURRENT_HUBS_MAX: usize = 4;

/// Handles `/admin/api/rule-changes`. `POST` replaces each hub's stored rules if they differ from
/// the configuration, and `GET` only lists the differences. The query parameter `hub` restricts
/// either to one hub.
///
/// The outcomes are sorted by hub. A hub that already has the configured rules has none.
pub(super) async fn changes(
    State(engine): State<Engine>,
    Extension(caller): Extension<Caller>,
    method: Method,
    uri: Uri,
) -> Result<Json<Vec<RulesOutcome>>, RestError> {
    let only_hub = hub_parameter(&uri)?;
    if engine.is_isolated() {
        return Err(RestError::unavailable());
    }
    // The operator may have edited the file since the last periodic reload.
    crate::reload::poll_and_wait().await;
    let hubs = match only_hub {
        None => engine.hub_names(),
        Some(hub) => {
            if let Ok(CommandTarget::NoHub) = engine.command_target(&hub).await {
                return Ok(Json(vec![failure(&hub, "there is no such hub")]));
            }
            vec![hub]
        }
    };
    let is_dry_run = method != Method::POST;
    let outcomes = stream::iter(hubs)
        .map(|hub| change_hub(&engine, &caller, hub, is_dry_run))
        .buffered(CONCURRENT_HUBS_MAX)
        .filter_map(std::future::ready);
    Ok(Json(outcomes.collect().await))
}

fn hub_parameter(uri: &Uri) -> Result<Option<HubName>, RestError> {
    let mut hub = None;
    for Parameter { name, value, .. } in parameters(uri.query().unwrap_or_default()) {
        if name != "hub" || hub.is_some() {
            return Err(RestError::bad_request(
                "Request",
                "The only parameter is hub, at most once.",
            ));
        }
        hub = Some(parse_hub_name(&value)?);
    }
    Ok(hub)
}

/// Gives `hub` the configured rules, or in a dry run only describes the change. Returns `None` if
/// the hub has those rules already, or does not exist.
async fn change_hub(
    engine: &Engine,
    caller: &Caller,
    hub: HubName,
    is_dry_run: bool,
) -> Option<RulesOutcome> {
    let change = match engine.plan_rules_change(&hub).await {
        Ok(change) => change?,
        Err(error) => return Some(failure(&hub, error)),
    };
    let mut outcome = RulesOutcome {
        hub: hub.to_string(),
        changes: change.changes.clone(),
        deletes: change.deletes.clone(),
        error: None,
    };
    if !is_dry_run && let Err(error) = apply(engine, caller, &hub, &change).await {
        outcome.error = Some(error.to_string());
    }
    Some(outcome)
}

/// Makes the change, and records it in the audit log.
async fn apply(
    engine: &Engine,
    caller: &Caller,
    hub: &HubName,
    change: &RulesChange,
) -> Result<(), CommandError> {
    let mut audit = AuditEntry::start(&caller.name, caller.address, "apply_rules", hub);
    let deletes = change.deletes.as_deref().unwrap_or("nothing");
    audit.set_details(format_args!("{}; deletes {deletes}", change.changes));
    let result = engine.apply_rules_change(hub, change).await;
    match &result {
        Ok(()) => audit.succeeded(),
        Err(error) => audit.failed(error),
    }
    result
}

/// Returns the outcome for a hub that could not be checked.
fn failure(hub: &HubName, error: impl ToString) -> RulesOutcome {
    RulesOutcome {
        hub: hub.to_string(),
        error: Some(error.to_string()),
        ..RulesOutcome::default()
    }
}
