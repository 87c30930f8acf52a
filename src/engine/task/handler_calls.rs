//! A hub's calls to the application's event handlers, and its queues of notifications: `disconnected`
//! events, and presence events.
//!
//! Each call runs in its own task, so that no handler blocks the hub.
//!
//! A notification that must be retried moves to the back of its queue, so that it does not block others. No
//! further notification of that queue is then started until a delay, the backoff, has passed. The backoff
//! ends early if the handler configuration changes, or if another notification of that queue, which was
//! already in flight, succeeds or fails permanently.

use std::collections::{HashMap, VecDeque};
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, FutureExt};
use oncewire_protocol::hub::{
    CallId, ConnectedEvent, EventError, HandlerResponse, Input, UserEvent,
};
use oncewire_protocol::log::{Disconnected, PresenceNotification};
use oncewire_protocol::wire::HubName;
use tokio::sync::{mpsc, watch};
use tokio::task::AbortHandle;
use tokio::time::Instant;

use crate::engine::EventHandlers;

/// The maximum number of notifications in flight from one queue. The rest wait without a task.
pub(crate) const NOTIFICATIONS_IN_FLIGHT_PER_QUEUE_MAX: usize = 256;
/// The first backoff after a failed notification. It doubles whenever an attempt fails after the previous
/// backoff has passed.
const BACKOFF_MIN: Duration = Duration::from_secs(1);
/// The maximum backoff.
const BACKOFF_MAX: Duration = Duration::from_secs(60);

/// The in-flight event handler calls and queued notifications of one hub.
pub(super) struct HandlerCalls {
    hub: HubName,
    handlers: Arc<dyn EventHandlers>,
    /// Signals that the handler configuration was replaced.
    config_changes: watch::Receiver<u64>,
    /// The tasks of the events and invocations in flight.
    user_calls: HashMap<CallId, AbortHandle>,
    disconnected: NotificationQueue<Disconnected>,
    /// Presence events have their own queue because they may go to another handler than `disconnected`
    /// events. The backoff for one handler then does not delay the other.
    presence_events: NotificationQueue<PresenceNotification>,
    /// Results of finished tasks. Each task sends only one, so the number of tasks limits the length of this
    /// unbounded channel.
    results_rx: mpsc::UnboundedReceiver<CallResult>,
    results_tx: mpsc::UnboundedSender<CallResult>,
}

/// The result of a call's task.
pub(super) enum CallResult {
    /// The handler's response to a client's event or invocation.
    UserEvent(CallId, Result<HandlerResponse, EventError>),
    /// An attempt to send a `disconnected` event has ended. The `bool` is false if the event must be retried.
    Disconnected(Box<Disconnected>, bool),
    /// Like `Disconnected`, for a presence event.
    PresenceEvent(Box<PresenceNotification>, bool),
}

impl HandlerCalls {
    pub(super) fn new(hub: HubName, handlers: Arc<dyn EventHandlers>) -> Self {
        let (results_tx, results_rx) = mpsc::unbounded_channel();
        let mut config_changes = handlers.config_changes();
        // Make the hub receive the initial configuration as a change.
        config_changes.mark_changed();
        Self {
            hub,
            handlers,
            config_changes,
            user_calls: HashMap::new(),
            disconnected: NotificationQueue::new(),
            presence_events: NotificationQueue::new(),
            results_rx,
            results_tx,
        }
    }

    /// Waits until a task has finished, or a backoff has passed so that a queued notification can start.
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
                CallResult::UserEvent(call, response) => {
                    self.user_calls.remove(&call);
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

    pub(super) fn send_user_event(&mut self, call: CallId, event: UserEvent) {
        let response = AssertUnwindSafe(self.handlers.user_event(&self.hub, event)).catch_unwind();
        let results_tx = self.results_tx.clone();
        let task = tokio::spawn(async move {
            // A panic in the handler call must not leave the session waiting forever.
            let result = response.await.unwrap_or(Err(EventError::Failed));
            let _ = results_tx.send(CallResult::UserEvent(call, result));
        });
        self.user_calls.insert(call, task.abort_handle());
    }

    /// Drops a call's HTTP request, if it is still in flight.
    pub(super) fn abort(&mut self, call: CallId) {
        if let Some(task) = self.user_calls.remove(&call) {
            task.abort();
        }
    }

    pub(super) fn notify_connected(&self, connected: ConnectedEvent) {
        self.handlers.connected(&self.hub, connected);
    }

    pub(super) fn queue_disconnected(&mut self, disconnected: Disconnected) {
        self.disconnected.waiting.push_back(disconnected);
        self.start_notifications();
    }

    pub(super) fn queue_presence_event(&mut self, event: PresenceNotification) {
        self.presence_events.waiting.push_back(event);
        self.start_notifications();
    }

    /// Starts the queued notifications that may be sent now.
    fn start_notifications(&mut self) {
        while let Some(event) = self.disconnected.start_next() {
            let attempt = self.handlers.disconnected(&self.hub, event.clone());
            self.spawn_attempt(attempt, |is_done| {
                CallResult::Disconnected(Box::new(event), is_done)
            });
        }
        while let Some(event) = self.presence_events.start_next() {
            let attempt = self.handlers.presence_event(&self.hub, event.clone());
            self.spawn_attempt(attempt, |is_done| {
                CallResult::PresenceEvent(Box::new(event), is_done)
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

/// The notifications of one kind, which are retried until they need no further attempt.
struct NotificationQueue<T> {
    waiting: VecDeque<T>,
    in_flight: usize,
    /// The length and end of the latest backoff. It is set after a failed attempt, and stays set after its
    /// end, so that the next failure can double it.
    backoff: Option<(Duration, Instant)>,
}

impl<T> NotificationQueue<T> {
    fn new() -> Self {
        Self {
            waiting: VecDeque::new(),
            in_flight: 0,
            backoff: None,
        }
    }

    /// Returns the end of the latest backoff, if any. Returns `None` if no notification could start then
    /// anyway, because none is waiting or too many are in flight.
    fn retry_at(&self) -> Option<Instant> {
        if !self.can_start() {
            return None;
        }
        self.backoff.map(|(_, until)| until)
    }

    /// Returns true if a notification is waiting and the number in flight is below its limit. Ignores the
    /// backoff.
    fn can_start(&self) -> bool {
        !self.waiting.is_empty() && self.in_flight < NOTIFICATIONS_IN_FLIGHT_PER_QUEUE_MAX
    }

    /// Removes and returns the next notification to send, and counts it as in flight. Returns `None` if none
    /// is waiting, too many are in flight, or a backoff is running.
    fn start_next(&mut self) -> Option<T> {
        if !self.can_start()
            || self
                .backoff
                .is_some_and(|(_, until)| Instant::now() < until)
        {
            return None;
        }
        self.in_flight += 1;
        self.waiting.pop_front()
    }

    /// Ends an attempt. If `is_done` is true, the notification needs no retry: it is returned, and the
    /// backoff ends. If `is_done` is false, queues the notification again and increases the backoff.
    fn finish(&mut self, notification: T, is_done: bool) -> Option<T> {
        self.in_flight -= 1;
        if is_done {
            self.backoff = None;
            return Some(notification);
        }
        self.waiting.push_back(notification);
        self.increase_backoff();
        None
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
