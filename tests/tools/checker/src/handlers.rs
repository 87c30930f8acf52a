//! Checks the calls and notifications of event handlers, and the effects of their responses.

use std::collections::HashMap;

use crate::causality::Causality;
use crate::event::{Called, Event, Handled, Message, Notified};
use crate::findings::Findings;
use crate::history::{Name, Position};
use crate::ledger::{Action, Ledger, NONE, Request};
use crate::verdict::ViolationKind;

pub(crate) fn check(findings: &mut Findings<'_>, ledger: &Ledger, causality: &Causality) {
    let mut checker = Checker {
        ledger,
        causality,
        event_histories: HashMap::new(),
        reply_of: HashMap::new(),
        ids: HashMap::new(),
    };
    checker.gather(findings);
    checker.check_replies(findings);
    if !checker.event_histories.is_empty() {
        checker.check_requests(findings);
        checker.check_event_order(findings);
    }
    HandlerStates::check(findings, ledger);
}

struct Checker<'a> {
    ledger: &'a Ledger,
    causality: &'a Causality,
    /// User events by session and message.
    event_histories: HashMap<(u32, Name), EventHistory>,
    /// The origin of each reply: the session, the event's message and the index of the response.
    reply_of: HashMap<Name, (u32, Name, usize)>,
    ids: HashMap<u32, EventIds>,
}

/// The handler calls, responses and reply deliveries of one user event.
#[derive(Default)]
struct EventHistory {
    calls: Vec<Position>,
    responses: Vec<HandlerResponse>,
    /// Deliveries of its replies, each with the index of its response.
    deliveries: Vec<(Position, usize)>,
}

struct HandlerResponse {
    at: Position,
    is_success: bool,
    has_reply: bool,
}

/// The ids of a session's events.
#[derive(Default)]
struct EventIds {
    by_key: HashMap<EventKey, (Name, Position)>,
    by_id: HashMap<Name, (EventKey, Position)>,
}

/// The identity of an event, which must map to exactly one event id.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum EventKey {
    AckId(u32),
    Message(Name),
    System(Name),
}

