//! Hooks for tracing individual messages through the fold and to some of their receivers.
//!
//! An observer only receives notifications and cannot change state. It reads its own clock.

use std::fmt::Debug;

use super::lifecycle::Purpose;
use super::{CommandId, SessionKey, Shard};
use crate::log::{AppendKey, Body, Record, SessionIdentity};
use crate::session::DeliveryObserver;

/// The maximum number of receivers that a shard traces for one message.
pub const OBSERVED_RECEIVERS_MAX: usize = 4;
/// The maximum number of receivers examined to find those to trace. In a cluster, other gateways hold most
/// sessions.
const CANDIDATES_MAX: usize = 64;

/// Selects the messages to trace.
pub trait Observer: Debug + Send + Sync {
    /// Called before a record takes effect in a live shard. `is_own` is true if that shard proposed the
    /// record. Returns an observer if the record is to be traced.
    fn on_apply(&self, record: &Record, is_own: bool) -> Option<Box<dyn FoldObserver>>;
}

/// Traces one record in one shard. Dropped when the record has taken effect.
pub trait FoldObserver {
    /// Called before the message is delivered to a session that this gateway holds. Returns an observer if
    /// the delivery is to be traced.
    fn on_deliver(&self, receiver: &SessionIdentity) -> Option<Box<dyn DeliveryObserver>>;
}

impl Shard {
    /// Sets the observer that is notified of all later records.
    pub fn set_observer(&mut self, observer: Box<dyn Observer>) {
        self.observer = Some(observer);
    }

    /// Returns the key of the record just proposed for a command, or `None` if the command was refused or is
    /// a duplicate.
    pub fn last_proposed_key(&self, id: CommandId) -> Option<AppendKey> {
        let (_, last) = self.proposals.last_key_value()?;
        matches!(last.purpose, Purpose::Command { command, .. } if command == id)
            .then_some(last.record.key.append)
    }

    /// Notifies the observer of a record. Must run before the fan-out, because afterwards a writer on another
    /// thread may already have taken the message.
    pub(super) fn observe_fold(
        &self,
        record: &Record,
        publisher: Option<SessionKey>,
        recipients: &[SessionKey],
    ) -> Option<Box<dyn FoldObserver>> {
        let observer = self.observer.as_ref().filter(|_| self.is_live)?;
        let fold_observer = observer.on_apply(record, self.proposer.is_own_key(&record.key.append))?;
        match &record.body {
            Body::Published(published) => {
                let excluded = publisher.filter(|_| published.no_echo);
                let members = published.groups.iter().find_map(|group| self.groups.get(group));
                let members = members.into_iter().flat_map(|members| members.keys());
                self.observe_receivers(&*fold_observer, members.filter(|key| Some(**key) != excluded));
            }
            Body::Sent(_) => self.observe_receivers(&*fold_observer, recipients.iter()),
            _ => {}
        }
        Some(fold_observer)
    }

    fn observe_receivers<'a>(
        &self,
        fold_observer: &dyn FoldObserver,
        receivers: impl Iterator<Item = &'a SessionKey>,
    ) {
        let sessions = receivers.take(CANDIDATES_MAX).map(|key| &self.sessions[*key]);
        let local_sessions = sessions.filter(|session| session.ownership.is_held_by(self.proposer.boot()));
        for session in local_sessions
            .filter(|session| session.outbox.lock().can_add_observer())
            .take(OBSERVED_RECEIVERS_MAX)
        {
            if let Some(observer) = fold_observer.on_deliver(&session.identity) {
                session.outbox.lock().observe_next(observer);
            }
        }
    }
}
