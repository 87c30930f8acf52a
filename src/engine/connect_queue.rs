//! Keeps a crowd of clients from overloading an event handler with `connect` calls, for example after an outage.
//!
//! A client needs a *turn* to call the handler, and each configured handler has `connect_calls_max` turns, 128 by default.
//! Usually one is free, and the call begins at once. Otherwise the client waits here, where it costs the handler nothing if it
//! gives up. A call that the handler has received can't be taken back. While the handler is overloaded, the [`Controller`]
//! lowers the *limit* on the turns. A call keeps its turn until it ends, even if its client has left.
//!
//! A free turn goes to the hub with the fewest calls, as in fair queuing. Within a hub, renewals go first, then the account
//! with the fewest calls, and then the newest client, because the oldest is always about to give up. An account whose last call
//! has timed out goes last, because its next call is likely to hang too.
//!
//! A call is *overtaken* once a call that began 3 s later has been useful. It hangs for a reason of its own, and not in the
//! handler's backlog, so it gives up its turn. In case it does wait in a backlog, such as that of a database behind a cache, at
//! most 128 overtaken calls whose clients are still there give up their turns.
//!
//! Slow or hanging calls can hold all turns, so that none is overtaken. So there are two ways to get a turn beyond the limit:
//!
//! * The *reserve* has up to half as many turns again, and keeps a broken hub from locking out the others. Slow calls may mean an
//!   overloaded handler or a few broken hubs, and only another hub's call can tell which. So the reserve opens while the limit is
//!   lowered, or a call in flight is 3 s old. As in TCP's slow start, a hub begins with one call, and each answer within 3 s
//!   earns the hub two more. A slower call earns none. If the reserve's calls are slow too, the reserve shrinks.
//! * A *probe* is a call that is allowed because no turn has come free for 3 s. An account with few calls may then exceed the
//!   limit as far as the rule of a [`Pool`] allows. And if the handler has not answered for those 3 s either, the next waiter
//!   makes a probe, one every 3 s. A useful probe overtakes the calls that hang.

mod controller;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use oncewire_core::session::{Account, Charge, HubId, Pool};
use parking_lot::Mutex;
use prometheus_client::metrics::gauge::Gauge;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

pub use self::controller::CallOutcome;
use self::controller::{CALLS_MIN, Controller, EndedCall, Limit};
use crate::config::ConnectTimes;
use crate::telemetry::GaugeShare;

/// The most accounts whose timeouts a queue remembers. One more makes it forget them all.
const TIMED_OUT_MAX: usize = 4096;

/// The calls and the waiting clients of one handler. The caller must limit how many wait.
pub struct ConnectQueue {
    /// The calls in flight, by account.
    calls: Arc<Pool>,
    /// The metric of the waiting clients, which all queues share.
    waiting: Gauge,
    /// This queue's part of the metric of the limits.
    limit_share: Mutex<GaugeShare>,
    times: ConnectTimes,
    state: Mutex<State>,
}

struct State {
    /// The hubs that have a call or a waiter.
    hubs: BTreeMap<HubId, HubState>,
    /// The hubs that have a waiter, in the order in which they are served.
    ranking: BTreeMap<HubRank, HubId>,
    /// The hubs of `ranking` that may use the reserve, because they have fewer calls than their `window`.
    reserve_ranking: BTreeMap<HubRank, HubId>,
    /// The accounts whose last call has timed out.
    timed_out: BTreeSet<Account>,
    /// The arrival number of the newest client.
    last_number: u64,
    /// The calls that count towards the limit, apart from those in `reserve`.
    regular: BTreeMap<Ticket, Call>,
    /// The overtaken calls that have given up their turns, until their clients leave.
    overtaken: BTreeMap<Ticket, Call>,
    /// The calls of the reserve. They count towards the reserve's size, and also towards the limit.
    reserve: BTreeSet<Ticket>,
    /// The size of the reserve. Its slow calls lower it, and its quick and useful calls raise it.
    reserve_limit: Limit,
    controller: Controller,
    /// The time at which a waiter last got a turn within the limit.
    last_turn_at: Instant,
    /// The time of the handler's last answer, or of the last probe for lack of one.
    quiet_since: Instant,
}

