//! Decodes the releases' files, to prove that they have every kind of record, checkpoint part and state, apart from the
//! listed exceptions.
//!
//! For those, only the bytes in `core/tests/fixtures` are kept. Something new is an
//! exception too, until the files of the next release have it.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;

use data_encoding::HEXLOWER;
use futures_util::{StreamExt, TryStreamExt};
use oncewire::gateway::nats_settings;
use oncewire::store::{LogReader, NatsStore, OfflineStore, Store};
use oncewire_core::log::{
    AckRecord, Body, CheckpointKey, ChunkCheckpoint, ClusterRecord, CommandRecord,
    DefinitionsCheckpoint, HeldPage, HistoryRecord, HubCheckpoint, MessageCheckpoint,
    MessageRecord, Offset, Record, RequestKind, RequestPage, SessionRecord, SubscriptionRecord,
    WebhookRecord, decode_history_page, decode_requests, decode_revocations,
};
use oncewire_protocol::wire::HubName;

use super::storage::{Backend, Storage};
use crate::support::with_timeout;

/// The kinds that neither store has.
const ABSENT_KINDS: &[&str] = &[
    // NATS deletes it after an hour by its own clock, and a gateway needs none from before its start.
    "Heartbeat",
    // Only a hub from before directory 13 and layout 9 gets it, and each story begins with an empty store.
    "Upgraded",
    // Only a gateway whose memory for history is full writes it.
    "HistoryCut",
];
/// The kinds that only a cluster writes or keeps. On disk, the erasure that follows `Emptied` trims it from the log.
const SHARED_KINDS: &[&str] = &["NodeStarted", "NodeGone", "Resigned", "Emptied"];
/// The kinds that only a single gateway writes.
const LOCAL_KINDS: &[&str] = &["Booted"];

/// Lists the fields that are empty, zero or false in every checkpoint.
const UNSET_FIELDS: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/tests/upgrade/unset-fields.txt"
);

/// Defines the list of all kinds, and the function that names a value's kind. The compiler checks that none is missing.
macro_rules! kinds {
    ($list:ident, $function:ident, $type:ty, { $($name:literal => $pattern:pat,)* }) => {
        const $list: &[&str] = &[$($name),*];

        fn $function(value: &$type) -> &'static str {
            match value {
                $($pattern => $name,)*
            }
        }
    };
}

kinds!(RECORD_KINDS, record_kind, Body, {
    "Opened" => Body::Session(SessionRecord::Opened(_)),
    "Joined" => Body::Session(SessionRecord::Joined { .. }),
    "Left" => Body::Session(SessionRecord::Left { .. }),
    "Granted" => Body::Session(SessionRecord::Granted { .. }),
    "Revoked" => Body::Session(SessionRecord::Revoked { .. }),
    "Ended" => Body::Session(SessionRecord::Ended { .. }),
    "Away" => Body::Session(SessionRecord::Away { .. }),
    "GroupState" => Body::Session(SessionRecord::GroupState { .. }),
    "Published" => Body::Message(MessageRecord::Published(_)),
    "Sent" => Body::Message(MessageRecord::Sent(_)),
    "Transaction" => Body::Message(MessageRecord::Transaction(_)),
    "Streamed" => Body::Message(MessageRecord::Streamed(_)),
    "Added" => Body::Command(CommandRecord::Added { .. }),
    "Removed" => Body::Command(CommandRecord::Removed { .. }),
    "Closed" => Body::Command(CommandRecord::Closed { .. }),
    "Refused" => Body::Command(CommandRecord::Refused(_)),
    "StreamsCancelled" => Body::Command(CommandRecord::StreamsCancelled { .. }),
    "TokensRevoked" => Body::Command(CommandRecord::TokensRevoked { .. }),
    "Emptied" => Body::Command(CommandRecord::Emptied { .. }),
    "Booted" => Body::Cluster(ClusterRecord::Booted { .. }),
    "NodeStarted" => Body::Cluster(ClusterRecord::NodeStarted(_)),
    "NodeGone" => Body::Cluster(ClusterRecord::NodeGone(_)),
    "Heartbeat" => Body::Cluster(ClusterRecord::Heartbeat(_)),
    "Attached" => Body::Cluster(ClusterRecord::Attached { .. }),
    "HandedOff" => Body::Cluster(ClusterRecord::HandedOff { .. }),
    "Resigned" => Body::Cluster(ClusterRecord::Resigned { .. }),
    "Upgraded" => Body::Cluster(ClusterRecord::Upgraded { .. }),
    "Handled" => Body::Webhook(WebhookRecord::Handled { .. }),
    "Invoked" => Body::Webhook(WebhookRecord::Invoked(_)),
    "Notified" => Body::Webhook(WebhookRecord::Notified { .. }),
    "Acked" => Body::Ack(AckRecord::Acked { .. }),
    "Report" => Body::Ack(AckRecord::Report(_)),
    "RetrySuppressed" => Body::Ack(AckRecord::RetrySuppressed { .. }),
    "HistoryDeleted" => Body::History(HistoryRecord::HistoryDeleted(_)),
    "HistoryCut" => Body::History(HistoryRecord::HistoryCut(_)),
    "LogStart" => Body::History(HistoryRecord::LogStart(_)),
    "Changed" => Body::Subscription(SubscriptionRecord::Changed(_)),
    "Worker" => Body::Subscription(SubscriptionRecord::Worker(_)),
    "Assigned" => Body::Subscription(SubscriptionRecord::Assigned(_)),
    "Advanced" => Body::Subscription(SubscriptionRecord::Advanced(_)),
    "Sealed" => Body::Subscription(SubscriptionRecord::Sealed),
    "Paged" => Body::Subscription(SubscriptionRecord::Paged(_)),
    "Checked" => Body::Subscription(SubscriptionRecord::Checked(_)),
    "Replayed" => Body::Subscription(SubscriptionRecord::Replayed(_)),
    "Purged" => Body::Subscription(SubscriptionRecord::Purged(_)),
    "NotificationsSent" => Body::NotificationsSent(_),
    "GroupStatesSent" => Body::GroupStatesSent(_),
    "Configured" => Body::Configured(_),
    "Producer" => Body::Producer(_),
});

