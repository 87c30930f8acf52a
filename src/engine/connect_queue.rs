//! Limits the `connect` calls of one configured event handler. The other clients wait here, where they cost the handler
//! nothing when they give up. A call that the handler has received can't be taken back.
//!
//! * Renewals go first, then the account with the fewest calls, and then the newest client, because the oldest is
//!   always about to give up.
//! * A handler may be so overloaded that clients give up even during their calls. A call is useful if it is answered
//!   before its client leaves, and otherwise wasted. A wasted call usually lowers the limit by one, and every second
//!   useful call raises it by one. So about two thirds of the calls are useful, however slow the handler is.
//! * If the calls of one account or hub hang, the others may exceed the limit as far as the rule of a [`Pool`] allows.
//!   That excess is called the reserve.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use oncewire_protocol::session::{Account, Charge, Pool};
use parking_lot::Mutex;
use prometheus_client::metrics::gauge::Gauge;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout};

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
    state: Mutex<State>,
}

struct State {
    /// The accounts that have a call or a waiter.
    accounts: BTreeMap<Account, AccountState>,
    /// The accounts that have a waiter, in the order in which they are served.
    ranking: BTreeMap<Rank, Account>,
    /// The arrival number of the newest client.
    last_number: u64,
    /// The time at which a waiter last got a turn within the limit.
    last_turn_at: Instant,
    /// The number of calls that were answered before their clients left.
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
    /// Returns true if the `limit` should fall after a wasted call of this `duration`.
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
    pub fn new(waiting: Gauge) -> Arc<Self> {
        Arc::new(Self {
            calls: Pool::new(CALLS_MAX),
            waiting,
            state: Mutex::new(State {
                accounts: BTreeMap::new(),
                ranking: BTreeMap::new(),
                last_number: 0,
                last_turn_at: Instant::now(),
                useful_calls: 0,
                answer_times: None,
            }),
        })
    }

    /// Returns a client's turn, for which it may have to wait.
    pub fn join(self: &Arc<Self>, account: Account, kind: ConnectKind) -> ConnectTurn {
        let (grant, mut granted) = oneshot::channel();
        let mut state = self.state.lock();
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
        while self.calls.used() < limit
            && let Some(account) = state.next_account(limit)
        {
            state.last_turn_at = Instant::now();
            self.update(state, account, |own| {
                if let Some((_, grant)) = own.waiters.pop_first() {
                    own.calls.set(own.calls.amount() + 1);
                    let _ = grant.send(());
                }
            });
        }
    }

    /// Gives a waiter a turn beyond the limit, if the calls hang and the pool admits its account.
    fn serve_from_reserve(&self, account: Account, ticket: Ticket) {
        let mut state = self.state.lock();
        if state.last_turn_at.elapsed() < STALL {
            return;
        }
        self.update(&mut state, account, |own| {
            if own.waiters.contains_key(&ticket)
                && own.calls.try_add(1)
                && let Some(grant) = own.waiters.remove(&ticket)
            {
                let _ = grant.send(());
            }
        });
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
            self.queue.serve_from_reserve(self.account, self.ticket);
            if timeout(STALL, granted).await.is_ok() {
                self.granted = None;
            }
        }
        self.memory = None;
        self.started_at = Instant::now();
    }

    /// Ends the call, and adapts the limit. `is_answered` is true if the handler has accepted or refused the client.
    pub fn finish(self, is_answered: bool, has_client_left: bool) {
        let duration = self.started_at.elapsed();
        let mut state = self.queue.state.lock();
        if is_answered {
            let fastest = state.answer_times.map_or(duration, |times| times.fastest);
            state.answer_times = Some(AnswerTimes {
                fastest: fastest.min(duration),
                latest: duration,
            });
        }
        let calls = &self.queue.calls;
        let mut limit = calls.capacity();
        if is_answered && !has_client_left {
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
        queue.serve(&mut state);
        if state.accounts.is_empty() {
            queue.calls.set_capacity(CALLS_MAX);
            state.answer_times = None;
        }
    }
}

#[cfg(test)]
mod tests;