struct Call {
    granted_at: Instant,
    /// Set once the call has begun.
    client_left: Option<CancellationToken>,
}

impl Call {
    fn has_client_left(&self) -> bool {
        let left = self.client_left.as_ref();
        left.is_some_and(CancellationToken::is_cancelled)
    }
}

struct HubState {
    /// The accounts that have a call or a waiter.
    accounts: BTreeMap<Account, AccountState>,
    /// The accounts that have a waiter, in the order in which they are served.
    ranking: BTreeMap<AccountRank, Account>,
    /// The number of calls in flight.
    calls: usize,
    /// The hub may use the reserve while it has fewer calls than this. It starts at 1, and `ConnectTurn::finish` sets it.
    window: usize,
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
    /// Either of these, for an account whose last call has timed out. The queue sets this kind by itself.
    AfterTimeout,
}

/// A waiter's place within its account: its kind, and the number of its arrival.
type Ticket = (ConnectKind, Reverse<u64>);
/// An account's place within its hub: the kind of its first waiter, its calls in flight, and that waiter's number.
type AccountRank = (ConnectKind, usize, Reverse<u64>);
/// A hub's place among the hubs: its calls in flight, and the place of its first account.
type HubRank = (usize, AccountRank);

impl AccountState {
    fn rank(&self) -> Option<AccountRank> {
        let (&(kind, number), _) = self.waiters.first_key_value()?;
        Some((kind, self.calls.amount(), number))
    }
}

impl HubState {
    fn rank(&self) -> Option<HubRank> {
        let (&first, _) = self.ranking.first_key_value()?;
        Some((self.calls, first))
    }

    /// Returns the waiter that gets the hub's next turn. An account whose calls fill half of the `limit` goes after the
    /// new sessions, or a flood of its renewals would keep them all out.
    fn next_waiter(&self, limit: usize) -> Option<(Account, Ticket)> {
        let mut next = self.ranking.first_key_value()?;
        let (&(_, calls, _), _) = next;
        if 2 * calls >= limit {
            let new_sessions = (ConnectKind::NewSession, 0, Reverse(u64::MAX))..;
            next = self.ranking.range(new_sessions).next().unwrap_or(next);
        }
        let (&(kind, _, number), &account) = next;
        Some((account, (kind, number)))
    }
}

impl State {
    fn idle(calls_max: usize) -> Self {
        Self {
            hubs: BTreeMap::new(),
            ranking: BTreeMap::new(),
            reserve_ranking: BTreeMap::new(),
            timed_out: BTreeSet::new(),
            last_number: 0,
            regular: BTreeMap::new(),
            overtaken: BTreeMap::new(),
            reserve: BTreeSet::new(),
            reserve_limit: Limit::new(CALLS_MIN.max(calls_max / 2)),
            controller: Controller::new(calls_max),
            last_turn_at: Instant::now(),
            quiet_since: Instant::now(),
        }
    }

    fn limit(&self) -> usize {
        self.controller.limit()
    }

    /// Returns the number of calls that count towards the limit.
    fn counted(&self) -> usize {
        self.regular.len() + self.reserve.len()
    }

    fn is_waiting(&self, account: Account, ticket: Ticket) -> bool {
        let hub = self.hubs.get(&account.hub);
        let own = hub.and_then(|hub| hub.accounts.get(&account));
        own.is_some_and(|own| own.waiters.contains_key(&ticket))
    }

    /// Returns the waiter that gets a turn within the limit now, if any.
    fn next_regular(&self) -> Option<(Account, Ticket)> {
        // The reserve's calls don't raise the limit. If they could take all of its turns, a lowered limit would stay low.
        if self.counted() >= self.limit() && self.regular.len() >= CALLS_MIN {
            return None;
        }
        self.next_waiter()
    }

    /// Returns the waiter that is first in line.
    fn next_waiter(&self) -> Option<(Account, Ticket)> {
        let (_, hub) = self.ranking.first_key_value()?;
        self.hubs.get(hub)?.next_waiter(self.limit())
    }

