//! Checks recorded histories of Web PubSub clients against the service's delivery guarantees.
//!
//! The checker depends on neither the core nor the gateway, so it can't share their bugs. The same
//! [`check`] serves the simulation, which pushes [`Event`]s into a [`History`], and tests of real processes,
//! which write JSON lines for the `oncewire-check` command.
//!
//! The checker is *sound* rather than complete: it reports only violations that the history proves.
//! [`Statistics`] counts how often each check applied. Look at those counts, because a check that never
//! applied proves nothing.
//!
//! ```
//! use oncewire_checker::{Acked, Event, History, Membership, Message, Opened, Publish, Quiesced, check};
//!
//! let mut history = History::new();
//! let recorder = history.recorder("example");
//! let connection = || "c1".to_string();
//! let group = || "lobby".to_string();
//! let message = || "m1".to_string();
//! for event in [
//!     Event::Opened(Opened { connection: connection(), hub: "chat".into(), reliable: true, ..Default::default() }),
//!     Event::Join(Membership { connection: connection(), group: group(), ack_id: Some(1) }),
//!     Event::Acked(Acked { connection: connection(), ack_id: 1, success: true, ..Default::default() }),
//!     Event::Publish(Publish {
//!         connection: connection(), group: group(), message: message(), ack_id: Some(2), ..Default::default()
//!     }),
//!     Event::Delivered(Message { connection: connection(), group: group(), message: message(), sequence_id: Some(1) }),
//!     Event::Acked(Acked { connection: connection(), ack_id: 2, success: true, ..Default::default() }),
//!     Event::Quiesced(Quiesced::default()),
//! ] {
//!     history.push(recorder, event);
//! }
//! let verdict = check(&history);
//! assert!(verdict.is_ok(), "{verdict}");
//! assert_eq!(verdict.statistics.must_arrive, 1);
//! ```
//!
//! # The JSON-lines format
//!
//! One file is what one *recorder* (one process, or one thread that sees everything) observed: UTF-8, one JSON object
//! per line, blank lines ignored, at most [`LINE_BYTES_MAX`] bytes per line. The order of the lines is the order of
//! observation. Unknown fields are refused, so that a misspelt one can't silently weaken the checks.
//!
//! ```json
//! {"event":"opened","connection":"c1","hub":"chat","reliable":true}
//! {"event":"join","connection":"c1","group":"lobby","ack_id":1}
//! {"event":"acked","connection":"c1","ack_id":1,"success":true}
//! {"event":"publish","connection":"c1","group":"lobby","message":"m1","ack_id":2}
//! {"event":"delivered","connection":"c1","group":"lobby","message":"m1","sequence_id":1}
//! {"event":"acked","connection":"c1","ack_id":2,"success":false,"error":"Duplicate"}
//! {"event":"quiesced"}
//! ```
//!
//! | `event` | required | optional | when to write it |
//! |---|---|---|---|
//! | `opened` | `connection`, `hub`, `reliable` (bool) | `groups` (list), `observes_sockets` (bool), `unordered_callbacks` (bool) | a new session; before any other line that names this connection |
//! | `dropped` | `connection` | | the socket is gone, the session perhaps not (also server close 1001) |
//! | `resumed` | `connection` | | the same session continues on another socket |
//! | `closed` | `connection` | `code` (int), `reason`, `by` (`"server"` or `"client"`) | the session ended permanently: close 1000, 1003, 1007, 1008, 1009, a refused recovery, or the client gave up |
//! | `join`, `leave` | `connection`, `group` | `ack_id` | **before** the request is handed to the socket; again for each resend |
//! | `publish` | `connection`, `group`, `message` | `ack_id`, `no_echo` (bool), `ttl_seconds` (int), `latest`, `lane`, `at_ms` (int) | **before** the request is handed to the socket; again for each resend |
//! | `user_event` | `connection`, `message` | `ack_id` | **before** the request is handed to the socket; again for each resend |
//! | `called` | `connection`, `message`, `id` | `state` | an event handler is called with a user event |
//! | `handled` | `connection`, `message`, `success` (bool) | `reply`, `state` | **before** the handler's response is handed to the service |
//! | `notified` | `connection`, `name`, `id` | `state` | an event handler is notified of `connected` or `disconnected` |
//! | `acked` | `connection`, `ack_id`, `success` (bool) | `error` (its name), `definite` (bool) | **after** an ack frame was read, for a join, leave, publish or user event; once per frame |
//! | `received` | `connection`, `group`, `message` | `sequence_id` | a message frame was read, before the client drops duplicate ids (only with `observes_sockets`) |
//! | `delivered` | `connection`, `group`, `message` | `sequence_id` | the application got the message, after the client dropped duplicate ids |
//! | `streamed` | `connection`, `stream`, `number` | `job`, `parts` (int), `text`, `end` (`"complete"` or `"aborted"`) | the application got a part of a stream, joined parts, or its end |
//! | `sequence_ack` | `connection`, `sequence_id` | | **before** a sequence ack is handed to the socket |
//! | `quiesced` | | `connections` (list), `at_ms` (int) | the heal phase is over: see below |
//! | `signal`, `awaited` | `name` | | order between recorders: see below |
//! | `note` | `text` | | free text (a fault that was injected, say); ignored |
//!
//! Identifiers:
//!
//! * `connection`: the connection id. It must be unique in the history, and one recorder writes all of its
//!   lines.
//! * `message`: a marker in the payload that identifies the message, such as `"p3-000017"`. It must be unique
//!   in the history.
//! * `hub` is case-insensitive, as in URLs. `group` is case-sensitive.
//!
//! ## Fields in detail
//!
//! `opened`
//! * `groups`: the groups that the session is known to be in when the line is written, either from the token
//!   or because the SDK rejoined them before it reported `connected`. Such an SDK may receive messages before
//!   it reports the connection id. Buffer those events, and write `opened` first.
//! * `observes_sockets` (default false): the recorder sees the socket itself. It writes `dropped` and
//!   `resumed` for every change of socket, and writes frames in the order in which they were read. This
//!   enables the per-socket checks: every request is acked, in order; a publisher's own message precedes its
//!   ack; redelivery is complete. Don't write frames from an older socket after `resumed`. A request that
//!   never reached a socket must be omitted or followed by `dropped`. Leave this false for an SDK that
//!   recovers silently.
//! * `unordered_callbacks` (default false): the SDK runs callbacks concurrently, as the synchronous Python
//!   client does. Message order is then checked by sequence id, and the order of `delivered` lines is
//!   ignored.
//!
//! `join`, `leave`, `publish`
//! * A *request* is identified by its connection and ack id. The same pair again is a resend, and must be the
//!   same frame, including the parts that the history doesn't show. Different content with the same ack id
//!   tests `PayloadMismatch`. Without `ack_id`, each line is a separate request, and only a delivery proves
//!   that it was executed.
//! * If several requests have the same `message` (with a new ack id or session), each allows one delivered
//!   copy. If you can't tell whether a request was sent on the old session or the new one, write it for both
//!   and omit the `acked`. If an SDK retries on its own with new ack ids, write one `publish` without
//!   `ack_id` for each possible attempt.
//! * A user event is a request too. Its `message` is the marker in its payload.
//! * `lane`: the publishes of one connection are ordered if one thread makes them. Concurrent threads each
//!   name their own lane, and order is checked only within a lane.
//! * `ttl_seconds` above 0: the message may expire. It must arrive only if `at_ms` on the `publish` and on
//!   the subscriber's `quiesced` show that it had not expired.
//! * `latest` marks a message that was sent with that flag, and names its publisher: the connection id, or one
//!   name for all REST callers. A session may miss the message only if a later one with the same publisher and
//!   group can have been addressed to it. By `quiesced`, that one must have arrived, unless it may have expired.
//! * `at_ms`: milliseconds since the Unix epoch, from a clock that the gateway shares and that doesn't jump.
//!   It is used only for `ttl_seconds`.
//! * If a REST call adds a session to a group or removes it, the session's recorder writes a `join` or
//!   `leave` without `ack_id`. A REST caller that publishes is a separate connection: write `opened` with
//!   `reliable` false, then `publish` with an ack id from your own counter, and `acked` for a 2xx response.
//!
//! `called`, `handled`, `notified`
//! * Any recorder may write these. Lines for connections that were never opened (for example because the
//!   client left early) are ignored. A history with a `user_event` must contain all handler calls, or none.
//! * `reply` is the marker in the handler's reply, and must be unique in the history. The reply may be
//!   delivered with any `group`. A response that can no longer reach the service may be omitted.
//! * `id` is the event's id (`ce-id`). It is compared within one connection. `state` is opaque; absent and
//!   empty differ.
//!
//! `acked`
//! * Write this only for an actual ack frame. An SDK call that failed because of a closed socket or a timeout
//!   has no `acked`. In JavaScript, `isDuplicated` maps to `"success":false,"error":"Duplicate"`, and the
//!   error of a `SendMessageError` is the `name` of its `errorDetail`.
//! * `definite` means that the request was certainly not executed. It defaults to true for `Forbidden` and to
//!   false for other errors (`Duplicate`, `PayloadMismatch` and `AlreadyUsed` are handled separately). After an
//!   `InternalServerError` with `"definite":true`, a delivery without another attempt is a violation.
//!
//! `streamed`
//! * `stream` must be unique in the history, which a stream's id is not. Let each attempt's writer put markers
//!   for itself and its `job` into the stream's metadata. The `connection` need not have been opened.
//! * `number` is the `streamSequenceId`. Omit `text` if the reader can't tell how many `parts` it holds.
//!
//! `closed`
//! * This means that the session ended. Don't write it for a socket error, or when another client's attempt
//!   to take over the session is refused.
//!
//! `quiesced`
//! * The writer asserts that all recorders have stopped publishing, and that all messages have had time to
//!   arrive. The recorder's open and attached sessions, or those in `connections` if given, must then have
//!   received everything. A socket can be dead unnoticed, so with an SDK that hides drops, list only
//!   connections that have just responded (for example with an ack after the last publish).
//! * Publishes that this recorder sees acked only afterwards are not required. Messages that arrive after
//!   `quiesced` still count as delivered.
//!
//! ## Several recorders
//!
//! The lines of one file are ordered. Between files, the only order comes from `signal` and `awaited`:
//! everything before `{"event":"signal","name":"subscribed"}` in one file happened before everything after
//! `{"event":"awaited","name":"subscribed"}` in another. A name is signalled once and may be awaited by many.
//! Without signals, a publish in one file can't be shown to follow a join in another, so loss between the two
//! is never reported. Order, duplicates and phantom messages are still checked. Typically each subscriber
//! signals after its joins are acked, and the publisher awaits them all.
//!
//! # Checks
//!
//! Each [`ViolationKind`] documents one check. The checker assumes that clients write requests to the socket
//! in the order of the lines, resend within the service's ack window, and drop messages whose sequence id is
//! not above the largest seen. A client that acknowledges a sequence id that it has not seen can cause loss
//! itself, so its session is not checked for loss.

