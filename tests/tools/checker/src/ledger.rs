//! Indexes sessions and requests in one pass over the events, and runs the checks that need only the acks.
//! The other checks use this index.

use std::collections::{HashMap, HashSet};

use crate::acks::{AckIdState, AckOutcome};
use crate::causality::Causality;
use crate::event::{Acked, Event, Membership, Opened, Publish, Quiesced, UserEvent};
use crate::findings::Findings;
use crate::history::{Name, Position};
use crate::session::Session;
use crate::verdict::ViolationKind;

/// The sentinel for a missing index.
pub(crate) const NONE: u32 = u32::MAX;

/// The sessions and requests of a history.
pub(crate) struct Ledger {
    pub(crate) sessions: Vec<Session>,
    pub(crate) requests: Vec<Request>,
    /// Per connection name: its session.
    session_of: Vec<u32>,
    /// Per message name: the last of its requests, chained by [`Request::next_with_message`].
    last_request_of: Vec<u32>,
    /// Per recorder: its first `quiesced`, or [`NONE`].
    first_quiesced: Vec<u32>,
    /// The messages that event handlers replied with.
    pub(crate) replies: HashSet<Name>,
    ack_ids: Vec<AckIdState>,
    ack_id_of: HashMap<(u32, u64), u32>,
    hubs: HashMap<String, u32>,
    streams: HashMap<(u32, Name, Option<Name>), u32>,
}

/// A join, leave, publish or user event, with all its attempts.
pub(crate) struct Request {
    pub(crate) session: u32,
    pub(crate) content: Content,
    /// The first attempt that may have been executed.
    pub(crate) first_try: u32,
    /// The last attempt that may have been executed.
    pub(crate) last_try: u32,
    /// The ack that proves that it was executed.
    pub(crate) acked: Option<u32>,
    /// True if that ack reported success, and used the same socket as all attempts.
    pub(crate) acked_on_one_socket: bool,
    /// The first delivery of its message, if no other request has the same message.
    pub(crate) delivered: Option<Position>,
    /// True if it was certainly not executed.
    pub(crate) refused: bool,
    /// The publisher's ordered stream that it belongs to.
    pub(crate) stream: u32,
    /// Another request with the same message, or [`NONE`].
    pub(crate) next_with_message: u32,
    pub(crate) at_ms: Option<u64>,
    /// The socket of the first attempt.
    pub(crate) socket: Option<u32>,
    /// The index of its ack id's state, or [`NONE`].
    pub(crate) ack_id: u32,
    next_with_ack_id: u32,
    pub(crate) attempts: u32,
    /// True once this pass has seen a delivery of its message. Recorders are scanned one after another, so a
    /// delivery in another recorder is seen before or after all attempts, and says nothing about their
    /// timing.
    is_delivery_seen: bool,
}

/// The content of a request. The same content with the same ack id is a resend.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Content {
    pub(crate) action: Action,
    pub(crate) group: Name,
    pub(crate) no_echo: bool,
    pub(crate) ttl_seconds: u32,
    /// See [`Publish::latest`].
    pub(crate) latest: Option<Name>,
}

/// The kind of a request.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Action {
    Join,
    Leave,
    Publish(Name),
    Event(Name),
}

impl Ledger {
    pub(crate) fn new(findings: &mut Findings<'_>) -> Self {
        let names = findings.history.name_count();
        let mut ledger = Self {
            sessions: Vec::new(),
            requests: Vec::new(),
            session_of: vec![NONE; names],
            last_request_of: vec![NONE; names],
            first_quiesced: vec![NONE; findings.history.recorder_count() as usize],
            replies: HashSet::new(),
            ack_ids: Vec::new(),
            ack_id_of: HashMap::new(),
            hubs: HashMap::new(),
            streams: HashMap::new(),
        };
        for recorder in 0..findings.history.recorder_count() {
            for (index, event) in (0..).zip(findings.history.events(recorder)) {
                ledger.apply(findings, Position { recorder, index }, event);
            }
        }
        ledger.infer_execution_from_deliveries(findings);
        ledger.rule_out_refused();
        findings.statistics.requests = ledger.requests.len() as u64;
        let count =
            |f: fn(&Session) -> bool| ledger.sessions.iter().filter(|s| f(s)).count() as u64;
        findings.statistics.sessions_live_at_quiesce = count(|s| s.quiesced.is_some());
        findings.statistics.sessions_acking_ahead = count(|s| s.acks_ahead);
        ledger
    }

