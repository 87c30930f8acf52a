//! Finds the `latest` messages that can have replaced one. Such a message is called a value.

use std::collections::HashMap;

use crate::causality::Causality;
use crate::history::{Name, Position};
use crate::ledger::{Action, Ledger, Request};

/// A hub, a group and a publisher. Only values with the same key replace each other.
type Key = (u32, Name, Name);

/// The requests that may have published a value.
pub(crate) struct Values<'a> {
    ledger: &'a Ledger,
    causality: &'a Causality,
    by_key: HashMap<Key, Vec<&'a Request>>,
}

impl<'a> Values<'a> {
    pub(crate) fn new(ledger: &'a Ledger, causality: &'a Causality) -> Self {
        let mut by_key = HashMap::<_, Vec<_>>::new();
        for request in ledger.requests.iter().filter(|request| !request.refused) {
            if let Some(key) = key_of(ledger, request) {
                by_key.entry(key).or_default().push(request);
            }
        }
        Self {
            ledger,
            causality,
            by_key,
        }
    }

    /// Iterates over the requests that can have replaced `value` at `session`, if that session was a member. With `until`,
    /// leaves out those that were certainly made later.
    pub(crate) fn successors(
        &self,
        value: &Request,
        session: u32,
        until: Option<Position>,
    ) -> impl Iterator<Item = &'a Request> {
        let requests = key_of(self.ledger, value).and_then(|key| self.by_key.get(&key));
        let newest_first = requests.into_iter().flatten().rev().copied();
        newest_first.filter(move |other| {
            let made_at = self.ledger.position(other.session, other.first_try);
            let is_too_late = until.is_some_and(|at| self.causality.happened_before(at, made_at));
            let is_unechoed = other.content.no_echo && other.session == session;
            !std::ptr::eq(*other, value)
                && !is_too_late
                && !is_unechoed
                && !self.is_older(other, value)
        })
    }

    /// Returns true if `request` was certainly executed before `value`, or not at all.
    fn is_older(&self, request: &Request, value: &Request) -> bool {
        let published = self.ledger.position(value.session, value.first_try);
        // A delivery stops `last_try`, which proves nothing if another request has the same message.
        let is_only = matches!(
            request.content.action,
            Action::Publish(message) if self.ledger.only_request_of(message).is_some()
        );
        let is_earlier_in_stream =
            is_only && request.stream == value.stream && request.last_try < value.first_try;
        is_earlier_in_stream
            || self
                .ledger
                .executed_before(self.causality, request, published)
    }
}

fn key_of(ledger: &Ledger, request: &Request) -> Option<Key> {
    let hub = ledger.sessions[request.session as usize].hub;
    Some((hub, request.content.group, request.content.latest?))
}
