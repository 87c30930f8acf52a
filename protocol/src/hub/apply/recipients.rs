//! Finds the sessions that a record's selection matches, in batches.
//!
//! The search runs once, before the record is applied. Later records wait, so the state that the selection
//! depends on cannot change. Sockets, timers and queries are served between batches, and see the hub as it
//! was before the record.

use std::collections::BTreeSet;
use std::hash::{BuildHasherDefault, DefaultHasher};

use indexmap::IndexMap;

use super::{SessionKey, Shard};
use crate::filter::{Filter, IndexLookup, SUBJECTS_MAX, set_bit_indexes};
use crate::log::{Audience, Selection};
use crate::session::Session;

/// The number of sessions whose group memberships are looked up together. A multiple of [`SUBJECTS_MAX`].
/// Each group is scanned once per window. For a filter that names a thousand groups, a window takes 128 bytes
/// per session.
const WINDOW_SESSIONS: usize = 16 * 1024;

/// An incremental search for the sessions that a selection matches.
#[derive(Debug)]
pub struct RecipientSearch {
    filter: Option<Filter>,
    candidates: Vec<SessionKey>,
    /// The number of candidates evaluated so far.
    evaluated: usize,
    window: Window,
    recipients: Vec<SessionKey>,
}

/// A range of candidates, with their memberships in the groups that the filter names.
#[derive(Debug, Default)]
struct Window {
    end: usize,
    /// Each candidate's index within the window.
    indexes: IndexMap<SessionKey, usize, BuildHasherDefault<DefaultHasher>>,
    /// The number of the filter's groups looked up so far.
    groups_done: usize,
    /// Membership bitmasks: one per group for each block of [`SUBJECTS_MAX`] candidates.
    membership_masks: Vec<u64>,
}

impl RecipientSearch {
    /// Collects all candidates at once, and deducts one step for each from `steps`.
    pub fn new(shard: &Shard, selection: &Selection, steps: &mut usize) -> Self {
        let filter = selection.filter.clone();
        let mut candidates = shard.candidates(&selection.audience, filter.as_ref());
        *steps = steps.saturating_sub(candidates.len());
        if !selection.excluded.is_empty() {
            let keys = selection.excluded.iter().filter_map(|id| shard.by_connection_id.get(id));
            let excluded: BTreeSet<SessionKey> = keys.copied().collect();
            candidates.retain(|key| !excluded.contains(key));
        }
        Self { filter, candidates, evaluated: 0, window: Window::default(), recipients: Vec::new() }
    }

    /// Evaluates candidates until `steps` runs out. Returns true when the search is complete.
    pub fn advance(&mut self, shard: &Shard, steps: &mut usize) -> bool {
        let Some(filter) = &self.filter else {
            self.recipients = std::mem::take(&mut self.candidates);
            return true;
        };
        let group_count = filter.groups().len();
        let mut subjects: Vec<&Session> = Vec::with_capacity(SUBJECTS_MAX);
        while self.evaluated < self.candidates.len() {
            if *steps == 0 {
                return false;
            }
            if self.evaluated == self.window.end {
                self.window.reset(&self.candidates, self.evaluated, group_count);
            }
            if let Some(group) = filter.group(self.window.groups_done) {
                let steps_used = self.window.load_next_group(shard, group, group_count);
                *steps = steps.saturating_sub(steps_used);
                continue;
            }
            let end = self.window.end.min(self.evaluated + SUBJECTS_MAX);
            let keys = &self.candidates[self.evaluated..end];
            subjects.clear();
            subjects.extend(keys.iter().map(|key| &shard.sessions[*key]));
            let (selected_mask, steps_used) =
                filter.select(&subjects, self.window.block_masks(self.evaluated, group_count));
            self.recipients.extend(set_bit_indexes(selected_mask).map(|bit| keys[bit]));
            self.evaluated = end;
            *steps = steps.saturating_sub(steps_used);
        }
        true
    }

    /// Returns the matching sessions, without duplicates and in a deterministic order.
    pub fn into_recipients(self) -> Vec<SessionKey> {
        self.recipients
    }
}

impl Window {
    fn reset(&mut self, candidates: &[SessionKey], start: usize, group_count: usize) {
        self.end = candidates.len().min(start + WINDOW_SESSIONS);
        self.groups_done = 0;
        self.indexes.clear();
        self.membership_masks.clear();
        if group_count > 0 {
            let window_keys = &candidates[start..self.end];
            self.indexes.extend(window_keys.iter().enumerate().map(|(position, key)| (*key, position)));
            self.membership_masks.resize(window_keys.len().div_ceil(SUBJECTS_MAX) * group_count, 0);
        }
    }

