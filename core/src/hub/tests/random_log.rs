//! Generates random logs for property tests.

use std::collections::BTreeMap;
use std::sync::Arc;

use proptest::option;
use proptest::prelude::*;
use proptest::sample::{Index, select};

use super::super::*;
use super::harness::{group, id_rules, text_payload};
use crate::filter::Filter;
use crate::log::{
    AckFloor, AckKey, AckRecord, Audience, Body, BootId, CommandRecord, CommandRefusal, Configured,
    Confirmation, EndReason, Fingerprint, FingerprintExpiry, HandlerReply, HandlerState,
    IdempotencyKey, Invoked, Key, MESSAGE_ID_KEY, MessageRecord, Offset, Opened, Permission,
    Producer, ProducerEpoch, Proposer, Published, Record, Report, RequestDigest, Rules, Selection,
    Sent, SessionIdentity, SessionRecord, Stream, StreamChange, Streamed, Time, Transaction,
    TransactionItem, WebhookRecord,
};
use crate::wire::{
    ConnectionId, ErrorName, Metadata, Payload, PayloadKind, StreamError, StreamId, StreamOptions,
    Subprotocol, Upstream, UserId,
};

pub(super) const SESSIONS: [&str; 6] = ["a", "b", "c", "d", "e", "f"];
pub(super) const GROUPS: [&str; 3] = ["g", "h", "i"];

pub(super) const ID_WINDOW_SECONDS: u32 = 2;

const USER: &str = "u";
/// The time between two steps, in milliseconds. Message ids expire within a log.
const STEP_MS: u64 = 50;

pub(super) type Log = Vec<Arc<Record>>;

