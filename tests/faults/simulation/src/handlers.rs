//! The application's simulated event handlers. Calls are delayed, fail, or are lost with the gateway's
//! process.
//!
//! Calls and responses are recorded for the checker. This module itself checks that every `disconnected`
//! event is sent, and at the right time, because that requires access to the log.

use std::collections::{BTreeMap, BTreeSet};

use oncewire_checker::{Called, Event as Seen, Handled as Answered, Notified};
use oncewire_core::hub::{
    CallId, ConnectedEvent, EventError, HandlerResponse, Hub, Input, UserEvent,
};
use oncewire_core::log::{
    BootId, Disconnected, EventId, EventSubject, HandlerReply, HandlerState, SessionToken,
};
use oncewire_harness::recorder::marker_in;
use oncewire_protocol::wire::{ConnectionId, Metadata};

use crate::Failure;
use crate::coverage::Path;
use crate::honest::payload;
use crate::node::HubLocation;
use crate::world::{Event, World};

/// The state of a world's event handlers.
#[derive(Default)]
pub struct Handlers {
    /// The calls in flight.
    calls: BTreeMap<u64, PendingCall>,
    last_call: u64,
    /// The sessions that the `connect` handler accepted.
    accepted: BTreeMap<ConnectionId, AcceptedSession>,
    /// The events that a handler was called with, to count repeated calls.
    called_events: BTreeSet<String>,
    /// Unconfirmed `disconnected` events, with the gateways that sent them.
    pending_disconnects: BTreeMap<ConnectionId, HubLocation>,
    /// The boot that last sent each `disconnected` event.
    notifiers: BTreeMap<ConnectionId, BootId>,
    /// The sessions whose `disconnected` event the application has confirmed.
    confirmed_disconnects: BTreeSet<ConnectionId>,
}

/// A handler call in flight.
struct PendingCall {
    at: HubLocation,
    /// True if the session has moved. The response must have no effect, so it is not recorded for the
    /// checker.
    is_dropped: bool,
    call: CallId,
    connection_id: ConnectionId,
    /// The marker in the event's payload.
    marker: String,
}

/// A session that `connect` has accepted.
struct AcceptedSession {
    state: Option<HandlerState>,
    /// The log's epoch when the session was accepted.
    epoch: u64,
    is_connected: bool,
}

impl World {
    /// Runs the `connect` handler, and returns the connection state that it sets.
    pub(crate) fn accept(
        &mut self,
        hub: usize,
        connection_id: &ConnectionId,
        token: &SessionToken,
    ) -> Option<HandlerState> {
        let state = match token.issued_at {
            Some(_) => Some(self.dated_state()),
            None => self.random.permille(300).then(|| self.fresh_state()),
        };
        let accepted = AcceptedSession {
            state: state.clone(),
            epoch: self.hubs[hub].log.epoch,
            is_connected: false,
        };
        self.handlers
            .accepted
            .insert(connection_id.clone(), accepted);
        state
    }

    fn fresh_state(&mut self) -> HandlerState {
        let text = if self.random.permille(200) {
            String::new()
        } else {
            self.fresh_marker()
        };
        HandlerState(text.into())
    }

    /// Starts a handler call for a user event.
    pub(crate) fn call_handler(&mut self, at: HubLocation, call: CallId, event: UserEvent) {
        self.check_event_state(at, &event);
        let UserEvent {
            subject: EventSubject { identity, state },
            id,
            payload,
            ..
        } = event;
        let connection_id = identity.connection_id;
        let Some(marker) = marker_in(&payload) else {
            return self.fail(Failure::Handlers(format!(
                "{connection_id}: a handler got an event that no client sent"
            )));
        };
        if self.is_gone(at.hub, self.nodes[at].boot()) {
            // The boot has not read yet that it is gone. Its call is a duplicate with the same event id,
            // which handlers must tolerate.
            return;
        }
        self.cover(Path::EventCalled);
        if !self.handlers.called_events.insert(marker.clone()) {
            self.cover(Path::EventCalledAgain);
        }
        let mut others = self.handlers.calls.values_mut();
        if let Some(other) =
            others.find(|other| other.connection_id == connection_id && !other.is_dropped)
        {
            other.is_dropped = true;
            self.cover(Path::CallDropped);
            if !self.profile.is_cluster {
                self.fail(Failure::Handlers(format!(
                    "{connection_id}: two concurrent handler calls"
                )));
            }
        }
        self.record(Seen::Called(Called {
            connection: connection_id.to_string(),
            message: marker.clone(),
            id: id.to_string(),
            state: state_text(state.as_ref()),
        }));
        self.handlers.last_call += 1;
        let number = self.handlers.last_call;
        self.handlers.calls.insert(
            number,
            PendingCall {
                at,
                is_dropped: false,
                call,
                connection_id,
                marker,
            },
        );
        self.schedule_in(self.profile.handler_ms, Event::HandlerResponse { number });
    }

