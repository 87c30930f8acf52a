//! Hooks for tracing individual messages through the fold and to some of their receivers.
//!
//! An observer only watches, and cannot change the hub's state. The hooks pass no time, so an observer that
//! measures durations must read a clock itself.

use std::fmt::Debug;

use crate::hub::base::class::{RecordClass, classify};
use crate::hub::base::ids::SessionKey;
use crate::hub::base::messages::MessageSource;
use crate::hub::base::verdict::ValidatedRecord;
use crate::hub::state::table::SessionTable;
use crate::log::{Proposer, Record, SessionIdentity};
use crate::session::DeliveryObserver;

/// The maximum number of receivers that a hub traces for one message.
pub const OBSERVED_RECEIVERS_MAX: usize = 4;
/// The maximum number of receivers examined to find those to trace. It exceeds the number traced because, in
/// a cluster, most receivers are held by other gateways and can't be traced here.
const CANDIDATES_MAX: usize = 64;

/// Selects the messages to trace.
pub trait Observer: Debug + Send + Sync {
    /// Called before a record takes effect, except while the stored log is replayed at startup, and except
    /// for bulk records, which change many sessions or deliver many messages, and are applied in batches.
    /// `is_own` is true if this gateway proposed the record. Returns an observer if the record is to be
    /// traced.
    fn on_apply(&self, record: &Record, is_own: bool) -> Option<Box<dyn FoldObserver>>;
}

/// Traces one record. Dropped when the record has taken effect.
pub trait FoldObserver {
    /// Called before the message is delivered, for up to `OBSERVED_RECEIVERS_MAX` of the receiving sessions
    /// that this gateway holds. Returns an observer if the delivery is to be traced.
    fn on_deliver(&self, receiver: &SessionIdentity) -> Option<Box<dyn DeliveryObserver>>;
}

/// Asks `observer` whether to trace a record that takes effect. If so, attaches delivery observers to some of
/// the receivers' outboxes, and returns the record's `FoldObserver`. Must run before the message is put into
/// those outboxes, because afterwards a socket's writer on another thread may already have taken the message.
pub fn observe(
    observer: &dyn Observer,
    validated: &ValidatedRecord,
    sessions: &SessionTable,
    proposer: &Proposer,
) -> Option<Box<dyn FoldObserver>> {
    let record = &validated.record;
    let fold_observer = observer.on_apply(record, proposer.is_own_key(&record.key.append))?;
    let candidates: Vec<&SessionKey> = match classify(&record.body) {
        RecordClass::Delivery(MessageSource::Published(published)) => {
            let excluded = if published.no_echo {
                validated.session
            } else {
                None
            };
            let members = published
                .groups
                .iter()
                .find_map(|group| sessions.groups().get(group));
            let members = members.into_iter().flat_map(|members| members.keys());
            members
                .filter(|key| Some(**key) != excluded)
                .take(CANDIDATES_MAX)
                .collect()
        }
        RecordClass::Plain
        | RecordClass::Conditional(_)
        | RecordClass::Delivery(_)
        | RecordClass::Bulk(..)
        | RecordClass::Revocation(_) => validated.recipients.iter().take(CANDIDATES_MAX).collect(),
    };
    let receivers = candidates
        .into_iter()
        .map(|key| &sessions[*key])
        .filter(|session| {
            session.ownership.is_held_by(proposer.boot())
                && session.outbox.lock().can_add_observer()
        });
    for session in receivers.take(OBSERVED_RECEIVERS_MAX) {
        if let Some(observer) = fold_observer.on_deliver(&session.identity) {
            session.outbox.lock().observe_next(observer);
        }
    }
    Some(fold_observer)
}
