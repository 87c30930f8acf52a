//! Deduplicates application requests against those that this gateway is still appending (R7).
//!
//! A request has an id, which the application chooses. A duplicate has the same id and the same content as
//! an earlier request, the original. A `RequestDigest` holds the hashes of both id and content.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::requests::Lookup;
use crate::hub::base::ids::CommandId;
use crate::hub::features::hooks::Feature;
use crate::hub::output::{CommandError, CommandOutcome, CommandResult};
use crate::log::{IdempotencyKey, ProducerEpoch, RequestDigest};
use crate::session::MemoryBudget;

/// A duplicate command that waits for the original's outcome, and the producer epoch that it presents.
pub type Waiter = (CommandId, Option<ProducerEpoch>);

/// The application requests that are being appended.
#[derive(Debug, Default)]
pub struct PendingRequests {
    /// For each request, the duplicate commands that wait for its outcome.
    duplicates: BTreeMap<RequestDigest, Vec<Waiter>>,
}

impl Feature for PendingRequests {
    fn new(_: &Arc<MemoryBudget>) -> Self {
        Self::default()
    }
}

impl PendingRequests {
    /// Registers a request whose append has started.
    pub fn insert(&mut self, key: &IdempotencyKey) {
        self.duplicates.insert(key.digest, Vec::new());
    }

    /// Removes a request whose append is resolved. Returns the duplicates that waited for it.
    pub fn remove(&mut self, key: &IdempotencyKey) -> Vec<Waiter> {
        self.duplicates.remove(&key.digest).unwrap_or_default()
    }

    /// Makes `command` wait for the pending request that it duplicates. Returns false if there is none.
    pub fn wait_for_original(&mut self, key: &IdempotencyKey, command: Waiter) -> bool {
        let Some(duplicates) = self.duplicates.get_mut(&key.digest) else {
            return false;
        };
        duplicates.push(command);
        true
    }

    /// Returns the outcome of a request that must not be executed, or `None` if it may be. `lookup` is the
    /// result of `RequestWindow::look_up`, which compares the request with those that have been applied.
    ///
    /// A repeatable request is refused if a different request with its id has been applied or is pending.
    pub fn known_outcome(&self, key: &IdempotencyKey, lookup: Lookup) -> Option<CommandResult> {
        let is_repeatable = key.is_repeatable();
        match lookup {
            Lookup::Duplicate(None) => Some(Ok(CommandOutcome::Duplicate)),
            Lookup::Duplicate(Some(refusal)) => Some(Err(refusal.into())),
            Lookup::OutcomeUnknown => Some(Err(CommandError::OutcomeUnknown)),
            Lookup::IdConflict => is_repeatable.then_some(Err(CommandError::IdConflict)),
            Lookup::New => (is_repeatable && self.has_id(key.digest.id))
                .then_some(Err(CommandError::IdConflict)),
        }
    }

    /// Returns true if a request with this id is pending, whatever its content.
    fn has_id(&self, id: u128) -> bool {
        let first = RequestDigest { id, fingerprint: 0 };
        let next = self.duplicates.range(first..).next();
        next.is_some_and(|(digest, _)| digest.id == id)
    }
}
