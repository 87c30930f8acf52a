//! Checks each session's deliveries against the publishes: duplicates, order, membership and loss.

use std::collections::HashMap;

use crate::causality::Causality;
use crate::event::{Event, Message};
use crate::findings::Findings;
use crate::history::{Name, Position};
use crate::latest::Values;
use crate::ledger::{Action, Ledger, Request};
use crate::membership::{Memberships, Span};
use crate::session::Session;
use crate::verdict::ViolationKind;

pub(crate) fn check(
    findings: &mut Findings<'_>,
    ledger: &Ledger,
    causality: &Causality,
    values: &Values<'_>,
) {
    let memberships = Memberships::new(ledger);
    let mut publishes: HashMap<Name, Vec<u32>> = HashMap::new();
    for (id, request) in (0..).zip(&ledger.requests) {
        if matches!(request.content.action, Action::Publish(_)) {
            publishes.entry(request.content.group).or_default().push(id);
        }
    }
    let mut checker = Checker {
        ledger,
        causality,
        values,
        memberships: &memberships,
        receipts: vec![Receipts::default(); findings.history.name_count()],
        missing: Vec::new(),
        newest: vec![None; ledger.stream_count()],
    };
    for id in 0..ledger.sessions.len() as u32 {
        checker.check_session(findings, id, &publishes);
    }
}

struct Checker<'a> {
    ledger: &'a Ledger,
    causality: &'a Causality,
    values: &'a Values<'a>,
    memberships: &'a Memberships,
    /// The current session's deliveries, indexed by message name. Cleared between sessions.
    receipts: Vec<Receipts>,
    /// The messages that the current session lacks. Cleared between sessions.
    missing: Vec<Name>,
    /// For each publisher stream, the delivery to the current session with the latest request. Cleared
    /// between sessions.
    newest: Vec<Option<NewestDelivery>>,
}

#[derive(Clone, Copy, Default)]
struct Receipts {
    copies: u32,
    required: u32,
    first: u32,
}

#[derive(Clone, Copy)]
struct NewestDelivery {
    first_try: u32,
    delivered: u32,
}

/// The result of checking whether a request can have caused a delivery.
enum Cause {
    Possible,
    Impossible(ViolationKind),
}