impl Checker<'_> {
    fn gather(&mut self, findings: &mut Findings<'_>) {
        for recorder in 0..findings.history.recorder_count() {
            for (index, event) in (0..).zip(findings.history.events(recorder)) {
                let at = Position { recorder, index };
                match event {
                    Event::Called(e) => self.on_called(findings, at, e),
                    Event::Handled(e) => self.on_handled(at, e),
                    Event::Notified(e) => self.on_notified(findings, at, e),
                    _ => {}
                }
            }
        }
    }

    fn on_called(&mut self, findings: &mut Findings<'_>, at: Position, e: &Called<Name>) {
        let Some(session) = self.ledger.session_anywhere(e.connection) else {
            return;
        };
        let request = self.request(session, e.message);
        let earlier_request = request.filter(|request| {
            !self
                .causality
                .happened_before(at, self.ledger.position(session, request.first_try))
        });
        let Some(request) = earlier_request else {
            return findings.violation(ViolationKind::HandledUnasked, [at], |history| {
                let names = [e.connection, e.message].map(|name| history.text(name));
                format!("{} never sent {}", names[0], names[1])
            });
        };
        let event_key = if request.ack_id == NONE {
            EventKey::Message(e.message)
        } else {
            EventKey::AckId(request.ack_id)
        };
        self.event_histories
            .entry((session, e.message))
            .or_default()
            .calls
            .push(at);
        self.id(findings, session, at, event_key, e.id);
    }

    fn on_handled(&mut self, at: Position, e: &Handled<Name>) {
        let Some(session) = self.ledger.session_anywhere(e.connection) else {
            return;
        };
        let responses = &mut self
            .event_histories
            .entry((session, e.message))
            .or_default()
            .responses;
        if let Some(reply) = e.reply {
            self.reply_of
                .insert(reply, (session, e.message, responses.len()));
        }
        responses.push(HandlerResponse {
            at,
            is_success: e.success,
            has_reply: e.reply.is_some(),
        });
    }

    fn on_notified(&mut self, findings: &mut Findings<'_>, at: Position, e: &Notified<Name>) {
        let Some(session) = self.ledger.session_anywhere(e.connection) else {
            return;
        };
        self.id(findings, session, at, EventKey::System(e.name), e.id);
    }

    fn id(
        &mut self,
        findings: &mut Findings<'_>,
        session: u32,
        at: Position,
        event_key: EventKey,
        id: Name,
    ) {
        findings.statistics.event_ids_judged += 1;
        let ids = self.ids.entry(session).or_default();
        let (known, first) = *ids.by_key.entry(event_key).or_insert((id, at));
        let (named, other) = *ids.by_id.entry(id).or_insert((event_key, at));
        let (kind, first) = if known != id {
            (ViolationKind::EventIdChanged, first)
        } else if named != event_key {
            (ViolationKind::EventIdReused, other)
        } else {
            return;
        };
        findings.violation(kind, [first, at], |history| {
            let [was, is] = [known, id].map(|id| history.text(id));
            format!(
                "{}: {was}, then {is}",
                history.text(self.ledger.sessions[session as usize].name)
            )
        });
    }

    /// Returns the request that sent an event.
    fn request(&self, session: u32, message: Name) -> Option<&Request> {
        let mut all = self
            .ledger
            .requests_of(message)
            .map(|id| &self.ledger.requests[id as usize]);
        all.find(|request| {
            request.session == session && request.content.action == Action::Event(message)
        })
    }

    /// Checks the handler replies that each session received.
    fn check_replies(&mut self, findings: &mut Findings<'_>) {
        for (id, session) in (0..).zip(&self.ledger.sessions) {
            let events = findings.history.events(session.recorder);
            for index in &session.delivered {
                let Event::Delivered(e) = &events[*index as usize] else {
                    continue;
                };
                if self.ledger.replies.contains(&e.message) {
                    findings.statistics.copies_judged += 1;
                    self.check_reply(findings, id, self.ledger.position(id, *index), e);
                }
            }
        }
    }

    fn check_reply(
        &mut self,
        findings: &mut Findings<'_>,
        id: u32,
        at: Position,
        e: &Message<Name>,
    ) {
        let given = self
            .reply_of
            .get(&e.message)
            .filter(|(session, ..)| *session == id);
        let event_history = given
            .and_then(|(session, message, _)| self.event_histories.get_mut(&(*session, *message)));
        let (Some((.., answer)), Some(event_history)) = (given, event_history) else {
            return findings.violation(ViolationKind::Phantom, [at], |history| {
                let names = [e.connection, e.message].map(|name| history.text(name));
                format!(
                    "{} got the reply {}, which no handler gave to it",
                    names[0], names[1]
                )
            });
        };
        let first = event_history.deliveries.first().map(|(at, _)| *at);
        let given = &event_history.responses[*answer];
        event_history.deliveries.push((at, *answer));
        let kind = match first {
            Some(_) => ViolationKind::Duplicated,
            None if !given.is_success || self.causality.happened_before(at, given.at) => {
                ViolationKind::Phantom
            }
            None => return,
        };
        findings.violation(
            kind,
            [given.at].into_iter().chain(first).chain([at]),
            |history| {
                let names = [e.connection, e.message].map(|name| history.text(name));
                format!("{} got the reply {}", names[0], names[1])
            },
        );
    }

    /// Checks that each user event was handled before it was executed and not afterwards, and that its reply
    /// arrived in time.
    fn check_requests(&self, findings: &mut Findings<'_>) {
        let nothing = EventHistory::default();
        for request in &self.ledger.requests {
            let Action::Event(message) = request.content.action else {
                continue;
            };
            let event_history = self
                .event_histories
                .get(&(request.session, message))
                .unwrap_or(&nothing);
            self.check_handler_calls(findings, request, message, event_history);
            self.check_reply_timing(findings, request, message, event_history);
        }
    }

    fn check_handler_calls(
        &self,
        findings: &mut Findings<'_>,
        request: &Request,
        message: Name,
        event_history: &EventHistory,
    ) {
        let acked = request
            .acked
            .map(|index| self.ledger.position(request.session, index));
        let text = |history: &crate::History| {
            let name = self.ledger.sessions[request.session as usize].name;
            format!(
                "{}: the event {}",
                history.text(name),
                history.text(message)
            )
        };
        if let Some(acked) = acked {
            findings.statistics.handlings_judged += 1;
            if self.successes(event_history, acked).next().is_none() {
                let tried = self.ledger.position(request.session, request.first_try);
                findings.violation(ViolationKind::ExecutedUnhandled, [tried, acked], text);
            }
        }
        // Once a success is in the log, the handler must not be called again.
        let in_log = event_history
            .deliveries
            .iter()
            .map(|(_, answer)| event_history.responses[*answer].at);
        let alone = (request.ack_id == NONE)
            .then(|| event_history.calls.first().copied())
            .flatten();
        for executed in in_log.chain(acked).chain(alone) {
            if let Some(again) = event_history
                .calls
                .iter()
                .find(|call| self.causality.happened_before(executed, **call))
            {
                return findings.violation(ViolationKind::HandledAgain, [executed, *again], text);
            }
        }
    }

    /// Returns the successful responses that may have happened before `by`.
    fn successes<'f>(
        &self,
        event_history: &'f EventHistory,
        by: Position,
    ) -> impl Iterator<Item = &'f HandlerResponse> {
        event_history.responses.iter().filter(move |answer| {
            answer.is_success && !self.causality.happened_before(by, answer.at)
        })
    }

    fn check_reply_timing(
        &self,
        findings: &mut Findings<'_>,
        request: &Request,
        message: Name,
        event_history: &EventHistory,
    ) {
        let session = &self.ledger.sessions[request.session as usize];
        let Some(acked) = request
            .acked
            .map(|index| self.ledger.position(request.session, index))
        else {
            return;
        };
        let mut successes = self.successes(event_history, acked).peekable();
        if session.acks_ahead
            || successes.peek().is_none()
            || !successes.all(|answer| answer.has_reply)
        {
            return;
        }
        let first = event_history.deliveries.first().map(|(at, _)| *at);
        let text = |history: &crate::History| {
            format!(
                "{}: the reply to {}",
                history.text(session.name),
                history.text(message)
            )
        };
        if request.acked_on_one_socket && session.observes_sockets && !session.unordered_callbacks {
            findings.statistics.reply_before_ack_judged += u64::from(first.is_some());
            if let Some(first) = first.filter(|first| first.index > acked.index) {
                return findings.violation(ViolationKind::AckBeforeReply, [acked, first], text);
            }
        }
        let live = session
            .quiesced
            .map(|index| self.ledger.position(request.session, index));
        if let Some(live) = live.filter(|live| self.causality.happened_before(acked, *live)) {
            findings.statistics.replies_demanded += 1;
            if first.is_none() {
                findings.violation(ViolationKind::Lost, [acked, live], text);
            }
        }
    }

    /// Checks that a request that follows an event is executed only after the event's handler has responded.
    /// Applies only to requests that were sent once, on the same socket.
    fn check_event_order(&self, findings: &mut Findings<'_>) {
        let mut last: HashMap<u32, (Option<u32>, Name)> = HashMap::new();
        for request in &self.ledger.requests {
            let session = &self.ledger.sessions[request.session as usize];
            if !session.observes_sockets || request.socket.is_none() || request.attempts > 1 {
                continue;
            }
            if let Some((socket, event)) = last.get(&request.session)
                && *socket == request.socket
            {
                self.check_not_overtaken(findings, *event, request);
            }
            if let Action::Event(message) = request.content.action {
                last.insert(request.session, (request.socket, message));
            }
        }
    }

    fn check_not_overtaken(&self, findings: &mut Findings<'_>, event: Name, request: &Request) {
        let Some(EventHistory {
            calls, responses, ..
        }) = self.event_histories.get(&(request.session, event))
        else {
            return;
        };
        let (Some(called), executed) = (calls.first(), self.execution_positions(request)) else {
            return;
        };
        findings.statistics.overtakings_judged += u64::from(!executed.is_empty());
        let is_early = |executed: &&Position| {
            responses
                .iter()
                .all(|answer| self.causality.happened_before(**executed, answer.at))
        };
        if let Some(executed) = executed.iter().find(is_early) {
            findings.violation(
                ViolationKind::EventOvertaken,
                [*called, *executed],
                |history| {
                    let name = self.ledger.sessions[request.session as usize].name;
                    format!(
                        "{}: the event {} was overtaken",
                        history.text(name),
                        history.text(event)
                    )
                },
            );
        }
    }

    /// Returns positions by which the request had been executed, or its handler called.
    fn execution_positions(&self, request: &Request) -> Vec<Position> {
        if let Action::Event(message) = request.content.action {
            let event_history = self.event_histories.get(&(request.session, message));
            return event_history
                .and_then(|event_history| event_history.calls.first().copied())
                .into_iter()
                .collect();
        }
        let acked = request
            .acked
            .map(|index| self.ledger.position(request.session, index));
        request.delivered.into_iter().chain(acked).collect()
    }
}

