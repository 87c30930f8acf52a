//! Builds a hub's state from the intact parts of a checkpoint, and a checkpoint without sessions from that state.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use super::{RepairError, RepairReport};
use crate::hub::checkpoint::definitions::save_definitions;
use crate::hub::features::HubState;
use crate::hub::features::dedup::StoredPages;
use crate::hub::features::rules::HubRules;
use crate::hub::features::state::{State as _, StoredHistoryPages, StoredState};
use crate::log::{
    BootId, CHUNKS, CheckpointChange, CheckpointError, CheckpointKey, DefinitionsCheckpoint,
    HistoryItem, HistoryMessage, HubCheckpoint, MessageRef, Offset, REQUESTS_PER_PAGE,
    RememberedRequest, RequestKind, RequestPage, RequestRange, Time, decode_history_page,
    decode_requests, encode_requests,
};
use crate::wire::{GroupName, Sender};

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
    requests: StoredPages,
    history: StoredHistoryPages,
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
            requests: StoredPages::new(),
            history: StoredHistoryPages::new(),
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
        match CheckpointKey::parse(key).ok_or(CheckpointError::Invalid("key"))? {
            CheckpointKey::Hub => self.hub = Some((covered_offset, HubCheckpoint::decode(bytes)?)),
            CheckpointKey::Definitions => {
                self.definitions = Some((covered_offset, DefinitionsCheckpoint::decode(bytes)?));
            }
            CheckpointKey::Requests(page) => {
                let requests = decode_requests(page.kind, bytes)?;
                self.requests.insert(page, Arc::new(requests));
            }
            CheckpointKey::History(id) => {
                self.history.insert(id, decode_history_page(bytes)?);
            }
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

    pub(super) fn definitions(&self) -> Option<(Offset, DefinitionsCheckpoint)> {
        self.definitions.clone()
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
        if applied.is_some()
            && let Some(state) = self.restore(applied, &hub, boot)
        {
            return Ok(state);
        }
        let end = applied.map_or(self.log_start, |applied| Offset(applied.0 + 1));
        report.lost_ids = self.renumber_requests(&mut hub, end, applied.is_some());
        report.lost_history_pages = self.relist_history(&mut hub, end, boot);
        self.restore(applied, &hub, boot)
            .ok_or(RepairError::Inconsistent)
    }

    fn stored<'a>(&'a self, hub: &'a HubCheckpoint, boot: BootId) -> StoredState<'a> {
        StoredState {
            hub,
            request_pages: &self.requests,
            history_pages: &self.history,
            boot,
        }
    }

    fn restore(
        &self,
        applied: Option<Offset>,
        hub: &HubCheckpoint,
        boot: BootId,
    ) -> Option<HubState> {
        HubState::restore(applied, &self.stored(hub, boot))
    }

    /// Returns a hub part that lists all stored pages of history, oldest first.
    fn guess_hub_part(&mut self, now: Time) -> HubCheckpoint {
        let mut hub = HubCheckpoint::default();
        if let Some((_, definitions)) = &self.definitions {
            hub.rules = definitions.rules.clone();
        }
        let mut pages = Vec::new();
        for (id, items) in &self.history {
            let first = items.iter().find_map(|item| message_of(item.as_ref()));
            pages.push((first.map(|(_, kept)| kept.message_ref), *id));
        }
        pages.sort_unstable();
        for (_, id) in pages {
            hub.history.pages.push((id, Vec::new()));
        }
        // The times of ids are relative to the hub's downtime, which is lost.
        for page in self.requests.values_mut() {
            for request in Arc::make_mut(page) {
                request.time = now;
            }
        }
        hub
    }

    /// Gives consecutive numbers to the intact requests from before the offset `end`. If `hub` is the true hub part,
    /// only those that it remembers are kept. Returns the number of those that are lost.
    fn renumber_requests(
        &mut self,
        hub: &mut HubCheckpoint,
        end: Offset,
        is_true_part: bool,
    ) -> u64 {
        let stored = std::mem::take(&mut self.requests);
        let requests = &mut hub.requests;
        let ranges = [
            &mut requests.plain,
            &mut requests.repeatable,
            &mut requests.message_ids,
        ];
        let mut lost = 0;
        for (kind, range) in RequestKind::ALL.into_iter().zip(ranges) {
            let mut kept: Vec<RememberedRequest> = Vec::new();
            for (page, requests) in stored.iter().filter(|(page, _)| page.kind == kind) {
                let first = page.number.saturating_mul(REQUESTS_PER_PAGE);
                for (request, number) in requests.iter().zip(first..) {
                    let is_remembered =
                        !is_true_part || (range.first..range.next).contains(&number);
                    if is_remembered && request.offset < end {
                        kept.push(*request);
                    }
                }
            }
            let next = kept.len() as u64;
            lost += range.next.saturating_sub(range.first).saturating_sub(next);
            *range = RequestRange { first: 0, next };
            for (page, number) in kept.chunks(REQUESTS_PER_PAGE as usize).zip(0..) {
                self.requests
                    .insert(RequestPage { kind, number }, Arc::new(page.to_vec()));
            }
        }
        lost
    }

    /// Makes `hub` list only intact pages of history, and of those only the messages from before the offset `end` that
    /// fit together. Returns the number of pages that are lost.
    fn relist_history(&self, hub: &mut HubCheckpoint, end: Offset, boot: BootId) -> u64 {
        let rules = HubRules::restore(&self.stored(hub, boot)).unwrap_or_default();
        let mut newest: BTreeMap<&GroupName, MessageRef> = BTreeMap::new();
        let mut streams = BTreeSet::new();
        let mut lost = 0;
        for (id, mut removed) in std::mem::take(&mut hub.history.pages) {
            let Some(items) = self.history.get(&id) else {
                lost += 1;
                continue;
            };
            removed.resize(items.len().div_ceil(8), 0);
            let mut has_message = false;
            for (index, item) in items.iter().enumerate() {
                let bit = 1 << (index % 8);
                if removed[index / 8] & bit == 0
                    && let Some((group, kept)) = message_of(item.as_ref())
                    && kept.message_ref.offset < end
                    && rules.history_rule(group.as_str()).is_some()
                    && newest.get(group) < Some(&kept.message_ref)
                    && (kept.is_counted() || streams.contains(&kept.stream))
                {
                    newest.insert(group, kept.message_ref);
                    streams.insert(kept.stream);
                    has_message = true;
                } else {
                    removed[index / 8] |= bit;
                }
            }
            if has_message {
                hub.history.pages.push((id, removed));
            }
        }
        hub.history
            .holes
            .retain(|group, _| newest.contains_key(group));
        lost
    }
}

