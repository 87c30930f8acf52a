//! Distinguishes a resent request from a different request with the same ack id.
//!
//! A fingerprint is the XXH3-64 of the payload's bytes, seeded with the XXH3-64 of the request's head. The
//! head is a tag byte for the kind of request, followed by its other fields:
//!
//! ```text
//! request  tag     fields
//! join     1       group, the rewind if there is one, and 2^64 - 1 and the metadata if that is not empty
//! leave    2       group
//! send     3       group, no_echo, ttl_seconds, metadata, payload kind (one byte)
//! latest   13      the head of a send, for a send with `latest`
//! event    4       event name, metadata, payload kind (one byte)
//! others   5 to 7  unspecified: the fingerprints of these requests are never stored
//! transact 8       number of messages, each one's fingerprint as a send, has sequence id, sequence id or 0,
//!                  number of settlements, each one's fields as in a settle
//! invoke   9       event name, metadata, and the payload kind (one byte) if there is a payload
//! start    10      the stream's id and idle timeout, the head of a send without the payload kind,
//!                  and the lease's subscription and delivery id if there is one
//! settle   11      subscription, delivery id, the outcome's name in JSON, has delay, delay or 0,
//!                  has reason, reason or the empty string
//! worker   12      subscription, then for a subscribe the credit, and the worker's name if there is one
//! ```
//!
//! Numbers and flags take 8 bytes, little-endian. A string is its length as a number, then its bytes.
//! Metadata is the number of entries, then the key and value strings of each, sorted by key. "Has X"
//! is a flag that says whether the request has the optional field X. The "others" are pings, sequence acks,
//! cancellations of invocations, a stream's requests after its start, and invalid requests.

use minicbor::{Decode, Encode};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed, xxh3_128_with_seed};

use super::hash::strong_hash;
use super::{Audience, Body, MESSAGE_ID_KEY, ProducerEpoch, Publisher, RequestDigest, Selection};
use crate::log::MessageRecord;
use crate::wire::{
    GroupName, GroupStateAction, Metadata, Payload, PayloadKind, SequenceId, Settle, StreamAction,
    StreamId, StreamOptions, TransactionMessage, Upstream,
};

/// An XXH3-64 hash of all fields that affect the execution of a request. The kinds of request whose
/// fingerprints are never stored, such as pings, are hashed only in part.
///
/// The hash is part of the record format, so it never changes within a record version. The only public
/// constructor takes a request, so an ack id cannot be remembered without its request's fingerprint.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
#[cbor(transparent)]
pub struct Fingerprint(u64);

impl Fingerprint {
    /// Returns the fingerprint of a request. The ack id is excluded, so a request that is resent under a new
    /// ack id has the same fingerprint. The retry guard relies on that.
    pub fn of(request: &Upstream) -> Self {
        let mut head = Head::new();
        match request {
            Upstream::JoinGroup {
                group,
                rewind,
                metadata,
                ack_id: _,
            } => {
                head.tag(1).text(group.as_str());
                if let Some(rewind) = rewind {
                    head.text(rewind);
                }
                if !metadata.is_empty() {
                    // No rewind has this length, so the metadata can't be mistaken for one.
                    head.number(u64::MAX).metadata(metadata);
                }
                head.finish(&[])
            }
            Upstream::LeaveGroup { group, ack_id: _ } => {
                head.tag(2).text(group.as_str()).finish(&[])
            }
            Upstream::SendToGroup {
                group,
                payload,
                metadata,
                ack_id: _,
                no_echo,
                ttl_seconds,
                is_latest,
                age_seconds: _,
            } => {
                if *is_latest {
                    head.tag(13);
                }
                head.send(group, *no_echo, *ttl_seconds, metadata)
                    .payload(payload)
            }
            Upstream::Event {
                event,
                payload,
                metadata,
                ack_id: _,
            } => head
                .tag(4)
                .text(event.as_str())
                .metadata(metadata)
                .payload(payload),
            Upstream::Transaction {
                messages,
                sequence_id,
                settlements,
                ack_id: _,
            } => head
                .transaction(messages, *sequence_id, settlements)
                .finish(&[]),
            Upstream::Settle { settle, ack_id: _ } => head.tag(11).settle(settle).finish(&[]),
            Upstream::Subscribe {
                subscription,
                credit,
                worker,
                ack_id: _,
            } => {
                head.tag(12).text(subscription).number((*credit).into());
                if let Some(worker) = worker {
                    head.text(worker);
                }
                head.finish(&[])
            }
            Upstream::Unsubscribe {
                subscription,
                ack_id: _,
            } => head.tag(12).text(subscription).finish(&[]),
            Upstream::Invoke {
                event,
                payload,
                metadata,
                invocation_id: _,
            } => {
                head.tag(9).text(event.as_str()).metadata(metadata);
                match payload {
                    Some(payload) => head.payload(payload),
                    None => head.finish(&[]),
                }
            }
            Upstream::SequenceAck { .. }
            | Upstream::Ping
            | Upstream::CancelInvocation { .. }
            | Upstream::Invalid { .. } => head.tag(5).finish(&[]),
            Upstream::Stream {
                stream_id,
                action: StreamAction::Start(options),
                ack_id: _,
            } => head.stream_start(stream_id, options).finish(&[]),
            Upstream::Stream { .. } => head.tag(6).finish(&[]),
            Upstream::GroupState {
                group,
                action,
                ack_id: _,
            } => head.group_state(group, action).finish(&[]),
        }
    }

