//! Audit log entries for authenticated REST requests.

use std::fmt::Display;
use std::net::SocketAddr;

use axum::extract::ConnectInfo;
use axum::http::{StatusCode, request};

use super::body::BulkChange;
use super::query::Query;
use super::route::OperationKind;
use super::subscription_json::NamedSettings;
use crate::telemetry::AuditEntry;

/// The audit entry of one request. Empty if the request is not audited, such as a read.
#[derive(Default)]
pub(super) struct RequestAudit(Option<AuditEntry>);

impl RequestAudit {
    /// Starts the entry. Reads get none. Requests that publish, pull or settle messages get one only if the
    /// audit log is at DEBUG level. Only the query parameters listed in this function are logged, because
    /// others may contain secrets.
    pub(super) fn start(
        &mut self,
        actor: impl Display,
        head: &request::Parts,
        kind: OperationKind,
        query: &Query,
    ) {
        let is_routine = kind.sends_or_settles() || kind == OperationKind::Pull;
        if is_routine && !AuditEntry::is_routine_enabled() {
            return;
        }
        let (action, parameters): (_, &[&str]) = match kind {
            OperationKind::Send => ("send", &["filter", "excluded"]),
            OperationKind::Transaction => ("transaction", &[]),
            OperationKind::AppendToStream => ("append_to_stream", &[]),
            OperationKind::CancelStream => ("cancel_stream", &["pendingSeconds"]),
            OperationKind::Pull => ("pull", &["max", "worker"]),
            OperationKind::Settle => ("settle", &[]),
            OperationKind::Audit
            | OperationKind::GetSubscription
            | OperationKind::ListSubscriptions
            | OperationKind::ListMessages
            | OperationKind::Exists
            | OperationKind::CheckPermission
            | OperationKind::ReadHistory
            | OperationKind::ListPresence
            | OperationKind::ListConnections => return,
            OperationKind::Close => ("close", &["excluded"]),
            OperationKind::AddToGroup | OperationKind::BulkAddToGroups => {
                ("add_to_group", &["rewind"])
            }
            OperationKind::RemoveFromGroup
            | OperationKind::RemoveFromAllGroups
            | OperationKind::BulkRemoveFromGroups => ("remove_from_group", &[]),
            OperationKind::GrantPermission => ("grant", &["targetName"]),
            OperationKind::RevokePermission => ("revoke", &["targetName"]),
            OperationKind::RevokeTokens => ("revoke_tokens", &["issuedBefore"]),
            OperationKind::DeleteHistory => ("delete_history", &[]),
            OperationKind::EmptyHub => ("empty_hub", &[]),
            OperationKind::FenceProducer => ("fence_producer", &[]),
            OperationKind::RemoveProducer => ("remove_producer", &[]),
            OperationKind::PutSubscription => ("put_subscription", &[]),
            OperationKind::PatchSubscription => ("patch_subscription", &[]),
            OperationKind::Replay => ("replay", &[]),
            OperationKind::Purge => ("purge", &["state", "group"]),
            OperationKind::DeleteSubscription => ("delete_subscription", &[]),
            OperationKind::GenerateToken => (
                "generate_token",
                &["userId", "minutesToExpire", "role", "group"],
            ),
        };
        let peer = head
            .extensions
            .get::<ConnectInfo<SocketAddr>>()
            .map(|peer| peer.ip());
        let audit = AuditEntry::start(actor, peer, action, head.uri.path());
        self.0 = Some(if is_routine { audit.routine() } else { audit });
        self.set_details(
            parameters
                .iter()
                .flat_map(|name| query.get_all(name).map(|value| (*name, value))),
        );
    }

    /// Sets the entry's details to the filter and the groups of an `:addToGroups` or `:removeFromGroups`
    /// request.
    pub(super) fn add_bulk(&mut self, BulkChange { groups, filter }: &BulkChange) {
        let filter = filter.iter().map(|filter| ("filter", filter.as_str()));
        self.set_details(filter.chain(groups.iter().map(|group| ("group", group.as_str()))));
    }

    /// Sets the entry's details to the settings that a request names, as JSON.
    pub(super) fn add_settings(&mut self, settings: &NamedSettings) {
        if let Some(audit) = &mut self.0
            && let Ok(json) = serde_json::to_string(settings)
        {
            audit.set_details(json);
        }
    }

    /// Logs the entry, if there is one, as a success or a failure according to the response `status`.
    pub(super) fn finish(self, status: StatusCode) {
        match self.0 {
            Some(audit) if status.is_success() => audit.succeeded(),
            Some(audit) => audit.failed(status),
            None => {}
        }
    }

    /// Sets the details, formatted as a query string. Only `&` is escaped, which keeps the pairs apart
    /// without inflating the entry.
    pub(super) fn set_details<'a>(&mut self, pairs: impl Iterator<Item = (&'a str, &'a str)>) {
        let pairs: Vec<_> = pairs
            .map(|(name, value)| format!("{name}={}", value.replace('&', "%26")))
            .collect();
        if let Some(audit) = &mut self.0
            && !pairs.is_empty()
        {
            audit.set_details(pairs.join("&"));
        }
    }
}
