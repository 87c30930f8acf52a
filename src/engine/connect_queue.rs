//! Limits the `connect` calls of one configured event handler. The other clients wait here, where they cost the handler
//! nothing when they give up. A call that the handler has received can't be taken back.
//!
//! * Renewals go first, then the account with the fewest calls, and then the newest client, because the oldest is
//!   always about to give up.
//! * A handler may be so overloaded that clients give up even during their calls. A call is useful if it is answered
//!   before its client leaves, and has not queued for long in the handler. Any other call usually lowers the limit by one,
//!   and every second useful call raises it by one. So about two thirds of the calls are useful, however slow the handler is.
//! * If the calls of one account or hub hang, the others may exceed the limit as far as the rule of a [`Pool`] allows.
//!   That excess is called the reserve.
//! * If all calls hang, one more is made from time to time, as a probe. Once the handler answers again, the older calls no
//!   longer count. Otherwise a handler that has dropped its calls would get no new one until they time out.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use oncewire_protocol::session::{Account, Charge, Pool};
use parking_lot::Mutex;
use prometheus_client::metrics::gauge::Gauge;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};

use crate::config::ConnectTimes;

/// The highest limit on the calls in flight. A handler that needs 200 ms can admit 640 clients a second.
const CALLS_MAX: usize = 128;
/// The lowest limit on the calls in flight.
const CALLS_MIN: usize = 4;
/// The lowest limit while the handler's answer time is steady. Such a handler may be slow without being overloaded, and
/// fewer calls would then only admit fewer clients. If it is overloaded, half of the calls make it answer faster, and the
/// limit can fall further.
const CALLS_MIN_IF_STEADY: usize = CALLS_MAX / 2;
/// The time without a new turn after which the calls in flight count as hanging.
const STALL: Duration = Duration::from_secs(3);

/// The calls and the waiting clients of one handler. The caller must limit how many wait.
pub struct ConnectQueue {
    /// The calls in flight. Its capacity is the current limit.
    calls: Arc<Pool>,
    /// The metric of the waiting clients, which all queues share.
    waiting: Gauge,
    times: ConnectTimes,
    state: Mutex<State>,
}

struct State {
    /// The accounts that have a call or a waiter.
    accounts: BTreeMap<Account, AccountState>,
    /// The accounts that have a waiter, in the order in which they are served.
    ranking: BTreeMap<Rank, Account>,
    /// The arrival number of the newest client.
    last_number: u64,
    /// The calls that count towards the limit, each with the time of its turn.
    counted: BTreeMap<Ticket, Instant>,
    /// The time at which a waiter last got a turn within the limit.
    last_turn_at: Instant,
    /// The time of the handler's last answer, or of the first call if the queue has been idle since.
    last_answer_at: Instant,
    last_probe_at: Instant,
    /// The number of useful calls.
    useful_calls: u64,
    /// `None` if no call has been answered since the queue was last idle.
    answer_times: Option<AnswerTimes>,
}

/// The durations of the answered calls since the queue was last idle.
#[derive(Clone, Copy)]
struct AnswerTimes {
    fastest: Duration,
    latest: Duration,
}

impl AnswerTimes {
    /// Returns true if the `limit` should fall after a call of this `duration` that was not useful.
    fn suggests_fewer_calls(self, limit: usize, duration: Duration) -> bool {
        // A call that took much longer than the others shows no overload. For example, only one hub's calls may hang.
        let is_typical = duration < 2 * self.latest;
        let is_steady = self.latest <= 2 * self.fastest;
        is_typical && (!is_steady || limit > CALLS_MIN_IF_STEADY)
    }
}

struct AccountState {
    calls: Charge,
    waiters: BTreeMap<Ticket, oneshot::Sender<()>>,
}

/// The purpose of a `connect` call. The first variant goes first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ConnectKind {
    /// A resume with a new access token.
    Renewal,
    /// A new session.
    NewSession,
}

/// A waiter's place within its account: its kind, and the number of its arrival.
type Ticket = (ConnectKind, Reverse<u64>);
/// An account's place among the accounts: the kind of its first waiter, its calls in flight, and that waiter's number.
type Rank = (ConnectKind, usize, Reverse<u64>);