    /// Returns the waiter that gets a turn from the reserve now, if any.
    fn next_in_reserve(&self, slow_call: Duration) -> Option<(Account, Ticket)> {
        let (&(calls, _), hub) = self.reserve_ranking.first_key_value()?;
        // A hub's next calls may hang, so the hub must leave as many turns free as it has calls: it gets at most 32 of 64.
        if self.reserve.len() + calls >= self.reserve_limit.calls() {
            return None;
        }
        // A handler that answers quickly needs no reserve, because its turns soon come free.
        let is_quick = |call: &Call| call.granted_at.elapsed() < slow_call;
        if self.limit() == self.controller.calls_max() && self.regular.values().all(is_quick) {
            return None;
        }
        self.hubs.get(hub)?.next_waiter(self.limit())
    }

    /// Frees the turns of the calls that began at least `lead` before a useful call, which began at `useful_start`.
    fn overtake(&mut self, useful_start: Instant, lead: Duration) {
        self.overtaken.retain(|_, call| !call.has_client_left());
        let room = self.controller.calls_max() - self.overtaken.len();
        let is_overtaken = |call: &Call| useful_start.duration_since(call.granted_at) >= lead;
        self.regular
            .retain(|_, call| !(is_overtaken(call) && call.has_client_left()));
        let overtaken = self.regular.extract_if(.., |_, call| is_overtaken(call));
        self.overtaken.extend(overtaken.take(room));
    }
}

impl ConnectQueue {
    /// Creates an idle queue with `calls_max` turns, at least 4. It adds its waiters to the gauge `waiting`, and its limit to
    /// the gauge `limit`.
    pub fn new(calls_max: usize, times: ConnectTimes, waiting: Gauge, limit: &Gauge) -> Arc<Self> {
        let mut limit_share = GaugeShare::new(limit);
        limit_share.set(calls_max);
        Arc::new(Self {
            calls: Pool::new(calls_max),
            waiting,
            limit_share: Mutex::new(limit_share),
            times,
            state: Mutex::new(State::idle(calls_max)),
        })
    }

