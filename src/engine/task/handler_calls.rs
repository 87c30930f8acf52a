//! A hub's calls to the application's event handlers, and its queues of notifications: `disconnected`
//! events, and presence events.
//!
//! Each call runs in its own task, so that no handler blocks the hub.
//!
//! Each queue has one backoff, so that a handler that is down gets only a few rounds of attempts. Retries
//! always wait for it. A first attempt waits for it only if the latest attempt failed, and the queue is long.
//! A principal that the queue's pool admits goes ahead of the larger ones that it refuses.

use std::collections::VecDeque;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, FutureExt};
use oncewire_core::hub::{CallId, ConnectedEvent, EventError, HandlerResponse, Input, UserEvent};
use oncewire_core::log::{Disconnected, PresenceNotification};
use oncewire_core::session::{Account, Charge, Pool};
use oncewire_protocol::wire::HubName;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use crate::engine::{EventHandlers, HubClock, account_of};

/// The maximum number of notifications in flight from one queue, besides those that its pool admits to the
/// reserve. The rest wait without a task.
pub(crate) const NOTIFICATIONS_IN_FLIGHT_PER_QUEUE_MAX: usize = 128;
/// The size of a hub's replies in flight at which their largest holder waits, in bytes.
pub(crate) const REPLIES_BYTES_MAX: usize = 8 << 20;
/// Smaller replies never wait, in bytes.
const LARGE_REPLY_BYTES_MIN: usize = 4 << 10;
/// The first backoff after a failed notification. It doubles whenever an attempt fails after the previous
/// backoff has passed.
const BACKOFF_MIN: Duration = Duration::from_secs(1);
/// The maximum backoff.
const BACKOFF_MAX: Duration = Duration::from_secs(60);

/// The in-flight event handler calls and queued notifications of one hub.
pub(super) struct HandlerCalls {
    hub: HubName,
    /// Converts the time of each event to the wall clock, once, so that its retries carry the same time.
    clock: HubClock,
    handlers: Arc<dyn EventHandlers>,
    /// Signals that the handler configuration was replaced.
    config_changes: watch::Receiver<u64>,
    disconnected: NotificationQueue<Disconnected>,
    /// Presence events have their own queue because they may go to another handler than `disconnected`
    /// events. The backoff for one handler then does not delay the other.
    presence_events: NotificationQueue<PresenceNotification>,
    /// The large replies that are being appended. The hub appends a reply as soon as it gets it, and a handler can
    /// answer faster than the store writes. To the hub, a reply that waits looks like a slower handler.
    replies: Arc<Pool>,
    /// The charges of the replies that the hub has got in this iteration. Each append of the iteration must keep them
    /// until it has finished, and the iteration's end must clear them.
    pub reply_charges: Vec<Arc<Charge>>,
    /// Results of finished tasks. Each task sends only one, so the number of tasks limits the length of this
    /// unbounded channel.
    results_rx: mpsc::UnboundedReceiver<CallResult>,
    results_tx: mpsc::UnboundedSender<CallResult>,
}

/// The result of a call's task.
pub(super) enum CallResult {
    /// The handler's response to a client's event or invocation, and the charge for its reply if that is large.
    UserEvent(CallId, Result<HandlerResponse, EventError>, Option<Charge>),
    /// An attempt to send a `disconnected` event has ended. The `bool` is false if the event must be retried.
    Disconnected(Box<Pending<Disconnected>>, bool),
    /// Like `Disconnected`, for a presence event.
    PresenceEvent(Box<Pending<PresenceNotification>>, bool),
}

impl HandlerCalls {
    pub(super) fn new(hub: HubName, clock: HubClock, handlers: Arc<dyn EventHandlers>) -> Self {
        let (results_tx, results_rx) = mpsc::unbounded_channel();
        let mut config_changes = handlers.config_changes();
        // Make the hub receive the initial configuration as a change.
        config_changes.mark_changed();
        Self {
            hub,
            clock,
            handlers,
            config_changes,
            disconnected: NotificationQueue::new(),
            presence_events: NotificationQueue::new(),
            replies: Pool::new(REPLIES_BYTES_MAX),
            reply_charges: Vec::new(),
            results_rx,
            results_tx,
        }
    }