impl AccountState {
    fn rank(&self) -> Option<Rank> {
        let (&(kind, number), _) = self.waiters.first_key_value()?;
        Some((kind, self.calls.amount(), number))
    }
}

impl State {
    /// Returns the account that gets the next turn. An account whose calls fill half of the `limit` goes after the
    /// new sessions, or a flood of its renewals would keep them all out.
    fn next_account(&self, limit: usize) -> Option<Account> {
        let (&(_, calls, _), first) = self.ranking.first_key_value()?;
        if 2 * calls < limit {
            return Some(*first);
        }
        let new_sessions = (ConnectKind::NewSession, 0, Reverse(u64::MAX))..;
        let other = self.ranking.range(new_sessions).next();
        Some(*other.map_or(first, |(_, account)| account))
    }
}

impl ConnectQueue {
    /// Creates an idle queue, which counts its waiters in `waiting`.
    pub fn new(waiting: Gauge, times: ConnectTimes) -> Arc<Self> {
        Arc::new(Self {
            calls: Pool::new(CALLS_MAX),
            waiting,
            times,
            state: Mutex::new(State {
                accounts: BTreeMap::new(),
                ranking: BTreeMap::new(),
                last_number: 0,
                counted: BTreeMap::new(),
                last_turn_at: Instant::now(),
                last_answer_at: Instant::now(),
                last_probe_at: Instant::now(),
                useful_calls: 0,
                answer_times: None,
            }),
        })
    }

    /// Returns a client's turn, for which it may have to wait.
    pub fn join(self: &Arc<Self>, account: Account, kind: ConnectKind) -> ConnectTurn {
        let (grant, mut granted) = oneshot::channel();
        let mut state = self.state.lock();
        if state.accounts.is_empty() {
            state.last_answer_at = Instant::now();
        }
        state.last_number += 1;
        let ticket = (kind, Reverse(state.last_number));
        self.update(&mut state, account, |own| {
            own.waiters.insert(ticket, grant);
        });
        self.serve(&mut state);
        ConnectTurn {
            queue: Arc::clone(self),
            account,
            ticket,
            granted: granted.try_recv().is_err().then_some(granted),
            memory: None,
            started_at: Instant::now(),
        }
    }

    /// Changes an account, and keeps the ranking and the metric up to date.
    fn update(&self, state: &mut State, account: Account, change: impl FnOnce(&mut AccountState)) {
        let own = state.accounts.entry(account);
        let own = own.or_insert_with(|| AccountState {
            calls: self.calls.charge(account, 0),
            waiters: BTreeMap::new(),
        });
        if let Some(rank) = own.rank() {
            state.ranking.remove(&rank);
        }
        let waiters_before = own.waiters.len() as i64;
        change(own);
        self.waiting
            .inc_by(own.waiters.len() as i64 - waiters_before);
        if let Some(rank) = own.rank() {
            state.ranking.insert(rank, account);
        } else if own.calls.amount() == 0 {
            state.accounts.remove(&account);
        }
    }

    /// Gives turns to waiters until the limit is reached.
    fn serve(&self, state: &mut State) {
        let limit = self.calls.capacity();
        while state.counted.len() < limit
            && let Some(account) = state.next_account(limit)
            && let Some(own) = state.accounts.get(&account)
            && let Some((&ticket, _)) = own.waiters.first_key_value()
        {
            state.last_turn_at = Instant::now();
            self.grant(state, account, ticket);
        }
    }

    /// Gives a waiter a turn beyond the limit if the calls hang: from the reserve, or as a probe.
    fn serve_beyond_limit(&self, account: Account, ticket: Ticket) {
        let mut state = self.state.lock();
        if state.last_turn_at.elapsed() < STALL {
            return;
        }
        if self.calls.admits(account, 1) {
            return self.grant(&mut state, account, ticket);
        }
        let is_silent = state.last_answer_at.elapsed() >= self.times.silence;
        if is_silent && state.last_probe_at.elapsed() >= STALL {
            state.last_probe_at = Instant::now();
            self.grant(&mut state, account, ticket);
        }
    }