    /// Returns a client's turn, for which it may have to wait.
    pub fn join(self: &Arc<Self>, account: Account, mut kind: ConnectKind) -> ConnectTurn {
        let (grant, mut granted) = oneshot::channel();
        let mut state = self.state.lock();
        if state.timed_out.contains(&account) {
            kind = ConnectKind::AfterTimeout;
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

    /// Changes an account, and keeps its hub, the rankings and the metric up to date.
    fn update(&self, state: &mut State, account: Account, change: impl FnOnce(&mut AccountState)) {
        let hub = state.hubs.entry(account.hub).or_insert_with(|| HubState {
            accounts: BTreeMap::new(),
            ranking: BTreeMap::new(),
            calls: 0,
            window: 1,
        });
        if let Some(rank) = hub.rank() {
            state.ranking.remove(&rank);
            state.reserve_ranking.remove(&rank);
        }
        let own = hub.accounts.entry(account).or_insert_with(|| AccountState {
            calls: self.calls.charge(account, 0),
            waiters: BTreeMap::new(),
        });
        if let Some(rank) = own.rank() {
            hub.ranking.remove(&rank);
        }
        hub.calls -= own.calls.amount();
        let waiters_before = own.waiters.len() as i64;

        change(own);

        self.waiting
            .inc_by(own.waiters.len() as i64 - waiters_before);
        hub.calls += own.calls.amount();
        if let Some(rank) = own.rank() {
            hub.ranking.insert(rank, account);
        } else if own.calls.amount() == 0 {
            hub.accounts.remove(&account);
        }
        if let Some(rank) = hub.rank() {
            state.ranking.insert(rank, account.hub);
            if hub.calls < hub.window {
                state.reserve_ranking.insert(rank, account.hub);
            }
        } else if hub.calls == 0 {
            state.hubs.remove(&account.hub);
        }
    }

    /// Gives the free turns to waiters.
    fn serve(&self, state: &mut State) {
        while let Some((account, ticket)) = state.next_regular() {
            state.last_turn_at = Instant::now();
            self.grant_regular(state, account, ticket);
        }
        while let Some((account, ticket)) = state.next_in_reserve(self.times.slow_call) {
            state.reserve.insert(ticket);
            self.grant(state, account, ticket);
        }
    }

    /// Gives out the turns that the passing of time has allowed: those of the reserve, and probes. The caller is the waiter
    /// with this `ticket`.
    fn serve_beyond_limit(&self, account: Account, ticket: Ticket) {
        let state = &mut *self.state.lock();
        self.serve(state);
        if state.last_turn_at.elapsed() < self.times.stall || !state.is_waiting(account, ticket) {
            return;
        }
        let uncounted = self.calls.used() - state.counted();
        let capacity = state.limit() + uncounted;
        if self.calls.admits_within(capacity, account, 1) {
            self.grant_regular(state, account, ticket);
        } else if state.quiet_since.elapsed() >= self.times.stall
            && let Some((account, ticket)) = state.next_waiter()
        {
            state.quiet_since = Instant::now();
            self.grant_regular(state, account, ticket);
        }
    }

    /// Turns a waiter into a call that is not from the reserve.
    fn grant_regular(&self, state: &mut State, account: Account, ticket: Ticket) {
        let call = Call {
            granted_at: Instant::now(),
            client_left: None,
        };
        state.regular.insert(ticket, call);
        self.grant(state, account, ticket);
    }

    /// Turns a waiter into a call.
    fn grant(&self, state: &mut State, account: Account, ticket: Ticket) {
        self.update(state, account, |own| {
            if let Some(grant) = own.waiters.remove(&ticket) {
                own.calls.set(own.calls.amount() + 1);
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
            self.queue.serve_beyond_limit(self.account, self.ticket);
            if timeout(self.queue.times.stall, granted).await.is_ok() {
                self.granted = None;
            }
        }
        self.memory = None;
        self.started_at = Instant::now();
    }

    /// Lets the queue see when the client of this call leaves, which cancels `client_left`.
    pub fn watch_client(&self, client_left: &CancellationToken) {
        let mut state = self.queue.state.lock();
        if let Some(call) = state.regular.get_mut(&self.ticket) {
            call.client_left = Some(client_left.clone());
        }
    }

    /// Ends a call that has failed, and waits for `delay` and then for a new turn. Others use the turn meanwhile.
    pub async fn retry_after(self, delay: Duration) -> Self {
        let queue = Arc::clone(&self.queue);
        let account = self.account;
        let (kind, _) = self.ticket;
        self.finish(CallOutcome::InVain);
        sleep(delay).await;
        let mut turn = queue.join(account, kind);
        turn.wait().await;
        turn
    }

    /// Ends the call, and adapts the limits.
    pub fn finish(self, outcome: CallOutcome) {
        let times = self.queue.times;
        let duration = self.started_at.elapsed();
        let call = EndedCall {
            outcome,
            started_at: self.started_at,
            duration,
            is_slow: outcome == CallOutcome::TimedOut || duration >= times.slow_call,
        };
        let mut state = self.queue.state.lock();
        if outcome == CallOutcome::TimedOut {
            if state.timed_out.len() >= TIMED_OUT_MAX {
                state.timed_out.clear();
            }
            state.timed_out.insert(self.account);
        } else {
            state.timed_out.remove(&self.account);
            state.quiet_since = Instant::now();
        }
        if outcome == CallOutcome::Useful && !state.reserve.contains(&self.ticket) {
            state.overtake(self.started_at, times.stall);
        }
        // A quick failure says nothing about the handler's load.
        if outcome == CallOutcome::InVain && !call.is_slow {
            return;
        }
        if let Some(hub) = state.hubs.get_mut(&self.account.hub) {
            // `calls` still includes this call. So if a hub's only call was quick, the hub may now make two.
            hub.window = if call.is_slow { 0 } else { hub.calls + 1 };
        }
        if !state.reserve.contains(&self.ticket) {
            let is_crowded = !state.ranking.is_empty();
            state.controller.adapt(&call, is_crowded);
        } else if call.is_slow {
            state.reserve_limit.lower(1);
        } else {
            state.reserve_limit.raise();
        }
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
        state.regular.remove(&self.ticket);
        state.overtaken.remove(&self.ticket);
        state.reserve.remove(&self.ticket);
        if state.hubs.is_empty() {
            *state = State::idle(state.controller.calls_max());
        }
        queue.serve(&mut state);
        queue.limit_share.lock().set(state.limit());
    }
}

#[cfg(test)]
mod tests;
