//! Selects the sessions to end when the process is over its memory budget, across all hubs.
//!
//! To keep deliveries cheap, message memory is not tracked per principal as it changes. Instead, a hub that
//! finds the budget exceeded starts a round, in which every hub counts the memory of its sessions in a
//! [`UsageReport`]:
//!
//! 1. Every hub submits its report.
//! 2. The hub that reports last selects the victims, the sessions to end, from all reports.
//! 3. Each hub ends the victims among its own sessions.
//!
//! The selection uses only memory that a report has attributed to sessions that are not ending. Memory about
//! to be freed, or that belongs to a hub which is still starting, therefore never causes an eviction.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use parking_lot::Mutex;

use super::account::{Account, HubId, Principal};
use super::ledger::{Ledger, Usage};
use crate::session::AckFloorQueue;

/// The maximum number of sessions that one round selects. If they are not enough, another round follows.
const VICTIMS_MAX: usize = 1024;
/// A round stops selecting once the session state of its victims (groups, permissions and executed ack ids)
/// adds up to this many bytes. Removing sessions from their groups stalls the hub in proportion to that state.
const VICTIM_STATE_BYTES_MAX: usize = 4 << 20;
/// A report lists only the principals that use the most memory in its hub. This is the number that any
/// report may list. A hub may list more in proportion to its size: [`VICTIMS_MAX`] times its fraction of
/// the process's memory is added.
const LISTED_PRINCIPALS_MIN: usize = 16;

/// The current size of the memory budget, from which the thresholds for eviction are derived, and the memory
/// of partially received messages.
#[derive(Debug, Clone, Copy)]
pub(super) struct Thresholds {
    pub budget_bytes: usize,
    /// The bytes of partially received messages that count against the budget.
    pub partial_bytes: usize,
}

impl Thresholds {
    /// Returns the pressure: the bytes to compare with the budget. `bytes` is the memory in use, without
    /// `partial_bytes`, and `state_bytes` the part of it that is session state. The pressure is `bytes` plus
    /// `partial_bytes`, minus the session state up to a quarter of the budget.
    ///
    /// That deduction makes growing session state lead to refusals before it leads to evictions. Joins and
    /// new sessions start to be refused once session state alone fills the budget. That much state gives a
    /// pressure of only three quarters of the budget, which leaves a quarter for messages.
    pub fn pressure(self, bytes: usize, state_bytes: usize) -> usize {
        (bytes + self.partial_bytes).saturating_sub(state_bytes.min(self.budget_bytes / 4))
    }

    /// Returns the hard limit, 1.5 times the budget. Above it:
    ///
    /// * The pool of session state counts as full, so it refuses its largest holder.
    /// * In a cluster, a gateway evicts its own sessions even if other gateways' sessions are larger. It
    ///   keeps copies of those sessions but may not end them (R5). Below the hard limit, it relies on their
    ///   gateways to evict them.
    pub fn hard_limit(self) -> usize {
        self.budget_bytes.saturating_add(self.budget_bytes / 2)
    }

    /// Returns the pressure that a round aims for, in bytes. It is below the budget, so that the next message
    /// does not start another round.
    fn target(self) -> usize {
        self.budget_bytes - self.budget_bytes / 16
    }

    /// Returns the number of bytes by which the pressure must grow, after a round that found no victims,
    /// before it starts another round.
    fn pause_growth_bytes(self) -> usize {
        self.budget_bytes / 64
    }
}

/// A session's entry in a report.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct EvictionCandidate {
    /// The session's total memory.
    pub usage: Usage,
    /// The session's key in its hub. On a tie, the lowest key is evicted first.
    pub session: Reverse<u64>,
    /// The part of `usage` that is session state, in bytes.
    pub state_bytes: usize,
    /// False if only another gateway may end the session.
    pub is_local: bool,
}