    /// Waits until a task has finished, or a backoff has passed so that a notification can start.
    /// Appends up to `count_max` results to `results`.
    pub(super) async fn wait(&mut self, results: &mut Vec<CallResult>, count_max: usize) {
        let retry_times = [
            self.disconnected.retry_at(),
            self.presence_events.retry_at(),
        ];
        let retry_at = retry_times.into_iter().flatten().min();
        let received = self.results_rx.recv_many(results, count_max);
        if let Some(retry_at) = retry_at {
            let _ = tokio::time::timeout_at(retry_at, received).await;
        } else {
            received.await;
        }
    }

    /// If the handler configuration has changed, returns the input that tells the hub whether it has a
    /// `disconnected` handler. The first call counts as a change. A change also ends the backoff of both
    /// queues.
    pub(super) fn poll_config_change(&mut self) -> Option<Input> {
        if !self.config_changes.has_changed().unwrap_or(false) {
            return None;
        }
        self.config_changes.mark_unchanged();
        self.disconnected.backoff = None;
        self.presence_events.backoff = None;
        let has_handler = self.handlers.has_disconnected_handler(&self.hub);
        Some(Input::SetNotifyDisconnected(has_handler))
    }

    /// Converts the results of finished tasks into inputs for the hub. `results` holds those that `wait`
    /// has collected. More are added, up to a total of `count_max`, and `results` is left empty.
    ///
    /// A notification that must be retried produces no input, and is queued again. Also starts the queued
    /// notifications that may be sent now.
    pub(super) fn take_inputs(
        &mut self,
        results: &mut Vec<CallResult>,
        count_max: usize,
    ) -> Vec<Input> {
        // Check for results here as well as in `wait`. Otherwise a hub whose inbox is never empty would
        // never see them.
        while results.len() < count_max
            && let Ok(result) = self.results_rx.try_recv()
        {
            results.push(result);
        }
        let mut inputs = Vec::new();
        let mut notified_ids = Vec::new();
        let mut presence_keys = Vec::new();
        for result in results.drain(..) {
            match result {
                CallResult::UserEvent(call, response, charge) => {
                    self.reply_charges.extend(charge.map(Arc::new));
                    inputs.push(Input::CallDone { call, response });
                }
                CallResult::Disconnected(event, is_done) => {
                    if let Some(event) = self.disconnected.finish(*event, is_done) {
                        notified_ids.push(event.subject.identity.connection_id);
                    }
                }
                CallResult::PresenceEvent(event, is_done) => {
                    if let Some(event) = self.presence_events.finish(*event, is_done) {
                        presence_keys.push(event.key());
                    }
                }
            }
        }
        if !notified_ids.is_empty() {
            inputs.push(Input::Notified(notified_ids));
        }
        if !presence_keys.is_empty() {
            inputs.push(Input::PresenceEventsDone(presence_keys));
        }
        self.start_notifications();
        inputs
    }

    pub(super) fn send_user_event(&self, call: CallId, mut event: UserEvent) {
        event.time = self.clock.offset().to_wall_time(event.time);
        let account = account_of(&self.hub, &event.subject);
        let handlers = Arc::clone(&self.handlers);
        let replies = Arc::clone(&self.replies);
        let response = AssertUnwindSafe(self.handlers.user_event(&self.hub, event)).catch_unwind();
        let results_tx = self.results_tx.clone();
        tokio::spawn(async move {
            // A panic in the handler call must not leave the session waiting forever.
            let result = response.await.unwrap_or(Err(EventError::Failed));
            let reply = result
                .as_ref()
                .ok()
                .and_then(|response| response.reply.as_ref());
            let bytes = reply.map_or(0, |reply| reply.payload.content_bytes(&reply.metadata));
            let mut charge = None;
            if bytes >= LARGE_REPLY_BYTES_MIN {
                // The memory for handlers' responses limits how many replies can wait.
                let _memory = handlers.charge_response(account, bytes);
                charge = Some(replies.acquire(account, bytes).await);
            }
            let _ = results_tx.send(CallResult::UserEvent(call, result, charge));
        });
    }

    pub(super) fn notify_connected(&self, mut connected: ConnectedEvent) {
        connected.time = self.clock.offset().to_wall_time(connected.time);
        self.handlers.connected(&self.hub, connected);
    }

    pub(super) fn queue_disconnected(&mut self, mut disconnected: Disconnected) {
        disconnected.time = self.clock.offset().to_wall_time(disconnected.time);
        let account = account_of(&self.hub, &disconnected.subject);
        self.disconnected.push(account, disconnected);
        self.start_notifications();
    }