/// Tracks the connection state that handlers set for a session. It is checked only if one recorder sees all
/// of the session's handler calls.
struct HandlerStates {
    recorder: u32,
    /// The possible current states. Empty while nothing is known.
    possible: Vec<Option<Name>>,
    /// The last event whose handler set a state, and that state, until a later response replaces it.
    last_set: Option<(Name, Name)>,
    last: Position,
}

impl HandlerStates {
    fn check(findings: &mut Findings<'_>, ledger: &Ledger) {
        let mut acks = HashMap::new();
        for request in &ledger.requests {
            if let (Action::Event(message), Some(index)) = (request.content.action, request.acked) {
                acks.insert(
                    ledger.position(request.session, index),
                    (request.session, message),
                );
            }
        }
        let mut all: HashMap<u32, Self> = HashMap::new();
        for recorder in 0..findings.history.recorder_count() {
            for (index, event) in (0..).zip(findings.history.events(recorder)) {
                let at = Position { recorder, index };
                let (connection, event_key) = match event {
                    Event::Called(e) => (e.connection, StateObservation::Seen(e.state)),
                    Event::Notified(e) => (e.connection, StateObservation::Seen(e.state)),
                    Event::Handled(Handled {
                        connection,
                        message,
                        success: true,
                        state,
                        ..
                    }) => (*connection, StateObservation::Set(*message, *state)),
                    Event::Acked(e) => match acks.get(&at) {
                        Some((_, message)) => (e.connection, StateObservation::Acked(*message)),
                        None => continue,
                    },
                    _ => continue,
                };
                let Some(session) = ledger.session_anywhere(connection) else {
                    continue;
                };
                let new = Self {
                    recorder,
                    possible: Vec::new(),
                    last_set: None,
                    last: at,
                };
                let states = all.entry(session).or_insert(new);
                if states.recorder == recorder {
                    states.apply(findings, at, connection, event_key);
                }
            }
        }
    }

