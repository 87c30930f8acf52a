//! Builds a hub's state from the intact parts of a checkpoint, and a checkpoint without sessions from that state.

use std::ops::Range;

use bytes::Bytes;

use super::{RepairError, RepairReport};
use crate::hub::checkpoint::definitions::{copy_revocations, save_definitions};
use crate::hub::features::pages::StoredPages;
use crate::hub::features::state::{State as _, StoredState};
use crate::hub::features::{HubRules, HubState};
use crate::log::{
    BootId, CHUNKS, CheckpointChange, CheckpointError, CheckpointKey, DefinitionsCheckpoint,
    HubCheckpoint, Offset, RetainedLogCheckpoint, RevocationsCheckpoint, SubscriptionDefinition,
    Time,
};
use crate::wire::GroupName;

/// The intact parts of a checkpoint that hold hub-wide state.
#[derive(Debug)]
pub struct StoredParts {
    /// False if parts may be missing, or be older versions of themselves.
    is_whole: bool,
    /// The log's first offset.
    log_start: Offset,
    /// The hub part, with the offset that it covers.
    hub: Option<(Offset, HubCheckpoint)>,
    definitions: Option<(Offset, DefinitionsCheckpoint)>,
    /// The offset after the last record that any stored definitions have covered.
    defined_end: Offset,
    pages: StoredPages,
    /// Revocations that were found outside the checkpoint.
    other_revocations: RevocationsCheckpoint,
}

impl StoredParts {
    /// Creates an empty set for a log that begins at `log_start`. `is_whole` is false if the store may have lost parts.
    pub fn new(is_whole: bool, log_start: Offset) -> Self {
        Self {
            is_whole,
            log_start,
            hub: None,
            definitions: None,
            defined_end: Offset(0),
            pages: StoredPages::default(),
            other_revocations: RevocationsCheckpoint::default(),
        }
    }

    /// Loads a part that includes the log up to `covered_offset`. One that can't be decoded counts as lost.
    ///
    /// # Errors
    /// Fails if the part has an unknown version, and so may be intact.
    pub fn load(
        &mut self,
        key: &str,
        covered_offset: Offset,
        bytes: Bytes,
    ) -> Result<(), CheckpointError> {
        match self.decode(key, covered_offset, bytes) {
            Ok(()) => {}
            Err(error @ CheckpointError::UnknownVersion(_)) => return Err(error),
            Err(_) => self.is_whole = false,
        }
        Ok(())
    }

    fn decode(
        &mut self,
        key: &str,
        covered_offset: Offset,
        bytes: Bytes,
    ) -> Result<(), CheckpointError> {
        match CheckpointKey::of_part(key, &bytes)? {
            CheckpointKey::Hub => self.hub = Some((covered_offset, HubCheckpoint::decode(bytes)?)),
            CheckpointKey::Definitions => {
                self.definitions = Some((covered_offset, DefinitionsCheckpoint::decode(bytes)?));
            }
            key @ (CheckpointKey::Requests(_)
            | CheckpointKey::History(_)
            | CheckpointKey::Held(_)
            | CheckpointKey::Revocations(_)
            | CheckpointKey::RevocationsCopy(_)) => self.pages.load(key, bytes)?,
            CheckpointKey::Chunk(_) | CheckpointKey::Message(_) => {}
        }
        Ok(())
    }

    /// Notes that the store once had definitions that covered the records before `end`.
    pub fn expect_definitions(&mut self, end: Offset) {
        self.defined_end = end;
    }

    /// Drops the hub part if any part may be lost. Call it if the log has every record from offset 0 on, so that
    /// folding it gives the exact state.
    pub fn prefer_log(&mut self) {
        if !self.is_whole {
            self.hub = None;
        }
    }

    /// Takes the hub part as lost if it lacks a page of held messages. Its cursors have passed those messages, so they
    /// would never be delivered.
    pub(super) fn require_held_pages(&mut self) {
        let pages = &self.pages;
        let incomplete = self.hub.take_if(|(_, hub)| !pages.has_held_pages_of(hub));
        self.is_whole &= incomplete.is_none();
    }