kinds!(PART_KINDS, part_kind, CheckpointKey, {
    "hub" => CheckpointKey::Hub,
    "definitions" => CheckpointKey::Definitions,
    "revocations" => CheckpointKey::Revocations(_) | CheckpointKey::RevocationsCopy(_),
    "chunk" => CheckpointKey::Chunk(_),
    "history" => CheckpointKey::History(_),
    "held" => CheckpointKey::Held(_),
    "message" => CheckpointKey::Message(_),
    "plain requests" => CheckpointKey::Requests(RequestPage { kind: RequestKind::Plain, .. }),
    "repeatable requests" => CheckpointKey::Requests(RequestPage { kind: RequestKind::Repeatable, .. }),
    "message ids" => CheckpointKey::Requests(RequestPage { kind: RequestKind::MessageId, .. }),
});

/// What the files of one backend have.
#[derive(Default)]
pub struct Contents {
    kinds: BTreeSet<&'static str>,
    /// For each `Type.field` in the checkpoints, true if it has a value somewhere.
    fields: BTreeMap<String, bool>,
    /// True if a hub with a checkpoint has messages in later records.
    has_messages_after_checkpoint: bool,
}

impl Contents {
    /// Reads a store that no gateway uses, without changing it.
    pub async fn add(&mut self, storage: &Storage, names: impl Iterator<Item = &String>) {
        let hubs = Vec::from_iter(names.map(|hub| HubName::new(hub).unwrap()));
        if storage.backend() == Backend::Disk {
            let store = OfflineStore::open(&storage.files()).unwrap();
            for hub in &hubs {
                let report = store.scan(hub, |_| {});
                assert_eq!(report.problems, []);
                self.add_hub(&store.log(hub, &report), report.first()).await;
            }
            return;
        }
        let settings = nats_settings(&storage.config());
        let store = NatsStore::connect_as_tool(settings).await.unwrap();
        for hub in &hubs {
            let log = store.open(hub).await.unwrap();
            self.add_hub(&log, log.bounds().await.unwrap().first).await;
        }
        store.close().await.unwrap();
    }

