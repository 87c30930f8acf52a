//! Audit log entries for authenticated REST requests.

use std::fmt::Display;
use std::net::SocketAddr;

use axum::extract::ConnectInfo;
use axum::http::{StatusCode, request};

use super::body::Bulk;
use super::query::Query;
use super::route::Kind;
use crate::telemetry::Audit;

/// The audit entry of one request. Empty if the request is not audited, such as a read.
#[derive(Default)]
pub(super) struct Line(Option<Audit>);

impl Line {
    /// Starts the entry. Only the parameters listed here are logged, because others may contain secrets.
    pub(super) fn begin(&mut self, who: impl Display, head: &request::Parts, kind: Kind, query: &Query) {
        let (action, parameters): (_, &[&str]) = match kind {
            Kind::Send if Audit::wants_routine() => ("send", &["filter", "excluded"]),
            Kind::Send | Kind::Exists | Kind::Check | Kind::List => return,
            Kind::Close => ("close", &["excluded"]),
            Kind::Add | Kind::AddSelected => ("add_to_group", &[]),
            Kind::Remove | Kind::RemoveFromAll | Kind::RemoveSelected => ("remove_from_group", &[]),
            Kind::Grant => ("grant", &["targetName"]),
            Kind::Revoke => ("revoke", &["targetName"]),
            Kind::GenerateToken => ("generate_token", &["userId", "minutesToExpire", "role", "group"]),
        };
        let from = head.extensions.get::<ConnectInfo<SocketAddr>>().map(|from| from.ip());
        let audit = Audit::begin(who, from, action, head.uri.path());
        self.0 = Some(if kind == Kind::Send { audit.routine() } else { audit });
        self.set_details(parameters.iter().flat_map(|name| query.all(name).map(|value| (*name, value))));
    }

    /// Adds the filter and the groups of a bulk request.
    pub(super) fn add_bulk(&mut self, Bulk { groups, filter }: &Bulk) {
        let filter = filter.iter().map(|filter| ("filter", filter.as_str()));
        self.set_details(filter.chain(groups.iter().map(|group| ("group", group.as_str()))));
    }

    pub(super) fn end(self, status: StatusCode) {
        match self.0 {
            Some(audit) if status.is_success() => audit.done(),
            Some(audit) => audit.failed(status),
            None => {}
        }
    }

    /// Sets the details, formatted as a query string. Only `&` is escaped, so the text is never longer than
    /// the original query.
    fn set_details<'a>(&mut self, pairs: impl Iterator<Item = (&'a str, &'a str)>) {
        let pairs: Vec<_> =
            pairs.map(|(name, value)| format!("{name}={}", value.replace('&', "%26"))).collect();
        if let Some(audit) = self.0.as_mut().filter(|_| !pairs.is_empty()) {
            audit.set_details(pairs.join("&"));
        }
    }
}