    pub(crate) fn from_stored(stored: u64) -> Self {
        Self(stored)
    }

    pub(in crate::log) fn to_stored(self) -> u64 {
        self.0
    }
}

/// A message that has an id in its metadata. The fold depends on its hashes, so they never change within a
/// record version.
#[derive(Debug, Clone, Copy)]
pub struct IdentifiedMessage<'a> {
    /// The message's index in its record.
    pub part: u32,
    /// The hash of the id and its owner. The owner is the producer that the publisher presents, if any.
    /// Otherwise it is the client's user, the application, or for clients without a user the group.
    pub id: u128,
    receivers: Receivers<'a>,
    payload: &'a Payload,
    metadata: &'a Metadata,
    /// The metadata key that has the id, in the case in which it was sent.
    key: &'a str,
}

#[derive(Debug, Clone, Copy)]
enum Receivers<'a> {
    Groups(&'a [GroupName]),
    Selection(&'a Selection),
}

impl<'a> IdentifiedMessage<'a> {
    /// Returns the messages of a record that have a non-empty id, under the metadata key [`MESSAGE_ID_KEY`].
    /// `producer` is the record's producer epoch. The parts of streams have no ids.
    #[inline]
    pub fn all_in(body: &'a Body, producer: Option<ProducerEpoch>) -> Vec<Self> {
        let Body::Message(record) = body else {
            return Vec::new();
        };
        let identify = |part, receivers, payload, metadata: &'a Metadata| {
            let (key, id) = find_id(metadata)?;
            Some(Self {
                part,
                id: hash_id(id, producer, record.publisher(), receivers),
                receivers,
                payload,
                metadata,
                key,
            })
        };
        let single = match record {
            MessageRecord::Published(published) => {
                let receivers = Receivers::Groups(&published.groups);
                identify(0, receivers, &published.payload, &published.metadata)
            }
            MessageRecord::Sent(sent) => {
                let receivers = Receivers::Selection(&sent.selection);
                identify(0, receivers, &sent.payload, &sent.metadata)
            }
            MessageRecord::Transaction(transaction) => {
                let mut messages = Vec::new();
                for (item, part) in transaction.items.iter().zip(0..) {
                    let sent = &item.message;
                    let receivers = Receivers::Selection(&sent.selection);
                    messages.extend(identify(part, receivers, &sent.payload, &sent.metadata));
                }
                return messages;
            }
            MessageRecord::Streamed(_) => None,
        };
        single.map_or_else(Vec::new, |message| vec![message])
    }

    /// Returns the id's hash, and a fingerprint of the receivers, the payload and its kind, and the other
    /// metadata. It leaves out the sender, `no_echo` and the time-to-live, so that a producer's message has the
    /// same fingerprint on every route, alone or in a transaction.
    pub fn digest(&self) -> RequestDigest {
        let mut head = Head::new();
        head.receivers(self.receivers);
        // If the metadata has one entry, that is the message id, which is left out.
        if self.metadata.len() > 1 {
            head.metadata_except(self.metadata, self.key);
        }
        let seed = xxh3_64(&head.payload_kind(self.payload).0);
        RequestDigest {
            id: self.id,
            fingerprint: xxh3_128_with_seed(&self.payload.bytes, seed),
        }
    }
}