    /// Returns the offset after the last record that the hub part or the definitions cover, or 0 if neither is loaded.
    pub fn covered_end(&self) -> Offset {
        let of_hub = self.hub.as_ref().map(|(offset, _)| *offset);
        let of_definitions = self.definitions.as_ref().map(|(offset, _)| *offset);
        let covered = of_hub.max(of_definitions);
        covered.map_or(Offset(0), |offset| Offset(offset.0.saturating_add(1)))
    }

    /// Returns all revocations that can be read, without pages.
    pub fn revocations(&self) -> RevocationsCheckpoint {
        let of_hub = self.hub.iter().map(|(_, hub)| &hub.revocations);
        let of_definitions = self.definitions.iter().map(|(_, part)| &part.revocations);
        let copies = of_hub
            .chain(of_definitions)
            .chain([&self.other_revocations]);
        self.pages.read_revocations(copies)
    }

    /// Makes [`Self::revocations`] and [`Self::into_emptied`] include these too.
    pub fn set_other_revocations(&mut self, revocations: RevocationsCheckpoint) {
        self.other_revocations = revocations;
    }

    /// Returns all parts of the checkpoint of a hub that has only the last saved rules, subscriptions and revocations.
    /// It needs no record, and its log continues at `end`. The subscriptions take every message from there on. `now` is
    /// the wall clock's time.
    ///
    /// # Errors
    /// `NoDefinitions` if the last saved ones can't be read. `Inconsistent` if `end` is 0, or before
    /// [`covered_end`](Self::covered_end).
    pub fn into_emptied(
        self,
        end: Offset,
        boot: BootId,
        now: Time,
    ) -> Result<Vec<CheckpointChange>, RepairError> {
        if self.lacks_definitions() {
            return Err(RepairError::NoDefinitions);
        }
        if end < self.covered_end().max(Offset(1)) {
            return Err(RepairError::Inconsistent);
        }
        let DefinitionsCheckpoint {
            rules,
            subscriptions,
            ..
        } = self.newest_definitions();
        let is_retained = rules.rules.log_retention.is_some() || !subscriptions.is_empty();
        let hub = HubCheckpoint {
            time: now,
            rules,
            retained_log: is_retained.then(|| RetainedLogCheckpoint {
                start: end.0,
                ..RetainedLogCheckpoint::default()
            }),
            revocations: self.revocations(),
            ..HubCheckpoint::default()
        };
        let mut state = self
            .restore(Some(Offset(end.0 - 1)), &hub, boot)
            .ok_or(RepairError::Inconsistent)?;
        state.define_subscriptions(&subscriptions, end);
        Ok(save(&state))
    }

    /// Returns true if rules, subscriptions or revocations may have been saved that no intact part has.
    fn lacks_definitions(&self) -> bool {
        let has_revocations = match (&self.definitions, &self.hub) {
            (Some((_, definitions)), _) => self.pages.has_pages_of(&definitions.revocations),
            (None, Some((_, hub))) => self.is_whole && self.pages.has_pages_of(&hub.revocations),
            (None, None) => self.is_whole,
        };
        !has_revocations || self.covered_end() < self.defined_end
    }

    /// Returns the rules and the subscriptions of the definitions, or those of the hub part if that is newer.
    pub(in crate::hub) fn newest_definitions(&self) -> DefinitionsCheckpoint {
        let (defined_at, mut definitions) = self.definitions.clone().unwrap_or_default();
        if let Some((covered_offset, hub)) = &self.hub
            && *covered_offset >= defined_at
        {
            definitions.rules = hub.rules.clone();
            definitions.subscriptions.clear();
            for subscription in hub.subscriptions.iter().flat_map(|stored| &stored.all) {
                definitions.subscriptions.push(SubscriptionDefinition {
                    name: subscription.name.clone(),
                    settings: subscription.settings.clone(),
                    created: subscription.created,
                    start: subscription.created,
                });
            }
        }
        definitions
    }

