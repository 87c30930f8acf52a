//! The hub-wide state that is too large for a checkpoint's hub part: remembered requests, message ids, history,
//! revocations and held messages. It is stored in pages, which the hub part lists. A round writes only those that have
//! changed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;

use super::HubState;
use super::history::pages::BufferPage;
use crate::log::{
    CheckpointError, CheckpointKey, HeldPage, HistoryItem, HistoryMessage, HubCheckpoint,
    MessageRef, Offset, REQUESTS_PER_PAGE, RememberedRequest, RequestKind, RequestPage,
    RequestRange, Revocation, RevocationsCheckpoint, SubscriptionsCheckpoint, Time,
    decode_history_page, decode_requests, decode_revocations, encode_requests, encode_revocations,
};
use crate::wire::{GroupName, Sender};

/// A page of the hub-wide state, shared with the hub.
#[derive(Debug)]
pub enum StatePage {
    Requests(RequestPage, Arc<Vec<RememberedRequest>>),
    History(Arc<BufferPage>),
    Revocations(u64, Arc<[Revocation]>),
    Held(u64, HeldPage),
}

impl StatePage {
    pub fn key(&self) -> CheckpointKey {
        match self {
            Self::Requests(page, _) => CheckpointKey::Requests(*page),
            Self::History(page) => CheckpointKey::History(page.id),
            Self::Revocations(number, _) => CheckpointKey::Revocations(*number),
            Self::Held(id, _) => CheckpointKey::Held(*id),
        }
    }

    /// Returns a number that tells pages with the same key apart. A page of requests only grows, and any other page
    /// gets a new key when it changes.
    pub fn version(&self) -> usize {
        match self {
            Self::Requests(_, requests) => requests.len(),
            Self::History(_) | Self::Revocations(..) | Self::Held(..) => 0,
        }
    }

    pub fn encode(&self) -> Bytes {
        match self {
            Self::Requests(_, requests) => encode_requests(requests),
            Self::History(page) => page.encode(),
            Self::Revocations(_, page) => encode_revocations(page),
            Self::Held(_, page) => page.encode(),
        }
    }
}

impl HubState {
    /// Returns the pages that `to_checkpoint` lists.
    pub fn pages(&self) -> Vec<StatePage> {
        let [plain, repeatable] = self.dedup.pages();
        let series = [plain, repeatable, self.message_ids.pages()];
        let mut pages = Vec::new();
        for (kind, series) in RequestKind::ALL.into_iter().zip(series) {
            for number in series.numbers().pages() {
                if let Some(requests) = series.page(number) {
                    let page = RequestPage { kind, number };
                    pages.push(StatePage::Requests(page, Arc::clone(requests)));
                }
            }
        }
        pages.extend(self.history.pages().into_iter().map(StatePage::History));
        for (number, page) in self.tokens.pages().full_from(0) {
            pages.push(StatePage::Revocations(number, Arc::clone(page)));
        }
        for subscription in self.subscriptions.iter() {
            for (id, page) in subscription.held_pages() {
                pages.push(StatePage::Held(id, page));
            }
        }
        pages
    }

    /// Like `to_checkpoint`, for comparing gateways. They may divide the same history into different pages, so this has
    /// a hash of the history instead.
    pub fn to_comparable(&self) -> HubCheckpoint {
        let mut hub = self.to_checkpoint();
        hub.history.pages = vec![(self.history.digest(), Vec::new())];
        hub
    }
}

/// The items of each stored history page, by the page's id. `None` stands for an item that was removed before
/// the page was stored.
pub type StoredHistoryPages = BTreeMap<u64, Vec<Option<HistoryItem>>>;

/// The pages that have been read from a checkpoint.
#[derive(Debug, Default)]
pub struct StoredPages {
    pub(super) requests: BTreeMap<RequestPage, Arc<Vec<RememberedRequest>>>,
    pub(super) history: StoredHistoryPages,
    revocations: BTreeMap<u64, Vec<Revocation>>,
    pub(super) held: BTreeMap<u64, HeldPage>,
}