    /// Turns a waiter into a call. Does nothing if it already is one.
    fn grant(&self, state: &mut State, account: Account, ticket: Ticket) {
        let mut grant = None;
        self.update(state, account, |own| {
            grant = own.waiters.remove(&ticket);
            if grant.is_some() {
                own.calls.set(own.calls.amount() + 1);
            }
        });
        if let Some(grant) = grant {
            state.counted.insert(ticket, Instant::now());
            let _ = grant.send(());
        }
    }
}

/// A client's place in a [`ConnectQueue`], first as a waiter and then as a call. Dropping it frees the place.
pub struct ConnectTurn {
    queue: Arc<ConnectQueue>,
    account: Account,
    ticket: Ticket,
    /// Set until the client has seen that its turn has come.
    granted: Option<oneshot::Receiver<()>>,
    memory: Option<Charge>,
    started_at: Instant,
}

impl ConnectTurn {
    /// Returns true if the call must not begin before `wait` has returned.
    pub fn must_wait(&self) -> bool {
        self.granted.is_some()
    }

    /// Keeps the charge for the waiter's `memory` until its turn has come.
    pub fn hold_while_waiting(&mut self, memory: Charge) {
        self.memory = Some(memory);
    }

    /// Waits until the call may begin.
    pub async fn wait(&mut self) {
        while let Some(granted) = &mut self.granted {
            self.queue.serve_beyond_limit(self.account, self.ticket);
            if timeout(STALL, granted).await.is_ok() {
                self.granted = None;
            }
        }
        self.memory = None;
        self.started_at = Instant::now();
    }

    /// Ends a call that has failed, and waits for `delay` and then for a new turn. Others use the turn meanwhile.
    pub async fn retry_after(self, delay: Duration) -> Self {
        let queue = Arc::clone(&self.queue);
        let account = self.account;
        let (kind, _) = self.ticket;
        self.finish(false, false);
        sleep(delay).await;
        let mut turn = queue.join(account, kind);
        turn.wait().await;
        turn
    }

    /// Ends the call, and adapts the limit. `is_answered` is true if the handler has accepted or refused the client.
    pub fn finish(self, is_answered: bool, has_client_left: bool) {
        let duration = self.started_at.elapsed();
        let mut state = self.queue.state.lock();
        let mut is_useful = false;
        if is_answered {
            if state.last_answer_at.elapsed() >= self.queue.times.silence
                && let Some(&own_time) = state.counted.get(&self.ticket)
            {
                state.counted.retain(|_, time| *time >= own_time);
            }
            state.last_answer_at = Instant::now();
            let fastest = state.answer_times.map_or(duration, |times| times.fastest);
            let has_queued = duration > self.queue.times.slow_call.max(2 * fastest);
            is_useful = !has_client_left && !has_queued;
            state.answer_times = Some(AnswerTimes {
                fastest: fastest.min(duration),
                latest: duration,
            });
        }
        let calls = &self.queue.calls;
        let mut limit = calls.capacity();
        if is_useful {
            state.useful_calls += 1;
            limit += usize::from(state.useful_calls.is_multiple_of(2));
        } else if state
            .answer_times
            .is_some_and(|times| times.suggests_fewer_calls(limit, duration))
        {
            limit -= 1;
        }
        calls.set_capacity(limit.clamp(CALLS_MIN, CALLS_MAX));
    }
}

impl Drop for ConnectTurn {
    fn drop(&mut self) {
        let queue = &self.queue;
        let mut state = queue.state.lock();
        queue.update(&mut state, self.account, |own| {
            if own.waiters.remove(&self.ticket).is_none() {
                own.calls.set(own.calls.amount() - 1);
            }
        });
        state.counted.remove(&self.ticket);
        queue.serve(&mut state);
        if state.accounts.is_empty() {
            queue.calls.set_capacity(CALLS_MAX);
            state.answer_times = None;
        }
    }
}

#[cfg(test)]
mod tests;
