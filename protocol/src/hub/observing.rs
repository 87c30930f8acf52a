//! Lets a driver follow single messages through the fold and to some of their receivers. An observer is only told what
//! happens: it can change nothing, and it reads its own clock.

use std::fmt::Debug;

use super::owner::Purpose;
use super::{CommandId, SessionKey, Shard};
use crate::log::{Body, BootKey, Record, SessionIdentity};
use crate::session::DeliveryObserver;

/// Receivers of one message that a shard follows.
pub const OBSERVED_RECEIVERS_MAX: usize = 4;
/// Receivers that it looks at to find them. In a cluster, other gateways hold most sessions.
const CANDIDATES_MAX: usize = 64;

/// Chooses the messages to follow.
pub trait Observer: Debug + Send + Sync {
    /// A record is about to take effect in a live shard. `is_own` tells whether that shard proposed it.
    fn folds(&self, record: &Record, is_own: bool) -> Option<Box<dyn FoldObserver>>;
}

/// Follows one record in one shard. It is dropped when the record has taken effect.
pub trait FoldObserver {
    /// The message is about to be delivered to a session that this gateway holds.
    fn delivers(&self, receiver: &SessionIdentity) -> Option<Box<dyn DeliveryObserver>>;
}

impl Shard {
    /// Tells this observer of all records from now on.
    pub fn observe(&mut self, observer: Box<dyn Observer>) {
        self.observer = Some(observer);
    }

    /// The key of the record that a command has just become. None if it was refused or is a repetition.
    pub fn just_proposed(&self, id: CommandId) -> Option<BootKey> {
        let (_, last) = self.proposals.last_key_value()?;
        matches!(last.purpose, Purpose::Command { command, .. } if command == id)
            .then_some(last.record.key.boot)
    }

    /// Called before the fan-out: afterwards a writer on another thread may have taken the message already.
    pub(super) fn observe_fold(
        &self,
        record: &Record,
        publisher: Option<SessionKey>,
        chosen: &[SessionKey],
    ) -> Option<Box<dyn FoldObserver>> {
        let observer = self.observer.as_ref().filter(|_| self.is_live)?;
        let fold = observer.folds(record, self.proposer.made(&record.key.boot))?;
        match &record.body {
            Body::Published(published) => {
                let left_out = publisher.filter(|_| published.no_echo);
                let members = published.groups.iter().find_map(|group| self.groups.get(group));
                let members = members.into_iter().flat_map(|members| members.keys());
                self.observe_receivers(&*fold, members.filter(|key| Some(**key) != left_out));
            }
            Body::Sent(_) => self.observe_receivers(&*fold, chosen.iter()),
            _ => {}
        }
        Some(fold)
    }

    fn observe_receivers<'a>(
        &self,
        fold: &dyn FoldObserver,
        receivers: impl Iterator<Item = &'a SessionKey>,
    ) {
        let sessions = receivers.take(CANDIDATES_MAX).map(|key| &self.sessions[*key]);
        let held = sessions.filter(|session| session.hold.is_held_by(self.proposer.boot()));
        for session in
            held.filter(|session| session.outbox.lock().takes_observer()).take(OBSERVED_RECEIVERS_MAX)
        {
            if let Some(observer) = fold.delivers(&session.identity) {
                session.outbox.lock().observe_next(observer);
            }
        }
    }
}
