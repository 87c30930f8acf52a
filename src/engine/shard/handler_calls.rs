//! A shard's calls to the application's event handlers, and its queue of `disconnected` notifications.
//!
//! Each call whose result is awaited runs in its own task, so that no handler blocks the shard. A failed
//! notification moves to the back of the queue, so that it does not block others. No further notification is
//! then started until a delay, the *backoff*, has passed.

use std::collections::{HashMap, VecDeque};
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::FutureExt;
use oncewire_protocol::hub::{CallId, ConnectedEvent, EventError, HandlerResponse, Input, UserEvent};
use oncewire_protocol::log::Disconnected;
use oncewire_protocol::wire::{ConnectionId, HubName};
use tokio::sync::{mpsc, watch};
use tokio::task::AbortHandle;
use tokio::time::Instant;

use crate::engine::EventHandlers;

/// The maximum number of `disconnected` notifications in flight. The rest are queued without a task.
pub(crate) const NOTIFICATIONS_IN_FLIGHT_MAX: usize = 256;
/// The backoff after a failed notification. It doubles with each further failure.
const BACKOFF_MIN: Duration = Duration::from_secs(1);
/// The maximum backoff.
const BACKOFF_MAX: Duration = Duration::from_secs(60);

/// The in-flight event handler calls and queued `disconnected` notifications of one shard.
pub(super) struct HandlerCalls {
    hub: HubName,
    handlers: Arc<dyn EventHandlers>,
    /// Signals that the handler configuration was replaced.
    config_changes: watch::Receiver<u64>,
    /// The tasks of the events and invocations in flight.
    user_calls: HashMap<CallId, AbortHandle>,
    queued_notifications: VecDeque<Disconnected>,
    notifications_in_flight: usize,
    /// The current backoff's length and end. Set after a failed notification.
    backoff: Option<(Duration, Instant)>,
    /// Results of finished tasks. Each task sends only one, so the number of tasks limits the length of this
    /// unbounded channel.
    results_rx: mpsc::UnboundedReceiver<CallResult>,
    results_tx: mpsc::UnboundedSender<CallResult>,
}

/// The result of a call's task.
pub(super) enum CallResult {
    /// The handler's response to a client's event or invocation.
    UserEvent(CallId, Result<HandlerResponse, EventError>),
    /// The `disconnected` notification of this session needs no further attempt.
    Notified(ConnectionId),
    /// This notification must be retried.
    NotificationFailed(Box<Disconnected>),
}

impl HandlerCalls {
    pub(super) fn new(hub: HubName, handlers: Arc<dyn EventHandlers>) -> Self {
        let (results_tx, results_rx) = mpsc::unbounded_channel();
        let mut config_changes = handlers.config_changes();
        // Make the shard receive the initial configuration as a change.
        config_changes.mark_changed();
        Self {
            hub,
            handlers,
            config_changes,
            user_calls: HashMap::new(),
            queued_notifications: VecDeque::new(),
            notifications_in_flight: 0,
            backoff: None,
            results_rx,
            results_tx,
        }
    }

    /// Waits for task results or the end of the backoff. Appends up to `count_max` results to `results`.
    pub(super) async fn wait(&mut self, results: &mut Vec<CallResult>, count_max: usize) {
        let retry_at = self.backoff.map(|(_, until)| until).filter(|_| !self.queued_notifications.is_empty());
        let received = self.results_rx.recv_many(results, count_max);
        if let Some(retry_at) = retry_at {
            let _ = tokio::time::timeout_at(retry_at, received).await;
        } else {
            received.await;
        }
    }

    /// If the handler configuration has changed, returns the input that tells the shard if the hub has a
    /// `disconnected` handler. A change also ends the backoff.
    pub(super) fn poll_config_change(&mut self) -> Option<Input> {
        if !self.config_changes.has_changed().unwrap_or(false) {
            return None;
        }
        self.config_changes.mark_unchanged();
        self.backoff = None;
        Some(Input::SetNotifyDisconnected(self.handlers.has_disconnected_handler(&self.hub)))
    }

    /// Converts up to `count_max` task results into shard inputs, and starts queued notifications. A failed
    /// notification is queued again and increases the backoff. A successful one ends the backoff.
    pub(super) fn take_inputs(&mut self, results: &mut Vec<CallResult>, count_max: usize) -> Vec<Input> {
        // Check for results here as well as in `wait`. Otherwise a shard whose inbox is never empty would
        // never see them.
        while results.len() < count_max
            && let Ok(result) = self.results_rx.try_recv()
        {
            results.push(result);
        }
        let mut inputs = Vec::new();
        let mut notified_ids = Vec::new();
        for result in results.drain(..) {
            match result {
                CallResult::UserEvent(call, response) => {
                    self.user_calls.remove(&call);
                    inputs.push(Input::CallDone { call, response });
                }
                CallResult::Notified(connection_id) => {
                    self.notifications_in_flight -= 1;
                    self.backoff = None;
                    notified_ids.push(connection_id);
                }
                CallResult::NotificationFailed(disconnected) => {
                    self.notifications_in_flight -= 1;
                    self.queued_notifications.push_back(*disconnected);
                    self.increase_backoff();
                }
            }
        }
        if !notified_ids.is_empty() {
            inputs.push(Input::Notified(notified_ids));
        }
        self.start_notifications();
        inputs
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
        self.user_calls.remove(&call).iter().for_each(AbortHandle::abort);
    }

    pub(super) fn notify_connected(&self, connected: ConnectedEvent) {
        self.handlers.connected(&self.hub, connected);
    }

    pub(super) fn queue_disconnected(&mut self, disconnected: Disconnected) {
        self.queued_notifications.push_back(disconnected);
        self.start_notifications();
    }

    /// Starts queued notifications up to the limit in flight, unless a backoff is running.
    fn start_notifications(&mut self) {
        if self.backoff.is_some_and(|(_, until)| Instant::now() < until) {
            return;
        }
        while self.notifications_in_flight < NOTIFICATIONS_IN_FLIGHT_MAX
            && let Some(disconnected) = self.queued_notifications.pop_front()
        {
            self.notifications_in_flight += 1;
            let notification = self.handlers.disconnected(&self.hub, disconnected.clone());
            let notification = AssertUnwindSafe(notification).catch_unwind();
            let results_tx = self.results_tx.clone();
            tokio::spawn(async move {
                let result = if notification.await.unwrap_or(false) {
                    CallResult::Notified(disconnected.subject.identity.connection_id)
                } else {
                    CallResult::NotificationFailed(Box::new(disconnected))
                };
                let _ = results_tx.send(result);
            });
        }
    }
}