    pub(crate) fn on_handler_response(&mut self, number: u64) {
        let Some(calling) = self.handlers.calls.remove(&number) else {
            return;
        };
        let PendingCall {
            at,
            is_dropped,
            call,
            connection_id,
            marker,
        } = calling;
        let answer = self.draw_response();
        if is_dropped {
            return self.send(
                at,
                Input::CallDone {
                    call,
                    response: answer,
                },
                None,
            );
        }
        if self.session_exists(at.hub, &connection_id) {
            self.cover(match &answer {
                Ok(HandlerResponse {
                    reply: None,
                    state: None,
                }) => Path::HandledWithNothing,
                Ok(HandlerResponse {
                    reply: Some(_),
                    state: None,
                }) => Path::HandledWithReply,
                Ok(HandlerResponse {
                    reply: None,
                    state: Some(_),
                }) => Path::HandledWithState,
                Ok(HandlerResponse {
                    reply: Some(_),
                    state: Some(_),
                }) => Path::HandledWithBoth,
                Err(
                    EventError::InvalidMetadata | EventError::Failed | EventError::UnusableResponse,
                ) => Path::EventFailed,
                Err(EventError::Busy) => Path::HandlerBusy,
                Err(EventError::NoHandler) => Path::NoHandler,
            });
        } else {
            self.cover(Path::ResponseAfterSessionEnd);
        }
        let given = answer.as_ref().ok();
        self.record(Seen::Handled(Answered {
            connection: connection_id.to_string(),
            message: marker,
            success: answer.is_ok(),
            reply: given.and_then(|given| marker_in(&given.reply.as_ref()?.payload)),
            state: state_text(given.and_then(|given| given.state.as_ref())),
        }));
        self.send(
            at,
            Input::CallDone {
                call,
                response: answer,
            },
            None,
        );
    }

    pub(crate) fn draw_response(&mut self) -> Result<HandlerResponse, EventError> {
        if self.random.permille(self.profile.handler_failed) {
            let errors = [
                EventError::Failed,
                EventError::Failed,
                EventError::Busy,
                EventError::NoHandler,
            ];
            return Err(self.random.pick(&errors));
        }
        let reply = self.random.permille(600).then(|| {
            let padding = self.random.pick(&[0, 10, 200, 1500]);
            let marker = self.fresh_marker();
            let payload = payload(&mut self.random, &marker, padding);
            HandlerReply {
                payload,
                metadata: Metadata::default(),
            }
        });
        let state = self.random.permille(400).then(|| self.fresh_state());
        Ok(HandlerResponse { reply, state })
    }

    /// Handles a `connected` event from a hub.
    pub(crate) fn connected(&mut self, connected: ConnectedEvent) {
        let ConnectedEvent { subject, id, .. } = connected;
        self.cover(Path::ConnectedNotified);
        let accepted = self
            .handlers
            .accepted
            .get_mut(&subject.identity.connection_id);
        let is_first = accepted.is_some_and(|accepted| {
            accepted.state == subject.state && !std::mem::replace(&mut accepted.is_connected, true)
        });
        if !is_first {
            self.fail(Failure::Handlers(format!(
                "{}: `connected` was repeated or has the wrong state",
                subject.identity.connection_id
            )));
        }
        self.record_notification("connected", &subject, id);
    }

    fn record_notification(&mut self, name: &str, subject: &EventSubject, id: EventId) {
        self.record(Seen::Notified(Notified {
            connection: subject.identity.connection_id.to_string(),
            name: name.to_owned(),
            id: id.to_string(),
            state: state_text(subject.state.as_ref()),
        }));
    }

