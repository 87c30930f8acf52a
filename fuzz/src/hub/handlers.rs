//! Simulated event handlers, which check a shard's calls and notifications against the model.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use oncewire_protocol::hub::{
    CallId, CallKind, ConnectedEvent, EventError, HandlerResponse, Input, UserEvent,
};
use oncewire_protocol::log::{Disconnected, EventId, HandlerReply, HandlerState};
use oncewire_protocol::wire::{ConnectionId, Metadata, Payload, PayloadKind};

use super::model::Model;
use super::world::World;

/// The state of the event handlers.
#[derive(Default)]
pub struct Handlers {
    /// The calls in flight, with their sessions.
    calls: VecDeque<(CallId, String)>,
    /// The sessions with an unconfirmed `disconnected` event.
    pending_disconnects: VecDeque<ConnectionId>,
    /// True if the application wants `disconnected` events.
    pub wants_disconnected: bool,
    /// The ids of all events without an ack id so far, with their sessions.
    seen_event_ids: BTreeSet<(String, String)>,
    /// The id of each session's `disconnected` event.
    disconnect_ids: BTreeMap<String, EventId>,
}

impl Handlers {
    /// Returns true if a call or notification is in flight.
    pub fn is_busy(&self) -> bool {
        !self.calls.is_empty() || !self.pending_disconnects.is_empty()
    }

    /// Drops everything in flight, as a restart does.
    pub fn restart(&mut self) {
        self.calls.clear();
        self.pending_disconnects.clear();
    }

    /// Checks that a new process has sent exactly the `disconnected` events that the log shows as
    /// unconfirmed.
    pub fn check_restored(&self, model: &Model) {
        let notified: BTreeSet<&str> = self
            .pending_disconnects
            .iter()
            .map(ConnectionId::as_str)
            .collect();
        let untold: BTreeSet<&str> = model
            .pending_notifications
            .keys()
            .map(String::as_str)
            .collect();
        assert_eq!(notified, untold, "disconnected events after a restart");
    }

    /// Checks and records a handler call.
    pub fn call(&mut self, model: &Model, call: CallId, event: &UserEvent) {
        let name = event.subject.identity.connection_id.as_str();
        let is_event = call.kind == CallKind::Event;
        let overlaps = self
            .calls
            .iter()
            .any(|(other, of)| of == name && other.kind == CallKind::Event);
        assert!(!(is_event && overlaps), "{name} has two calls at a time");
        self.calls.push_back((call, name.to_owned()));
        // The log may know that the session is over before the shard does.
        let session = model.sessions.get(name);
        let has_state = session.is_none_or(|session| session.state == event.subject.state);
        assert!(has_state || !is_event, "the state of {name}");
        match event.id {
            EventId::FromInvocation(hash) => {
                let is_stored = session.is_some_and(|session| session.invocations.contains(&hash));
                assert!(
                    !is_stored,
                    "{name}: an invocation is called after its response was stored"
                );
            }
            EventId::FromNotification(..) => {
                unreachable!("a client's event has the id of a presence event")
            }
            EventId::FromCounter(_) => self.count(name, event.id),
            EventId::FromAckId(ack_id) => {
                let is_executed = session.is_some_and(|session| session.has_in_window(ack_id));
                assert!(!is_executed, "{name}: the event {ack_id} is handled again");
            }
        }
    }

    /// Checks a `connected` event.
    pub fn connected(&mut self, model: &Model, connected: &ConnectedEvent) {
        let name = connected.subject.identity.connection_id.as_str();
        assert!(model.has_opened(name), "{name} was never opened");
        self.count(name, connected.id);
    }

    /// Checks and records a `disconnected` event.
    pub fn disconnected(&mut self, model: &Model, disconnected: &Disconnected) {
        let Disconnected {
            subject, number, ..
        } = disconnected;
        let name = subject.identity.connection_id.as_str();
        assert!(!model.sessions.contains_key(name), "{name} has not ended");
        let untold = model.pending_notifications.get(name);
        assert_eq!(
            untold,
            Some(&(*number, subject.state.clone())),
            "the end of {name}"
        );
        match self.disconnect_ids.get(name) {
            Some(known) => {
                assert_eq!(
                    *known,
                    disconnected.id(),
                    "{name}: the id of the disconnected event changed"
                )
            }
            None => {
                self.count(name, disconnected.id());
                self.disconnect_ids
                    .insert(name.to_owned(), disconnected.id());
            }
        }
        self.pending_disconnects
            .push_back(subject.identity.connection_id.clone());
    }

    fn count(&mut self, name: &str, id: EventId) {
        let is_new = self
            .seen_event_ids
            .insert((name.to_owned(), id.to_string()));
        assert!(is_new, "{name} has two events {id}");
    }
}

impl World {
    /// Responds to one of the calls in flight.
    pub fn respond(&mut self, call: u8, form: u8) {
        let Some(at) = usize::from(call).checked_rem(self.handlers.calls.len()) else {
            return;
        };
        let Some((call, _)) = self.handlers.calls.remove(at) else {
            return;
        };
        let text = self.fresh_text(if form >= 248 { 100 } else { 0 });
        let reply = || {
            let payload = Payload {
                kind: PayloadKind::Text,
                bytes: text.clone().into(),
            };
            HandlerReply {
                payload,
                metadata: Metadata::default(),
            }
        };
        let state = |is_empty| {
            HandlerState(if is_empty {
                Bytes::new()
            } else {
                text.clone().into()
            })
        };
        let mut answer = match form % 8 {
            0 => Ok(HandlerResponse::default()),
            1 | 2 => Ok(HandlerResponse {
                reply: Some(reply()),
                state: None,
            }),
            3 => Ok(HandlerResponse {
                reply: None,
                state: Some(state(form % 16 == 3)),
            }),
            4 => Ok(HandlerResponse {
                reply: Some(reply()),
                state: Some(state(false)),
            }),
            5 => Err(EventError::Busy),
            6 => Err(EventError::NoHandler),
            _ => Err(EventError::Failed),
        };
        if let Ok(answer) = &mut answer {
            // Invocations run beside events, so the state that the next event must have would be uncertain.
            answer.state.take_if(|_| call.kind == CallKind::Invocation);
        }
        self.handle(Input::CallDone {
            call,
            response: answer,
        });
    }

    /// Confirms up to `ends` of the oldest `disconnected` events.
    pub fn confirm_disconnects(&mut self, ends: usize) {
        let ends = ends.min(self.handlers.pending_disconnects.len());
        if ends > 0 {
            let notified = self.handlers.pending_disconnects.drain(..ends).collect();
            self.handle(Input::Notified(notified));
        }
    }

    /// Enables or disables `disconnected` events.
    pub fn set_wants_disconnected(&mut self, wants_disconnected: bool) {
        self.handlers.wants_disconnected = wants_disconnected;
        self.handle(Input::SetNotifyDisconnected(wants_disconnected));
    }

    /// Responds to all calls and confirms all notifications.
    pub fn heal_handlers(&mut self) {
        while !self.handlers.calls.is_empty() {
            self.respond(0, 1);
        }
        self.confirm_disconnects(usize::MAX);
    }
}
