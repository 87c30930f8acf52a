//! Fuzz targets for stored records, checkpoints and filters, which must round-trip, and for logs of arbitrary
//! records, which must fold to the same state regardless of batching.

use std::sync::Arc;

use bytes::Bytes;
use oncewire_protocol::filter::{Filter, Subject};
use oncewire_protocol::hub::{Hub, Input, ShardId};
use oncewire_protocol::log::{
    Body, ChunkCheckpoint, HubCheckpoint, MessageCheckpoint, Offset, Record, Time, TransactionItem,
};
use oncewire_protocol::session::MemoryBudget;
use oncewire_protocol::wire::{
    Encoding, EventName, FrameKind, Metadata, Payload, Upstream, decode_upstream, encode_upstream,
};

use crate::hub::{BOOT, outcome, settings};

/// Checks that a decoded record round-trips.
pub fn record(data: &[u8]) {
    let Ok(record) = Record::decode(data) else {
        return;
    };
    let stored = record.encode();
    assert_eq!(Record::decode(&stored).as_ref(), Ok(&record));
    assert_eq!(
        Record::decode(&stored).map(|again| again.encode()),
        Ok(stored)
    );
}

/// Checks that a parsed filter round-trips, and can be evaluated without a panic.
pub fn filter(data: &[u8]) {
    let Ok(text) = std::str::from_utf8(data) else {
        return;
    };
    match Filter::parse(text) {
        Ok(filter) => {
            assert_eq!(Filter::parse(filter.as_str()).as_ref(), Ok(&filter));
            for user_id in [None, Some("ann"), Some("O'Neil, Tom"), Some("\u{1F600}")] {
                filter.selects(&Connection { user_id });
            }
        }
        Err(error) => assert!(error.position <= text.chars().count()),
    }
}

/// A fixed connection to evaluate filters on.
struct Connection {
    user_id: Option<&'static str>,
}

impl Subject for Connection {
    fn connection_id(&self) -> &str {
        "c-one"
    }

    fn user_id(&self) -> Option<&str> {
        self.user_id
    }

    fn protocol(&self) -> Option<&str> {
        self.user_id
    }

    fn group_count(&self) -> usize {
        2
    }

    fn is_in_group(&self, group: &str) -> bool {
        matches!(group, "red" | "a b")
    }
}

/// Checks that a decoded checkpoint round-trips. The first byte selects its kind, and the second the covered
/// offset.
pub fn checkpoint(data: &[u8]) {
    let [kind, applied, stored @ ..] = data else {
        return;
    };
    let stored = Bytes::copy_from_slice(stored);
    let applied = Offset(u64::from(*applied));
    match kind % 3 {
        0 => {
            if let Ok(hub) = HubCheckpoint::decode(stored, applied) {
                assert_eq!(HubCheckpoint::decode(hub.encode(applied), applied), Ok(hub));
            }
        }
        1 => {
            if let Ok(chunk) = ChunkCheckpoint::decode(stored) {
                assert_eq!(ChunkCheckpoint::decode(chunk.encode()), Ok(chunk));
            }
        }
        _ => {
            if let Ok(message) = MessageCheckpoint::decode(stored) {
                assert_eq!(MessageCheckpoint::decode(message.encode()), Ok(message));
            }
        }
    }
}

/// Folds a log of records, each with a two-byte length prefix. The first byte selects where the log is split
/// into batches. Records that don't decode are skipped, since a gateway would refuse to start with them.
pub fn log(data: &[u8]) {
    let Some((cut, mut data)) = data.split_first() else {
        return;
    };
    let mut log = Vec::new();
    while let [high, low, rest @ ..] = data {
        let length = (usize::from(*high) << 8 | usize::from(*low)).min(rest.len());
        let (stored, behind) = rest.split_at(length);
        if let Ok(record) = Record::decode(stored)
            && is_publishable(&record)
        {
            log.push((Offset(2 * log.len() as u64), Arc::new(record)));
        }
        data = behind;
    }
    let names: Vec<_> = log
        .iter()
        .filter_map(|(_, record)| match &record.body {
            Body::Opened(opened) => Some((
                opened.identity.connection_id.to_string(),
                opened.identity.subprotocol,
            )),
            _ => None,
        })
        .collect();
    let end = Offset(2 * log.len() as u64);
    log.push((end, Arc::new(Hub::booted_record(BOOT, Time(0), false))));
    let mut at_once = fold(&[&log], Time(0));
    let (front, back) = log.split_at(usize::from(*cut).min(log.len()));
    let mut in_portions = fold(&[front, back], Time(1 << 40));
    assert_eq!(at_once.session_count(), in_portions.session_count());
    assert_eq!(at_once.applied_offset(), in_portions.applied_offset());
    assert_eq!(at_once.rules_status(), in_portions.rules_status());
    assert_eq!(
        at_once.subscriptions(None, usize::MAX),
        in_portions.subscriptions(None, usize::MAX)
    );
    assert_eq!(at_once.audit_sessions(0), in_portions.audit_sessions(0));
    assert_eq!(
        at_once.audit_sessions(0).0.imbalance,
        0,
        "no log may unbalance the audit"
    );
    assert_eq!(
        outcome(&mut at_once, &names),
        outcome(&mut in_portions, &names)
    );
}

/// Returns true if a client could have published the record's payload. Decoding a record does not validate it
/// again.
fn is_publishable(record: &Record) -> bool {
    let is_valid_item =
        |item: &TransactionItem| is_valid(&item.message.payload, &item.message.metadata);
    match &record.body {
        Body::Published(published) => is_valid(&published.payload, &published.metadata),
        Body::Sent(sent) => is_valid(&sent.payload, &sent.metadata),
        Body::Handled {
            reply: Some(reply), ..
        } => is_valid(&reply.payload, &reply.metadata),
        Body::Transaction(transaction) => transaction.items.iter().all(is_valid_item),
        Body::Assigned(assigned) => assigned
            .messages
            .iter()
            .all(|it| is_valid(&it.payload, &it.metadata)),
        Body::Streamed(streamed) => streamed
            .parts()
            .iter()
            .all(|part| is_valid(part, &streamed.stream.options.metadata)),
        _ => true,
    }
}

fn is_valid(payload: &Payload, metadata: &Metadata) -> bool {
    let event = Upstream::Event {
        event: EventName::raw(),
        payload: payload.clone(),
        metadata: metadata.clone(),
        ack_id: None,
    };
    let encoded = encode_upstream(Encoding::Protobuf, &event);
    decode_upstream(Encoding::Protobuf, FrameKind::Binary, &encoded).is_ok()
}

fn fold(batches: &[&[(Offset, Arc<Record>)]], now: Time) -> Hub {
    let budget = Arc::new(MemoryBudget::new(usize::MAX));
    let mut hub = Hub::new(settings(), ShardId::UNSHARDED, BOOT, budget);
    for portion in batches {
        hub.handle(now, Input::Records(portion.to_vec()));
        while hub.has_pending_records() {
            hub.handle(now, Input::Continue);
        }
        while hub.poll_output().is_some() {}
    }
    hub
}