    async fn add_hub(&mut self, log: &dyn LogReader, first: Offset) {
        let mut covered = None;
        for (key, part) in log.checkpoints().try_concat().await.unwrap() {
            let key = CheckpointKey::parse(&key).unwrap();
            self.kinds.insert(part_kind(&key));
            let bytes = part.bytes;
            match key {
                CheckpointKey::Hub => {
                    covered = Some(part.covered_offset);
                    self.add_fields(HubCheckpoint::decode(bytes).unwrap());
                }
                CheckpointKey::Definitions => {
                    self.add_fields(DefinitionsCheckpoint::decode(bytes).unwrap())
                }
                CheckpointKey::Chunk(_) => self.add_fields(ChunkCheckpoint::decode(bytes).unwrap()),
                CheckpointKey::History(_) => self.add_fields(decode_history_page(bytes).unwrap()),
                CheckpointKey::Revocations(_) | CheckpointKey::RevocationsCopy(_) => {
                    self.add_fields(decode_revocations(bytes).unwrap())
                }
                CheckpointKey::Held(_) => self.add_fields(HeldPage::decode(&bytes).unwrap()),
                CheckpointKey::Message(_) => {
                    self.add_fields(MessageCheckpoint::decode(bytes).unwrap())
                }
                CheckpointKey::Requests(page) => {
                    self.add_fields(decode_requests(page.kind, bytes).unwrap())
                }
            }
        }
        let end = log.end_offset().await.unwrap();
        let mut pages = log.records(first);
        let mut next = first;
        while next < end {
            for (offset, record) in with_timeout(pages.next()).await.unwrap().unwrap() {
                self.kinds.insert(record_kind(&record.body));
                let is_later = covered.is_some_and(|covered| covered < offset);
                self.has_messages_after_checkpoint |= is_later && record.body.published().is_some();
                next = Offset(offset.0 + 1);
            }
        }
    }

    /// Finds the fields in the `Debug` form of a value, so that a new one can't be overlooked.
    fn add_fields(&mut self, value: impl Debug) {
        const INDENT: usize = 4;
        const UNSET: [&str; 6] = ["None,", "[],", "{},", "0,", "false,", "\"\","];

        let text = format!("{value:#?}");
        // The name of the struct that is open at each depth, or `None` for a list, a map or a tuple.
        let mut owners: Vec<Option<&str>> = Vec::new();
        for line in text.lines() {
            let item = line.trim_start();
            owners.truncate((line.len() - item.len()) / INDENT);
            if let Some(Some(owner)) = owners.last()
                && let Some((field, value)) = item.split_once(": ")
            {
                let is_set = self.fields.entry(format!("{owner}.{field}")).or_default();
                *is_set |= !UNSET.contains(&value);
            }
            let name = item
                .strip_suffix(" {")
                .and_then(|head| head.rsplit(' ').next());
            owners.push(name.filter(|name| !name.ends_with(':')));
        }
    }

    pub fn expect_complete(&self, backend: Backend) {
        let foreign_kinds = match backend {
            Backend::Disk => SHARED_KINDS,
            Backend::Nats => LOCAL_KINDS,
        };
        let all = BTreeSet::from_iter([RECORD_KINDS, PART_KINDS].concat());
        let expected = BTreeSet::from_iter([ABSENT_KINDS, foreign_kinds].concat());
        assert_eq!(
            &all - &self.kinds,
            expected,
            "add a new kind to writer.rs, and to ABSENT_KINDS until a release has it"
        );
        assert!(self.has_messages_after_checkpoint);

        let mut unset = self.fields.clone();
        unset.retain(|_, is_set| !*is_set);
        assert_eq!(
            BTreeSet::from_iter(unset.into_keys()),
            listed_fields(backend),
            "set a new field in writer.rs, and list it in unset-fields.txt until a release has it"
        );
    }
}

/// Returns the fields that `UNSET_FIELDS` lists for one store.
fn listed_fields(backend: Backend) -> BTreeSet<String> {
    let mut fields = BTreeSet::new();
    for line in std::fs::read_to_string(UNSET_FIELDS).unwrap().lines() {
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let (field, store) = line.split_once(" in ").unwrap_or((line, backend.name()));
        if store == backend.name() {
            fields.insert(field.to_owned());
        }
    }
    fields
}

#[test]
fn the_byte_fixtures_have_every_kind_of_record() {
    let mut kinds = BTreeSet::new();
    for line in include_str!("../../core/tests/fixtures/records.txt").lines() {
        let (_, hex) = line.split_once(' ').unwrap();
        let record = Record::decode(&HEXLOWER.decode(hex.as_bytes()).unwrap()).unwrap();
        kinds.insert(record_kind(&record.body));
    }
    assert_eq!(kinds, RECORD_KINDS.iter().copied().collect());
}
