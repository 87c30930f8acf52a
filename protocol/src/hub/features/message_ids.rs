//! Deduplicates messages by an id in their metadata, across sessions, restarts and gateways.
//!
//! A record does not mark its id. The hub's rules name the metadata key, and since they are in the log, every
//! fold finds the same id in the same record.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::dedup::pages::RequestPages;
use crate::hub::timer::FeatureTimer;
use crate::hub::{LiveContext, Timer};
use crate::log::{MessageIdRules, Offset, RememberedRequest, RequestDigest, Time};
use crate::session::{MemoryBudget, Rejection};

/// The approximate memory of a remembered id, in bytes, in each shard.
pub const MESSAGE_ID_BYTES: usize = 100;
/// The maximum number of expired ids that a new id removes.
const EXPIRED_PER_INSERT_MAX: usize = 4;
/// The maximum number of expired ids that a `Report` record removes. That takes a few milliseconds (R15).
const EXPIRED_PER_REPORT_MAX: usize = 16_384;
/// The time after which the leader appends a record only to remove an expired id, in milliseconds. In a busy
/// hub, new ids have removed it by then.
const SWEEP_DELAY_MS: u64 = 5_000;
/// The minimum interval between such records, in milliseconds.
const SWEEP_INTERVAL_MS: u64 = 1_000;

/// The remembered message ids. This is hub-wide state.
#[derive(Debug, Default)]
pub struct MessageIds {
    /// The ids in order of publication.
    pages: RequestPages,
    /// Maps the low 64 bits of an id to the low 32 bits of its number in `pages`. Full values would double the
    /// size of the index.
    index: BTreeMap<u64, u32>,
    /// The number of ids that `messages_max` has evicted before they expired. Not stored in checkpoints.
    evicted_early: u64,
}

impl MessageIds {
    pub fn restore(pages: RequestPages) -> Self {
        let index = pages.iter().map(|(number, entry)| (entry.digest.id as u64, number as u32)).collect();
        Self { pages, index, evicted_early: 0 }
    }

    pub fn pages(&self) -> &RequestPages {
        &self.pages
    }

    /// Returns the number of ids, including expired ones that have not been removed yet.
    pub fn len(&self) -> usize {
        (self.pages.numbers().next - self.pages.numbers().first) as usize
    }

    /// Returns the time at which the newest id expires, if there is one.
    pub fn last_expiry(&self, rules: &MessageIdRules) -> Option<Time> {
        let last = self.len().checked_sub(1)? as u64;
        Some(expiry(self.pages.get(self.pages.numbers().first + last)?, rules))
    }

    /// Fails if a message with this id was published within the window before `time`.
    pub fn check(&self, digest: RequestDigest, rules: &MessageIdRules, time: Time) -> Result<(), Rejection> {
        let first = self.pages.numbers().first;
        let number =
            self.index.get(&(digest.id as u64)).map(|low| first + u64::from(low.wrapping_sub(first as u32)));
        match number.and_then(|number| self.pages.get(number)) {
            Some(entry) if entry.digest.id != digest.id || expiry(entry, rules) <= time => Ok(()),
            Some(entry) if entry.digest == digest => Err(Rejection::DuplicateMessage),
            Some(_) => Err(Rejection::MessageIdConflict),
            None => Ok(()),
        }
    }

    /// Remembers the id of the message that the record at `offset` publishes.
    pub fn insert(&mut self, digest: RequestDigest, rules: &MessageIdRules, offset: Offset, time: Time) {
        let number =
            self.pages.push(RememberedRequest { digest, time, first_sent_at: None, refusal: None, offset });
        self.index.insert(digest.id as u64, number as u32);
        self.remove_expired(rules, time, EXPIRED_PER_INSERT_MAX);
        while self.len() > rules.messages_max as usize {
            self.evicted_early += u64::from(self.first_expiry(rules) > Some(time));
            self.pop_oldest();
        }
    }

    /// Removes a batch of expired ids. Called for each `Report` record.
    pub fn sweep(&mut self, rules: &MessageIdRules, time: Time) {
        self.remove_expired(rules, time, EXPIRED_PER_REPORT_MAX);
    }

