//! The core of Oncewire: sessions, hubs and the log, without I/O.
//!
//! This crate keeps Oncewire's promise. Once the gateway has acknowledged a message, each member of the group gets the
//! message exactly once and in order, even if connections drop or the gateway crashes. The crate `oncewire` connects
//! this core to sockets, storage and the clock.
//!
//! The core uses no async runtime, sockets, files, clock or randomness. Time and ids are passed in as arguments, and
//! iteration order is deterministic. So the whole crate can be simulated with plain function calls.
//!
//! # How the promise is kept
//!
//! **Each hub is one ordered log, and a session is a fold over that log.** A hub is a namespace of groups (channels)
//! and sessions. A session is the gateway's state for one client.
//!
//! **The log** holds every change to shared state, as a record. A change takes effect only when the hub reads its
//! record back with an offset, which is the record's position in the log. So a message is in the log before the gateway
//! delivers or acknowledges it (R3).
//!
//! **The fold** applies the records in order, and so computes the hub's state. That state includes each session's
//! outbox (send buffer). Here, `2:b` is the message "b" with the sequence id 2:
//!
//! ```text
//! offset  record                    Ada's outbox
//! 1       Ada opened, in lobby
//! 2       "a" published to lobby    1:a
//! 3       "b" published to lobby    1:a 2:b
//! 4       Ada acknowledged 1        2:b
//! ```
//!
//! Suppose that the gateway crashes now. After the restart, the fold applies the same four records. The fold reads no
//! clock and no local setting (R5), so "b" gets the sequence id 2 again (R1, R2). Ada resumes her session, and the
//! gateway sends her "b". If her client already has the id 2, it drops the copy. Live delivery, redelivery after a
//! reconnect and recovery after a restart all run the same function over the same records (R11).
//!
//! The publisher may have missed its ack in the crash, and send "b" again. Both attempts have the same ack id, which is
//! the publisher's number for the request. The record of "b" contains that id. So the fold has restored that id too,
//! and the hub does not publish "b" twice (R7).
//!
//! **A checkpoint** is a stored snapshot of the fold's state. With a checkpoint at offset 3, a restart loads that
//! state, and applies only record 4. The snapshot refers to "a" and "b" by their offsets, so the restart still reads
//! those two messages from the log. Checkpoints let the gateway trim (delete) old records, but never data that a
//! session still needs (R13).
//!
//! The promise has exceptions. It holds only for a session with a reliable subprotocol, and only until that session
//! ends, for example because its outbox overflows (R9). A message is skipped once its time to live has run out, and
//! a `latest` message once its publisher's next one to that group has replaced it. A
//! publisher that sets `noEcho` does not get its own message. Only a durable store keeps the log through a crash. If
//! the store loses records, the gateway ends the sessions, so that their clients notice the loss (R12).
//!
//! In the example, the hub appends record 4 about a second after Ada's acknowledgement (R14).
//! After a crash within that second, the gateway sends "a" again too, and her client drops that copy.
//!
//! # Modules
//!
//! * [`filter`]: the filter language, evaluated against one session.
//! * [`log`]: records, checkpoints and their stable encoding, independent of where they are stored.
//! * [`session`]: the parts of a session that need no hub, such as its outbox and its queue of requests.
//! * [`hub`]: a hub's state machine, with its sessions, group and user indexes, and timers.
//! * [`driver`]: sequences the appends, reads and checkpoints of a hub, and the reads and writes of a
//!   socket.
//! * [`cluster`]: detects which gateways are alive, and whether this gateway is isolated or lags.
//!
//! Imports run one way: `driver -> hub -> session -> log -> {filter, wire}`, and `cluster -> log`.
//! The [`wire`] formats are in the crate `oncewire-protocol`, so that a client needs nothing of the core.
//!
//! # Terms
//!
//! The rules use these terms, besides those above.
//!
//! ## Sessions
//!
//! * A reliable session outlives its socket. The client can resume the session on a new socket with a reconnection
//!   token, within the session's retention period.
//! * A sequence id numbers a message within the session that receives the message. The client confirms receipt with a
//!   sequence ack. Until then, the message stays in the session's outbox.
//! * A session gets its roles (permissions) from an access token. A renewal is a resume that replaces this token.
//! * A session is suspended while it needs a renewal. That is so after a revocation (R16), or if the session's token
//!   has expired and the session may not outlive its token.
//! * A session is extended if its URL had `oncewire_client`, as the URLs of Oncewire's own clients do. Such a client
//!   retries each refused publish in order, and keeps its ack ids. So an extended session has no retry guard, the
//!   feature that recognizes a retry under a new ack id. An extended session also outlives an invalid request, and is
//!   told its groups on each socket. Its requests wait for a rate limit as long as they must.
//! * A tombstone is what remains of an extended session that has ended: the newest ack ids that the session executed.
//!
//! ## Storage
//!
//! * An append is resolved once its outcome is known: its records were read back, or were definitely not stored.
//! * A subscription is a job queue: a durable queue of the messages of some groups. Its messages are divided into runs,
//!   called extents. An extent is in the log, or in a page. A page is an immutable copy in the store, outside the log
//!   and the checkpoints.
//! * A record's serial number is its offset plus a shift. Each start of the hub raises the shift to follow the clock.
//!   So a serial number does not repeat if an older copy of the log is put back.
//!
//! ## Clusters
//!
//! * In a cluster, several gateways write one shared log.
//! * A boot is one run of a gateway process. A boot is gone once the shared log records its end.
//! * The leader is the live boot that joined the log first. But if a leader has resigned, and the successor that it
//!   named is live, that successor is the leader.
//! * A term is a leader's period in office. It lasts until the leader resigns or is gone, and is named by the offset at
//!   which it began.
//! * A gateway lags once it has been more than 2 s behind in writing or in reading for 10 s. A leader that lags
//!   resigns, if another gateway keeps up.
//! * A session's holder is the gateway that has the session's socket, or waits for its client to resume. A session's
//!   owner is the gateway that may append the session's requests. The two differ only while the session moves between
//!   gateways. A session whose holder is gone is an orphan.
//!
//! # Rules
//!
//! These invariants always hold. Code and tests refer to them by number. A small change needs only a few of them:
//!
//! * **A metric** needs R15. The gateway reads a hub's metrics in every iteration of the hub's loop. So keep a running
//!   count, and don't visit all sessions.
//! * **A setting** needs R5. Gateways can have different settings, and a restart can change them, so the fold must not
//!   read a setting. If the setting changes the effect of a record, copy its value into that record.
//! * **A limit** needs R4, R5 and R9. Check the limit before the append. That check does not see other sessions'
//!   pending records, so simultaneous requests can exceed the limit together. An exact limit must be a constant or be
//!   stored in the log, and the fold must check it. That check may read only hub-wide state and the record's own
//!   session. If several users can fill a resource, make it a [`session::Pool`].
//! * **A new record** needs R3, R4, R5 and R8. The change takes effect only when the fold applies the record. Every
//!   gateway must reach the same result, and a second copy of the record must change nothing. A new kind of record also
//!   needs a new record version.
//!
//! `CONTRIBUTING.md` lists the files to edit.
//!
//! ## R1: Sequence ids are stable
//!
//! Once a sequence id has been sent to a client, it identifies the same message in that session forever.
//!
//! ## R2: Sequence ids are deterministic
//!
//! A session's sequence ids are a pure function of the records delivered to it so far. They start at 1,
//! strictly increase, and stay below 2^53. After 128 deliveries or 4 MiB of payload, the next id jumps
//! by 301. Some clients, such as the official JavaScript client, acknowledge immediately when they see a gap
//! that large.
//!
//! ## R3: Write to the log first
//!
//! No message is delivered, and no change is acknowledged, before its record is in the log. If the store is
//! durable, the record must be durable first.
//!
//! ## R4: Refuse requests before the append
//!
//! Every refusal for format, permission, publish order or limits happens before the append. The check uses
//! the applied state plus the session's own pending records. A record that is in the log always takes effect,
//! except that the fold ignores it in these cases:
//!
//! * Its key or its message id has been used, or its request is too old for the hub to tell (R8). A transaction
//!   takes effect without the messages that repeat a message id, unless one has other content.
//! * It presents a producer epoch that is not the current one.
//! * Its token has been revoked, or it is a join that its session's new token does not allow (R16).
//! * It is a renewal whose `connect` event had a connection state that has been revoked or replaced since (R16).
//! * It is a join that rewinds from a position which the log has not reached.
//! * In a shared log, the gateway that wrote it is gone, or wrote it as the leader and has resigned since.
//! * It passes on what a session has done, and its gateway had not applied the last `Emptied` record (R17).
//! * It carries a condition that no longer holds, such as the number that a stream expects next, the lease
//!   that a worker settles or writes a stream under, or that the messages to replay are dead.
//! * It leases a message while the stream of an earlier attempt is open.
//!
//! So a publish takes effect even if its session has ended since the append began, for example by the application's close.
//! Only what it would change in that session is lost. Emptying the hub is the exception.
//!
//! An extended session's invalid request is queued and refused like any other, if its ack id can be read. Every other frame
//! that can't be decoded ends its session.
//!
//! A record's condition may depend only on hub-wide state or on the record's own session, and its effect on
//! other sessions only on hub-wide state, so that all gateways reach the same result. Hub-wide state never
//! depends on a session or on local configuration. An ignored record leaves no request id, message id or ack
//! id behind.
//!
//! A subscription's backlog limits are checked only before the append, so the fold never drops a message for
//! them.
//!
//! A gateway's fold may lag behind the log. So the gateway refuses a request for good only if later records
//! can't change the answer. If they can, it appends the request, and answers with the fold's verdict.
//!
//! ## R5: Applying a record reads no clock and enforces no local limit
//!
//! The fold's current time is the latest timestamp of the records so far. Exactly one gateway decides that a
//! session must end because of overflow, expiry or eviction, and appends the `Ended` record. The session's
//! holder decides, once it is also the owner. If the session has no holder, the leader decides. As an
//! exception, any gateway may end a session without a socket to make space for a new session of the same
//! user. A message's time-to-live is checked when the message is transmitted.
//!
//! Limits that are stored in the log, such as the size of a group's history, are not local settings. The fold
//! applies them, and measures ages by the fold's time, so they have the same effect on every gateway.
//!
//! ## R6: A session has at most one socket
//!
//! The newest valid attachment of a socket takes over immediately. Further input from an older socket changes
//! nothing. A record that was already appended for the older socket still takes effect, and its ack goes to
//! the new socket. Across gateways, the newest attachment is the last `Attached` record in the log, and a
//! socket's requests wait for that socket's own `Attached` record. An extended session's socket gets nothing before that
//! record, so the groups that it is told are never older than its resume.
//!
//! ## R7: A session has at most one batch in flight
//!
//! A session's requests are appended in order, in batches. Requests that arrive while a batch is in flight
//! form the next batch. After an append fails, nothing later is appended until the failed batch is resolved.
//! Later publishes are refused until the failed publishes have been retried or have timed out. A duplicate
//! request waits for the outcome of the original. The set of pending requests outlives the socket.
//!
//! In an extended session, a refused publish stays refused once a later one has overtaken it, until the client has been
//! told on its current socket. The later publish's record lists the refused ack ids, so this holds on every gateway.
//!
//! An executed ack id is not executed again while the session's ack window has it. A repeat gets `Duplicate` only if the
//! id's fingerprint shows the same content, and `AlreadyUsed` once that is gone. The holder decides when fingerprints
//! expire, and logs it. That never changes whether an id counts as executed.
//!
//! At any offset, a session has only one owner. The owner hands off the session only when its batch and the
//! records of its invocations are resolved. The next gateway becomes the owner only after that handoff, or
//! once the previous owner is gone.
//!
//! A tombstone lists exactly the ack ids that its session has executed, from some id on. It takes in the records that follow
//! the session's end, and no client gets it until the last owner has handed off the session, is gone, or has restarted.
//! A tombstone may be dropped at any time, also at its client's request. The outcomes are then unknown.
//!
//! ## R8: Every record has a key and a version
//!
//! If it is unknown whether an append succeeded, the append is retried with the same key. The fold ignores
//! the second copy.
//!
//! The leader's duties, such as assigning a subscription's messages, are derived from the fold. So a new
//! leader needs no handover. A record that only the leader may write has the term in its key, so it takes
//! effect only within that term, even if the same boot leads again.
//!
//! A gateway never skips a record whose version it does not know. It refuses to serve the hub.
//!
//! ## R9: Memory is bounded
//!
//! When an outbox overflows, its session ends, with a record and close code 1008. If the session leaves a
//! tombstone, and its resumed socket has had no message yet, the socket is cut instead. An outbox never drops an
//! individual message to make space. Only a newer `latest` message replaces an older one, as part of the fold. A socket
//! may keep replaced messages that it has yet to send, up to the outbox's limit on bytes once more.
//!
//! The process has a memory budget, in which a message body shared by several sessions counts once. Memory is
//! charged to a principal: the session's user, or else the client's address. Above the budget, the
//! principal that uses the most is refused and evicted first, across all hubs. Hub-wide state, notifications
//! and the history of groups have pools on top of the budget, so they never cause an eviction.
//!
//! Each entry of a shared, bounded pool is charged to the hub and principal that caused it, until it is
//! released. When the pool is full, its largest holder waits, is refused, or loses its own entries. The others
//! may exceed the capacity by a third of that holder's lead over them ([`session::Pool`] has the exact rule).
//! The fold ranks the holders of message ids and history within the hub, from the log alone. A full history drops the
//! hub's oldest message instead, while no principal or group holds more than an eighth of it. While the history of all hubs
//! fills its pool, new messages make the largest hubs drop their oldest, by a record.
//!
//! A session whose `Ended` record cannot be appended is doomed. Its socket is closed, and the append is
//! retried. Its outbox is freed, unless the log is shared. Attempts to resume it are left undecided (R10),
//! unless its client caused the end.
//!
//! A hub that is restored from a checkpoint is charged no more than it was when it wrote that checkpoint. State
//! that a restore would make larger is charged at the larger size all along. Records after the checkpoint may
//! add to this, within the allowances of R14.
//!
//! Pending requests and replies are limited per socket. At the limit, the gateway stops reading from the
//! socket.
//!
//! ## R10: Refuse a resume only when certain
//!
//! A resume that is definitely refused gets HTTP 101 (the WebSocket upgrade) and then close code 1008. A
//! resume that cannot be decided now gets HTTP 503, so that the client keeps trying. If only its access token is
//! refused, the close code is 4001, and the session goes on (R16). A session's tombstone precedes the 1008, and
//! the resume gets 503 until that tombstone is final (R7).
//!
//! ## R11: There is only one fold
//!
//! Live delivery, resume, restart and takeover by another gateway all apply records with the same code. The
//! crate `tests/tools/checker`, which verifies what clients sent and received, shares none of that code, so it
//! can't repeat a bug of the fold.
//!
//! ## R12: Lost history is detected
//!
//! Each log has an epoch, a random id, and each reconnection token is bound to that epoch. When the log may
//! have lost records, the epoch changes, and old tokens are refused with close code 1008. A session also ends
//! with 1008 if, after a restart or a move to another gateway, its client acknowledges a sequence id that the
//! log never assigned.
//!
//! A position, from which a client asks for a group's earlier messages, contains the epoch too. A join that
//! asks for the messages after a position is refused as `Compacted` if the position's epoch is not the log's,
//! or if those messages are no longer kept. If they are pruned while the join is being appended, the join
//! takes effect and is reported as incomplete.
//!
//! ## R13: Trimming keeps what sessions and subscriptions need
//!
//! The log is never trimmed past data that a live session still needs. The few messages that an idle session
//! still needs are copied into the checkpoint, so that the session cannot block trimming. The checkpoint also
//! stores the messages that groups keep for late joiners, and those that a rewind has joined from a stream's
//! parts, which no record contains. A hub with log retention or a subscription has a log start, which only a
//! record can raise, and its log is never trimmed past that.
//!
//! The log start never passes an extent that a subscription still needs. Before a trim, the leader copies such
//! extents into pages, so that a subscription does not block trimming either. A page replaces an extent only
//! by a record, which is appended once the page is durable. A page is deleted only when the log shows that it
//! is not in use, and that no record can still commit it.
//!
//! A subscription drops a message only by a record, which counts the message as skipped. A message that can't
//! be read is reported as lost. If it is waiting, no later message overtakes it until a record gives it up.
//! Only a repair ([`hub::Repair`]) drops messages without a record. It runs offline and begins a new epoch.
//!
//! ## R14: Stored cursors advance only through records
//!
//! A stored cursor records how far a consumer, such as a client, has got through its messages. If consuming a message
//! changes the hub's state, one record both makes that change and advances the cursor. If the effect is outside the
//! hub, the cursor advances only after the effect. A record that replaces a stored value, such as the hub's rules,
//! also names the old one, and is ignored if that differs.
//!
//! Each of the leader's records that leases or expires a subscription's messages names the one before it, or the
//! last purge, in this way. So the subscription's cursor skips and repeats nothing, whichever appends fail. A
//! record that commits pages names the offset at which they were planned, and is ignored if other pages have
//! been committed since, lost messages have been given up, a boot has ended, or a leader has resigned.
//!
//! A client's stored cursor is its ack floor: the sequence id up to which the log records that it has
//! acknowledged everything. An ack floor is appended a second after the sequence ack. A hub with more than 100,000
//! sessions waits a second for every 100,000, and at most five. It stops waiting, within a second, once an append
//! fails or the messages delivered meanwhile would take a quarter of the free memory. A floor is appended
//! immediately, ahead of others, once the session has acknowledged a quarter of its outbox limit. All ack floors are
//! appended when the gateway stops.
//!
//! A crash may restore messages that were acknowledged after the last ack floor. Two allowances keep those
//! messages from ending a session through overflow or eviction. The session's outbox limits are doubled until
//! its client has acknowledged everything that was restored. And for one retention period, the process's
//! memory budget grows by the restored amount, to at most twice its normal size.
//!
//! ## R15: A request's cost does not depend on unrelated state
//!
//! The cost of a request does not grow with state that the request does not touch, such as the session's
//! other groups, the number of sessions or hubs, or the amount of retained data. Work that must visit many
//! items runs in short batches, and other requests are served between the batches.
//!
//! A request is charged to its principal for what it causes. The fold's walks over sessions, members and outboxes count
//! their own steps for that. In a busy hub, the principal with the most debt goes last.
//! Debt is local, and only delays.
//!
//! ## R16: A revoked token allows nothing
//!
//! After a revocation's record, no record that an older token of its user has allowed takes effect, and no socket with
//! such a token gets a later message. A reliable session is suspended until a resume renews it with a newer token. The
//! renewal skips the waiting messages that this token does not allow, and loses no other. It also starts the connection
//! state anew: its `connect` event has none, and a response to an earlier event sets none.
//!
//! No user event or `connect` that a gateway begins after it has applied a revocation has connection state from before
//! the revocation's `issued_before`. Retries of earlier events, and notifications, may still have such state.
//!
//! Only a renewal carries state forward to a newer token. So a revocation also suspends each of its user's sessions that
//! has ever been renewed, whatever its token's age. If the revocation spares that token, the same token can renew the
//! session, and the suspension is like one at an expiry: the session's records in flight take effect, and its gateway
//! appends the records that remove its workers.
//!
//! A suspended session gains nothing. It is no worker. It is flagged if a filter on groups selects it for a send or a change
//! of groups, or spares it in a removal. A flagged session is not renewed by a token that takes any right away: it ends
//! with close code 1008 and a tombstone. What filters have sent to it before its suspension is delivered.
//!
//! A suspended session's socket gets the acks of its stored requests before the close, if that takes at most 1 s.
//!
//! ## R17: A hub is emptied by one record
//!
//! An `Emptied` record ends every session, and drops the open streams, subscriptions, history, retained log, message ids and
//! tombstones. So nothing that has received an earlier message outlives the record, and nothing sees a message twice because
//! its id was forgotten. Later records are folded as in any other hub. A position from before the record is refused or
//! reported as a gap (R12).
//!
//! Nothing from a session that has ended by then enters the hub afterwards, however far its gateway lags. Each record's key
//! names the last `Emptied` record that its gateway had applied completely. If there has been a later one, the fold ignores
//! a session's requests, the responses to its events and invocations, and presence messages about it. None of them is
//! acknowledged, because their gateway applies the session's end first. A session whose `Opened` record follows is a new one,
//! and the application's overlapping requests take effect in the order of the log.
//!
//! The epoch, rules, revocations, producer epochs, remembered requests and the delivery audit stay. So do the notifications
//! for event handlers. A stream that the application had open is remembered as cancelled.

#![cfg_attr(not(test), warn(clippy::too_many_lines))]

mod cbor;
pub mod cluster;
pub mod driver;
pub mod filter;
pub mod hub;
pub mod log;
pub mod session;

use oncewire_protocol::wire;
