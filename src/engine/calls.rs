//! A shard's calls to the application's event handlers, and its queue of `disconnected` notifications.
//!
//! Each call runs in its own task, so that no handler blocks the shard. A failed notification moves to the
//! back of the queue, so that it does not block others, and the whole queue backs off.

use std::collections::VecDeque;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::FutureExt;
use oncewire_protocol::hub::{CallId, Connected, EventError, Handled, Input, UserEvent};
use oncewire_protocol::log::Disconnected;
use oncewire_protocol::wire::{ConnectionId, HubName};
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use super::EventHandlers;

/// The maximum number of `disconnected` notifications in flight. The rest are queued without a task.
pub(super) const TELLING_MAX: usize = 256;
/// The backoff after a failed notification. It doubles with each further failure.
const REST_MIN: Duration = Duration::from_secs(1);
/// The maximum backoff.
const REST_MAX: Duration = Duration::from_secs(60);

/// The in-flight event handler calls and queued `disconnected` notifications of one shard.
pub(super) struct Calls {
    hub: HubName,
    handlers: Arc<dyn EventHandlers>,
    changes: watch::Receiver<u64>,
    to_tell: VecDeque<Disconnected>,
    telling: usize,
    /// The current backoff's length and end. Set after a failed notification.
    rest: Option<(Duration, Instant)>,
    /// Results of finished tasks. Each task sends one, which limits the channel's length.
    answers: mpsc::UnboundedReceiver<Answer>,
    answer_to: mpsc::UnboundedSender<Answer>,
}

/// The result of a call's task.
pub(super) enum Answer {
    Called(CallId, Result<Handled, EventError>),
    Told(ConnectionId),
    NotTold(Box<Disconnected>),
}

impl Calls {
    pub(super) fn new(hub: HubName, handlers: Arc<dyn EventHandlers>) -> Self {
        let (answer_to, answers) = mpsc::unbounded_channel();
        let mut changes = handlers.changes();
        // Make the shard receive the initial configuration as a change.
        changes.mark_changed();
        Self { hub, handlers, changes, to_tell: VecDeque::new(), telling: 0, rest: None, answers, answer_to }
    }

    /// Waits for task results, a configuration change or the end of the backoff. Appends up to `count_max`
    /// results to `answers`.
    pub(super) async fn next(&mut self, answers: &mut Vec<Answer>, count_max: usize) {
        let rests_until = self.rest.map(|(_, until)| until).filter(|_| !self.to_tell.is_empty());
        tokio::select! {
            _ = self.answers.recv_many(answers, count_max) => {}
            Ok(()) = self.changes.changed() => self.changes.mark_changed(),
            () = tokio::time::sleep_until(rests_until.unwrap_or_else(Instant::now)), if rests_until.is_some() => {}
        }
    }

    /// Returns the input that updates the shard, if the handler configuration has changed.
    pub(super) fn changed(&mut self) -> Option<Input> {
        if !self.changes.has_changed().unwrap_or(false) {
            return None;
        }
        self.changes.mark_unchanged();
        self.rest = None;
        Some(Input::TakesDisconnected(self.handlers.takes_disconnected(&self.hub)))
    }

    /// Converts up to `count_max` task results into shard inputs, and starts queued notifications.
    pub(super) fn take(&mut self, answers: &mut Vec<Answer>, count_max: usize) -> Vec<Input> {
        // Poll on every turn, or an inbox that is never empty would starve the results.
        while answers.len() < count_max
            && let Ok(answer) = self.answers.try_recv()
        {
            answers.push(answer);
        }
        let mut inputs = Vec::new();
        let mut told = Vec::new();
        for answer in answers.drain(..) {
            match answer {
                Answer::Called(call, answer) => inputs.push(Input::Called { call, answer }),
                Answer::Told(connection_id) => {
                    self.telling -= 1;
                    self.rest = None;
                    told.push(connection_id);
                }
                Answer::NotTold(disconnected) => {
                    self.telling -= 1;
                    self.to_tell.push_back(*disconnected);
                    self.rest_longer();
                }
            }
        }
        if !told.is_empty() {
            inputs.push(Input::Told(told));
        }
        self.tell();
        inputs
    }

    /// Starts or doubles the backoff. Failures during a backoff don't extend it, so concurrent attempts count
    /// as one.
    fn rest_longer(&mut self) {
        let now = Instant::now();
        let rest = match self.rest {
            Some((_, until)) if now < until => return,
            Some((last, _)) => (last * 2).min(REST_MAX),
            None => REST_MIN,
        };
        self.rest = Some((rest, now + rest));
    }

    pub(super) fn call(&self, call: CallId, event: UserEvent) {
        let handled = AssertUnwindSafe(self.handlers.user_event(&self.hub, event)).catch_unwind();
        let answer_to = self.answer_to.clone();
        tokio::spawn(async move {
            // A panic in the handler call must not leave the session waiting forever.
            let answer = handled.await.unwrap_or(Err(EventError::Failed));
            let _ = answer_to.send(Answer::Called(call, answer));
        });
    }

    pub(super) fn connected(&self, connected: Connected) {
        self.handlers.connected(&self.hub, connected);
    }

    pub(super) fn disconnected(&mut self, disconnected: Disconnected) {
        self.to_tell.push_back(disconnected);
        self.tell();
    }

    fn tell(&mut self) {
        if self.rest.is_some_and(|(_, until)| Instant::now() < until) {
            return;
        }
        while self.telling < TELLING_MAX
            && let Some(disconnected) = self.to_tell.pop_front()
        {
            self.telling += 1;
            let telling = self.handlers.disconnected(&self.hub, disconnected.clone());
            let telling = AssertUnwindSafe(telling).catch_unwind();
            let answer_to = self.answer_to.clone();
            tokio::spawn(async move {
                let answer = if telling.await.unwrap_or(false) {
                    Answer::Told(disconnected.subject.identity.connection_id)
                } else {
                    Answer::NotTold(Box::new(disconnected))
                };
                let _ = answer_to.send(answer);
            });
        }
    }
}
