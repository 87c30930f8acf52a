//! Replays a log with different batches and shard counts.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::task::Waker;

use bytes::BytesMut;
use oncewire_protocol::hub::{Hub, Input, OpenId, Output, ResumeOptions, ResumeRequest, ShardId};
use oncewire_protocol::log::{
    AppendKey, Body, BootId, FailureCertainty, Key, Offset, Published, Record, Time,
};
use oncewire_protocol::session::{MemoryBudget, TransmitStatus};
use oncewire_protocol::wire::{
    ConnectionId, GroupName, Metadata, Payload, PayloadKind, ReconnectionToken, SequenceId,
    Subprotocol, Upstream,
};

use super::model::{Model, Session};
use super::settings;
use super::world::GROUPS;
use crate::frames::{ClientFrame, decode_frames};

/// The boot id for replays.
pub const BOOT: BootId = BootId(u128::MAX);

/// The sequence ids and texts that each session receives when it resumes after the replay.
pub type Outcome = BTreeMap<String, Vec<(SequenceId, String)>>;

/// Checks that every way of replaying the log matches the model, including group memberships.
pub fn check(model: &Model, cut: u8) {
    let mut expected: Outcome = model
        .sessions
        .iter()
        .filter(|(_, session)| session.subprotocol.is_reliable())
        .map(|(name, session)| {
            let owed = session
                .deliveries
                .iter()
                .map(|delivery| (delivery.id, delivery.text.clone()));
            (name.clone(), owed.collect())
        })
        .collect();
    // The new boot ends those that are not reliable.
    let is_ended = |session: &&Session| !session.subprotocol.is_reliable();
    let untold =
        model.pending_notifications.len() + model.sessions.values().filter(is_ended).count();
    let mut log = model.log.clone();
    append_probes(&mut log, model, &mut expected);
    for (name, owed) in &mut expected {
        owed.retain(|(id, _)| *id > model.sessions[name].ack_floor);
    }
    let cut = usize::from(cut) % (log.len() + 1);
    let mut subscriptions = None;
    for (cuts, shards, now) in [
        (vec![], 1, Time(0)),
        (vec![cut, cut / 2], 1, Time(1 << 50)),
        (vec![cut], 2, Time(0)),
    ] {
        let hubs: Vec<Hub> = (0..shards)
            .map(|index| {
                fold(
                    &log,
                    &cuts,
                    ShardId {
                        index,
                        count: shards,
                    },
                    now,
                )
            })
            .collect();
        let held: usize = hubs.iter().map(Hub::session_count).sum();
        assert_eq!(held, expected.len(), "{shards} shards");
        assert_eq!(
            hubs.iter().map(Hub::pending_notifications).sum::<usize>(),
            untold,
            "{shards} shards"
        );
        let mut outcomes = Outcome::new();
        for mut hub in hubs {
            let replayed = hub.subscriptions(None, usize::MAX);
            assert_eq!(
                *subscriptions.get_or_insert_with(|| replayed.clone()),
                replayed,
                "{shards} shards"
            );
            outcomes.extend(outcome(&mut hub, &model.names));
        }
        assert_eq!(outcomes, expected, "{shards} shards, cut at {cuts:?}");
    }
}

/// Appends a new boot, then one message to each group to reveal its members.
fn append_probes(log: &mut Vec<(Offset, Arc<Record>)>, model: &Model, expected: &mut Outcome) {
    let last = log.last().map_or(0, |(offset, _)| offset.0);
    log.push((
        Offset(last + 1),
        Arc::new(Hub::booted_record(BOOT, Time(0), true)),
    ));
    for (counter, name) in (1..).zip(GROUPS) {
        let Ok(group) = GroupName::new(name) else {
            continue;
        };
        let text = format!("probe of {name}");
        let boot = AppendKey {
            boot: BOOT,
            shard: 9,
            counter,
            resolved_below: counter,
        };
        let body = Body::Published(Published {
            publisher: None,
            user_id: None,
            groups: vec![group],
            no_echo: true,
            ttl_seconds: 0,
            payload: Payload {
                kind: PayloadKind::Text,
                bytes: text.clone().into(),
            },
            metadata: Metadata::default(),
        });
        let record = Record {
            key: Key {
                append: boot,
                ack: None,
                request: None,
            },
            time: Time(0),
            sequence_ack: None,
            body,
            producer: None,
        };
        log.push((Offset(last + 1 + counter), Arc::new(record)));
        for (member, owed) in expected.iter_mut() {
            if model.sessions[member].groups.contains(name) {
                let place = owed.len() as u64 + 1;
                owed.push((place + 300 * ((place - 1) / 128), text.clone()));
            }
        }
    }
}

fn fold(log: &[(Offset, Arc<Record>)], cuts: &[usize], shard: ShardId, now: Time) -> Hub {
    let mut hub = Hub::new(
        settings(),
        shard,
        BOOT,
        Arc::new(MemoryBudget::new(usize::MAX)),
    );
    let mut from = 0;
    let mut ends = cuts.to_vec();
    ends.push(log.len());
    ends.sort_unstable();
    for end in ends {
        hub.handle(now, Input::Records(log[from..end].to_vec()));
        while hub.has_pending_records() {
            hub.handle(now, Input::Continue);
        }
        if !hub.is_live() {
            hub.handle(now, Input::Timeout);
            assert!(
                hub.poll_output().is_none(),
                "a shard produced output before it was live"
            );
        }
        from = end;
    }
    hub
}

/// Resumes each of these sessions that the live shard has, at time zero, and returns the messages sent to it.
pub fn outcome(hub: &mut Hub, names: &[(String, Subprotocol)]) -> Outcome {
    let mut outcome = Outcome::new();
    for (name, subprotocol) in names {
        let connection_id = ConnectionId::new(name);
        let resuming = ResumeRequest {
            open_id: OpenId(0),
            connection_id,
            subprotocol: *subprotocol,
            token: ReconnectionToken("token".to_owned()),
            has_waited: true,
            options: ResumeOptions::default(),
        };
        hub.handle(Time(0), Input::Resume(resuming));
        let mut attachment = None;
        while let Some(output) = hub.poll_output() {
            match output {
                Output::AbortCall(_) | Output::TooOld(_) => {}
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
                Output::CommandDone { .. }
                | Output::Call { .. }
                | Output::Connected(_)
                | Output::Disconnected(_)
                | Output::PresenceEvent(_)
                | Output::Pulled { .. }
                | Output::Scan(_)
                | Output::StartRecordStale
                | Output::DeclaredGone
                | Output::Ended(_) => {}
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
            for heard in decode_frames(subprotocol.encoding(), &out) {
                match heard {
                    ClientFrame::Message { id: Some(id), text } => read.push((id, text)),
                    other => assert_eq!(
                        other,
                        ClientFrame::Other,
                        "unexpected frame on a new socket"
                    ),
                }
            }
            if progress != TransmitStatus::Frames {
                break;
            }
        }
        outcome.insert(name.clone(), read);
    }
    outcome
}