    fn apply(
        &mut self,
        findings: &mut Findings<'_>,
        at: Position,
        connection: Name,
        line: StateObservation,
    ) {
        match line {
            StateObservation::Seen(state) => {
                findings.statistics.states_judged += u64::from(!self.possible.is_empty());
                if !self.possible.is_empty() && !self.possible.contains(&state) {
                    findings.violation(ViolationKind::StateUnfounded, [self.last, at], |history| {
                        let text =
                            |state: &Option<Name>| state.map(|name| history.text(name).to_string());
                        let possible: Vec<_> = self.possible.iter().map(text).collect();
                        let connection = history.text(connection);
                        format!("{connection}: {:?} is none of {possible:?}", text(&state))
                    });
                }
                self.possible = vec![state];
                self.last = at;
            }
            // It is not known yet whether this state will be stored.
            StateObservation::Set(message, Some(state)) => {
                if !self.possible.is_empty() {
                    self.possible.push(Some(state));
                    self.last = at;
                }
                self.last_set = Some((message, state));
            }
            StateObservation::Set(message, None) => {
                _ = self.last_set.take_if(|(noted, _)| *noted == message)
            }
            StateObservation::Acked(message) => {
                if let Some((_, state)) = self.last_set.filter(|(noted, _)| *noted == message) {
                    self.possible = vec![Some(state)];
                    self.last = at;
                }
            }
        }
    }
}

/// An observation about a session's connection state.
enum StateObservation {
    Seen(Option<Name>),
    Set(Name, Option<Name>),
    Acked(Name),
}
