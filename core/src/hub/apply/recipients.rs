//! Finds the sessions that a record's selection matches, in batches.
//!
//! A selection is an audience (all sessions, a group, a user or one session), an optional filter, and ids
//! to exclude. Work is measured in steps of about 20 ns. The search runs once, before the record is
//! applied. Later records wait, so the state that the selection depends on cannot change. Sockets, timers and
//! queries are served between batches, and see the hub as it was before the record.

use std::collections::BTreeSet;
use std::hash::{BuildHasherDefault, Hasher};

use indexmap::IndexMap;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::filter::{Filter, IndexLookup, SUBJECTS_MAX, Subject, set_bit_indexes};
use crate::hub::base::ids::SessionKey;
use crate::hub::state::session::Session;
use crate::hub::state::table::SessionTable;
use crate::log::{Audience, Selection};

/// The number of sessions in a window: a run of sessions whose group memberships are looked up together.
/// Each group that the filter names is scanned once per window, and the result is kept as one bit per session
/// and group. The window's size bounds that memory, which is 128 bytes per session for a filter that names a
/// thousand groups.
///
/// The size is a multiple of [`SUBJECTS_MAX`], the number of sessions for which a filter is evaluated at
/// once.
const WINDOW_SESSIONS: usize = 16 * 1024;

/// An incremental search for the sessions that a selection matches.
#[derive(Debug)]
pub struct RecipientSearch {
    filter: Option<Filter>,
    /// The sessions that may match: those of the audience that are not excluded, and that the hub's indexes
    /// have not already ruled out.
    candidates: Vec<SessionKey>,
    /// The number of candidates evaluated so far.
    evaluated: usize,
    /// The range of candidates that is being evaluated.
    window: Window,
    /// The evaluated candidates that the filter matches.
    recipients: Vec<SessionKey>,
}

/// A range of candidates, with their memberships in the groups that the filter names.
#[derive(Debug, Default)]
struct Window {
    /// The index in `RecipientSearch::candidates` after the window's last candidate.
    end: usize,
    /// Each candidate's index within the window. Empty if the filter names no group.
    indexes: IndexMap<SessionKey, usize, BuildHasherDefault<KeyHasher>>,
    /// The number of the filter's groups looked up so far.
    groups_done: usize,
    /// Membership bitmasks. The window is divided into blocks of [`SUBJECTS_MAX`] candidates. The list has
    /// the masks of the first block, one per group that the filter names, then those of the second block, and
    /// so on. Bit `i` of a mask is set if the block's candidate `i` is in that group.
    membership_masks: Vec<u64>,
}

impl RecipientSearch {
    /// Starts a search. Collects all candidates (the sessions that may match) at once, and deducts one step
    /// for each from `steps`.
    pub fn new(sessions: &SessionTable, selection: &Selection, steps: &mut usize) -> Self {
        let filter = selection.filter.clone();
        let mut candidates = candidates(sessions, selection);
        *steps = steps.saturating_sub(candidates.len());
        if !selection.excluded.is_empty() {
            let excluded: BTreeSet<_> = selection
                .excluded
                .iter()
                .filter_map(|id| sessions.key_of(id))
                .collect();
            candidates.retain(|key| !excluded.contains(key));
        }
        Self {
            filter,
            candidates,
            evaluated: 0,
            window: Window::default(),
            recipients: Vec::new(),
        }
    }

    /// Evaluates candidates until `steps` runs out. When the search is complete, returns the matching
    /// sessions, without duplicates and in a deterministic order. Returns `None` if it must be continued by
    /// another call.
    pub fn advance(
        &mut self,
        sessions: &SessionTable,
        steps: &mut usize,
    ) -> Option<Vec<SessionKey>> {
        let Some(filter) = &self.filter else {
            return Some(std::mem::take(&mut self.candidates));
        };
        let group_count = filter.groups().len();
        let mut subjects: Vec<&Session> = Vec::with_capacity(SUBJECTS_MAX);
        while self.evaluated < self.candidates.len() {
            if *steps == 0 {
                return None;
            }
            if self.evaluated == self.window.end {
                self.window
                    .reset(&self.candidates, self.evaluated, group_count);
            }
            if let Some(group) = filter.group(self.window.groups_done) {
                let steps_used = self.window.load_next_group(sessions, group, group_count);
                *steps = steps.saturating_sub(steps_used);
                continue;
            }
            let end = self.window.end.min(self.evaluated + SUBJECTS_MAX);
            let keys = &self.candidates[self.evaluated..end];
            subjects.clear();
            subjects.extend(keys.iter().map(|key| &sessions[*key]));
            let (selected_mask, steps_used) = filter.select(
                &subjects,
                self.window.block_masks(self.evaluated, group_count),
            );
            self.recipients
                .extend(set_bit_indexes(selected_mask).map(|bit| keys[bit]));
            self.evaluated = end;
            *steps = steps.saturating_sub(steps_used);
        }
        Some(std::mem::take(&mut self.recipients))
    }
}

