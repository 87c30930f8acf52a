//! The part of the hub-wide state that is also stored by itself, so that a repair has it if all else is damaged.

use super::HubState;
use super::pages::StoredPages;
use super::state::State as _;
use super::tokens::{RevocationPages, Revocations};
use crate::log::{
    DefinitionsCheckpoint, HubCheckpoint, Offset, RevocationsCheckpoint, SubscriptionDefinition,
};

impl HubState {
    /// Returns a number that grows with each revocation.
    pub fn revocations_version(&self) -> u64 {
        self.tokens.version()
    }

    pub fn revocation_pages(&self) -> &RevocationPages {
        self.tokens.pages()
    }

    /// Gives a hub without subscriptions these, which have no message from before the offset `end`.
    pub fn define_subscriptions(&mut self, definitions: &[SubscriptionDefinition], end: Offset) {
        self.subscriptions.redefine(definitions, end, end);
    }

    /// Returns the rules, the settings of the subscriptions, the starts and the revocations.
    pub fn definitions(&self) -> DefinitionsCheckpoint {
        let mut hub = HubCheckpoint::default();
        self.rules.save(&mut hub);
        self.starts.save(&mut hub);
        DefinitionsCheckpoint {
            rules: hub.rules,
            subscriptions: self.subscriptions.definitions(),
            starts: hub.starts,
            revocations: self.tokens.to_checkpoint(),
            emptied_at: self.emptied_at(),
        }
    }

    /// Returns the offset of the last record that has changed the rules or the subscriptions. A checkpoint does not keep
    /// that of the subscriptions.
    pub fn defined_at(&self) -> Option<Offset> {
        let configured_at = self.rules.configured_offset();
        configured_at.max(self.subscriptions.changed_at())
    }

    /// Returns the offset of the last start, if a repair would need it. Only the messages of subscriptions have keys,
    /// so only they need the starts.
    pub fn last_needed_start(&self) -> Option<Offset> {
        self.subscriptions()?;
        self.starts.last_offset()
    }
}

impl StoredPages {
    /// Returns the revocations of all `copies` as one list without pages. Leaves out those whose page is not loaded. The
    /// oldest copy must be first.
    pub fn read_revocations<'a>(
        &self,
        copies: impl IntoIterator<Item = &'a RevocationsCheckpoint>,
    ) -> RevocationsCheckpoint {
        let mut all = Revocations::default();
        for copy in copies {
            all.merge(&Revocations::read(copy, self).remembered());
        }
        all.remembered()
    }
}