    /// Looks up the next group's memberships by scanning its members or the candidates, whichever are fewer.
    /// Returns the steps taken.
    fn load_next_group(&mut self, shard: &Shard, group: &str, group_count: usize) -> usize {
        let group_index = self.groups_done;
        self.groups_done += 1;
        let Some(members) = shard.groups.get(group) else { return 1 };
        let masks = &mut self.membership_masks;
        let mut set_member_bit = |position: usize| {
            masks[position / SUBJECTS_MAX * group_count + group_index] |= 1 << (position % SUBJECTS_MAX);
        };
        if members.len() < self.indexes.len() {
            members
                .keys()
                .filter_map(|key| self.indexes.get(key))
                .for_each(|position| set_member_bit(*position));
        } else {
            let window_members = self.indexes.iter().filter(|(key, _)| members.contains_key(*key));
            window_members.for_each(|(_, position)| set_member_bit(*position));
        }
        1 + members.len().min(self.indexes.len())
    }

    /// Returns the membership bitmasks for the block that starts at candidate `evaluated`.
    fn block_masks(&self, evaluated: usize, group_count: usize) -> &[u64] {
        let window_start = self.end.saturating_sub(self.indexes.len());
        let start = evaluated.saturating_sub(window_start) / SUBJECTS_MAX * group_count;
        self.membership_masks.get(start..start + group_count).unwrap_or_default()
    }
}

impl Shard {
    /// Returns the audience's sessions, without duplicates and in a deterministic order. For `Audience::All`,
    /// the filter narrows them through the indexes where possible.
    fn candidates(&self, audience: &Audience, filter: Option<&Filter>) -> Vec<SessionKey> {
        match audience {
            Audience::All => match filter.and_then(Filter::index_lookups) {
                Some(narrowed) => self.narrowed(&narrowed),
                None => self.by_connection_id.values().copied().collect(),
            },
            Audience::Group(group) => {
                self.groups.get(group).into_iter().flatten().map(|(key, _)| *key).collect()
            }
            Audience::User(user_id) => self.users.get(user_id).into_iter().flatten().copied().collect(),
            Audience::Connection(id) => self.by_connection_id.get(id).copied().into_iter().collect(),
        }
    }

    /// Returns the union of the given index lookups.
    fn narrowed(&self, narrowed: &[IndexLookup<'_>]) -> Vec<SessionKey> {
        let mut keys = Vec::new();
        for narrowed in narrowed {
            match *narrowed {
                IndexLookup::Connection(id) => keys.extend(self.by_connection_id.get(id)),
                IndexLookup::User(user_id) => keys.extend(self.users.get(user_id).into_iter().flatten()),
                IndexLookup::Group(group) => {
                    keys.extend(self.groups.get(group).into_iter().flat_map(|members| members.keys()));
                }
            }
            if keys.len() > self.sessions.len() {
                // The lookups overlap so much that scanning all sessions is no more expensive.
                return self.by_connection_id.values().copied().collect();
            }
        }
        keys.sort_unstable();
        keys.dedup();
        keys
    }

    /// Returns an upper limit on the number of selected sessions, without evaluating the filter.
    pub(super) fn count_candidates(&self, selection: &Selection) -> usize {
        self.candidates(&selection.audience, selection.filter.as_ref()).len()
    }

    /// Returns the exact number of selected sessions.
    pub(super) fn count_selected(&self, selection: &Selection) -> usize {
        self.selected_where(selection, |_| true).len()
    }

    /// Returns true if any selected session satisfies `predicate`. The filter runs only on sessions that do.
    pub(super) fn has_selected(&self, selection: &Selection, predicate: impl Fn(SessionKey) -> bool) -> bool {
        !self.selected_where(selection, predicate).is_empty()
    }

    fn selected_where(
        &self,
        selection: &Selection,
        predicate: impl Fn(SessionKey) -> bool,
    ) -> Vec<SessionKey> {
        let mut steps = usize::MAX;
        let mut search = RecipientSearch::new(self, selection, &mut steps);
        search.candidates.retain(|key| predicate(*key));
        while !search.advance(self, &mut steps) {
            steps = usize::MAX;
        }
        search.recipients
    }
}
