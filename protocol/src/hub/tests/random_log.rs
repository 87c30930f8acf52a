//! Generates random logs for property tests.

use std::collections::BTreeMap;
use std::sync::Arc;

use proptest::option;
use proptest::prelude::*;
use proptest::sample::{Index, select};

use super::super::*;
use super::harness::group;
use crate::filter::Filter;
use crate::log::{
    AckFloor, AckKey, Audience, Body, EndReason, Fingerprint, HandlerReply, HandlerState, IdempotencyKey,
    Key, Opened, Permission, Published, Refusal, RequestDigest, Selection, Sent, SessionIdentity,
};
use crate::wire::{ConnectionId, Metadata, Payload, PayloadKind, Subprotocol, Upstream, UserId};

pub(super) const SESSIONS: [&str; 6] = ["a", "b", "c", "d", "e", "f"];
pub(super) const GROUPS: [&str; 3] = ["g", "h", "i"];

const USER: &str = "u";

pub(super) type Log = Vec<Arc<Record>>;

#[derive(Debug, Clone)]
pub(super) enum Step {
    Open(&'static str, Subprotocol, Vec<&'static str>),
    Join(&'static str, Vec<&'static str>),
    Leave(&'static str, Vec<&'static str>),
    Publish(Option<&'static str>, Vec<&'static str>, bool),
    ChangeRule(&'static str, bool),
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
    Send,
    Add(Vec<&'static str>),
    Remove(Vec<&'static str>),
    Close,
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
        let filter = self.is_filtered.then(|| Filter::parse("'g' in groups").unwrap());
        Selection { audience, excluded: self.excluded.map(ConnectionId::new).into_iter().collect(), filter }
    }
}

fn command_step() -> impl Strategy<Value = Step> {
    let groups = || prop::sample::subsequence(GROUPS.to_vec(), 0..=3);
    let selection_spec =
        (0..5 + SESSIONS.len(), option::weighted(0.3, select(SESSIONS.to_vec())), any::<bool>())
            .prop_map(|(audience, excluded, is_filtered)| SelectionSpec { audience, excluded, is_filtered });
    let kind = prop_oneof![
        6 => Just(CommandKind::Send),
        2 => groups().prop_map(CommandKind::Add),
        2 => groups().prop_map(CommandKind::Remove),
        1 => Just(CommandKind::Close),
        1 => Just(CommandKind::Refused),
    ];
    (selection_spec, option::weighted(0.5, 0u8..24), kind)
        .prop_map(|(selection_spec, request, kind)| Step::Command(selection_spec, request, kind))
}

pub(super) fn step() -> impl Strategy<Value = Step> {
    let session = || select(SESSIONS.to_vec());
    let groups = || prop::sample::subsequence(GROUPS.to_vec(), 1..=3);
    let subprotocol = select(vec![Subprotocol::JsonReliable, Subprotocol::JsonReliable, Subprotocol::Json]);
    prop_oneof![
        4 => (session(), subprotocol, prop::sample::subsequence(GROUPS.to_vec(), 0..=2))
            .prop_map(|(id, subprotocol, groups)| Step::Open(id, subprotocol, groups)),
        4 => (session(), groups()).prop_map(|(id, groups)| Step::Join(id, groups)),
        2 => (session(), groups()).prop_map(|(id, groups)| Step::Leave(id, groups)),
        12 => (option::weighted(0.8, session()), groups(), any::<bool>())
            .prop_map(|(id, groups, no_echo)| Step::Publish(id, groups, no_echo)),
        1 => (session(), any::<bool>()).prop_map(|(id, allow)| Step::ChangeRule(id, allow)),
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
    proposers: [Proposer; 2],
    /// The offset at which each session was opened.
    opened: BTreeMap<&'static str, Offset>,
    first_of_boot: usize,
    steps: u64,
}

impl SelectionSpec {
    pub fn everybody() -> Self {
        Self { audience: 0, excluded: None, is_filtered: false }
    }
}

impl LogWriter {
    pub fn new(ack_window_ids: u32) -> Self {
        Self {
            log: Vec::new(),
            boot: BootId(1),
            ack_window_ids,
            window_requests: 1000,
            proposers: [Proposer::new(BootId(1), 0), Proposer::new(BootId(1), 1)],
            opened: BTreeMap::new(),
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
        let (ack, body) = match step {
            // A connection id is never used again.
            Step::Open(name, ..) if self.opened.contains_key(name) => return,
            Step::Open(name, subprotocol, names) => {
                self.opened.insert(*name, offset_of(self.log.len()));
                (
                    false,
                    Body::Opened(Opened {
                        identity: SessionIdentity {
                            connection_id: id(name),
                            user_id: n.is_multiple_of(2).then(|| UserId::new(USER)),
                            subprotocol: *subprotocol,
                            custom_subprotocol: n.is_multiple_of(5).then(|| "chat".to_owned()),
                        },
                        roles: vec!["webpubsub.joinLeaveGroups.x*".to_owned()],
                        groups: groups(names),
                        ack_window_size: self.ack_window_ids,
                        retention_seconds: 60,
                        state: None,
                    }),
                )
            }
            Step::Join(name, names) => {
                (true, Body::Joined { connection_id: id(name), groups: groups(names) })
            }
            Step::Leave(name, names) => (true, Body::Left { connection_id: id(name), groups: groups(names) }),
            Step::Publish(publisher, names, no_echo) => (
                publisher.is_some(),
                Body::Published(Published {
                    publisher: publisher.map(id),
                    user_id: None,
                    groups: groups(names),
                    no_echo: *no_echo,
                    ttl_seconds: 0,
                    payload: Payload { kind: PayloadKind::Text, bytes: format!("m{n}").into() },
                    metadata: Metadata::default(),
                }),
            ),
            Step::ChangeRule(name, allow) => {
                let (connection_id, permission, group) =
                    (id(name), Permission::SendToGroup, group(GROUPS[0]));
                let granted =
                    Body::Granted { connection_id: connection_id.clone(), permission, group: group.clone() };
                (false, if *allow { granted } else { Body::Revoked { connection_id, permission, group } })
            }
            Step::Command(selection_spec, id, kind) => {
                request = id.map(|id| IdempotencyKey {
                    digest: RequestDigest { id: u128::from(id), fingerprint: 0 },
                    window_seconds: 3600,
                    window_size: self.window_requests,
                    is_strict: false,
                    first_sent_at: id.is_multiple_of(2).then_some(n),
                });
                let selection = selection_spec.selection();
                let body = match kind {
                    CommandKind::Send => Body::Sent(Sent {
                        selection,
                        ttl_seconds: 0,
                        payload: Payload { kind: PayloadKind::Text, bytes: format!("m{n}").into() },
                        metadata: Metadata::default(),
                    }),
                    CommandKind::Add(names) => Body::Added { selection, groups: groups(names) },
                    CommandKind::Remove(names) => Body::Removed { selection, groups: groups(names) },
                    CommandKind::Refused => Body::Refused(Refusal::UnknownUser),
                    CommandKind::Close => {
                        let notify_disconnected = n.is_multiple_of(2);
                        Body::Closed { selection, reason: String::new(), notify_disconnected }
                    }
                };
                (false, body)
            }
            Step::SequenceAck(name, sequence_id) => {
                sequence_ack = Some(*sequence_id);
                (false, Body::Left { connection_id: id(name), groups: groups(&["elsewhere"]) })
            }
            Step::Acked(names, sequence_id) => {
                let numbers = names.iter().filter_map(|name| self.opened.get(name));
                let to_ack_floor =
                    |session: &Offset| AckFloor { session: *session, sequence_id: *sequence_id, expired: 0 };
                let mut ack_floors: Vec<_> = numbers.map(to_ack_floor).collect();
                ack_floors.sort_unstable();
                if ack_floors.is_empty() {
                    return;
                }
                (false, Body::Acked { ack_floors })
            }
            Step::End(name, is_notified) => {
                let (reason, disconnected) = (EndReason::Expired, is_notified.then_some(n));
                (
                    false,
                    Body::Ended {
                        connection_id: id(name),
                        reason,
                        disconnected_number: disconnected,
                        attach_offset: None,
                    },
                )
            }
            Step::Handled(name, has_reply, has_state) => {
                let reply = has_reply.then(|| HandlerReply {
                    payload: Payload { kind: PayloadKind::Text, bytes: format!("m{n}").into() },
                    metadata: Metadata::default(),
                });
                let state = has_state.then(|| HandlerState(format!("s{n}").into()));
                (true, Body::Handled { connection_id: id(name), reply, state })
            }
            Step::Notified(name) => (false, Body::Notified { connection_ids: vec![id(name)] }),
            Step::Boot => {
                self.boot = BootId(self.boot.0 + 1);
                self.first_of_boot = self.log.len();
                self.proposers = [Proposer::new(self.boot, 0), Proposer::new(self.boot, 1)];
                let booted =
                    if n.is_multiple_of(7) { Shard::booted_from_backup_record } else { Shard::booted_record };
                return self.log.push(Arc::new(booted(self.boot, Time(n), n.is_multiple_of(3))));
            }
            // Appends of an earlier boot are never stored after a boot record.
            Step::DuplicateAppend(_) if self.log.len() == self.first_of_boot => return,
            Step::DuplicateAppend(pick) => {
                let first = self.first_of_boot;
                return self.log.push(Arc::clone(&self.log[first + pick.index(self.log.len() - first)]));
            }
            Step::UnresolvedProposal => {
                self.proposers[n as usize % 2].next_key(Time(n), None);
                return;
            }
        };
        let fingerprint = Fingerprint::of(&Upstream::JoinGroup { group: group("g"), ack_id: Some(n) });
        let ack = ack.then_some(AckKey { ack_id: n, fingerprint });
        let proposer = &mut self.proposers[n as usize % 2];
        let (key, time) = proposer.next_key(Time(n), ack);
        proposer.resolve(key.append.counter);
        self.log.push(Arc::new(Record {
            key: Key { request, ..key },
            time,
            sequence_ack,
            body,
            producer: None,
        }));
    }
}