    /// Forgets all ids. The numbering continues, because stored pages never change their content.
    pub fn clear(&mut self) {
        self.index.clear();
        while self.pages.pop_first().is_some() {}
    }

    fn remove_expired(&mut self, rules: &MessageIdRules, time: Time, count_max: usize) {
        for _ in 0..count_max {
            if self.first_expiry(rules).is_none_or(|expiry| expiry > time) {
                return;
            }
            self.pop_oldest();
        }
    }

    fn first_expiry(&self, rules: &MessageIdRules) -> Option<Time> {
        Some(expiry(self.pages.get(self.pages.numbers().first)?, rules))
    }

    fn pop_oldest(&mut self) {
        // The index may point to a newer entry, if the id was published again after it had expired.
        if let Some((number, entry)) = self.pages.pop_first()
            && self.index.get(&(entry.digest.id as u64)) == Some(&(number as u32))
        {
            self.index.remove(&(entry.digest.id as u64));
        }
    }
}

fn expiry(entry: &RememberedRequest, rules: &MessageIdRules) -> Time {
    entry.time.plus_seconds(rules.window_seconds.into())
}

/// Charges a shard's hub-wide state to the memory budget, and has expired ids removed from an idle hub. The
/// hub's time advances only with records, so such a hub would otherwise hold their memory forever.
#[derive(Debug)]
pub struct MessageIdUpkeep {
    budget: Arc<MemoryBudget>,
    charged_bytes: usize,
    /// The value of `MessageIds::evicted_early` that the statistics include.
    reported_evictions: u64,
    has_timer: bool,
}

impl MessageIdUpkeep {
    pub fn new(budget: &Arc<MemoryBudget>) -> Self {
        Self { budget: Arc::clone(budget), charged_bytes: 0, reported_evictions: 0, has_timer: false }
    }

    /// Updates the charge, the statistics and the timer after records have been applied. `was_live` is false
    /// if those records were replayed.
    #[inline]
    pub fn after_batch(&mut self, ctx: &mut LiveContext, was_live: bool) {
        let ids = ctx.state.message_ids();
        let bytes = ids.len() * MESSAGE_ID_BYTES + ctx.state.producers().memory_bytes();
        if bytes == 0 && self.charged_bytes == 0 {
            return;
        }
        self.set_charge(bytes);
        if ctx.sessions.shard_id().index == 0 {
            let evictions =
                ids.evicted_early - std::mem::replace(&mut self.reported_evictions, ids.evicted_early);
            ctx.stats.message_ids_evicted_early += if was_live { evictions } else { 0 };
            self.set_timer(ctx);
        }
    }

    /// Appends an empty report if this gateway leads the hub and an id is overdue for removal.
    pub fn on_timer(&mut self, ctx: &mut LiveContext) {
        self.has_timer = false;
        if ctx.role.leads(ctx.state) && sweep_time(ctx).is_some_and(|time| time <= ctx.now) {
            super::reports::propose_unless_in_flight(ctx);
        }
        self.set_timer(ctx);
    }

    fn set_timer(&mut self, ctx: &mut LiveContext) {
        if !self.has_timer
            && ctx.role.is_live()
            && let Some(time) = sweep_time(ctx)
        {
            self.has_timer = true;
            ctx.timers
                .set(time.max(ctx.now.plus_ms(SWEEP_INTERVAL_MS)), Timer::Feature(FeatureTimer::MessageIds));
        }
    }

    fn set_charge(&mut self, bytes: usize) {
        self.budget.adjust_hub_state_bytes(bytes as isize - self.charged_bytes as isize);
        self.charged_bytes = bytes;
    }
}

impl Drop for MessageIdUpkeep {
    fn drop(&mut self) {
        self.set_charge(0);
    }
}

/// Returns the time at which the oldest id is overdue for removal.
fn sweep_time(ctx: &LiveContext) -> Option<Time> {
    Some(ctx.state.message_ids().first_expiry(ctx.state.rules().message_ids()?)?.plus_ms(SWEEP_DELAY_MS))
}