    /// Returns the session of a connection, if the same recorder opened it before `at`.
    pub(crate) fn session(&self, at: Position, connection: Name) -> Option<u32> {
        let id = self.session_of[connection.0 as usize];
        let session = self.sessions.get(id as usize)?;
        (session.recorder == at.recorder && session.opened < at.index).then_some(id)
    }

    /// Returns the session of a connection, regardless of which recorder opened it.
    pub(crate) fn session_anywhere(&self, connection: Name) -> Option<u32> {
        let id = self.session_of[connection.0 as usize];
        (id != NONE).then_some(id)
    }

    /// The requests that published a message, or sent it to an event handler.
    pub(crate) fn requests_of(&self, message: Name) -> impl Iterator<Item = u32> + '_ {
        let some = |id: u32| (id != NONE).then_some(id);
        std::iter::successors(some(self.last_request_of[message.0 as usize]), move |id| {
            some(self.requests[*id as usize].next_with_message)
        })
    }

    /// The request that published a message, if there is exactly one.
    pub(crate) fn only_request_of(&self, message: Name) -> Option<u32> {
        let id = self.last_request_of[message.0 as usize];
        (self.requests.get(id as usize)?.next_with_message == NONE).then_some(id)
    }

    /// Converts an index in a session's recorder to a position.
    pub(crate) fn position(&self, session: u32, index: u32) -> Position {
        Position {
            recorder: self.sessions[session as usize].recorder,
            index,
        }
    }

    /// Returns true if the request was certainly executed before `place`.
    pub(crate) fn executed_before(
        &self,
        causality: &Causality,
        request: &Request,
        place: Position,
    ) -> bool {
        let acked = request
            .acked
            .map(|index| self.position(request.session, index));
        acked
            .into_iter()
            .chain(request.delivered)
            .any(|at| causality.happened_before(at, place))
    }

    /// Returns the index of a recorder's first `quiesced`, or `u32::MAX` if it has none.
    pub(crate) fn first_quiesced(&self, recorder: u32) -> u32 {
        self.first_quiesced[recorder as usize]
    }

    /// Returns the number of publisher streams.
    pub(crate) fn stream_count(&self) -> usize {
        self.streams.len()
    }

    fn apply(&mut self, findings: &mut Findings<'_>, at: Position, event: &Event<Name>) {
        let counts = &mut findings.statistics;
        counts.events += 1;
        let (counter, connection) = match event {
            Event::Opened(e) => return self.open(findings, at, e),
            Event::Quiesced(e) => return self.quiesce(findings, at, e),
            Event::Signal(_) => return counts.signals += 1,
            Event::Streamed(_) => return counts.streamed += 1,
            Event::Awaited(_) | Event::Note(_) => return,
            // Handler calls may come from a recorder that has not opened the connection.
            Event::Called(_) => return counts.called += 1,
            Event::Notified(_) => return counts.notified += 1,
            Event::Handled(e) => {
                counts.handled += 1;
                return self.replies.extend(e.reply);
            }
            Event::Dropped(e) => (&mut counts.dropped, e.connection),
            Event::Resumed(e) => (&mut counts.resumed, e.connection),
            Event::Closed(e) => (&mut counts.closed, e.connection),
            Event::Join(e) => (&mut counts.join, e.connection),
            Event::Leave(e) => (&mut counts.leave, e.connection),
            Event::Publish(e) => (&mut counts.publish, e.connection),
            Event::UserEvent(e) => (&mut counts.user_events, e.connection),
            Event::Acked(e) => (&mut counts.acked, e.connection),
            Event::Received(e) => (&mut counts.received, e.connection),
            Event::Delivered(e) => (&mut counts.delivered, e.connection),
            Event::SequenceAck(e) => (&mut counts.sequence_acks, e.connection),
        };
        *counter += 1;
        let Some(id) = self.session(at, connection) else {
            return findings
                .malformed(at, "this connection was not opened before in this recorder");
        };
        let session = &mut self.sessions[id as usize];
        match event {
            Event::Dropped(_) => session.detach(),
            Event::Resumed(_) => session.resume(findings, at),
            Event::Closed(e) => {
                session.detach();
                session.closed.get_or_insert((at.index, e.by));
            }
            Event::Join(e) => self.membership(findings, at, id, Action::Join, e),
            Event::Leave(e) => self.membership(findings, at, id, Action::Leave, e),
            Event::Publish(e) => self.publish(findings, at, id, e),
            Event::UserEvent(e) => self.user_event(findings, at, id, e),
            Event::Acked(e) => self.on_acked(findings, at, id, e),
            Event::Received(e) => {
                session.sequence_id_seen = session.sequence_id_seen.max(e.sequence_id.unwrap_or(0));
                if !session.observes_sockets {
                    findings.malformed(
                        at,
                        "`received` belongs to connections with `observes_sockets`",
                    );
                }
            }
            Event::Delivered(e) => {
                session.sequence_id_seen = session.sequence_id_seen.max(e.sequence_id.unwrap_or(0));
                session.delivered.push(at.index);
                let mut request = self.last_request_of[e.message.0 as usize];
                while let Some(r) = self.requests.get_mut(request as usize) {
                    r.is_delivery_seen = true;
                    request = r.next_with_message;
                }
            }
            Event::SequenceAck(e) => session.acks_ahead |= e.sequence_id > session.sequence_id_seen,
            Event::Opened(_)
            | Event::Quiesced(_)
            | Event::Signal(_)
            | Event::Awaited(_)
            | Event::Note(_)
            | Event::Streamed(_)
            | Event::Called(_)
            | Event::Handled(_)
            | Event::Notified(_) => {}
        }
    }

    fn open(&mut self, findings: &mut Findings<'_>, at: Position, e: &Opened<Name>) {
        findings.statistics.opened += 1;
        let slot = &mut self.session_of[e.connection.0 as usize];
        if *slot != NONE {
            return findings.malformed(at, "this connection was opened before");
        }
        *slot = self.sessions.len() as u32;
        let hubs = self.hubs.len() as u32;
        let hub = *self
            .hubs
            .entry(findings.history.text(e.hub).to_lowercase())
            .or_insert(hubs);
        self.sessions.push(Session::new(at, hub, e));
    }

    fn quiesce(&mut self, findings: &mut Findings<'_>, at: Position, e: &Quiesced<Name>) {
        findings.statistics.quiesced += 1;
        let first = &mut self.first_quiesced[at.recorder as usize];
        *first = at.index.min(*first);
        if let Some(connections) = &e.connections {
            for connection in connections {
                match self.session(at, *connection) {
                    Some(id) if self.sessions[id as usize].closed.is_none() => {
                        self.sessions[id as usize].quiesce(findings, at, &self.ack_ids);
                    }
                    _ => findings.malformed(
                        at,
                        "`connections` names one that this recorder doesn't hold open",
                    ),
                }
            }
            return;
        }
        for session in &mut self.sessions {
            if session.recorder == at.recorder && session.attached {
                session.quiesce(findings, at, &self.ack_ids);
            }
        }
    }

    fn membership(
        &mut self,
        findings: &mut Findings<'_>,
        at: Position,
        session: u32,
        action: Action,
        e: &Membership<Name>,
    ) {
        let content = Content {
            action,
            group: e.group,
            no_echo: false,
            ttl_seconds: 0,
            latest: None,
        };
        self.record_attempt(findings, at, session, e.ack_id, content);
    }

    fn publish(
        &mut self,
        findings: &mut Findings<'_>,
        at: Position,
        session: u32,
        e: &Publish<Name>,
    ) {
        let ttl_seconds = e.ttl_seconds.unwrap_or(0);
        let content = Content {
            action: Action::Publish(e.message),
            group: e.group,
            no_echo: e.no_echo,
            ttl_seconds,
            latest: e.latest,
        };
        let Some(id) = self.record_attempt(findings, at, session, e.ack_id, content) else {
            return;
        };
        let streams = self.streams.len() as u32;
        let request = &mut self.requests[id as usize];
        request.at_ms = e.at_ms;
        request.stream = *self
            .streams
            .entry((session, e.group, e.lane))
            .or_insert(streams);
        request.next_with_message =
            std::mem::replace(&mut self.last_request_of[e.message.0 as usize], id);
    }

    fn user_event(
        &mut self,
        findings: &mut Findings<'_>,
        at: Position,
        session: u32,
        e: &UserEvent<Name>,
    ) {
        let action = Action::Event(e.message);
        let content = Content {
            action,
            group: e.message,
            no_echo: false,
            ttl_seconds: 0,
            latest: None,
        };
        let Some(id) = self.record_attempt(findings, at, session, e.ack_id, content) else {
            return;
        };
        self.requests[id as usize].next_with_message =
            std::mem::replace(&mut self.last_request_of[e.message.0 as usize], id);
    }

    /// Records an attempt, and returns the request if it is new.
    fn record_attempt(
        &mut self,
        findings: &mut Findings<'_>,
        at: Position,
        session: u32,
        ack_id: Option<u64>,
        content: Content,
    ) -> Option<u32> {
        let new = self.requests.len() as u32;
        let state = &mut self.sessions[session as usize];
        let socket = state.attached.then_some(state.socket);
        let mut request = Request {
            session,
            content,
            first_try: at.index,
            last_try: at.index,
            acked: None,
            acked_on_one_socket: false,
            delivered: None,
            refused: false,
            stream: NONE,
            next_with_message: NONE,
            at_ms: None,
            socket,
            ack_id: NONE,
            next_with_ack_id: NONE,
            attempts: 1,
            is_delivery_seen: false,
        };
        let Some(number) = ack_id else {
            self.requests.push(request);
            return Some(new);
        };
        let slots = self.ack_ids.len() as u32;
        let slot_id = *self.ack_id_of.entry((session, number)).or_insert(slots);
        if slot_id == slots {
            self.ack_ids.push(AckIdState::new(new, socket));
        }
        let slot = &mut self.ack_ids[slot_id as usize];
        if slot.socket != socket {
            slot.socket = None;
        }
        if state.observes_sockets && state.attached {
            slot.record_attempt(state.socket);
            state.record_attempt(slot_id, number, at.index, slot.socket.is_some());
        }
        let all_refused = slot.all_refused();
        slot.attempts += 1;
        let mut known = slot.first_request;
        let mut last = NONE;
        while let Some(r) = self.requests.get_mut(known as usize) {
            if r.content == content {
                findings.statistics.resends += 1;
                r.attempts += 1;
                if all_refused {
                    r.first_try = at.index;
                }
                if r.acked.is_none() && !r.is_delivery_seen {
                    r.last_try = at.index;
                }
                return None;
            }
            last = known;
            known = r.next_with_ack_id;
        }
        if let Some(r) = self.requests.get_mut(last as usize) {
            r.next_with_ack_id = new;
        }
        slot.distinct_requests += 1;
        request.ack_id = slot_id;
        self.requests.push(request);
        Some(new)
    }

    fn on_acked(
        &mut self,
        findings: &mut Findings<'_>,
        at: Position,
        session: u32,
        e: &Acked<Name>,
    ) {
        let error = e.error.map(|name| findings.history.text(name));
        let counts = &mut findings.statistics;
        let (counter, answer) = match (e.success, error) {
            (true, None) => (&mut counts.acked_success, AckOutcome::Success),
            (false, Some("Duplicate")) => (&mut counts.acked_duplicate, AckOutcome::Duplicate),
            (false, Some("PayloadMismatch")) => (&mut counts.acked_mismatch, AckOutcome::Mismatch),
            (false, Some("AlreadyUsed")) => (&mut counts.acked_error, AckOutcome::AlreadyUsed),
            (false, Some(name)) if e.definite.unwrap_or(name == "Forbidden") => {
                (&mut counts.acked_error, AckOutcome::Refused)
            }
            (false, Some(_)) => (&mut counts.acked_error, AckOutcome::Uncertain),
            (true, Some(_)) | (false, None) => {
                return findings.malformed(at, "an ack has either success or the name of an error");
            }
        };
        *counter += 1;
        let Some(slot_id) = self.ack_id_of.get(&(session, e.ack_id)).copied() else {
            return findings.violation(ViolationKind::AckUnrequested, [at], |_| {
                format!("ack id {} was never used on this connection", e.ack_id)
            });
        };
        let slot = &mut self.ack_ids[slot_id as usize];
        findings.statistics.mismatches_judged += u64::from(slot.distinct_requests > 1);
        let state = &mut self.sessions[session as usize];
        if state.attached {
            slot.record_ack();
        }
        let one_socket = state.attached && slot.socket == Some(state.socket);
        if state.observes_sockets && one_socket {
            state.check_ack_order(findings, at, e.ack_id);
        }
        let tries_max = match slot.executed {
            Some(request) => self.requests[request as usize].attempts,
            None => {
                let next = |id: &u32| {
                    let next = self.requests[*id as usize].next_with_ack_id;
                    (next != NONE).then_some(next)
                };
                let all = std::iter::successors(Some(slot.first_request), next);
                all.map(|id| self.requests[id as usize].attempts)
                    .max()
                    .unwrap_or(0)
            }
        };
        if let Some(kind) = slot.answer(answer, tries_max) {
            let first = self.ack_ids[slot_id as usize].first_request;
            let tried = self.position(session, self.requests[first as usize].first_try);
            return findings.violation(kind, [tried, at], |history| {
                let attempts = self.ack_ids[slot_id as usize].attempts;
                let contents = self.ack_ids[slot_id as usize].distinct_requests;
                let connection = history.text(e.connection);
                format!(
                    "{connection}, ack id {}: {attempts} tries of {contents} requests",
                    e.ack_id
                )
            });
        }
        if matches!(answer, AckOutcome::Success | AckOutcome::Duplicate)
            && let Some(request) = slot.executed
        {
            let request = &mut self.requests[request as usize];
            request.acked.get_or_insert(at.index);
            request.acked_on_one_socket |= answer == AckOutcome::Success && one_socket;
        }
    }

    /// Marks a request as executed if its message was delivered and no other request has the same message.
    fn infer_execution_from_deliveries(&mut self, findings: &Findings<'_>) {
        for session in &self.sessions {
            let events = findings.history.events(session.recorder);
            for index in &session.delivered {
                let Event::Delivered(e) = &events[*index as usize] else {
                    continue;
                };
                let id = self.last_request_of[e.message.0 as usize];
                let Some(request) = self.requests.get_mut(id as usize) else {
                    continue;
                };
                let hub = self.sessions[request.session as usize].hub;
                if request.next_with_message == NONE
                    && request.content.group == e.group
                    && hub == session.hub
                {
                    request.delivered.get_or_insert(Position {
                        recorder: session.recorder,
                        index: *index,
                    });
                }
            }
        }
    }

    /// Marks a request as refused if all attempts with its ack id were refused, or if another request with
    /// that ack id was executed.
    fn rule_out_refused(&mut self) {
        let mut executed: Vec<Option<u32>> =
            self.ack_ids.iter().map(|slot| slot.executed).collect();
        for (id, request) in (0..).zip(&self.requests) {
            if request.delivered.is_some() && request.ack_id != NONE {
                executed[request.ack_id as usize].get_or_insert(id);
            }
        }
        for (id, request) in (0..).zip(&mut self.requests) {
            if request.ack_id != NONE {
                let winner = executed[request.ack_id as usize];
                request.refused = self.ack_ids[request.ack_id as usize].all_refused()
                    || winner.is_some_and(|w| w != id);
            }
        }
    }
}