/// The memory of one hub's sessions, by principal.
#[derive(Debug)]
pub struct UsageReport {
    /// The id that the coordinator has given the hub's participant, unique in the process.
    participant_id: u64,
    hub: HubId,
    /// The number of sessions counted. Like `bytes` and `state_bytes`, it includes the sessions that
    /// `principals` does not list.
    sessions: usize,
    bytes: usize,
    state_bytes: usize,
    principals: BTreeMap<Principal, PrincipalUsage>,
    /// The maximum number of sessions that the round may select from this hub. It is `VICTIMS_MAX`, unless
    /// `truncate` has dropped principals. Then it is the number of principals kept: after that many evictions
    /// each of them may have lost a session, so a dropped principal might be the largest.
    victims_max: usize,
}

#[derive(Debug, Default)]
struct PrincipalUsage {
    usage: Usage,
    /// The principal's sessions, each with its participant's id.
    candidates: BinaryHeap<(EvictionCandidate, u64)>,
}

impl UsageReport {
    /// Adds a session to the report. The caller must leave out sessions that are already ending.
    pub fn add(&mut self, principal: Principal, candidate: EvictionCandidate) {
        self.sessions += 1;
        if candidate.usage.bytes == 0 {
            return;
        }
        self.bytes += candidate.usage.bytes;
        self.state_bytes += candidate.state_bytes;
        let entry = self.principals.entry(principal).or_default();
        entry.usage += candidate.usage;
        entry.candidates.push((candidate, self.participant_id));
    }

    /// Keeps only the largest principals, which bounds the time that selecting victims takes. If any
    /// principal is dropped, sets `victims_max` to the number of those kept. `process_bytes` is the pressure
    /// of the whole process.
    fn truncate(&mut self, process_bytes: usize) {
        let count = LISTED_PRINCIPALS_MIN
            + self.bytes / process_bytes.max(self.bytes).div_ceil(VICTIMS_MAX).max(1);
        if self.principals.len() > count {
            let mut principals: Vec<_> = std::mem::take(&mut self.principals).into_iter().collect();
            principals.select_nth_unstable_by_key(count, |(principal, entry)| {
                (Reverse(entry.usage.bytes), *principal)
            });
            self.principals = principals.into_iter().take(count).collect();
            self.victims_max = count;
        }
    }
}

/// Coordinates the eviction rounds of a process.
#[derive(Debug, Default)]
pub(super) struct Coordinator {
    state: Mutex<State>,
    /// A round starts only above this pressure, in bytes. The value is:
    ///
    /// * `usize::MAX` during a round, so that no second one starts.
    /// * After a round without victims, that round's initial pressure plus `Thresholds::pause_growth_bytes`.
    ///   The rounds are then paused, because another one at the same pressure would probably find no
    ///   victims either.
    /// * 0 at all other times.
    start_threshold: AtomicUsize,
}

/// The participating hubs, and the progress of the current round.
#[derive(Debug, Default)]
struct State {
    /// The participating hubs, by participant id.
    members: BTreeMap<u64, Member>,
    /// The last participant id that was assigned.
    last_id: u64,
    /// The number of hubs that have not submitted their report. Zero between rounds.
    pending_reports: usize,
    reports: Vec<UsageReport>,
    pressure_at_start: usize,
}

/// The coordinator's entry for one participating hub.
#[derive(Debug)]
struct Member {
    signal: Arc<Signal>,
    is_report_pending: bool,
    /// Keys of the sessions that the hub has yet to end.
    victims: Vec<u64>,
}

/// Tells a hub that a round has work for it.
#[derive(Debug)]
struct Signal {
    is_raised: AtomicBool,
    /// Wakes the hub. This queue exists for ack floors, but the hub's driver polls it anyway, so eviction
    /// uses it too.
    wakeup: Arc<AckFloorQueue>,
}

impl Signal {
    fn raise(&self) {
        self.is_raised.store(true, Ordering::Release);
        self.wakeup.notify();
    }
}

/// The work that a round has for one hub.
#[derive(Debug, Default)]
pub struct EvictionWork {
    /// Keys of the sessions to end.
    pub victims: Vec<u64>,
    /// An empty report, if a round is waiting for this hub's. The hub first ends `victims`, which an
    /// earlier round selected, and then fills in the report.
    pub report: Option<UsageReport>,
}