/// Returns the key and the value of a message's id, if it has one.
#[inline]
fn find_id(metadata: &Metadata) -> Option<(&str, &str)> {
    if metadata.is_empty() {
        return None;
    }
    let (key, id) = metadata.entry_ignoring_case(MESSAGE_ID_KEY)?;
    (!id.is_empty()).then_some((key, id))
}

/// Computes [`IdentifiedMessage::id`]. All owners share one table, so with a weaker hash a client could craft an
/// id that uses up one of somebody else's.
fn hash_id(
    id: &str,
    producer: Option<ProducerEpoch>,
    publisher: Publisher,
    receivers: Receivers,
) -> u128 {
    let mut head = Head::new();
    match (producer, publisher) {
        (Some(producer), _) => head.tag(1).number(producer.name_hash),
        (None, Publisher::User(user_id)) => head.tag(2).text(user_id.as_str()),
        (None, Publisher::Application) => head.tag(3),
        (None, Publisher::Anonymous) => head.tag(4).receivers(receivers),
    };
    head.tag(0).text(id);
    strong_hash(&head.0)
}

/// The hash input apart from the payload. Fields are length-prefixed, so that bytes can't shift from one
/// field to the next without changing the input.
struct Head(Vec<u8>);

impl Head {
    #[inline]
    fn new() -> Self {
        Self(Vec::with_capacity(128))
    }

    #[inline]
    fn tag(&mut self, tag: u8) -> &mut Self {
        self.0.push(tag);
        self
    }

    #[inline]
    fn number(&mut self, number: u64) -> &mut Self {
        self.0.extend_from_slice(&number.to_le_bytes());
        self
    }

    fn text(&mut self, text: &str) -> &mut Self {
        self.number(text.len() as u64);
        self.0.extend_from_slice(text.as_bytes());
        self
    }

    fn metadata(&mut self, metadata: &Metadata) -> &mut Self {
        self.number(metadata.len() as u64);
        for (key, value) in metadata.iter() {
            self.text(key).text(value);
        }
        self
    }

    /// Adds the entries whose key is not `id_key`. The case of keys is ignored, because the REST API receives them as
    /// HTTP header names, which lose their case.
    fn metadata_except(&mut self, metadata: &Metadata, id_key: &str) {
        let mut others = Vec::new();
        for (key, value) in metadata.iter() {
            if !key.eq_ignore_ascii_case(id_key) {
                others.push((key.to_ascii_lowercase(), value));
            }
        }
        others.sort_unstable();
        for (key, value) in others {
            self.tag(7).text(&key).text(value);
        }
    }

    /// Adds the fields of a publish to a group, except for its payload.
    fn send(
        &mut self,
        group: &GroupName,
        no_echo: bool,
        ttl_seconds: u16,
        metadata: &Metadata,
    ) -> &mut Self {
        self.tag(3)
            .text(group.as_str())
            .number(no_echo.into())
            .number(ttl_seconds.into())
            .metadata(metadata)
    }

    fn transaction(
        &mut self,
        messages: &[TransactionMessage],
        sequence_id: Option<SequenceId>,
        settlements: &[Settle],
    ) -> &mut Self {
        self.tag(8).number(messages.len() as u64);
        for message in messages {
            let TransactionMessage {
                group,
                payload,
                metadata,
                no_echo,
                ttl_seconds,
            } = message;
            let mut send = Head::new();
            send.send(group, *no_echo, *ttl_seconds, metadata);
            self.number(send.payload(payload).0);
        }
        self.number(u64::from(sequence_id.is_some()));
        self.number(sequence_id.unwrap_or_default());
        self.number(settlements.len() as u64);
        for settlement in settlements {
            self.settle(settlement);
        }
        self
    }