    pub(super) fn queue_presence_event(&mut self, mut event: PresenceNotification) {
        event.time = self.clock.offset().to_wall_time(event.time);
        let account = account_of(&self.hub, &event.subject);
        self.presence_events.push(account, event);
        self.start_notifications();
    }

    /// Starts the queued notifications that may be sent now.
    fn start_notifications(&mut self) {
        while let Some(pending) = self.disconnected.start_next() {
            let attempt = self.handlers.disconnected(&self.hub, pending.event.clone());
            self.spawn_attempt(attempt, |is_done| {
                CallResult::Disconnected(Box::new(pending), is_done)
            });
        }
        while let Some(pending) = self.presence_events.start_next() {
            let attempt = self
                .handlers
                .presence_event(&self.hub, pending.event.clone());
            self.spawn_attempt(attempt, |is_done| {
                CallResult::PresenceEvent(Box::new(pending), is_done)
            });
        }
    }

    /// Runs one attempt to send a notification in a task. `attempt` yields false if the notification must be
    /// retried, and `to_result` turns that value into the task's result. A panic counts as a failure.
    fn spawn_attempt(
        &self,
        attempt: BoxFuture<'static, bool>,
        to_result: impl FnOnce(bool) -> CallResult + Send + 'static,
    ) {
        let results_tx = self.results_tx.clone();
        tokio::spawn(async move {
            let is_done = AssertUnwindSafe(attempt)
                .catch_unwind()
                .await
                .unwrap_or(false);
            let _ = results_tx.send(to_result(is_done));
        });
    }
}

/// A notification that is waiting or in flight.
pub(super) struct Pending<T> {
    event: T,
    charge: Charge,
    has_failed: bool,
}

/// The notifications of one kind, which are retried until they need no further attempt.
struct NotificationQueue<T> {
    /// Counts the pending notifications. Those that it does not admit wait behind the others.
    pool: Arc<Pool>,
    /// The notifications that wait for their first attempt.
    unsent: VecDeque<Pending<T>>,
    /// The notifications that wait for a retry.
    failed: VecDeque<Pending<T>>,
    in_flight: usize,
    /// True if the latest attempt failed.
    is_failing: bool,
    /// The length and end of the latest backoff. It is set after a failed attempt, and stays set after its
    /// end, so that the next failure can double it.
    backoff: Option<(Duration, Instant)>,
}

impl<T> NotificationQueue<T> {
    fn new() -> Self {
        Self {
            pool: Pool::new(NOTIFICATIONS_IN_FLIGHT_PER_QUEUE_MAX),
            unsent: VecDeque::new(),
            failed: VecDeque::new(),
            in_flight: 0,
            is_failing: false,
            backoff: None,
        }
    }

    fn push(&mut self, account: Account, event: T) {
        self.enqueue(Pending {
            event,
            charge: self.pool.charge(account, 1),
            has_failed: false,
        });
    }

    fn enqueue(&mut self, pending: Pending<T>) {
        let is_admitted = self.admits(&pending);
        let waiting = if pending.has_failed {
            &mut self.failed
        } else {
            &mut self.unsent
        };
        if is_admitted {
            waiting.push_front(pending);
        } else {
            waiting.push_back(pending);
        }
    }

    fn admits(&self, pending: &Pending<T>) -> bool {
        self.pool.admits(pending.charge.account(), 0)
    }

    fn has_room(&self) -> bool {
        self.in_flight < NOTIFICATIONS_IN_FLIGHT_PER_QUEUE_MAX
    }

    /// Returns the end of the latest backoff, if any. Returns `None` if no notification could start then
    /// anyway, because none is waiting or too many are in flight.
    fn retry_at(&self) -> Option<Instant> {
        if !self.has_room() || (self.unsent.is_empty() && self.failed.is_empty()) {
            return None;
        }
        self.backoff.map(|(_, until)| until)
    }

    /// Removes and returns the next notification that may be sent now, and counts it as in flight.
    fn start_next(&mut self) -> Option<Pending<T>> {
        let is_backing_off = self
            .backoff
            .is_some_and(|(_, until)| Instant::now() < until);
        let is_open = self.has_room() && !(is_backing_off && self.is_failing);
        let next = match self.unsent.front() {
            Some(first) if is_open || self.admits(first) => self.unsent.pop_front()?,
            _ if self.has_room() && !is_backing_off => self.failed.pop_front()?,
            _ => return None,
        };
        self.in_flight += 1;
        Some(next)
    }