/// A hub's membership in the eviction rounds. A round waits for the hubs that were members at its start,
/// unless they leave.
#[derive(Debug)]
pub struct EvictionParticipant {
    coordinator: Arc<Coordinator>,
    participant_id: u64,
    hub: HubId,
    signal: Arc<Signal>,
}

impl EvictionParticipant {
    pub(super) fn new(
        coordinator: &Arc<Coordinator>,
        hub: HubId,
        wakeup: Arc<AckFloorQueue>,
    ) -> Self {
        let signal = Arc::new(Signal {
            is_raised: AtomicBool::new(false),
            wakeup,
        });
        let mut state = coordinator.state.lock();
        state.last_id += 1;
        let participant_id = state.last_id;
        state.members.insert(
            participant_id,
            Member {
                signal: Arc::clone(&signal),
                is_report_pending: false,
                victims: Vec::new(),
            },
        );
        Self {
            coordinator: Arc::clone(coordinator),
            participant_id,
            hub,
            signal,
        }
    }

    /// Starts a round, unless one is running, or the rounds are paused and `pressure` has not grown enough to
    /// end the pause.
    pub(super) fn request_round(&self, pressure: usize) {
        let should_start = || pressure > self.coordinator.start_threshold.load(Ordering::Relaxed);
        if !should_start() {
            return;
        }
        let mut state = self.coordinator.state.lock();
        if !should_start() {
            return;
        }
        self.coordinator
            .start_threshold
            .store(usize::MAX, Ordering::Relaxed);
        state.pressure_at_start = pressure;
        state.pending_reports = state.members.len();
        for member in state.members.values_mut() {
            member.is_report_pending = true;
            member.signal.raise();
        }
    }

    /// Takes this hub's work, if there is any.
    pub fn take_work(&self) -> Option<EvictionWork> {
        let is_raised = &self.signal.is_raised;
        if !is_raised.load(Ordering::Relaxed) || !is_raised.swap(false, Ordering::Acquire) {
            return None;
        }
        let mut state = self.coordinator.state.lock();
        let member = state.members.get_mut(&self.participant_id)?;
        let report = member.is_report_pending.then(|| UsageReport {
            participant_id: self.participant_id,
            hub: self.hub,
            sessions: 0,
            bytes: 0,
            state_bytes: 0,
            principals: BTreeMap::new(),
            victims_max: VICTIMS_MAX,
        });
        Some(EvictionWork {
            victims: std::mem::take(&mut member.victims),
            report,
        })
    }

    /// Submits this hub's report. The round's last report completes the round: the victims are selected,
    /// and their hubs are woken. Returns true if this report completed a round that had no victims. Rounds
    /// are then paused until the pressure grows or the caller calls [`EvictionParticipant::end_pause`].
    pub(super) fn submit(
        &self,
        mut report: UsageReport,
        pressure: usize,
        thresholds: Thresholds,
    ) -> bool {
        report.truncate(pressure);
        let mut state = self.coordinator.state.lock();
        let member = state.members.get_mut(&self.participant_id);
        if !member.is_some_and(|member| std::mem::take(&mut member.is_report_pending)) {
            return false;
        }
        state.reports.push(report);
        state.pending_reports -= 1;
        if state.pending_reports > 0 {
            return false;
        }
        let victims = select_victims(std::mem::take(&mut state.reports), thresholds);
        for (participant_id, session) in &victims {
            if let Some(member) = state.members.get_mut(participant_id) {
                member.victims.push(*session);
                member.signal.raise();
            }
        }
        let start_threshold = if victims.is_empty() {
            state.pressure_at_start + thresholds.pause_growth_bytes()
        } else {
            0
        };
        self.coordinator
            .start_threshold
            .store(start_threshold, Ordering::Relaxed);
        victims.is_empty()
    }

    /// Ends the pause after a round without victims.
    pub fn end_pause(&self) {
        let state = self.coordinator.state.lock();
        if state.pending_reports == 0 {
            self.coordinator.start_threshold.store(0, Ordering::Relaxed);
        }
    }
}

