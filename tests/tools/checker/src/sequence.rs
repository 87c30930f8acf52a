//! Checks sequence ids, per session and per socket.

use crate::event::{Event, Message};
use crate::findings::Findings;
use crate::history::{Name, Position};
use crate::latest::Values;
use crate::ledger::Ledger;
use crate::verdict::ViolationKind;

/// The first integer that a JavaScript number can't distinguish from its successor.
const JS_INTEGER_LIMIT: u64 = 1 << 53;

pub(crate) fn check(findings: &mut Findings<'_>, ledger: &Ledger, values: &Values<'_>) {
    let mut all: Vec<SequenceIds> = ledger
        .sessions
        .iter()
        .map(|_| SequenceIds::default())
        .collect();
    for recorder in 0..findings.history.recorder_count() {
        let history = findings.history;
        for (index, event) in (0..).zip(history.events(recorder)) {
            let at = Position { recorder, index };
            let connection = match event {
                Event::Received(e) | Event::Delivered(e) => e.connection,
                Event::Resumed(e) => e.connection,
                Event::SequenceAck(e) => e.connection,
                _ => continue,
            };
            let Some(session) = ledger.session(at, connection) else {
                continue;
            };
            let ids = &mut all[session as usize];
            let settings = &ledger.sessions[session as usize];
            match event {
                Event::Resumed(_) => ids.resume(),
                Event::SequenceAck(e) => ids.acked = ids.acked.max(e.sequence_id),
                Event::Received(e) => {
                    if let Some(id) = valid_sequence_id(findings, at, e, settings.reliable) {
                        let may_skip = |message| may_skip(ledger, values, session, at, message);
                        ids.on_received(findings, may_skip, at, e, id);
                    }
                }
                Event::Delivered(e) => {
                    if let Some(id) = valid_sequence_id(findings, at, e, settings.reliable) {
                        ids.on_delivered(findings, at, e, id, settings.unordered_callbacks);
                    }
                }
                _ => {}
            }
        }
    }
}

/// Returns true if the message may have expired, or may have been replaced at `session` by `at`.
fn may_skip(
    ledger: &Ledger,
    values: &Values<'_>,
    session: u32,
    at: Position,
    message: Name,
) -> bool {
    ledger.requests_of(message).any(|request| {
        let request = &ledger.requests[request as usize];
        let mut successors = values.successors(request, session, Some(at));
        request.content.ttl_seconds > 0 || successors.next().is_some()
    })
}

/// One session's sequence ids.
#[derive(Default)]
struct SequenceIds {
    /// Every id received in a frame, in ascending order.
    issued: Vec<IssuedId>,
    /// The current socket's position in `issued`, or `None` before its first frame.
    cursor: Option<usize>,
    /// The last frame on the current socket.
    on_socket: Option<(u64, Position)>,
    /// The last delivery to the application.
    at_application: Option<(u64, Position)>,
    /// The largest id that the client acknowledged.
    acked: u64,
}

struct IssuedId {
    id: u64,
    group: Name,
    message: Name,
    at: Position,
}

impl SequenceIds {
    fn resume(&mut self) {
        self.on_socket = None;
        self.cursor = None;
    }

    fn on_received(
        &mut self,
        findings: &mut Findings<'_>,
        may_skip: impl Fn(Name) -> bool,
        at: Position,
        e: &Message<Name>,
        id: u64,
    ) {
        if !check_increasing(findings, &mut self.on_socket, at, id, true) {
            return;
        }
        let here = self.issued.partition_point(|issued| issued.id < id);
        let owed = self.cursor.unwrap_or_else(|| {
            self.issued
                .partition_point(|issued| issued.id <= self.acked)
        });
        self.cursor = Some(here + 1);
        for issued in &self.issued[owed.min(here)..here] {
            if issued.id > self.acked && !may_skip(issued.message) {
                findings.violation(
                    ViolationKind::RedeliverySkipped,
                    [issued.at, at],
                    |history| {
                        format!(
                            "{}: {id} came again or anew without {} before it",
                            history.text(e.connection),
                            issued.id
                        )
                    },
                );
            }
        }
        match self.issued.get(here) {
            Some(issued) if issued.id == id => {
                findings.statistics.redelivered_frames_judged += 1;
                issued.compare(findings, at, e);
            }
            Some(issued) if !may_skip(e.message) => {
                self.cursor = Some(here);
                findings.violation(ViolationKind::SequenceIdInGap, [issued.at, at], |history| {
                    format!(
                        "{}: {id} is new, but {} came before",
                        history.text(e.connection),
                        issued.id
                    )
                });
            }
            // A message that was skipped as expired can arrive later, for example after a restart with an
            // earlier clock. So can a replaced one, from a gateway that lags.
            _ => self.issued.insert(
                here,
                IssuedId {
                    id,
                    group: e.group,
                    message: e.message,
                    at,
                },
            ),
        }
    }

    fn on_delivered(
        &mut self,
        findings: &mut Findings<'_>,
        at: Position,
        e: &Message<Name>,
        id: u64,
        unordered: bool,
    ) {
        if let Ok(index) = self.issued.binary_search_by_key(&id, |issued| issued.id) {
            self.issued[index].compare(findings, at, e);
        }
        if !unordered {
            check_increasing(findings, &mut self.at_application, at, id, false);
        }
    }
}

impl IssuedId {
    fn compare(&self, findings: &mut Findings<'_>, at: Position, e: &Message<Name>) {
        if (self.group, self.message) != (e.group, e.message) {
            findings.violation(ViolationKind::SequenceIdRenamed, [self.at, at], |history| {
                let was = history.text(self.message);
                let is = history.text(e.message);
                format!(
                    "{}: {} was {was} and is {is}",
                    history.text(e.connection),
                    self.id
                )
            });
        }
    }
}

/// Returns the message's sequence id if it is required and valid. Reports a missing, unexpected or invalid
/// id.
fn valid_sequence_id(
    findings: &mut Findings<'_>,
    at: Position,
    e: &Message<Name>,
    reliable: bool,
) -> Option<u64> {
    let kind = match (reliable, e.sequence_id) {
        (false, None) => return None,
        (false, Some(_)) => ViolationKind::SequenceIdUnexpected,
        (true, None) => ViolationKind::SequenceIdMissing,
        (true, Some(0)) => ViolationKind::SequenceIdZero,
        (true, Some(JS_INTEGER_LIMIT..)) => ViolationKind::SequenceIdTooLarge,
        (true, Some(id)) => {
            findings.statistics.sequence_ids_judged += 1;
            return Some(id);
        }
    };
    findings.violation(kind, [at], |history| {
        format!(
            "{} got {} with sequence id {:?}",
            history.text(e.connection),
            history.text(e.message),
            e.sequence_id
        )
    });
    None
}

/// Checks that `id` is above `last`, and if so stores it and returns true.
fn check_increasing(
    findings: &mut Findings<'_>,
    last: &mut Option<(u64, Position)>,
    at: Position,
    id: u64,
    frame: bool,
) -> bool {
    if let Some((before, place)) = *last {
        if id <= before {
            let judged = if frame {
                "on one socket"
            } else {
                "at the application"
            };
            findings.violation(ViolationKind::SequenceIdNotIncreasing, [place, at], |_| {
                format!("{id} after {before} {judged}")
            });
            return false;
        }
        findings.statistics.sequence_id_jumps += u64::from(!frame && id > before + 1);
    }
    *last = Some((id, at));
    true
}