impl Window {
    /// Moves the window to the candidates from index `start` on. `group_count` is the number of groups that
    /// the filter names.
    fn reset(&mut self, candidates: &[SessionKey], start: usize, group_count: usize) {
        self.end = candidates.len().min(start + WINDOW_SESSIONS);
        self.groups_done = 0;
        self.indexes.clear();
        self.membership_masks.clear();
        if group_count > 0 {
            let window_keys = &candidates[start..self.end];
            self.indexes.extend(
                window_keys
                    .iter()
                    .enumerate()
                    .map(|(position, key)| (*key, position)),
            );
            self.membership_masks
                .resize(window_keys.len().div_ceil(SUBJECTS_MAX) * group_count, 0);
        }
    }

    /// Fills in the bitmasks of `group`, which must be the next of the filter's `group_count` groups.
    /// Iterates over the group's members or the window's candidates, whichever is faster. Returns the steps
    /// taken.
    fn load_next_group(
        &mut self,
        sessions: &SessionTable,
        group: &str,
        group_count: usize,
    ) -> usize {
        let group_index = self.groups_done;
        self.groups_done += 1;
        let Some(members) = sessions.groups().get(group) else {
            return 1;
        };
        let masks = &mut self.membership_masks;
        let mut set_member_bit = |position: usize| {
            masks[position / SUBJECTS_MAX * group_count + group_index] |=
                1 << (position % SUBJECTS_MAX);
        };
        // A lookup in the window takes a quarter of the time of one in the group.
        if members.len() < 4 * self.indexes.len() {
            let positions = members.keys().filter_map(|key| self.indexes.get(key));
            for position in positions {
                set_member_bit(*position);
            }
        } else {
            let window_members = self
                .indexes
                .iter()
                .filter(|(key, _)| members.contains_key(*key));
            for (_, position) in window_members {
                set_member_bit(*position);
            }
        }
        1 + members.len().min(self.indexes.len())
    }

    /// Returns the membership bitmasks for the block that starts at index `evaluated` of
    /// `RecipientSearch::candidates`, one for each of the `group_count` groups that the filter names.
    fn block_masks(&self, evaluated: usize, group_count: usize) -> &[u64] {
        let window_start = self.end.saturating_sub(self.indexes.len());
        let start = evaluated.saturating_sub(window_start) / SUBJECTS_MAX * group_count;
        self.membership_masks
            .get(start..start + group_count)
            .unwrap_or_default()
    }
}

/// A fast hasher for session keys, which clients don't choose. A window hashes one key for each member of
/// each group that the filter names.
#[derive(Default)]
struct KeyHasher(u64);

impl Hasher for KeyHasher {
    fn write(&mut self, bytes: &[u8]) {
        self.0 = xxh3_64_with_seed(bytes, self.0);
    }

    fn finish(&self) -> u64 {
        self.0
    }
}

/// Returns the selected sessions that satisfy `predicate`, in one go. `predicate` runs first, so the filter
/// is evaluated only for the sessions that pass it.
pub fn selected_where(
    sessions: &SessionTable,
    selection: &Selection,
    predicate: impl Fn(SessionKey) -> bool,
) -> Vec<SessionKey> {
    let mut steps = usize::MAX;
    let mut search = RecipientSearch::new(sessions, selection, &mut steps);
    search.candidates.retain(|key| predicate(*key));
    loop {
        if let Some(recipients) = search.advance(sessions, &mut steps) {
            return recipients;
        }
        steps = usize::MAX;
    }
}

/// Returns the sessions in the selection's audience, without duplicates and in a deterministic order. For
/// `Audience::All` with a filter that requires certain ids, users or groups, it may return only the sessions
/// that have them. The caller must still apply the filter and the exclusions.
pub fn candidates(sessions: &SessionTable, selection: &Selection) -> Vec<SessionKey> {
    if selection.audience == Audience::All
        && let Some(lookups) = selection.filter.as_ref().and_then(Filter::index_lookups)
        && let Some(narrowed) = candidates_from_indexes(sessions, &lookups)
    {
        return narrowed;
    }
    sessions.keys_in(&selection.audience)
}

/// Returns the union of the index lookups, or `None` if together they yield more keys than the hub has
/// sessions. Scanning all sessions is then cheaper.
fn candidates_from_indexes(
    sessions: &SessionTable,
    lookups: &[IndexLookup<'_>],
) -> Option<Vec<SessionKey>> {
    let mut keys: Vec<SessionKey> = Vec::new();
    for lookup in lookups {
        match *lookup {
            IndexLookup::Connection(id) => keys.extend(sessions.by_connection_id().get(id)),
            IndexLookup::User(user_id) => keys.extend(sessions.keys_of_user(user_id)),
            IndexLookup::Group(group) => keys.extend(sessions.keys_in_group(group)),
        }
        if keys.len() > sessions.len() {
            return None;
        }
    }
    keys.sort_unstable();
    keys.dedup();
    Some(keys)
}

impl Subject for &Session {
    fn connection_id(&self) -> &str {
        self.identity.connection_id.as_str()
    }

    fn user_id(&self) -> Option<&str> {
        self.identity
            .user_id
            .as_ref()
            .map(|user_id| user_id.as_str())
    }

    fn protocol(&self) -> Option<&str> {
        self.identity.subprotocol.name()
    }

    fn group_count(&self) -> usize {
        self.groups.len()
    }

    fn is_in_group(&self, group: &str) -> bool {
        self.groups.contains(group)
    }
}