    fn group_state(&mut self, group: &GroupName, action: &GroupStateAction) -> &mut Self {
        self.tag(7).text(group.as_str()).text(action.name());
        if let GroupStateAction::Set(Some(state)) = action {
            self.text(state.as_json());
        }
        self
    }

    fn stream_start(&mut self, id: &StreamId, options: &StreamOptions) -> &mut Self {
        let StreamOptions {
            group,
            no_echo,
            ttl_seconds,
            metadata,
            idle_timeout_ms,
            lease,
        } = options;
        self.tag(10).text(id.as_str());
        self.number((*idle_timeout_ms).into());
        self.send(group, *no_echo, *ttl_seconds, metadata);
        if let Some(lease) = lease {
            self.text(&lease.subscription).text(&lease.delivery);
        }
        self
    }

    fn settle(
        &mut self,
        Settle {
            subscription,
            delivery,
            outcome,
            delay_seconds,
            reason,
        }: &Settle,
    ) -> &mut Self {
        self.text(subscription)
            .text(delivery)
            .text(outcome.as_str());
        self.number(delay_seconds.is_some().into())
            .number(delay_seconds.unwrap_or_default().into());
        self.number(reason.is_some().into())
            .text(reason.as_deref().unwrap_or_default())
    }

    fn receivers(&mut self, receivers: Receivers) -> &mut Self {
        match receivers {
            Receivers::Groups(groups) => {
                for group in groups {
                    self.tag(1).text(group.as_str());
                }
            }
            Receivers::Selection(selection) => self.selection(selection),
        }
        self
    }

    fn selection(&mut self, selection: &Selection) {
        match &selection.audience {
            Audience::Group(group) => self.tag(1).text(group.as_str()),
            Audience::User(user_id) => self.tag(2).text(user_id.as_str()),
            Audience::Connection(id) => self.tag(3).text(id.as_str()),
            Audience::All => self.tag(4),
        };
        for id in &selection.excluded {
            self.tag(5).text(id.as_str());
        }
        if let Some(filter) = &selection.filter {
            self.tag(6).text(filter.as_str());
        }
    }

    /// Adds the payload's kind to the head, and returns the fingerprint of head and payload.
    fn payload(&mut self, payload: &Payload) -> Fingerprint {
        self.payload_kind(payload).finish(&payload.bytes)
    }

    fn payload_kind(&mut self, payload: &Payload) -> &mut Self {
        let kind = match payload.kind {
            PayloadKind::Text => 1,
            PayloadKind::Json => 2,
            PayloadKind::Binary => 3,
            PayloadKind::Any => 4,
        };
        self.tag(kind)
    }