    /// Ends an attempt. If `is_done` is true, the notification needs no retry, and is returned. Otherwise it
    /// is queued again.
    fn finish(&mut self, mut pending: Pending<T>, is_done: bool) -> Option<T> {
        self.in_flight -= 1;
        self.is_failing = !is_done;
        if !is_done {
            pending.has_failed = true;
            self.enqueue(pending);
            self.increase_backoff();
            return None;
        }
        if pending.has_failed {
            self.backoff = None;
        } else if let Some((_, until)) = self.backoff {
            // The handler is up, but may always fail the others. They must not be retried at every success.
            self.backoff = Some((BACKOFF_MIN, until.min(Instant::now() + BACKOFF_MIN)));
        }
        Some(pending.event)
    }

    /// Starts or doubles the backoff. Failures during a backoff don't extend it, so concurrent attempts count
    /// as one.
    fn increase_backoff(&mut self) {
        let now = Instant::now();
        let delay = match self.backoff {
            Some((_, until)) if now < until => return,
            Some((last_delay, _)) => (last_delay * 2).min(BACKOFF_MAX),
            None => BACKOFF_MIN,
        };
        self.backoff = Some((delay, now + delay));
    }
}

#[cfg(test)]
mod tests {
    use oncewire_core::session::Principal;
    use oncewire_protocol::wire::UserId;

    use super::*;

    const LIMIT: usize = NOTIFICATIONS_IN_FLIGHT_PER_QUEUE_MAX;

    /// Queues a notification that consists of its user's name.
    fn push(queue: &mut NotificationQueue<String>, user: &str) {
        let hub = HubName::new("chat").unwrap();
        let account = Account::new(&hub, Principal::user(&UserId::new(user)));
        queue.push(account, user.to_owned());
    }

    /// Ends each attempt that can start now with `is_done`. Returns their notifications.
    fn attempt_all(queue: &mut NotificationQueue<String>, is_done: bool) -> Vec<String> {
        let started: Vec<_> = std::iter::from_fn(|| queue.start_next()).collect();
        let mut events = Vec::new();
        for pending in started {
            events.push(pending.event.clone());
            queue.finish(pending, is_done);
        }
        events
    }

    #[tokio::test(start_paused = true)]
    async fn notifications_that_always_fail_hold_up_no_other_principal() {
        for count in [1, 10 * LIMIT] {
            let mut queue = NotificationQueue::new();
            for _ in 0..count {
                push(&mut queue, "mallory");
            }
            for _ in 0..30 {
                tokio::time::advance(BACKOFF_MAX).await;
                attempt_all(&mut queue, false);
            }
            push(&mut queue, "ann");
            push(&mut queue, "bob");
            let first = queue.start_next().unwrap();
            assert_eq!(attempt_all(&mut queue, false), ["ann"]);
            assert_eq!(queue.finish(first, true).unwrap(), "bob");
            assert!(queue.start_next().is_none(), "retries still wait");
            tokio::time::advance(BACKOFF_MIN).await;
            assert_eq!(queue.start_next().unwrap().event, "ann");
        }
    }

    #[test]
    fn stalled_notifications_hold_up_only_their_own_principal() {
        let mut queue = NotificationQueue::new();
        for _ in 0..2 * LIMIT {
            push(&mut queue, "mallory");
        }
        let stalled: Vec<_> = std::iter::from_fn(|| queue.start_next()).collect();
        assert_eq!(stalled.len(), LIMIT);
        push(&mut queue, "ann");
        assert_eq!(attempt_all(&mut queue, true), ["ann"]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_handler_that_is_down_gets_one_round_for_each_backoff() {
        let mut queue = NotificationQueue::new();
        let mut attempts = 0;
        for user in 0..3 * LIMIT {
            push(&mut queue, &user.to_string());
            attempts += attempt_all(&mut queue, false).len();
        }
        assert_eq!(attempts, LIMIT);
        for seconds in [1, 2, 4, 8, 16, 32, 60, 60] {
            tokio::time::advance(Duration::from_secs(seconds - 1)).await;
            assert!(queue.start_next().is_none());
            tokio::time::advance(Duration::from_secs(1)).await;
            assert_eq!(attempt_all(&mut queue, false).len(), LIMIT);
        }
        tokio::time::advance(BACKOFF_MAX).await;
        for _ in 0..3 {
            assert_eq!(attempt_all(&mut queue, true).len(), LIMIT);
        }
        assert_eq!(queue.pool.used(), 0);
    }
}