impl Drop for EvictionParticipant {
    fn drop(&mut self) {
        let mut state = self.coordinator.state.lock();
        let was_report_pending = state
            .members
            .remove(&self.participant_id)
            .is_some_and(|member| member.is_report_pending);
        state.pending_reports -= usize::from(was_report_pending);
        state
            .reports
            .retain(|report| report.participant_id != self.participant_id);
        if state.pending_reports == 0 {
            // The hub that leaves might have been the one to complete the round or to end the pause. Reset
            // the state, so that the next `request_round` starts a new round.
            state.reports.clear();
            self.coordinator.start_threshold.store(0, Ordering::Relaxed);
        }
    }
}

/// Returns the victims as pairs of participant id and session key, or none if the reported pressure is within
/// the budget. Sessions that only another gateway may end are never returned.
///
/// Repeatedly takes the largest session of the account (a principal in one hub) that must give memory back
/// next, as [`Ledger::largest`] decides. Stops in these cases:
///
/// * Ending the sessions taken so far would lower the pressure to `Thresholds::target`.
/// * `VICTIMS_MAX` or `VICTIM_STATE_BYTES_MAX` is reached.
/// * No listed session is left, or the next one might belong to a principal that a report has left out
///   because it lists only the largest.
fn select_victims(reports: Vec<UsageReport>, thresholds: Thresholds) -> Vec<(u64, u64)> {
    let sum = |field: fn(&UsageReport) -> usize| reports.iter().map(field).sum::<usize>();
    let bytes = sum(|report| report.bytes);
    let sessions = sum(|report| report.sessions);
    let pressure = thresholds.pressure(bytes, sum(|report| report.state_bytes));
    if pressure <= thresholds.budget_bytes {
        return Vec::new();
    }
    let mut candidates = CandidateQueue::new(reports);
    let mut excess = pressure - thresholds.target();
    // A session that only another gateway may end is counted as freed: that gateway holds the same messages
    // and is expected to select it too. `remote_allowance` is the number of bytes that may still be counted
    // this way. It covers the whole excess as long as the pressure is within the hard limit. Any pressure
    // beyond that has to be removed by ending this gateway's own sessions.
    let mut remote_allowance = thresholds.hard_limit() - thresholds.target();
    let mut victims = Vec::new();
    let mut state_bytes = 0;
    for _ in 0..VICTIMS_MAX {
        let Some((candidate, participant_id)) = candidates.pop() else {
            break;
        };
        let mut freed = candidate.usage.bytes;
        if !candidate.is_local {
            freed = freed.min(remote_allowance);
            remote_allowance -= freed;
        } else if remote_allowance == 0 && freed.saturating_mul(2 * sessions) <= bytes {
            // The allowance is used up, so much of the memory belongs to other gateways' sessions. Ending a
            // local session of at most half the average size would free too little.
            continue;
        } else {
            victims.push((participant_id, candidate.session.0));
            state_bytes += candidate.state_bytes;
        }
        excess = excess.saturating_sub(freed);
        if excess == 0 || state_bytes >= VICTIM_STATE_BYTES_MAX {
            break;
        }
    }
    victims
}

/// The sessions in the reports of all hubs, in the order of eviction.
#[derive(Default)]
struct CandidateQueue {
    /// Ranks the accounts, each a principal in one hub, by the memory of their remaining sessions.
    ledger: Ledger,
    /// Each account's remaining sessions, with their participant ids.
    by_account: BTreeMap<Account, BinaryHeap<(EvictionCandidate, u64)>>,
    /// The number of candidates that may still be taken from each hub. Once any hub's number reaches
    /// zero, `pop` returns no more sessions.
    victims_left: BTreeMap<u64, usize>,
}

impl CandidateQueue {
    fn new(reports: Vec<UsageReport>) -> Self {
        let mut queue = Self::default();
        for UsageReport {
            participant_id,
            hub,
            mut bytes,
            principals,
            victims_max,
            ..
        } in reports
        {
            for (principal, mut entry) in principals {
                let account = Account { hub, principal };
                queue.ledger.update(account, Usage::default(), entry.usage);
                queue
                    .by_account
                    .entry(account)
                    .or_default()
                    .append(&mut entry.candidates);
                bytes -= entry.usage.bytes;
            }
            queue.ledger.add_unlisted(hub, bytes);
            queue.victims_left.insert(participant_id, victims_max);
        }
        queue
    }