#[derive(Debug, Clone)]
pub(super) enum Step {
    Open(&'static str, Subprotocol, Vec<&'static str>),
    Join(&'static str, Vec<&'static str>),
    Leave(&'static str, Vec<&'static str>),
    /// The flags are `no_echo` and `is_latest`.
    Publish(Option<&'static str>, Vec<&'static str>, bool, bool),
    ChangePermission(&'static str, bool),
    /// A command's target selection, request id and kind.
    Command(SelectionSpec, Option<u8>, CommandKind),
    SequenceAck(&'static str, u64),
    Acked(Vec<&'static str>, u64),
    /// Ends a session. The flag requests a `disconnected` notification.
    End(&'static str, bool),
    /// A handler's response for a session. The flags say whether it has a message and a state.
    Handled(&'static str, bool, bool),
    Notified(&'static str),
    Boot,
    /// A retried append is stored twice.
    DuplicateAppend(Index),
    /// A proposal whose outcome stays unknown for a long time.
    UnresolvedProposal,
    /// A record of one of the exactly-once features.
    ExactlyOnce(ExactlyOnceStep),
    /// A record for the application's stream `s` to a group.
    Stream(&'static str, StreamStep),
}

/// The numbers are guesses, so many records are out of step.
#[derive(Debug, Clone)]
pub(super) enum StreamStep {
    Start,
    /// The first part's number, and the one after the last.
    Parts(u64, u64),
    End(u64, Option<ErrorName>),
    Cancel,
}

#[derive(Debug, Clone)]
pub(super) enum ExactlyOnceStep {
    /// New rules. The flag is false if the record names a wrong predecessor.
    Configure(Rules, bool),
    /// A new epoch of one of two producers or, with the flag, its removal.
    Producer(u64, bool),
    /// A message with an id to the first group, from a session or in a request of the application.
    PublishWithId {
        publisher: Result<&'static str, Option<u8>>,
        id: u8,
        content: u8,
        epoch: Option<Index>,
    },
    /// Each item has an audience, a flag for `no_echo`, and perhaps a message id.
    Transaction {
        publisher: Option<&'static str>,
        items: Vec<(usize, bool, Option<u8>)>,
        sequence_id: Option<u64>,
        epoch: Option<Index>,
    },
    /// An invocation id. The flags say whether the response has a body, and whether it was dropped.
    Invoked(&'static str, u64, bool, bool),
    RetrySuppressed(&'static str, Index),
    /// Confirms the session's requests in a range of the log.
    Report(&'static str, Index, Index),
}

/// A compact description of a selection.
#[derive(Debug, Clone)]
pub(super) struct SelectionSpec {
    audience: usize,
    excluded: Option<&'static str>,
    is_filtered: bool,
}

#[derive(Debug, Clone)]
pub(super) enum CommandKind {
    /// With the flag, a send to a group is `latest`.
    Send(bool),
    Add(Vec<&'static str>),
    Remove(Vec<&'static str>),
    Close,
    Empty,
    Refused,
}

impl SelectionSpec {
    fn selection(&self) -> Selection {
        let audience = match self.audience {
            0 => Audience::All,
            1..=3 => Audience::Group(group(GROUPS[self.audience - 1])),
            4 => Audience::User(UserId::new(USER)),
            other => Audience::Connection(ConnectionId::new(SESSIONS[other - 5])),
        };
        let filter = self
            .is_filtered
            .then(|| Filter::parse("'g' in groups").unwrap());
        Selection {
            audience,
            excluded: self.excluded.map(ConnectionId::new).into_iter().collect(),
            filter,
            groups_tested_at: None,
        }
    }
}

fn command_step() -> impl Strategy<Value = Step> {
    let groups = || prop::sample::subsequence(GROUPS.to_vec(), 0..=3);
    let selection_spec = (
        0..5 + SESSIONS.len(),
        option::weighted(0.3, select(SESSIONS.to_vec())),
        any::<bool>(),
    )
        .prop_map(|(audience, excluded, is_filtered)| SelectionSpec {
            audience,
            excluded,
            is_filtered,
        });
    let kind = prop_oneof![
        6 => prop::bool::weighted(0.7).prop_map(CommandKind::Send),
        2 => groups().prop_map(CommandKind::Add),
        2 => groups().prop_map(CommandKind::Remove),
        1 => prop_oneof![Just(CommandKind::Close), Just(CommandKind::Empty)],
        1 => Just(CommandKind::Refused),
    ];
    (selection_spec, option::weighted(0.5, 0u8..24), kind)
        .prop_map(|(selection_spec, request, kind)| Step::Command(selection_spec, request, kind))
}

fn exactly_once_step() -> impl Strategy<Value = ExactlyOnceStep> {
    let session = || select(SESSIONS.to_vec());
    let epoch = || option::weighted(0.3, any::<Index>());
    let rules = (0u32..2, option::weighted(0.75, 2u32..12)).prop_map(|(guard, ids)| {
        let message_ids =
            ids.and_then(|messages_max| id_rules(ID_WINDOW_SECONDS, messages_max).message_ids);
        Rules {
            retry_guard_seconds: guard * 10,
            message_ids,
            ..Rules::default()
        }
    });
    let publisher = prop_oneof![session().prop_map(Ok), option::of(0u8..24).prop_map(Err)];
    let item = prop_oneof![
        (0..5 + SESSIONS.len(), any::<bool>(), Just(None)),
        (Just(1), any::<bool>(), (0u8..8).prop_map(Some)),
    ];
    let items = prop::collection::vec(item, 0..5);
    prop_oneof![
        2 => (rules, prop::bool::weighted(0.9)).prop_map(|(rules, is_current)| ExactlyOnceStep::Configure(rules, is_current)),
        1 => (0u64..2, prop::bool::weighted(0.2)).prop_map(|(name, is_removed)| ExactlyOnceStep::Producer(name, is_removed)),
        8 => (publisher, 0u8..8, 0u8..2, epoch())
            .prop_map(|(publisher, id, content, epoch)| ExactlyOnceStep::PublishWithId { publisher, id, content, epoch }),
        4 => (option::of(session()), items, option::of(0u64..30), epoch()).prop_map(
            |(publisher, items, sequence_id, epoch)| ExactlyOnceStep::Transaction { publisher, items, sequence_id, epoch }
        ),
        2 => (session(), 0u64..5, any::<bool>(), prop::bool::weighted(0.2))
            .prop_map(|(name, id, has_body, is_dropped)| ExactlyOnceStep::Invoked(name, id, has_body, is_dropped)),
        1 => (session(), any::<Index>()).prop_map(|(name, original)| ExactlyOnceStep::RetrySuppressed(name, original)),
        1 => (session(), any::<Index>(), any::<Index>())
            .prop_map(|(name, after, through)| ExactlyOnceStep::Report(name, after, through)),
    ]
}

fn stream_step() -> impl Strategy<Value = StreamStep> {
    let number = || 1u64..4;
    prop_oneof![
        2 => Just(StreamStep::Start),
        6 => (number(), number()).prop_map(|(a, b)| StreamStep::Parts(a.min(b), a.max(b))),
        4 => (number(), option::of(Just(ErrorName::Cancelled)))
            .prop_map(|(number, error)| StreamStep::End(number, error)),
        1 => Just(StreamStep::Cancel),
    ]
}

/// Returns the body of the record of step number `n`.
fn stream_body(name: &str, step: &StreamStep, n: u64) -> Body {
    let id = StreamId::new("s");
    let (number, change) = match *step {
        StreamStep::Start => (1, StreamChange::Start),
        StreamStep::Parts(from, next) => {
            let parts = (from..next).map(|number| text_payload(&format!("m{n}.{number}")));
            (from, StreamChange::Parts(parts.collect()))
        }
        StreamStep::End(number, name) => {
            let end = StreamChange::End {
                error: name.map(|name| StreamError::new(name, "")),
                start_offset: None,
            };
            (number, end)
        }
        StreamStep::Cancel => {
            let group = group(name);
            return Body::Command(CommandRecord::StreamsCancelled {
                group,
                id,
                pending_seconds: 0,
            });
        }
    };
    let stream = Arc::new(Stream {
        connection_id: None,
        user_id: None,
        id,
        options: StreamOptions::new(group(name)),
        remember_seconds: ID_WINDOW_SECONDS,
        client: None,
        address: None,
    });
    Body::Message(MessageRecord::Streamed(Streamed {
        stream,
        number,
        change,
    }))
}

pub(super) fn step() -> impl Strategy<Value = Step> {
    let session = || select(SESSIONS.to_vec());
    let groups = || prop::sample::subsequence(GROUPS.to_vec(), 1..=3);
    let subprotocol = select(vec![
        Subprotocol::JsonReliable,
        Subprotocol::JsonReliable,
        Subprotocol::Json,
    ]);
    prop_oneof![
        4 => (session(), subprotocol, prop::sample::subsequence(GROUPS.to_vec(), 0..=2))
            .prop_map(|(id, subprotocol, groups)| Step::Open(id, subprotocol, groups)),
        4 => (session(), groups()).prop_map(|(id, groups)| Step::Join(id, groups)),
        2 => (session(), groups()).prop_map(|(id, groups)| Step::Leave(id, groups)),
        12 => (option::weighted(0.8, session()), groups(), any::<bool>(), prop::bool::weighted(0.4))
            .prop_map(|(id, groups, no_echo, is_latest)| Step::Publish(id, groups, no_echo, is_latest)),
        1 => (session(), any::<bool>()).prop_map(|(id, allow)| Step::ChangePermission(id, allow)),
        6 => command_step(),
        2 => (session(), 0u64..500).prop_map(|(id, sequence_id)| Step::SequenceAck(id, sequence_id)),
        2 => (prop::sample::subsequence(SESSIONS.to_vec(), 1..=3), 0u64..500)
            .prop_map(|(ids, sequence_id)| Step::Acked(ids, sequence_id)),
        1 => (session(), any::<bool>()).prop_map(|(id, is_notified)| Step::End(id, is_notified)),
        2 => (session(), any::<bool>(), any::<bool>())
            .prop_map(|(id, has_reply, has_state)| Step::Handled(id, has_reply, has_state)),
        1 => session().prop_map(Step::Notified),
        1 => Just(Step::Boot),
        4 => any::<Index>().prop_map(Step::DuplicateAppend),
        1 => Just(Step::UnresolvedProposal),
        20 => exactly_once_step().prop_map(Step::ExactlyOnce),
        12 => (select(&GROUPS[..2]), stream_step()).prop_map(|(name, step)| Step::Stream(name, step)),
    ]
}

/// Returns the offset of the record at `index`. The gaps are deliberate, as real logs may have them.
pub(super) fn offset_of(index: usize) -> Offset {
    Offset(index as u64 * 3)
}

/// Writes a log as real proposers would. Each append key is new or that of a duplicate, and records which
/// appends were resolved when it was created.
pub(super) struct LogWriter {
    pub log: Log,
    /// The current boot.
    pub boot: BootId,
    ack_window_ids: u32,
    /// The number of requests of each kind that are remembered.
    pub window_requests: u32,
    proposer: Proposer,
    /// The offset at which each session was opened.
    opened: BTreeMap<&'static str, Offset>,
    /// The offset of the last `Configured` record that took effect.
    configured_offset: Option<Offset>,
    /// The offsets of the `Emptied` records, even of those that had no effect.
    emptyings: Vec<Offset>,
    /// All epochs so far, whether current or not.
    epochs: Vec<ProducerEpoch>,
    /// The difference between a serial number and its offset.
    shift: u64,
    first_of_boot: usize,
    steps: u64,
}

impl SelectionSpec {
    pub fn everybody() -> Self {
        Self {
            audience: 0,
            excluded: None,
            is_filtered: false,
        }
    }
}

impl LogWriter {
    pub fn new(ack_window_ids: u32) -> Self {
        Self {
            log: Vec::new(),
            boot: BootId(1),
            ack_window_ids,
            window_requests: 1000,
            proposer: Proposer::new(BootId(1)),
            opened: BTreeMap::new(),
            configured_offset: None,
            emptyings: Vec::new(),
            epochs: vec![ProducerEpoch::FENCED],
            shift: 0,
            first_of_boot: 0,
            steps: 0,
        }
    }

    pub fn write(mut self, steps: &[Step]) -> Log {
        steps.iter().for_each(|step| self.apply_step(step));
        self.log
    }

    /// Appends at most one record.
    pub fn apply_step(&mut self, step: &Step) {
        let n = self.steps;
        self.steps += 1;
        let id = |id: &str| ConnectionId::new(id);
        let groups = |names: &[&str]| names.iter().map(|name| group(name)).collect::<Vec<_>>();
        let mut sequence_ack = None;
        let mut request = None;
        let mut producer = None;
        let (ack, body) = match step {
            // A connection id is never used again.
            Step::Open(name, ..) if self.opened.contains_key(name) => return,
            Step::Open(name, subprotocol, names) => {
                self.opened.insert(*name, offset_of(self.log.len()));
                (
                    false,
                    Body::Session(SessionRecord::Opened(Opened {
                        identity: SessionIdentity {
                            connection_id: id(name),
                            user_id: n.is_multiple_of(2).then(|| UserId::new(USER)),
                            subprotocol: *subprotocol,
                            custom_subprotocol: n.is_multiple_of(5).then(|| "chat".into()),
                            address: None,
                            is_hidden: false,
                        },
                        roles: ["webpubsub.joinLeaveGroups.x*".to_owned()].into(),
                        groups: groups(names),
                        ack_window_size: self.ack_window_ids,
                        retention_seconds: 60,
                        state: None,
                        rewind: None,
                        token: Default::default(),
                        gets_tombstone: true,
                        client: None,
                    })),
                )
            }
            Step::Join(name, names) => (
                true,
                Body::Session(SessionRecord::Joined {
                    connection_id: id(name),
                    groups: groups(names),
                    rewind: None,
                    metadata: None,
                }),
            ),
            Step::Leave(name, names) => (
                true,
                Body::Session(SessionRecord::Left {
                    connection_id: id(name),
                    groups: groups(names),
                }),
            ),
            Step::Publish(publisher, names, no_echo, is_latest) => (
                publisher.is_some(),
                Body::Message(MessageRecord::Published(Published {
                    publisher: publisher.map(id),
                    user_id: None,
                    groups: groups(names),
                    no_echo: *no_echo,
                    ttl_seconds: 0,
                    payload: Payload {
                        kind: PayloadKind::Text,
                        bytes: format!("m{n}").into(),
                    },
                    metadata: Metadata::default(),
                    client: None,
                    is_latest: *is_latest && publisher.is_some(),
                    has_receipt: false,
                    clears_suspects: false,
                })),
            ),
            Step::ChangePermission(name, allow) => {
                let connection_id = id(name);
                let permission = Permission::SendToGroup;
                let group = group(GROUPS[0]);
                let granted = Body::Session(SessionRecord::Granted {
                    connection_id: connection_id.clone(),
                    permission,
                    group: group.clone(),
                });
                (
                    false,
                    if *allow {
                        granted
                    } else {
                        Body::Session(SessionRecord::Revoked {
                            connection_id,
                            permission,
                            group,
                        })
                    },
                )
            }
            Step::Command(selection_spec, id, kind) => {
                request = id.map(|id| self.request_key(id));
                let selection = selection_spec.selection();
                let body = match kind {
                    CommandKind::Send(is_latest) => Body::Message(MessageRecord::Sent(Sent {
                        is_job_despite_exclusions: false,
                        is_latest: *is_latest && matches!(selection.audience, Audience::Group(_)),
                        selection,
                        ttl_seconds: 0,
                        payload: Payload {
                            kind: PayloadKind::Text,
                            bytes: format!("m{n}").into(),
                        },
                        metadata: Metadata::default(),
                    })),
                    CommandKind::Add(names) => Body::Command(CommandRecord::Added {
                        selection,
                        groups: groups(names),
                        rewind: None,
                    }),
                    CommandKind::Remove(names) => Body::Command(CommandRecord::Removed {
                        selection,
                        groups: groups(names),
                    }),
                    CommandKind::Refused => {
                        Body::Command(CommandRecord::Refused(CommandRefusal::UnknownUser))
                    }
                    CommandKind::Empty => Body::Command(CommandRecord::Emptied {
                        notify_disconnected: n.is_multiple_of(2),
                    }),
                    CommandKind::Close => {
                        let notify_disconnected = n.is_multiple_of(2);
                        Body::Command(CommandRecord::Closed {
                            selection,
                            reason: String::new(),
                            notify_disconnected,
                        })
                    }
                };
                (false, body)
            }
            Step::SequenceAck(name, sequence_id) => {
                sequence_ack = Some(*sequence_id);
                (
                    false,
                    Body::Session(SessionRecord::Left {
                        connection_id: id(name),
                        groups: groups(&["elsewhere"]),
                    }),
                )
            }
            Step::Acked(names, sequence_id) => {
                let numbers = names.iter().filter_map(|name| self.opened.get(name));
                let to_ack_floor = |session: &Offset| AckFloor {
                    session: *session,
                    sequence_id: *sequence_id,
                    expired: 0,
                };
                let mut ack_floors: Vec<_> = numbers.map(to_ack_floor).collect();
                ack_floors.sort_unstable();
                if ack_floors.is_empty() {
                    return;
                }
                (false, Body::Ack(AckRecord::Acked { ack_floors }))
            }
            Step::End(name, is_notified) => {
                let reason = EndReason::Expired;
                let disconnected = is_notified.then_some(n);
                (
                    false,
                    Body::Session(SessionRecord::Ended {
                        connection_id: id(name),
                        reason,
                        disconnected_number: disconnected,
                        attach_offset: None,
                        close_reason: None,
                        may_show_rollback: false,
                    }),
                )
            }
            Step::Handled(name, has_reply, has_state) => {
                let reply = has_reply.then(|| HandlerReply {
                    payload: Payload {
                        kind: PayloadKind::Text,
                        bytes: format!("m{n}").into(),
                    },
                    metadata: Metadata::default(),
                });
                let state = has_state.then(|| HandlerState(format!("s{n}").into()));
                (
                    true,
                    Body::Webhook(WebhookRecord::Handled {
                        connection_id: id(name),
                        reply,
                        state,
                        state_renewals: 0,
                    }),
                )
            }
            Step::Notified(name) => (
                false,
                Body::Webhook(WebhookRecord::Notified {
                    connection_ids: vec![id(name)],
                }),
            ),
            Step::Boot => {
                self.boot = BootId(self.boot.0 + 1);
                self.first_of_boot = self.log.len();
                self.proposer = Proposer::new(self.boot);
                let time = Time(n * STEP_MS);
                self.shift = time.0 * 1_000 - offset_of(self.log.len()).0;
                let backup = n.is_multiple_of(7).then_some(crate::log::LogEpoch(0));
                let booted =
                    Hub::booted_record_after(self.boot, time, n.is_multiple_of(3), 0, backup);
                return self.log.push(Arc::new(booted));
            }
            // Appends of an earlier boot are never stored after a boot record.
            Step::DuplicateAppend(_) if self.log.len() == self.first_of_boot => return,
            Step::DuplicateAppend(pick) => {
                let first = self.first_of_boot;
                return self.log.push(Arc::clone(
                    &self.log[first + pick.index(self.log.len() - first)],
                ));
            }
            Step::ExactlyOnce(_) if self.log.is_empty() => return,
            Step::ExactlyOnce(step) => {
                if let ExactlyOnceStep::PublishWithId { epoch, .. }
                | ExactlyOnceStep::Transaction { epoch, .. } = step
                {
                    // The latest epochs are the most likely to be current.
                    producer = epoch
                        .map(|pick| *pick.get(&self.epochs[self.epochs.len().saturating_sub(3)..]));
                }
                if let ExactlyOnceStep::PublishWithId {
                    publisher: Err(id), ..
                } = step
                {
                    request = id.map(|id| self.request_key(id));
                }
                let body = self.exactly_once_body(step, n);
                (
                    body.connection_id().is_some()
                        && !matches!(body, Body::Webhook(WebhookRecord::Invoked(_))),
                    body,
                )
            }
            Step::Stream(name, step) => (false, stream_body(name, step, n)),
            Step::UnresolvedProposal => {
                self.proposer.next_key(Time(n * STEP_MS), None);
                return;
            }
        };
        let fingerprint = Fingerprint::of(&Upstream::JoinGroup {
            group: group("g"),
            ack_id: Some(n),
            rewind: None,
            metadata: Metadata::default(),
        });
        let ack = ack.then_some(AckKey {
            ack_id: n,
            fingerprint,
        });
        let (key, time) = self.proposer.next_key(Time(n * STEP_MS), ack);
        self.proposer.resolve(key.append.counter);
        // Some records come from a gateway that has yet to apply the last `Emptied` record.
        let unapplied = usize::from(n.is_multiple_of(5));
        let emptied_at = self.emptyings.iter().rev().nth(unapplied).copied();
        if body.empties_hub() {
            self.emptyings.push(offset_of(self.log.len()));
        }
        self.log.push(Arc::new(Record {
            key: Key {
                request,
                emptied_at,
                ..key
            },
            time,
            sequence_ack,
            body,
            producer,
            token: None,
            overtaken: Box::default(),
        }));
    }

    fn request_key(&self, id: u8) -> IdempotencyKey {
        IdempotencyKey {
            digest: RequestDigest {
                id: u128::from(id),
                fingerprint: 0,
            },
            window_seconds: 3600,
            window_size: self.window_requests,
            first_sent_at: id.is_multiple_of(2).then_some(self.steps - 1),
        }
    }

    /// Returns the body of the next record, which is that of step number `n`.
    fn exactly_once_body(&mut self, step: &ExactlyOnceStep, n: u64) -> Body {
        let offset = offset_of(self.log.len());
        let earlier_offset = |pick: &Index| offset_of(pick.index(self.log.len()));
        let sent = |audience, text: &str, metadata| Sent {
            selection: SelectionSpec {
                audience,
                ..SelectionSpec::everybody()
            }
            .selection(),
            ttl_seconds: 0,
            payload: text_payload(text),
            metadata,
            is_job_despite_exclusions: false,
            is_latest: false,
        };
        let id_metadata = |id: u8| Metadata::new([(MESSAGE_ID_KEY, id.to_string())]).unwrap();
        match step {
            ExactlyOnceStep::Configure(rules, is_current) => {
                let previous = if *is_current {
                    self.configured_offset.replace(offset)
                } else {
                    Some(Offset(1))
                };
                Body::Configured(Configured {
                    rules: rules.clone(),
                    previous,
                })
            }
            &ExactlyOnceStep::Producer(name_hash, is_removed) => {
                self.epochs.push(ProducerEpoch {
                    name_hash,
                    serial: offset.0 + self.shift,
                });
                Body::Producer(Producer {
                    name_hash,
                    is_removed,
                })
            }
            ExactlyOnceStep::PublishWithId {
                publisher,
                id,
                content,
                ..
            } => {
                let sent = sent(1, &format!("c{content}"), id_metadata(*id));
                let Ok(publisher) = publisher else {
                    return Body::Message(MessageRecord::Sent(sent));
                };
                Body::Message(MessageRecord::Published(Published {
                    publisher: Some(ConnectionId::new(publisher)),
                    user_id: (*publisher == SESSIONS[0]).then(|| UserId::new(USER)),
                    groups: vec![group(GROUPS[0])],
                    no_echo: false,
                    ttl_seconds: 0,
                    payload: sent.payload,
                    metadata: sent.metadata,
                    client: None,
                    is_latest: false,
                    has_receipt: false,
                    clears_suspects: false,
                }))
            }
            ExactlyOnceStep::Transaction {
                publisher,
                items,
                sequence_id,
                ..
            } => {
                let items = items
                    .iter()
                    .enumerate()
                    .map(|(part, &(audience, no_echo, id))| {
                        // Clients publish only to groups.
                        let audience = if publisher.is_some() && id.is_none() {
                            1 + audience % GROUPS.len()
                        } else {
                            audience
                        };
                        let message = match id {
                            Some(id) => sent(audience, "c0", id_metadata(id)),
                            None => sent(audience, &format!("m{n}.{part}"), Metadata::default()),
                        };
                        TransactionItem { message, no_echo }
                    });
                let publisher = publisher.map(ConnectionId::new);
                let sequence_id = *sequence_id;
                Body::Message(MessageRecord::Transaction(Transaction {
                    settlements: Vec::new(),
                    publisher,
                    user_id: None,
                    items: items.collect(),
                    sequence_id,
                    client: None,
                    is_separate: false,
                }))
            }
            &ExactlyOnceStep::Invoked(name, id, has_body, is_reply_dropped) => {
                let reply = HandlerReply {
                    payload: text_payload(&format!("r{n}")),
                    metadata: Metadata::default(),
                };
                Body::Webhook(WebhookRecord::Invoked(Invoked {
                    connection_id: ConnectionId::new(name),
                    invocation: AckKey {
                        ack_id: id,
                        fingerprint: Fingerprint::of(&Upstream::Ping),
                    },
                    reply: (has_body && !is_reply_dropped).then_some(reply),
                    is_reply_dropped,
                    state_renewals: 0,
                    state: n
                        .is_multiple_of(3)
                        .then(|| HandlerState(format!("s{n}").into())),
                }))
            }
            ExactlyOnceStep::RetrySuppressed(name, original) => {
                Body::Ack(AckRecord::RetrySuppressed {
                    connection_id: ConnectionId::new(name),
                    original: earlier_offset(original),
                })
            }
            ExactlyOnceStep::Report(name, after, through) => {
                let after = earlier_offset(after).0;
                let through = earlier_offset(through).0;
                let confirmation = |session: &Offset| Confirmation {
                    session: session.0,
                    after,
                    through,
                };
                let confirmations = self
                    .opened
                    .get(name)
                    .map(confirmation)
                    .into_iter()
                    .collect();
                Body::Ack(AckRecord::Report(Report {
                    suppressed: n % 3,
                    confirmations,
                    expiries: vec![FingerprintExpiry {
                        connection_id: ConnectionId::new(name),
                        before: n % 5,
                    }],
                }))
            }
        }
    }
}