    /// Handles a `disconnected` event from a hub.
    pub(crate) fn disconnected(&mut self, at: HubLocation, disconnected: &Disconnected) {
        let id = disconnected.subject.identity.connection_id.clone();
        let node = &self.nodes[at];
        let state = node.task().hub();
        if self.is_gone(at.hub, node.boot()) {
            // The leader must send the event, regardless of what this boot still does.
            return;
        }
        let earlier = self
            .handlers
            .notifiers
            .insert(id.clone(), node.boot())
            .filter(|_| self.profile.is_cluster);
        let wrong = if !self.profile.wants_disconnected[at.hub] {
            Some("`disconnected` was sent, but no handler subscribes to it")
        } else if self.session_exists(at.hub, &id) {
            Some("`disconnected` was sent, but the session still exists")
        } else if !self.profile.is_cluster
            && state
                .applied_offset()
                .is_none_or(|applied| self.hubs[at.hub].log.has_notified(&id, applied))
        {
            Some("`disconnected` was sent again after it was confirmed")
        } else if earlier.is_some_and(|notifier| !self.is_gone(at.hub, notifier)) {
            Some("`disconnected` was sent again while its first sender is live")
        } else {
            None
        };
        if let Some(wrong) = wrong {
            self.fail(Failure::Handlers(format!("{id}: {wrong}")));
        }
        if earlier.is_some() {
            self.cover(Path::NotifierGone);
        }
        self.cover(if self.handlers.confirmed_disconnects.contains(&id) {
            Path::DisconnectedNotifiedAgain
        } else {
            Path::DisconnectedNotified
        });
        // After history loss, the log no longer shows which events were sent.
        let epoch = self.hubs[at.hub].log.epoch;
        if self
            .handlers
            .accepted
            .get(&id)
            .is_some_and(|accepted| accepted.epoch == epoch)
        {
            self.record_notification("disconnected", &disconnected.subject, disconnected.id());
        }
        self.handlers.pending_disconnects.insert(id.clone(), at);
        if self.profile.is_healed || self.random.permille(700) {
            self.schedule_in(
                self.profile.notification_ms,
                Event::DisconnectConfirmed { connection_id: id },
            );
        }
    }

    /// Confirms a `disconnected` event, and sometimes all other pending ones of its hub and gateway.
    pub(crate) fn on_disconnect_confirmed(&mut self, connection_id: ConnectionId) {
        let Some(at) = self.handlers.pending_disconnects.remove(&connection_id) else {
            return;
        };
        let mut confirmed = vec![connection_id];
        if self.random.permille(300) {
            self.handlers.pending_disconnects.retain(|id, notifier| {
                let is_another = *notifier != at;
                if !is_another {
                    confirmed.push(id.clone());
                }
                is_another
            });
        }
        self.handlers
            .confirmed_disconnects
            .extend(confirmed.iter().cloned());
        self.send(at, Input::Notified(confirmed), None);
    }

    /// Drops the calls and notifications in flight of a process that died.
    pub(crate) fn lose_calls(&mut self, node: usize) {
        if self
            .handlers
            .calls
            .values()
            .any(|calling| calling.at.node == node)
        {
            self.cover(Path::CallLost);
        }
        if self
            .handlers
            .pending_disconnects
            .values()
            .any(|at| at.node == node)
        {
            self.cover(Path::EndUnconfirmed);
        }
        self.handlers
            .calls
            .retain(|_, calling| calling.at.node != node);
        self.handlers
            .pending_disconnects
            .retain(|_, at| at.node != node);
    }

    /// Schedules the confirmation of all pending `disconnected` events.
    pub(crate) fn heal_handlers(&mut self) {
        let waiting: Vec<_> = self.handlers.pending_disconnects.keys().cloned().collect();
        for connection_id in waiting {
            self.schedule_in(
                self.profile.notification_ms,
                Event::DisconnectConfirmed { connection_id },
            );
        }
    }

    /// Describes a pending call or notification, if any.
    pub(crate) fn pending_handler_work(&self) -> Option<String> {
        if let Some(calling) = self.handlers.calls.values().next() {
            return Some(format!(
                "{}: a handler call is in flight",
                calling.connection_id
            ));
        }
        let at = HubLocation::all(self.nodes.len())
            .find(|at| self.nodes[*at].count(Hub::pending_notifications) > 0)?;
        Some(format!("{at}: `disconnected` events are pending"))
    }

    /// Finds an ended session whose `disconnected` event the application never confirmed.
    pub(crate) fn find_unnotified_session(&self) -> Option<String> {
        let hubs = self
            .hubs
            .iter()
            .enumerate()
            .filter(|(index, _)| self.profile.wants_disconnected[*index]);
        let mut over = hubs.flat_map(|(index, hub)| {
            hub.oracle
                .sessions
                .keys()
                .filter(move |id| !self.session_exists(index, id))
        });
        over.find(|id| !self.handlers.confirmed_disconnects.contains(*id))
            .map(|id| format!("{id} ended without a confirmed `disconnected` event"))
    }
}

fn state_text(state: Option<&HandlerState>) -> Option<String> {
    state.map(|state| String::from_utf8_lossy(&state.0).into_owned())
}
