//! Selects the sessions to end when the process is over its memory budget, across all hubs and shards.
//!
//! Deliveries do no accounting by principal. Instead, a shard that finds the budget exceeded starts a round:
//!
//! ```text
//! request --wakes all shards--> each takes a Census --the last one plans--> victims --wakes their shards--> ended
//! ```
//! The plan uses only memory that a census has attributed to live sessions. Memory that is about to be freed, or that
//! belongs to a hub which is still starting, therefore never causes an eviction.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use parking_lot::Mutex;

use super::account::{Account, HubId, Principal};
use super::ledger::{Ledger, Usage};
use super::marking::Unmarked;

/// Sessions that one round selects at most. If they are not enough, another round follows.
const VICTIMS_MAX: usize = 1024;
/// A round selects no more sessions once their state adds up to this, in bytes: removing a session from its groups stalls
/// its hub for about 5 ms per MiB.
const VICTIM_STATE_BYTES_MAX: usize = 4 << 20;
/// Principals that every shard may list. Shards share another [`VICTIMS_MAX`] in proportion to their memory.
const LISTED_PRINCIPALS_MIN: usize = 16;

/// The thresholds that follow from the budget.
#[derive(Debug, Clone, Copy)]
pub(super) struct Thresholds {
    pub budget_bytes: usize,
    /// Partial messages that count against the budget, in bytes.
    pub partial_bytes: usize,
}

impl Thresholds {
    /// The bytes that are compared with the budget. A quarter of the budget in session state is exempt: a principal that
    /// fills the budget with state is refused more before it is evicted, and messages still flow.
    pub fn pressure(self, bytes: usize, state_bytes: usize) -> usize {
        (bytes + self.partial_bytes).saturating_sub(state_bytes.min(self.budget_bytes / 4))
    }

    /// Nobody is admitted above this, and a gateway stops waiting for other gateways to evict.
    pub fn hard_limit(self) -> usize {
        self.budget_bytes.saturating_add(self.budget_bytes / 2)
    }

    /// A round frees a little more than it must, so that the next message does not start another one.
    fn target(self) -> usize {
        self.budget_bytes - self.budget_bytes / 16
    }

    /// Growth that ends the pause after a round without victims.
    fn growth(self) -> usize {
        self.budget_bytes / 64
    }
}

/// A session as a census sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Candidate {
    /// All of its memory.
    pub usage: Usage,
    /// Its key in its shard. Among equals the lowest is evicted first.
    pub session: Reverse<u64>,
    /// The part of `usage` that is session state, in bytes.
    pub state_bytes: usize,
    /// False if only another gateway may end it.
    pub is_local: bool,
}

/// The memory of one shard's sessions, by principal.
#[derive(Debug)]
pub struct Census {
    shard: u64,
    hub: HubId,
    sessions: usize,
    bytes: usize,
    state_bytes: usize,
    holdings: BTreeMap<Principal, Holding>,
    /// Beyond this many victims, a principal that is not listed might be the largest.
    victims_max: usize,
}

#[derive(Debug, Default)]
struct Holding {
    usage: Usage,
    /// Each with its shard.
    candidates: BinaryHeap<(Candidate, u64)>,
}

impl Census {
    /// Counts a session that is not ending already.
    pub fn add(&mut self, principal: Principal, candidate: Candidate) {
        self.sessions += 1;
        if candidate.usage.bytes == 0 {
            return;
        }
        self.bytes += candidate.usage.bytes;
        self.state_bytes += candidate.state_bytes;
        let holding = self.holdings.entry(principal).or_default();
        holding.usage += candidate.usage;
        holding.candidates.push((candidate, self.shard));
    }

    /// Keeps only the largest principals, which bounds the time that the plan takes.
    fn truncate(&mut self, process_bytes: usize) {
        let count =
            LISTED_PRINCIPALS_MIN + self.bytes / process_bytes.max(self.bytes).div_ceil(VICTIMS_MAX).max(1);
        if self.holdings.len() > count {
            let mut holdings: Vec<_> = std::mem::take(&mut self.holdings).into_iter().collect();
            holdings.select_nth_unstable_by_key(count, |(principal, holding)| {
                (Reverse(holding.usage.bytes), *principal)
            });
            self.holdings = holdings.into_iter().take(count).collect();
            self.victims_max = count;
        }
    }
}

/// Coordinates the rounds of a process.
#[derive(Debug, Default)]
pub(super) struct Rounds {
    state: Mutex<State>,
    /// A round starts only above this pressure: `usize::MAX` during a round, and raised after one without victims.
    starts_above: AtomicUsize,
}

#[derive(Debug, Default)]
struct State {
    members: BTreeMap<u64, Member>,
    last_shard: u64,
    /// Shards whose census is missing. Zero between rounds.
    awaited: usize,
    censuses: Vec<Census>,
    pressure_at_start: usize,
}

#[derive(Debug)]
struct Member {
    signal: Arc<Signal>,
    is_awaited: bool,
    victims: Vec<u64>,
}

#[derive(Debug)]
struct Signal {
    is_raised: AtomicBool,
    /// The shard's driver polls this already, so a round adds nothing to the cost of a turn.
    news: Arc<Unmarked>,
}