    /// Returns the hash of `payload`, seeded with the hash of the head.
    fn finish(&mut self, payload: &[u8]) -> Fingerprint {
        Fingerprint(xxh3_64_with_seed(payload, xxh3_64(&self.0)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::filter::Filter;
    use crate::log::{MessageIdRules, ProducerName, Rules, Sent};
    use crate::wire::{ConnectionId, EventName, GroupName, Outcome, TransactionMessage, UserId};
    use bytes::Bytes;

    fn send(group: &str, data: &'static [u8]) -> Upstream {
        Upstream::SendToGroup {
            group: GroupName::new(group).unwrap(),
            payload: Payload {
                kind: PayloadKind::Text,
                bytes: Bytes::from_static(data),
            },
            metadata: Metadata::default(),
            ack_id: Some(1),
            no_echo: false,
            ttl_seconds: 0,
            age_seconds: 0,
            is_latest: false,
        }
    }

    fn modified_send(change: impl FnOnce(&mut Upstream)) -> Upstream {
        let mut request = send("a", b"hi");
        change(&mut request);
        request
    }

    #[test]
    fn every_field_that_affects_execution_changes_the_fingerprint() {
        let metadata_of = |pairs: &[(&str, &str)]| Metadata::new(pairs.iter().copied()).unwrap();
        let with_metadata = |pairs: &[(&str, &str)]| {
            let new_metadata = metadata_of(pairs);
            modified_send(|request| {
                if let Upstream::SendToGroup { metadata, .. } = request {
                    *metadata = new_metadata;
                }
            })
        };
        let abandon = |reason: Option<&str>| Upstream::Settle {
            settle: Settle {
                subscription: "s".into(),
                delivery: "d".into(),
                outcome: Outcome::Abandon,
                delay_seconds: None,
                reason: reason.map(Into::into),
            },
            ack_id: Some(1),
        };
        let subscribe = |worker: Option<&str>| Upstream::Subscribe {
            subscription: "s".into(),
            credit: 1,
            worker: worker.map(Into::into),
            ack_id: Some(1),
        };
        let variants = vec![
            abandon(None),
            abandon(Some("")),
            abandon(Some("a")),
            subscribe(None),
            subscribe(Some("a")),
            subscribe(Some("b")),
            send("a", b"hi"),
            send("b", b"hi"),
            send("a", b"ho"),
            send("ah", b"i"),
            modified_send(|r| {
                if let Upstream::SendToGroup { no_echo, .. } = r {
                    *no_echo = true
                }
            }),
            modified_send(|r| {
                if let Upstream::SendToGroup { ttl_seconds, .. } = r {
                    *ttl_seconds = 1
                }
            }),
            modified_send(|r| {
                if let Upstream::SendToGroup { payload, .. } = r {
                    payload.kind = PayloadKind::Json
                }
            }),
            with_metadata(&[("k", "v")]),
            with_metadata(&[("kv", "")]),
            with_metadata(&[("k", "v"), ("l", "w")]),
            Upstream::JoinGroup {
                group: GroupName::new("a").unwrap(),
                ack_id: Some(1),
                rewind: None,
                metadata: Metadata::default(),
            },
            Upstream::LeaveGroup {
                group: GroupName::new("a").unwrap(),
                ack_id: Some(1),
            },
            Upstream::Event {
                event: EventName::new("a").unwrap(),
                payload: Payload {
                    kind: PayloadKind::Text,
                    bytes: Bytes::from_static(b"hi"),
                },
                metadata: Metadata::default(),
                ack_id: Some(1),
            },
        ];
        for (i, request) in variants.iter().enumerate() {
            for other in &variants[i + 1..] {
                assert_ne!(
                    Fingerprint::of(request),
                    Fingerprint::of(other),
                    "{request:?} and {other:?}"
                );
            }
        }
    }

    #[test]
    fn the_ack_id_does_not_affect_the_fingerprint() {
        let other_id = modified_send(|r| {
            if let Upstream::SendToGroup { ack_id, .. } = r {
                *ack_id = Some(2)
            }
        });
        assert_eq!(
            Fingerprint::of(&send("a", b"hi")),
            Fingerprint::of(&other_id)
        );
    }

    /// Computed with the hash's reference implementation over the layout that the module documents.
    #[test]
    fn fingerprints_are_stable() {
        let group = || GroupName::new("gruppe-ü").unwrap();
        let metadata = Metadata::new([("trace", "a1"), ("b", "")]).unwrap();
        let payload = |kind, data: &'static [u8]| Payload {
            kind,
            bytes: Bytes::from_static(data),
        };
        let long: &'static [u8] = &[b'x'; 1000];
        let full = Upstream::SendToGroup {
            group: group(),
            payload: payload(PayloadKind::Binary, long),
            metadata: metadata.clone(),
            ack_id: Some(9),
            no_echo: true,
            ttl_seconds: 300,
            age_seconds: 0,
            is_latest: false,
        };
        let event = Upstream::Event {
            event: EventName::new("checkout").unwrap(),
            payload: payload(PayloadKind::Json, b"{\"n\":1}"),
            metadata,
            ack_id: None,
        };
        for (request, expected) in [
            (send("a", b"hi"), 3_803_193_893_736_101_364),
            (full, 10_333_937_812_295_650_247),
            (event, 3_050_133_286_316_101_736),
            (
                Upstream::JoinGroup {
                    group: group(),
                    ack_id: Some(1),
                    rewind: None,
                    metadata: Metadata::default(),
                },
                5_303_627_302_998_628_397,
            ),
            (
                Upstream::LeaveGroup {
                    group: group(),
                    ack_id: Some(1),
                },
                16_155_184_422_736_365_604,
            ),
        ] {
            assert_eq!(
                Fingerprint::of(&request).to_stored(),
                expected,
                "{request:?}"
            );
        }
    }

    /// Computed with the hash's reference implementation, like the values above.
    #[test]
    fn the_hashes_of_extensions_are_stable() {
        let group = || GroupName::new("g").unwrap();
        let metadata = || Metadata::new([("trace", "a1"), ("ID", "m-1")]).unwrap();
        let payload = || Payload {
            kind: PayloadKind::Text,
            bytes: Bytes::from_static(b"hi"),
        };
        let message = TransactionMessage {
            group: group(),
            payload: payload(),
            metadata: metadata(),
            no_echo: true,
            ttl_seconds: 300,
        };
        let transaction = |messages, sequence_id| Upstream::Transaction {
            messages,
            sequence_id,
            settlements: Vec::new(),
            ack_id: Some(1),
        };
        let invoke = |payload| Upstream::Invoke {
            invocation_id: "i".to_owned(),
            event: EventName::new("e").unwrap(),
            payload,
            metadata: metadata(),
        };
        for (request, expected) in [
            (
                transaction(vec![message; 2], None),
                5_717_761_360_523_709_710,
            ),
            (
                transaction(Vec::new(), Some(120)),
                4_271_723_002_491_373_883,
            ),
            (invoke(Some(payload())), 13_047_133_382_864_661_136),
            (invoke(None), 967_423_948_546_607_672),
        ] {
            assert_eq!(
                Fingerprint::of(&request).to_stored(),
                expected,
                "{request:?}"
            );
        }
        let filtered = Selection {
            audience: Audience::All,
            excluded: vec![ConnectionId::new("c")],
            filter: Some(Filter::parse("true").unwrap()),
            groups_tested_at: None,
        };
        for (selection, fingerprint) in [
            (
                Selection::unfiltered(Audience::Group(group())),
                0x6ec1_f296_5168_3e77_ce92_f85f_3132_3e2f,
            ),
            (
                Selection::unfiltered(Audience::User(UserId::new("g"))),
                0x5d96_113c_39cb_8c10_8dc2_0241_a9fa_bca5,
            ),
            (
                Selection::unfiltered(Audience::Connection(ConnectionId::new("g"))),
                0x813c_abb4_ef5c_60f0_e470_970a_b901_4d24,
            ),
            (filtered, 0x9124_e20b_fb5f_ece6_89b4_a904_6421_c511),
        ] {
            let sent = Body::Message(MessageRecord::Sent(Sent {
                selection,
                ttl_seconds: 9,
                payload: payload(),
                metadata: Metadata::new([("trace", "a1"), ("Oncewire-Message-ID", "m-1")]).unwrap(),
                is_job_despite_exclusions: false,
                is_latest: false,
            }));
            let id = 0x7750_f1b1_2fc6_8e14_f3c6_0f54_a922_44ad;
            let messages = IdentifiedMessage::all_in(&sent, None);
            assert_eq!(messages[0].digest(), RequestDigest { id, fingerprint });
        }
        assert_eq!(
            ProducerName::new("feed").unwrap().to_hash(),
            9_739_195_556_984_554_361
        );
        let message_ids = Some(MessageIdRules {
            window_seconds: 300,
            messages_max: 100_000,
        });
        assert_eq!(
            Rules {
                retry_guard_seconds: 10,
                message_ids,
                ..Rules::default()
            }
            .to_hash(),
            14_419_448_976_612_664_326
        );
    }
}
