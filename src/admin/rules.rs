//! Implements `oncewire rules apply`, which replaces the rules stored in hubs' logs with those in this
//! gateway's configuration. The request comes from the admin API or the control socket.

use std::net::IpAddr;

use futures_util::stream::{self, StreamExt};
use oncewire_protocol::wire::HubName;
use serde::{Deserialize, Serialize};

use crate::engine::{CommandError, CommandTarget, Engine, RulesChange};
use crate::telemetry::AuditEntry;

/// The maximum number of hubs that are checked or changed at the same time. The number is small because a
/// *closed* hub, one that is stored but not running, has to be started before it can be changed.
const CONCURRENT_HUBS_MAX: usize = 4;

/// The outcome for a hub whose rules differ from the configuration, or that could not be checked.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct RulesOutcome {
    /// The hub's name.
    pub hub: String,
    /// The settings that change, with their old and new values. Empty if the hub could not be checked.
    pub changes: String,
    /// A description of the data that the change deletes, if any.
    pub deletes: Option<String>,
    /// The reason why the hub could not be checked or changed, if any.
    pub error: Option<String>,
}

/// An authenticated request to change rules.
pub(super) struct RulesRequest {
    /// The caller's name in the audit log.
    pub caller: String,
    /// The caller's address for the audit log. `None` for the control socket.
    pub address: Option<IpAddr>,
    /// The only hub to change. `None` means all hubs, including those that are not running.
    pub hub: Option<HubName>,
    /// If true, the changes are only listed.
    pub is_dry_run: bool,
}

impl RulesRequest {
    /// Reloads the configuration, replaces the hubs' stored rules with the configured ones, and records each
    /// change in the audit log. A dry run also reloads, but changes no stored rules. Returns the outcomes,
    /// sorted by hub. A hub that already has the configured rules has no outcome.
    pub(super) async fn run(&self, engine: &Engine) -> Vec<RulesOutcome> {
        // Reload the configuration file first. The operator may have edited it since the last periodic
        // reload, and expects its current content to be applied.
        crate::reload::poll_and_wait().await;
        let hubs = self
            .hub
            .clone()
            .map_or_else(|| engine.hub_names(), |hub| vec![hub]);
        let outcomes = stream::iter(hubs)
            .map(|hub| self.run_on(engine, hub))
            .buffered(CONCURRENT_HUBS_MAX);
        outcomes.filter_map(std::future::ready).collect().await
    }

    /// Replaces the stored rules of the hub `name` with the configured ones, or in a dry run only describes
    /// the change. Returns `None` if the hub already has the configured rules.
    ///
    /// If the hub does not exist, the result depends on the request. A request for this one hub gets an
    /// outcome with an error, and a request for all hubs gets `None`.
    async fn run_on(&self, engine: &Engine, name: HubName) -> Option<RulesOutcome> {
        let mut outcome = RulesOutcome {
            hub: name.to_string(),
            ..RulesOutcome::default()
        };
        if self.hub.is_some()
            && matches!(engine.command_target(&name).await, Ok(CommandTarget::NoHub))
        {
            return Some(RulesOutcome {
                error: Some("there is no such hub".to_owned()),
                ..outcome
            });
        }
        let result = match engine.plan_rules_change(&name).await.transpose()? {
            Ok(change) => {
                (outcome.changes, outcome.deletes) =
                    (change.changes.clone(), change.deletes.clone());
                if self.is_dry_run {
                    Ok(())
                } else {
                    self.apply(engine, &name, &change).await
                }
            }
            Err(error) => Err(error),
        };
        Some(RulesOutcome {
            error: result.err().map(|error| error.to_string()),
            ..outcome
        })
    }

    async fn apply(
        &self,
        engine: &Engine,
        name: &HubName,
        change: &RulesChange,
    ) -> Result<(), CommandError> {
        let mut audit = AuditEntry::start(&self.caller, self.address, "apply_rules", name);
        let deletes = change.deletes.as_deref().unwrap_or("nothing");
        audit.set_details(format_args!("{}; deletes {deletes}", change.changes));
        let result = engine.apply_rules_change(name, change).await;
        match &result {
            Ok(()) => audit.succeeded(),
            Err(error) => audit.failed(error),
        }
        result
    }
}