    /// Removes and returns the next session, with its participant's id. Returns `None` if no listed session
    /// is left, or if the next one might belong to a principal that `UsageReport::truncate` has dropped.
    fn pop(&mut self) -> Option<(EvictionCandidate, u64)> {
        let account = self.ledger.largest()?;
        let (candidate, participant_id) = self.by_account.get_mut(&account)?.pop()?;
        self.ledger
            .update(account, candidate.usage, Usage::default());
        let remaining = self.victims_left.get_mut(&participant_id)?;
        *remaining -= 1;
        if *remaining == 0 {
            self.by_account.clear();
        }
        Some((candidate, participant_id))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const THRESHOLDS: Thresholds = Thresholds {
        budget_bytes: 1_000,
        partial_bytes: 0,
    };

    fn participants<const N: usize>() -> [EvictionParticipant; N] {
        let coordinator = Arc::default();
        std::array::from_fn(|hub| {
            EvictionParticipant::new(&coordinator, HubId(hub as u64), Arc::default())
        })
    }

    /// Submits sessions, each given as principal, bytes and state bytes. Returns true if the rounds are
    /// paused.
    fn submit(
        hub: &EvictionParticipant,
        sessions: impl IntoIterator<Item = (u64, usize, usize)>,
    ) -> bool {
        let mut report = hub.take_work().unwrap().report.unwrap();
        for ((principal, bytes, state_bytes), key) in sessions.into_iter().zip(0..) {
            let usage = Usage::exclusive(bytes);
            report.add(
                Principal(principal),
                EvictionCandidate {
                    usage,
                    session: Reverse(key),
                    state_bytes,
                    is_local: true,
                },
            );
        }
        let pressure = report.bytes;
        hub.submit(report, pressure, THRESHOLDS)
    }

    fn victims(hub: &EvictionParticipant) -> Vec<u64> {
        hub.take_work().unwrap_or_default().victims
    }

    #[test]
    fn a_round_at_its_limit_does_not_move_on_to_other_hubs() {
        for principals in [1, 5_000] {
            let [flooded, other] = participants();
            other.request_round(2_000);
            submit(&flooded, (0..5_000).map(|n| (n % principals, 10, 0)));
            submit(&other, [(9_000, 500, 0)]);
            assert_eq!(
                (victims(&flooded).len(), victims(&other).len()),
                (VICTIMS_MAX, 0)
            );
        }
    }

    #[test]
    fn a_round_removes_a_limited_amount_of_state() {
        let [hub] = participants();
        hub.request_round(2_000);
        submit(
            &hub,
            [(1, VICTIM_STATE_BYTES_MAX / 2, VICTIM_STATE_BYTES_MAX / 2); 5],
        );
        assert_eq!(victims(&hub), [0, 1]);
    }

    #[test]
    fn memory_that_no_session_holds_causes_no_eviction_and_pauses_the_rounds() {
        let [hub] = participants();
        hub.request_round(2_000);
        assert!(submit(&hub, [(1, 1_000, 0)]));
        hub.request_round(2_000 + THRESHOLDS.pause_growth_bytes());
        assert!(hub.take_work().is_none());
        hub.request_round(2_001 + THRESHOLDS.pause_growth_bytes());
        assert!(submit(&hub, []));
        hub.end_pause();
        hub.request_round(2_000);
        assert!(hub.take_work().is_some());
    }

    #[test]
    fn a_hub_that_closes_during_a_round_does_not_block_the_next() {
        let [open_hub, closing_hub] = participants();
        open_hub.request_round(2_000);
        submit(&open_hub, [(1, 2_000, 0)]);
        drop(closing_hub);
        open_hub.request_round(2_000);
        submit(&open_hub, [(1, 2_000, 0)]);
        assert_eq!(victims(&open_hub), [0]);
    }
}