impl Signal {
    fn raise(&self) {
        self.is_raised.store(true, Ordering::Release);
        self.news.notify();
    }
}

/// The work that a round has for one shard.
#[derive(Debug, Default)]
pub struct Orders {
    /// Keys of the sessions to end.
    pub victims: Vec<u64>,
    /// An empty census, if the round still lacks this shard's. It is filled after the victims have been ended.
    pub census: Option<Census>,
}

/// A live shard's membership in the rounds. Every round waits for all members.
#[derive(Debug)]
pub struct Participant {
    rounds: Arc<Rounds>,
    shard: u64,
    hub: HubId,
    signal: Arc<Signal>,
}

impl Participant {
    pub(super) fn new(rounds: &Arc<Rounds>, hub: HubId, news: Arc<Unmarked>) -> Self {
        let signal = Arc::new(Signal { is_raised: AtomicBool::new(false), news });
        let mut state = rounds.state.lock();
        state.last_shard += 1;
        let shard = state.last_shard;
        state
            .members
            .insert(shard, Member { signal: Arc::clone(&signal), is_awaited: false, victims: Vec::new() });
        Self { rounds: Arc::clone(rounds), shard, hub, signal }
    }

    /// Starts a round, unless one is running or the rounds are paused.
    pub(super) fn request(&self, pressure: usize) {
        let is_due = || pressure > self.rounds.starts_above.load(Ordering::Relaxed);
        if !is_due() {
            return;
        }
        let mut state = self.rounds.state.lock();
        if !is_due() {
            return;
        }
        self.rounds.starts_above.store(usize::MAX, Ordering::Relaxed);
        state.pressure_at_start = pressure;
        state.awaited = state.members.len();
        for member in state.members.values_mut() {
            member.is_awaited = true;
            member.signal.raise();
        }
    }

    /// Takes this shard's orders, if there are new ones.
    pub fn take_orders(&self) -> Option<Orders> {
        let is_raised = &self.signal.is_raised;
        if !is_raised.load(Ordering::Relaxed) || !is_raised.swap(false, Ordering::Acquire) {
            return None;
        }
        let mut state = self.rounds.state.lock();
        let member = state.members.get_mut(&self.shard)?;
        let census = member.is_awaited.then(|| Census {
            shard: self.shard,
            hub: self.hub,
            sessions: 0,
            bytes: 0,
            state_bytes: 0,
            holdings: BTreeMap::new(),
            victims_max: VICTIMS_MAX,
        });
        Some(Orders { victims: std::mem::take(&mut member.victims), census })
    }

    /// Hands in a census; the last one completes the round. Returns true if the round had no victims. Rounds are then
    /// paused until the pressure grows or the caller calls [`Participant::end_pause`].
    pub(super) fn submit(&self, mut census: Census, pressure: usize, thresholds: Thresholds) -> bool {
        census.truncate(pressure);
        let mut state = self.rounds.state.lock();
        let member = state.members.get_mut(&self.shard);
        if !member.is_some_and(|member| std::mem::take(&mut member.is_awaited)) {
            return false;
        }
        state.censuses.push(census);
        state.awaited -= 1;
        if state.awaited > 0 {
            return false;
        }
        let victims = plan(std::mem::take(&mut state.censuses), thresholds);
        for (shard, session) in &victims {
            if let Some(member) = state.members.get_mut(shard) {
                member.victims.push(*session);
                member.signal.raise();
            }
        }
        let starts_above = if victims.is_empty() { state.pressure_at_start + thresholds.growth() } else { 0 };
        self.rounds.starts_above.store(starts_above, Ordering::Relaxed);
        victims.is_empty()
    }

    /// Ends the pause after a round without victims.
    pub fn end_pause(&self) {
        let state = self.rounds.state.lock();
        if state.awaited == 0 {
            self.rounds.starts_above.store(0, Ordering::Relaxed);
        }
    }
}

impl Drop for Participant {
    fn drop(&mut self) {
        let mut state = self.rounds.state.lock();
        let was_awaited = state.members.remove(&self.shard).is_some_and(|member| member.is_awaited);
        state.awaited -= usize::from(was_awaited);
        state.censuses.retain(|census| census.shard != self.shard);
        if state.awaited == 0 {
            // Nobody is left to complete the round or to end the pause. The next request starts afresh.
            state.censuses.clear();
            self.rounds.starts_above.store(0, Ordering::Relaxed);
        }
    }
}