mod acks;
mod causality;
mod deliveries;
mod event;
mod findings;
mod handlers;
mod history;
mod latest;
mod ledger;
mod membership;
mod sequence;
mod session;
mod statistics;
mod streams;
mod verdict;

pub use event::{
    Acked, Called, Closed, ClosedBy, Event, Handled, Membership, Message, Note, Notified, Opened,
    Publish, Quiesced, SequenceAck, Signal, Socket, StreamEnd, Streamed, UserEvent,
};
pub use history::{History, LINE_BYTES_MAX, ReadError, RecorderId};
pub use statistics::Statistics;
pub use verdict::{
    Evidence, KEPT_PER_KIND_MAX, Malformed, SHOWN_MAX, Verdict, Violation, ViolationKind,
};

/// Checks a history against the service's guarantees.
#[must_use]
pub fn check(history: &History) -> Verdict {
    let mut findings = findings::Findings::new(history);
    let causality = causality::Causality::new(&mut findings);
    let ledger = ledger::Ledger::new(&mut findings);
    let values = latest::Values::new(&ledger, &causality);
    sequence::check(&mut findings, &ledger, &values);
    deliveries::check(&mut findings, &ledger, &causality, &values);
    handlers::check(&mut findings, &ledger, &causality);
    streams::check(&mut findings);
    findings.into_verdict()
}