impl Checker<'_> {
    fn check_session(
        &mut self,
        findings: &mut Findings<'_>,
        id: u32,
        publishes: &HashMap<Name, Vec<u32>>,
    ) {
        let session = &self.ledger.sessions[id as usize];
        let events = findings.history.events(session.recorder);
        let messages: Vec<(u32, &Message<Name>)> = session
            .delivered
            .iter()
            .filter_map(|index| match &events[*index as usize] {
                Event::Delivered(e) => Some((*index, e)),
                _ => None,
            })
            .collect();
        for (index, e) in &messages {
            self.check_delivery(findings, id, *index, e);
        }
        self.check_order(findings, id, &messages);
        for group in self.memberships.groups(id) {
            for request in publishes.get(group).into_iter().flatten() {
                self.check_required_delivery(findings, id, *request);
            }
        }
        for message in self.missing.drain(..) {
            self.receipts[message.0 as usize] = Receipts::default();
        }
        for (_, e) in &messages {
            self.receipts[e.message.0 as usize] = Receipts::default();
            for request in self.ledger.requests_of(e.message) {
                self.newest[self.ledger.requests[request as usize].stream as usize] = None;
            }
        }
    }

    /// Checks that a request accounts for this delivery, and that each copy has a request of its own.
    fn check_delivery(
        &mut self,
        findings: &mut Findings<'_>,
        id: u32,
        index: u32,
        e: &Message<Name>,
    ) {
        if self.ledger.replies.contains(&e.message) {
            return;
        }
        findings.statistics.copies_judged += 1;
        let receipts = &mut self.receipts[e.message.0 as usize];
        if receipts.copies == 0 {
            receipts.first = index;
        }
        receipts.copies += 1;
        let copies = receipts.copies;
        let mut possible = 0;
        let mut nearest = (ViolationKind::Phantom, None);
        for request in self.ledger.requests_of(e.message) {
            match self.cause(id, index, e, &self.ledger.requests[request as usize]) {
                Cause::Possible => possible += 1,
                Cause::Impossible(kind) => nearest = (kind, Some(request)),
            }
        }
        let kind = if possible == 0 {
            nearest.0
        } else {
            ViolationKind::Duplicated
        };
        if copies <= possible {
            return;
        }
        let at = self.ledger.position(id, index);
        let first = (copies > 1).then(|| {
            self.ledger
                .position(id, self.receipts[e.message.0 as usize].first)
        });
        let request = nearest
            .1
            .or_else(|| self.ledger.requests_of(e.message).next());
        let published = request.map(|r| self.publish_position(&self.ledger.requests[r as usize]));
        findings.violation(
            kind,
            published.into_iter().chain(first).chain([at]),
            |history| {
                let [connection, group, message] =
                    [e.connection, e.group, e.message].map(|name| history.text(name));
                format!("{connection} got {message} in {group}, copy {copies} of {possible}")
            },
        );
    }

    fn cause(&self, id: u32, index: u32, e: &Message<Name>, request: &Request) -> Cause {
        let session = &self.ledger.sessions[id as usize];
        let at = self.ledger.position(id, index);
        let published = self.publish_position(request);
        let kind = if self.ledger.sessions[request.session as usize].hub != session.hub {
            ViolationKind::HubCrossed
        } else if request.content.group != e.group || self.causality.happened_before(at, published)
        {
            ViolationKind::Phantom
        } else if request.refused {
            ViolationKind::RefusedDelivered
        } else if request.content.no_echo && request.session == id {
            ViolationKind::Echo
        } else if let Some(kind) = self.membership_violation(id, request, Some(at)) {
            kind
        } else {
            return Cause::Possible;
        };
        Cause::Impossible(kind)
    }

    /// Returns the violation that a delivery would be, if the session was certainly not a member at any time
    /// when the request can have been executed.
    fn membership_violation(
        &self,
        id: u32,
        request: &Request,
        delivered: Option<Position>,
    ) -> Option<ViolationKind> {
        let Some(membership) = self.memberships.get(id, request.content.group) else {
            return Some(ViolationKind::NotMember);
        };
        let span = self.span_before(id, &membership.outside, request)?;
        let apart = self.executed_before_span_end(id, span, request)
            || matches!((span.to, delivered), (Some(to), Some(at)) if at.index < to);
        apart.then_some(if span.from.is_none() {
            ViolationKind::NotMember
        } else {
            ViolationKind::AfterLeave
        })
    }

    /// Returns the last span that certainly started before the request's first attempt.
    fn span_before(&self, id: u32, spans: &[Span], request: &Request) -> Option<Span> {
        let published = self.publish_position(request);
        let begun = spans.partition_point(|span| match span.from {
            Some(from) => self
                .causality
                .happened_before(self.ledger.position(id, from), published),
            None => true,
        });
        begun.checked_sub(1).map(|last| spans[last])
    }

    /// Returns true if the request was certainly executed before the span ended.
    fn executed_before_span_end(&self, id: u32, span: Span, request: &Request) -> bool {
        span.to.is_none_or(|to| {
            let end = self.ledger.position(id, to);
            self.ledger.executed_before(self.causality, request, end)
        })
    }

    fn publish_position(&self, request: &Request) -> Position {
        self.ledger.position(request.session, request.first_try)
    }

    /// Checks that each publisher's messages arrived in order.
    fn check_order(
        &mut self,
        findings: &mut Findings<'_>,
        id: u32,
        messages: &[(u32, &Message<Name>)],
    ) {
        let session = &self.ledger.sessions[id as usize];
        if !session.unordered_callbacks {
            messages
                .iter()
                .for_each(|(index, e)| self.check_delivery_order(findings, id, *index, e));
        } else if session.reliable {
            let mut sorted = messages.to_vec();
            sorted.sort_by_key(|(_, e)| e.sequence_id);
            sorted
                .iter()
                .for_each(|(index, e)| self.check_delivery_order(findings, id, *index, e));
        }
    }

    fn check_delivery_order(
        &mut self,
        findings: &mut Findings<'_>,
        id: u32,
        index: u32,
        e: &Message<Name>,
    ) {
        let Some(request) = self.ledger.only_request_of(e.message) else {
            return;
        };
        let request = &self.ledger.requests[request as usize];
        if request.content.group != e.group || self.receipts[e.message.0 as usize].copies > 1 {
            return;
        }
        let newest = &mut self.newest[request.stream as usize];
        if let Some(before) = *newest {
            findings.statistics.order_judged += 1;
            if request.last_try < before.first_try {
                let evidence = [
                    self.ledger.position(request.session, request.last_try),
                    self.ledger.position(request.session, before.first_try),
                    self.ledger.position(id, before.delivered),
                    self.ledger.position(id, index),
                ];
                findings.violation(ViolationKind::OutOfOrder, evidence, |history| {
                    let [connection, message] =
                        [e.connection, e.message].map(|name| history.text(name));
                    format!(
                        "{connection} got {message} after a later message of the same publisher"
                    )
                });
            }
        }
        if newest.is_none_or(|before| before.first_try < request.first_try) {
            *newest = Some(NewestDelivery {
                first_try: request.first_try,
                delivered: index,
            });
        }
    }

    /// Checks that a message published to one of the session's groups arrived, if it was required to.
    fn check_required_delivery(&mut self, findings: &mut Findings<'_>, id: u32, request_id: u32) {
        let request = &self.ledger.requests[request_id as usize];
        let session = &self.ledger.sessions[id as usize];
        let Action::Publish(message) = request.content.action else {
            return;
        };
        let executed = request.acked.is_some() || request.delivered.is_some();
        if request.refused
            || !executed
            || self.ledger.sessions[request.session as usize].hub != session.hub
        {
            return;
        }
        let Some(membership) = self.memberships.get(id, request.content.group) else {
            return;
        };
        let inside = self
            .span_before(id, &membership.inside, request)
            .filter(|span| self.executed_before_span_end(id, *span, request));
        let Some(inside) = inside else {
            findings.statistics.must_not_arrive +=
                u64::from(self.membership_violation(id, request, None).is_some());
            return;
        };
        if request.content.no_echo && request.session == id {
            findings.statistics.echoes_suppressed += 1;
            return;
        }
        self.check_echo_before_ack(findings, id, request, message);
        let precedes = self.find_later_delivery(request, message);
        let live = session
            .quiesced
            .filter(|index| self.is_due_at_quiesce(request, self.ledger.position(id, *index)));
        if session.acks_ahead || (live.is_none() && precedes.is_none()) {
            return;
        }
        if self.may_expire(findings, session, request, live) {
            findings.statistics.must_arrive_unless_expired += 1;
            return;
        }
        if self.may_be_replaced(findings, id, request, live) {
            findings.statistics.must_arrive_unless_replaced += 1;
            return;
        }
        findings.statistics.must_arrive += 1;
        findings.statistics.must_arrive_by_precedence += u64::from(live.is_none());
        let receipts = &mut self.receipts[message.0 as usize];
        receipts.required += 1;
        if receipts.required <= receipts.copies {
            return;
        }
        self.missing.push(message);
        let joined = inside.from.map(|index| self.ledger.position(id, index));
        let acked = request
            .acked
            .map(|index| self.ledger.position(request.session, index));
        let until = live
            .or(precedes)
            .map(|index| self.ledger.position(id, index));
        let proof = joined.into_iter().chain([self.publish_position(request)]);
        let proof = proof.chain(acked.or(request.delivered)).chain(until);
        findings.violation(ViolationKind::Lost, proof, |history| {
            let names =
                [session.name, request.content.group, message].map(|name| history.text(name));
            format!("{} never got {} in {}", names[0], names[2], names[1])
        });
    }

    /// Checks that a publisher that is a member receives its own message before the ack, if both use one
    /// socket.
    fn check_echo_before_ack(
        &self,
        findings: &mut Findings<'_>,
        id: u32,
        request: &Request,
        message: Name,
    ) {
        let session = &self.ledger.sessions[id as usize];
        let receipts = self.receipts[message.0 as usize];
        // A message with a TTL can be skipped as expired, and still arrive after the ack if the gateway's
        // clock goes back.
        let comparable = request.session == id
            && request.content.ttl_seconds == 0
            && request.acked_on_one_socket
            && session.observes_sockets
            && !session.unordered_callbacks
            && self.ledger.only_request_of(message).is_some();
        let (true, Some(acked), 1..) = (comparable, request.acked, receipts.copies) else {
            return;
        };
        findings.statistics.own_before_ack_judged += 1;
        if receipts.first > acked {
            let evidence = [
                self.publish_position(request),
                self.ledger.position(id, acked),
                self.ledger.position(id, receipts.first),
            ];
            findings.violation(ViolationKind::AckBeforeOwnMessage, evidence, |history| {
                let names = [session.name, message].map(|name| history.text(name));
                format!(
                    "{} got the ack of {} before the message",
                    names[0], names[1]
                )
            });
        }
    }

    /// Returns a delivery to this session of a message that was certainly executed after the request.
    fn find_later_delivery(&self, request: &Request, message: Name) -> Option<u32> {
        self.ledger.only_request_of(message)?;
        let newest = self.newest[request.stream as usize]?;
        (request.last_try < newest.first_try).then_some(newest.delivered)
    }

    /// Returns true if the request was executed early enough to be required by the `quiesced` at `place`.
    fn is_due_at_quiesce(&self, request: &Request, place: Position) -> bool {
        let acked = request
            .acked
            .map(|index| self.ledger.position(request.session, index));
        acked.into_iter().chain(request.delivered).any(|at| {
            let elsewhere =
                at.recorder != place.recorder && at.index < self.ledger.first_quiesced(at.recorder);
            elsewhere || self.causality.happened_before(at, place)
        })
    }

    /// Returns true if a later value can have replaced the request's message at this session. If the message is due at
    /// the `quiesced` with the index `live`, that value must also have arrived, or may have expired.
    fn may_be_replaced(
        &self,
        findings: &Findings<'_>,
        id: u32,
        request: &Request,
        live: Option<u32>,
    ) -> bool {
        let session = &self.ledger.sessions[id as usize];
        self.values.successors(request, id, None).any(|later| {
            let has_arrived = matches!(
                later.content.action,
                Action::Publish(message) if self.receipts[message.0 as usize].copies > 0
            );
            let is_accounted_for =
                live.is_none() || has_arrived || self.may_expire(findings, session, later, live);
            is_accounted_for && self.membership_violation(id, later, None).is_none()
        })
    }

    fn may_expire(
        &self,
        findings: &Findings<'_>,
        session: &Session,
        request: &Request,
        live: Option<u32>,
    ) -> bool {
        if request.content.ttl_seconds == 0 {
            return false;
        }
        let Some(index) = live else { return true };
        let Event::Quiesced(quiesced) = &findings.history.events(session.recorder)[index as usize]
        else {
            return true;
        };
        match (request.at_ms, quiesced.at_ms) {
            (Some(from), Some(to)) => {
                to >= from.saturating_add(u64::from(request.content.ttl_seconds) * 1000)
            }
            _ => true,
        }
    }
}