    /// Returns the definitions, with those of their revocations that can be read and without pages.
    pub(super) fn definitions(&self) -> Option<(Offset, DefinitionsCheckpoint)> {
        let (covered_offset, mut definitions) = self.definitions.clone()?;
        definitions.revocations = self.pages.read_revocations([&definitions.revocations]);
        Some((covered_offset, definitions))
    }

    /// Returns the offsets at which subscriptions may have changed in a way that no intact part tells.
    pub(super) fn undefined_offsets(&self) -> Range<Offset> {
        match &self.definitions {
            Some((covered_offset, _)) => Offset(covered_offset.0 + 1)..self.defined_end,
            None if self.is_whole || self.hub.is_some() => Offset(0)..self.defined_end,
            None => Offset(0)..Offset(u64::MAX),
        }
    }

    /// Returns the boot that wrote the last record before the checkpoint.
    pub(super) fn last_boot(&self) -> Option<BootId> {
        let (_, hub) = self.hub.as_ref()?;
        Some(hub.proposers.first()?.boot)
    }

    /// Returns the state of the hub part, without what its lost pages had. If the hub part is lost too, returns a state
    /// that has applied no record, with the history and the ids from before the log's start.
    pub(super) fn into_state(
        mut self,
        boot: BootId,
        now: Time,
        report: &mut RepairReport,
    ) -> Result<HubState, RepairError> {
        let (applied, mut hub) = match self.hub.take() {
            Some((applied, hub)) => (Some(applied), hub),
            None if self.log_start == Offset(0) => return Ok(HubState::new(boot)),
            None => (None, self.guess_hub_part(now)),
        };
        // The definitions are saved first, so they have the revocations of a page that is lost.
        if let Some((_, definitions)) = &self.definitions
            && !self.pages.has_pages_of(&hub.revocations)
            && self.pages.has_pages_of(&definitions.revocations)
        {
            hub.revocations = self.pages.read_revocations([&hub.revocations]);
        }
        if applied.is_some()
            && let Some(state) = self.restore(applied, &hub, boot)
        {
            return Ok(state);
        }
        let end = applied.map_or(self.log_start, |applied| Offset(applied.0 + 1));
        report.lost_ids = self
            .pages
            .renumber_requests(&mut hub, end, applied.is_some());
        let rules = HubRules::restore(&self.stored(&hub, boot)).unwrap_or_default();
        let has_history = |group: &GroupName| rules.history_rule(group.as_str()).is_some();
        report.lost_history_pages = self.pages.relist_history(&mut hub, end, has_history);
        self.restore(applied, &hub, boot)
            .ok_or(RepairError::Inconsistent)
    }

    fn stored<'a>(&'a self, hub: &'a HubCheckpoint, boot: BootId) -> StoredState<'a> {
        let pages = &self.pages;
        StoredState { hub, pages, boot }
    }

    fn restore(
        &self,
        applied: Option<Offset>,
        hub: &HubCheckpoint,
        boot: BootId,
    ) -> Option<HubState> {
        HubState::restore(applied, &self.stored(hub, boot))
    }

    fn guess_hub_part(&mut self, now: Time) -> HubCheckpoint {
        let mut hub = HubCheckpoint::default();
        if let Some((_, definitions)) = &self.definitions {
            hub.rules = definitions.rules.clone();
        }
        self.pages.guess_hub_part(&mut hub, now);
        hub
    }
}

/// Returns all parts of a checkpoint that has `state` and no session.
pub(in crate::hub) fn save(state: &HubState) -> Vec<CheckpointChange> {
    let Some(covered_offset) = state.applied() else {
        return Vec::new();
    };
    let mut hub = state.to_checkpoint();
    hub.chunk_offsets = vec![covered_offset; CHUNKS.into()];
    let mut parts = vec![(CheckpointKey::Hub, hub.encode())];
    for page in state.pages() {
        parts.push((page.key(), page.encode()));
    }
    let mut changes = vec![save_definitions(state, covered_offset)];
    changes.extend(copy_revocations(state, 0, covered_offset));
    for (key, bytes) in parts {
        changes.push(CheckpointChange::Save {
            key,
            covered_offset,
            bytes,
        });
    }
    changes
}