/// Selects victims, as shard and session: again and again the largest session of the account that pays next.
fn plan(censuses: Vec<Census>, thresholds: Thresholds) -> Vec<(u64, u64)> {
    let sum = |field: fn(&Census) -> usize| censuses.iter().map(field).sum::<usize>();
    let (bytes, sessions) = (sum(|census| census.bytes), sum(|census| census.sessions));
    let pressure = thresholds.pressure(bytes, sum(|census| census.state_bytes));
    if pressure <= thresholds.budget_bytes {
        return Vec::new();
    }
    let mut ranking = Candidates::new(censuses);
    let mut excess = pressure - thresholds.target();
    // Other gateways hold the same messages and come to the same plan, so their victims count as freed, up to a point.
    let mut remote_credit = thresholds.hard_limit() - thresholds.target();
    let (mut victims, mut state_bytes) = (Vec::new(), 0);
    for _ in 0..VICTIMS_MAX {
        let Some((candidate, shard)) = ranking.pop() else { break };
        let mut freed = candidate.usage.bytes;
        if !candidate.is_local {
            freed = freed.min(remote_credit);
            remote_credit -= freed;
        } else if remote_credit == 0 && freed.saturating_mul(2 * sessions) <= bytes {
            // The memory is with other gateways' sessions. Ending a small one here would not help.
            continue;
        } else {
            victims.push((shard, candidate.session.0));
            state_bytes += candidate.state_bytes;
        }
        excess = excess.saturating_sub(freed);
        if excess == 0 || state_bytes >= VICTIM_STATE_BYTES_MAX {
            break;
        }
    }
    victims
}

/// The listed sessions of all shards, in the order of eviction.
#[derive(Default)]
struct Candidates {
    ledger: Ledger,
    by_account: BTreeMap<Account, BinaryHeap<(Candidate, u64)>>,
    victims_left: BTreeMap<u64, usize>,
}

impl Candidates {
    fn new(censuses: Vec<Census>) -> Self {
        let mut all = Self::default();
        for Census { shard, hub, mut bytes, holdings, victims_max, .. } in censuses {
            for (principal, mut holding) in holdings {
                let account = Account { hub, principal };
                all.ledger.change(account, Usage::default(), holding.usage);
                all.by_account.entry(account).or_default().append(&mut holding.candidates);
                bytes -= holding.usage.bytes;
            }
            all.ledger.add_unlisted(hub, bytes);
            all.victims_left.insert(shard, victims_max);
        }
        all
    }

    /// The next session and its shard, or `None` if the censuses do not show which one is next.
    fn pop(&mut self) -> Option<(Candidate, u64)> {
        let account = self.ledger.largest()?;
        let (candidate, shard) = self.by_account.get_mut(&account)?.pop()?;
        self.ledger.change(account, candidate.usage, Usage::default());
        let left = self.victims_left.get_mut(&shard)?;
        *left -= 1;
        if *left == 0 {
            self.by_account.clear();
        }
        Some((candidate, shard))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const THRESHOLDS: Thresholds = Thresholds { budget_bytes: 1_000, partial_bytes: 0 };

    fn participants<const N: usize>() -> [Participant; N] {
        let rounds = Arc::default();
        std::array::from_fn(|hub| Participant::new(&rounds, HubId(hub as u64), Arc::default()))
    }

    /// Submits sessions, each given as principal, bytes and state bytes. Returns true if the rounds are paused.
    fn submit(shard: &Participant, sessions: impl IntoIterator<Item = (u64, usize, usize)>) -> bool {
        let mut census = shard.take_orders().unwrap().census.unwrap();
        for ((principal, bytes, state_bytes), key) in sessions.into_iter().zip(0..) {
            let usage = Usage::exclusive(bytes);
            census.add(
                Principal(principal),
                Candidate { usage, session: Reverse(key), state_bytes, is_local: true },
            );
        }
        let pressure = census.bytes;
        shard.submit(census, pressure, THRESHOLDS)
    }

    fn victims(shard: &Participant) -> Vec<u64> {
        shard.take_orders().unwrap_or_default().victims
    }

    #[test]
    fn a_round_at_its_limit_does_not_move_on_to_other_hubs() {
        for principals in [1, 5_000] {
            let [flooded, other] = participants();
            other.request(2_000);
            submit(&flooded, (0..5_000).map(|n| (n % principals, 10, 0)));
            submit(&other, [(9_000, 500, 0)]);
            assert_eq!((victims(&flooded).len(), victims(&other).len()), (VICTIMS_MAX, 0));
        }
    }

    #[test]
    fn a_round_removes_a_limited_amount_of_state() {
        let [shard] = participants();
        shard.request(2_000);
        submit(&shard, [(1, VICTIM_STATE_BYTES_MAX / 2, VICTIM_STATE_BYTES_MAX / 2); 5]);
        assert_eq!(victims(&shard), [0, 1]);
    }

    #[test]
    fn memory_that_no_session_holds_evicts_nobody_and_pauses_the_rounds() {
        let [shard] = participants();
        shard.request(2_000);
        assert!(submit(&shard, [(1, 1_000, 0)]));
        shard.request(2_000 + THRESHOLDS.growth());
        assert!(shard.take_orders().is_none());
        shard.request(2_001 + THRESHOLDS.growth());
        assert!(submit(&shard, []));
        shard.end_pause();
        shard.request(2_000);
        assert!(shard.take_orders().is_some());
    }

    #[test]
    fn a_shard_that_closes_during_a_round_does_not_block_the_next() {
        let [stays, closes] = participants();
        stays.request(2_000);
        submit(&stays, [(1, 2_000, 0)]);
        drop(closes);
        stays.request(2_000);
        submit(&stays, [(1, 2_000, 0)]);
        assert_eq!(victims(&stays), [0]);
    }
}