impl StoredPages {
    /// Decodes a page. Ignores the other parts of a checkpoint.
    pub fn load(&mut self, key: CheckpointKey, bytes: Bytes) -> Result<(), CheckpointError> {
        if let CheckpointKey::Requests(page) = key {
            let requests = decode_requests(page.kind, bytes)?;
            self.requests.insert(page, Arc::new(requests));
        } else if let CheckpointKey::History(id) = key {
            self.history.insert(id, decode_history_page(bytes)?);
        } else if let CheckpointKey::Held(id) = key {
            self.held.insert(id, HeldPage::decode(&bytes)?);
        } else if let CheckpointKey::Revocations(number) | CheckpointKey::RevocationsCopy(number) =
            key
        {
            self.revocations.insert(number, decode_revocations(bytes)?);
        }
        Ok(())
    }

    /// Iterates over those pages of `stored` that have been loaded, oldest first.
    pub fn revocations_of(
        &self,
        stored: &RevocationsCheckpoint,
    ) -> impl Iterator<Item = &Vec<Revocation>> {
        let numbers = stored.page_numbers();
        let listed = self
            .revocations
            .iter()
            .filter(move |(number, _)| numbers.contains(number));
        listed.map(|(_, page)| page)
    }

    /// Returns true if all pages of `stored` have been loaded.
    pub fn has_pages_of(&self, stored: &RevocationsCheckpoint) -> bool {
        stored
            .page_numbers()
            .all(|number| self.revocations.contains_key(&number))
    }

    /// Returns true if all pages of held messages that `hub` lists have been loaded.
    pub fn has_held_pages_of(&self, hub: &HubCheckpoint) -> bool {
        held_pages_of(hub)
            .iter()
            .all(|id| self.held.contains_key(id))
    }

    /// Drops the pages that `hub` does not list. Returns the key and [version](StatePage::version) of each other one.
    pub fn keep_listed(&mut self, hub: &HubCheckpoint) -> Vec<(CheckpointKey, usize)> {
        let ids: BTreeSet<u64> = hub.history.pages.iter().map(|(id, _)| *id).collect();
        self.history.retain(|id, _| ids.contains(id));
        self.requests.retain(|page, _| {
            let numbers = match page.kind {
                RequestKind::Plain => hub.requests.plain,
                RequestKind::Repeatable => hub.requests.repeatable,
                RequestKind::MessageId => hub.requests.message_ids,
            };
            numbers.pages().contains(&page.number)
        });
        let numbers = hub.revocations.page_numbers();
        self.revocations
            .retain(|number, _| numbers.contains(number));
        let held = held_pages_of(hub);
        self.held.retain(|id, _| held.contains(id));

        let mut versions = Vec::new();
        for id in self.held.keys() {
            versions.push((CheckpointKey::Held(*id), 0));
        }
        for (page, requests) in &self.requests {
            versions.push((CheckpointKey::Requests(*page), requests.len()));
        }
        for id in self.history.keys() {
            versions.push((CheckpointKey::History(*id), 0));
        }
        for number in self.revocations.keys() {
            versions.push((CheckpointKey::Revocations(*number), 0));
        }
        versions
    }

    /// Iterates over the messages in the pages.
    pub fn messages(&self) -> impl Iterator<Item = &HistoryMessage> {
        let items = self.history.values().flatten().flatten();
        items.filter_map(|item| {
            let HistoryItem::Message(kept) = item else {
                return None;
            };
            Some(&**kept)
        })
    }

    /// For a repair without the hub part: makes `hub` list all pages of history, oldest first.
    pub fn guess_hub_part(&mut self, hub: &mut HubCheckpoint, now: Time) {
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
    }

    /// Gives consecutive numbers to the intact requests from before the offset `end`. If `hub` is the true hub part,
    /// only those that it remembers are kept. Returns the number of those that are lost.
    pub fn renumber_requests(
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
    pub fn relist_history(
        &self,
        hub: &mut HubCheckpoint,
        end: Offset,
        has_history: impl Fn(&GroupName) -> bool,
    ) -> u64 {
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
                    && has_history(group)
                    && newest.get(group) < Some(&kept.message_ref)
                    && (kept.is_counted() || streams.contains(&kept.stream_start()))
                {
                    newest.insert(group, kept.message_ref);
                    streams.insert(kept.stream_start());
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

fn held_pages_of(hub: &HubCheckpoint) -> BTreeSet<u64> {
    let subscriptions = hub.subscriptions.iter();
    subscriptions
        .flat_map(SubscriptionsCheckpoint::held_pages)
        .collect()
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
