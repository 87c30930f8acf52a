//! A fuzz target for logs of arbitrary records, which must fold to the same state regardless of batching.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::task::Waker;

use bytes::BytesMut;
use oncewire_core::hub::{Hub, HubConfig, Input, OpenId, Output, ResumeOptions, ResumeRequest};
use oncewire_core::log::{
    Body, BootId, FailureCertainty, MessageRecord, Offset, Record, SessionRecord,
    SubscriptionRecord, Time, TransactionItem, WebhookRecord,
};
use oncewire_core::session::{MemoryBudget, OutboxLimits, TransmitStatus};
use oncewire_protocol::wire::{
    ConnectionId, Encoding, EventName, FrameKind, Metadata, Payload, ReconnectionToken, SequenceId,
    Subprotocol, Upstream, decode_upstream, encode_upstream,
};

use crate::frames::decode_messages;

/// The boot that folds the log.
const BOOT: BootId = BootId(u128::MAX);

/// The sequence ids and texts that each session receives when it resumes after the fold.
type Outcome = BTreeMap<String, Vec<(SequenceId, String)>>;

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
            Body::Session(SessionRecord::Opened(opened)) => Some((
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
        at_once.subscriptions(None, usize::MAX, at_once.time()),
        in_portions.subscriptions(None, usize::MAX, at_once.time())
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
        Body::Message(MessageRecord::Published(published)) => {
            is_valid(&published.payload, &published.metadata)
        }
        Body::Message(MessageRecord::Sent(sent)) => is_valid(&sent.payload, &sent.metadata),
        Body::Webhook(WebhookRecord::Handled {
            reply: Some(reply), ..
        }) => is_valid(&reply.payload, &reply.metadata),
        Body::Message(MessageRecord::Transaction(transaction)) => {
            transaction.items.iter().all(is_valid_item)
        }
        Body::Subscription(SubscriptionRecord::Assigned(assigned)) => assigned
            .messages
            .iter()
            .all(|it| is_valid(&it.payload, &it.metadata)),
        Body::Message(MessageRecord::Streamed(streamed)) => streamed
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
    let mut hub = Hub::new(settings(), BOOT, budget);
    for portion in batches {
        hub.handle(now, Input::Records(portion.to_vec()));
        while hub.has_pending_records() {
            hub.handle(now, Input::Continue);
        }
        while hub.poll_output().is_some() {}
    }
    hub
}

/// Returns settings with limits that a small log never reaches.
fn settings() -> HubConfig {
    HubConfig {
        outbox: OutboxLimits {
            messages_max: usize::MAX,
            bytes_max: usize::MAX,
        },
        ..HubConfig::default()
    }
}

/// Resumes each of these sessions that the live hub has, at time zero, and returns the messages sent to it.
fn outcome(hub: &mut Hub, names: &[(String, Subprotocol)]) -> Outcome {
    let mut outcome = Outcome::new();
    for (name, subprotocol) in names {
        let connection_id = ConnectionId::new(name);
        let resuming = ResumeRequest {
            open_id: OpenId(0),
            connection_id,
            subprotocol: *subprotocol,
            token: ReconnectionToken("token".to_owned()),
            has_waited: true,
            new_token: None,
            options: ResumeOptions::default(),
        };
        hub.handle(Time(0), Input::Resume(resuming));
        let mut attachment = None;
        while let Some(output) = hub.poll_output() {
            match output {
                Output::Opened { outcome, .. } => attachment = outcome.ok(),
                Output::Append { append, .. } => {
                    hub.handle(
                        Time(0),
                        Input::AppendFailed {
                            append,
                            certainty: FailureCertainty::Definite,
                        },
                    );
                }
                _ => {}
            }
        }
        let Some(attachment) = attachment else {
            continue;
        };
        // After a restart, new messages wait for the first ack.
        attachment.receive(Upstream::SequenceAck { sequence_id: 0 });
        let mut read = Vec::new();
        loop {
            let mut out = BytesMut::new();
            let epoch = attachment.session.attach_id;
            let mut outbox = attachment.outbox.lock();
            let progress = outbox.transmit(
                epoch,
                Time(0),
                4096,
                &mut out,
                &mut Vec::new(),
                Waker::noop(),
            );
            drop(outbox);
            read.extend(decode_messages(subprotocol.encoding(), &out));
            if progress != TransmitStatus::Frames {
                break;
            }
        }
        outcome.insert(name.clone(), read);
    }
    outcome
}