fn message_of(item: Option<&HistoryItem>) -> Option<(&GroupName, &HistoryMessage)> {
    let Some(HistoryItem::Message(kept)) = item else {
        return None;
    };
    let Sender::Group { group, .. } = &kept.message.sender else {
        return None;
    };
    Some((group, kept))
}

/// Returns all parts of a checkpoint that has `state` and no session.
pub(super) fn save(state: &HubState) -> Vec<CheckpointChange> {
    let Some(covered_offset) = state.applied() else {
        return Vec::new();
    };
    let mut hub = state.to_checkpoint();
    hub.chunk_offsets = vec![covered_offset; CHUNKS.into()];
    let mut parts = vec![(CheckpointKey::Hub, hub.encode())];
    for (kind, pages) in RequestKind::ALL.into_iter().zip(state.pages()) {
        for number in pages.numbers().pages() {
            if let Some(requests) = pages.page(number) {
                let key = CheckpointKey::Requests(RequestPage { kind, number });
                parts.push((key, encode_requests(requests)));
            }
        }
    }
    for page in state.history.pages() {
        parts.push((CheckpointKey::History(page.id), page.encode()));
    }
    let mut changes = vec![save_definitions(state, covered_offset)];
    for (key, bytes) in parts {
        changes.push(CheckpointChange::Save {
            key,
            covered_offset,
            bytes,
        });
    }
    changes
}
