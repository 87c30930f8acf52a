//! The rules for spares, for values that wait for a pong, and for deltas.

use std::collections::BTreeMap;

use bytes::{Buf, Bytes};
use proptest::collection::vec;
use proptest::prelude::*;

use super::*;
use crate::log::LatestPublisher;
pub(super) use crate::session::outbox::values::PONG_WAIT_MS;
use crate::session::testing::text_message;
use crate::wire::limits::{DELTA_BASES_BYTES_MAX, DELTA_SLOTS_MAX};

/// Delivers a value of the publisher `key`. Returns true if the client misses one by that.
pub(super) fn publish(outbox: &mut Outbox, key: u64, text: &str) -> bool {
    outbox
        .deliver_latest(&shared_message(text), LatestPublisher(key))
        .1
        > 0
}

/// Attaches a socket, and lets its writer find nothing to send.
fn start_socket(outbox: &mut Outbox) -> AttachId {
    let attach_id = outbox.attach();
    outbox.transmit(
        attach_id,
        NOW,
        0,
        &mut BytesMut::new(),
        &mut Vec::new(),
        Waker::noop(),
    );
    attach_id
}

/// Publishes `a{round}`, `b{round}` and `c{round}`.
fn publish_round(outbox: &mut Outbox, round: u32) {
    for (key, name) in (0..).zip(["a", "b", "c"]) {
        publish(outbox, key, &format!("{name}{round}"));
    }
}

/// Writes one message, and returns it.
fn write_one(outbox: &mut Outbox, attach_id: AttachId) -> String {
    transmit_once(outbox, attach_id, 20).join(",")
}

#[test]
fn keys_take_turns_as_in_the_example_of_the_module() {
    let mut outbox = reliable_outbox();
    let attach_id = start_socket(&mut outbox);
    let mut written = Vec::new();
    for round in 1..=7 {
        publish_round(&mut outbox, round);
        written.push(write_one(&mut outbox, attach_id));
        outbox.requeue(attach_id, &[]);
    }
    assert_eq!(
        written,
        ["1 a1", "2 b1", "3 c1", "7 a3", "8 b3", "12 c4", "16 a6"]
    );
}

#[test]
fn a_reader_of_events_gets_its_turns_too() {
    let mut outbox = outbox(Subprotocol::Json);
    let attach_id = start_socket(&mut outbox);
    let mut names = String::new();
    for round in 1..=9 {
        publish_round(&mut outbox, round);
        let event = outbox.poll_event(attach_id, Waker::noop());
        let std::task::Poll::Ready(Some(ReaderEvent::Message(message))) = event else {
            panic!("{event:?}");
        };
        names.push(char::from(message.message().payload.bytes[0]));
    }
    for name in ["a", "b", "c"] {
        assert!(names.matches(name).count() >= 2, "{names}");
    }
}

#[test]
fn a_spare_keeps_its_place_among_replies_and_ends_with_its_socket() {
    let mut outbox = reliable_outbox();
    let attach_id = start_socket(&mut outbox);
    let _ = outbox.reply(ack(1));
    publish(&mut outbox, 0, "old");
    let _ = outbox.reply(ack(2));
    deliver(&mut outbox, ["chat"]);
    assert!(!publish(&mut outbox, 0, "new"));
    // The holder applies its own ack floor, which is beyond the spare.
    outbox.acknowledge(outbox.ack_floor().unwrap());
    let expected = ["ack 1", "1 old", "ack 2", "2 chat", "3 new"];
    assert_eq!(read_until_idle(&mut outbox, attach_id, NOW), expected);
    let attach_id = start_socket(&mut outbox);
    assert_eq!(
        read_until_idle(&mut outbox, attach_id, NOW),
        ["2 chat", "3 new"]
    );
}

#[test]
fn a_value_that_is_replaced_during_the_handshake_is_not_sent() {
    let mut outbox = reliable_outbox();
    let attach_id = outbox.attach();
    publish_round(&mut outbox, 1);
    publish_round(&mut outbox, 2);
    assert_eq!(
        read_until_idle(&mut outbox, attach_id, NOW),
        ["4 a2", "5 b2", "6 c2"]
    );
}

#[test]
fn no_spare_is_sent_once_it_is_expired_or_messages_are_skipped_or_freed() {
    type Change = fn(&mut Outbox);
    let cases: [(Change, &[&str]); 3] = [
        (|_| {}, &["2 chat", "3 new"]),
        (
            |outbox| outbox.skip(|message| message.payload_bytes() == 3),
            &["2 chat"],
        ),
        (Outbox::free, &[]),
    ];
    for (index, (change, expected)) in cases.into_iter().enumerate() {
        let mut outbox = reliable_outbox();
        let attach_id = start_socket(&mut outbox);
        let old = expiring_message("old", NOW.plus_ms(1));
        let _ = outbox.deliver_latest(&old, LatestPublisher(0));
        deliver(&mut outbox, ["chat"]);
        publish(&mut outbox, 0, "new");
        // The change comes between the writer's two calls.
        let mut sent = Vec::new();
        outbox.transmit(
            attach_id,
            NOW,
            999,
            &mut BytesMut::new(),
            &mut sent,
            Waker::noop(),
        );
        change(&mut outbox);
        outbox.requeue(attach_id, &sent);
        let now = NOW.plus_ms(u64::from(index == 0));
        assert_eq!(read_until_idle(&mut outbox, attach_id, now), expected);
        assert_eq!(Arc::strong_count(&old), 1);
    }
}

#[test]
fn spares_count_for_eviction_and_have_the_limit_of_the_outbox() {
    let limits = OutboxLimits {
        messages_max: 1_000,
        bytes_max: 50_000,
    };
    let mut outbox = Outbox::new(Subprotocol::JsonReliable, limits, REQUEST_LIMITS);
    start_socket(&mut outbox);
    for key in 0..100 {
        publish(&mut outbox, key, &"x".repeat(10_000));
        deliver(&mut outbox, ["chat"]);
        assert_eq!(publish(&mut outbox, key, "small"), key >= 5);
    }
    let with_spares = outbox.usage().bytes;
    outbox.drop_socket();
    assert!(with_spares - outbox.usage().bytes >= 50_000);
}

/// Returns an outbox whose second value waits for a pong, the pings so far, and the waiting writer.
fn paced_outbox() -> (Outbox, AttachId, Vec<PacingPing>, Arc<WakeCounter>) {
    let limits = OutboxLimits {
        messages_max: 1_000,
        bytes_max: 1 << 20,
    };
    let mut outbox = Outbox::new(Subprotocol::Raw, limits, REQUEST_LIMITS);
    let attach_id = start_socket(&mut outbox);
    publish(&mut outbox, 0, &"x".repeat(40_000));
    publish(&mut outbox, 1, "second");
    let bytes = transmit_bytes(&mut outbox, attach_id, NOW);
    let payloads = [&bytes[2..14], &bytes[bytes.len() - 12..]];
    let pings = payloads.map(|payload| PacingPing::from_bytes(payload).unwrap());
    let writer = Arc::new(WakeCounter::default());
    let waker = Waker::from(Arc::clone(&writer));
    let status = outbox.transmit(
        attach_id,
        NOW,
        99,
        &mut BytesMut::new(),
        &mut Vec::new(),
        &waker,
    );
    assert_eq!(status, TransmitStatus::Idle);
    assert_eq!(outbox.withheld_until(), Some(NOW.plus_ms(PONG_WAIT_MS)));
    (outbox, attach_id, pings.to_vec(), writer)
}

#[test]
fn a_waiting_value_goes_at_a_pong_or_a_close_or_when_the_socket_is_not_read() {
    let causes: [fn(&mut Outbox, AttachId, PacingPing); 3] = [
        |outbox, attach_id, ping| outbox.on_pacing_pong(attach_id, ping, NOW),
        |outbox, _, _| {
            outbox
                .close(CloseRequest::AfterFlush(Close::NORMAL))
                .unwrap()
                .wake()
        },
        |outbox, attach_id, _| {
            outbox.add_requests(3, 0);
            assert!(!outbox.may_read(attach_id, Waker::noop()));
        },
    ];
    for cause in causes {
        let (mut outbox, attach_id, pings, writer) = paced_outbox();
        cause(&mut outbox, attach_id, pings[1]);
        assert_eq!(writer.count(), 1);
        let bytes = transmit_bytes(&mut outbox, attach_id, NOW);
        assert!(bytes.windows(6).any(|window| window == b"second"));
    }
}

proptest! {
    #[test]
    fn forged_pongs_hold_a_value_back_only_for_a_while(
        pongs in vec((any::<[u8; 12]>(), any::<bool>()), 1..5),
    ) {
        let (mut outbox, attach_id, ..) = paced_outbox();
        for (payload, is_extreme) in pongs {
            let payload = payload.map(|byte| if is_extreme { (byte & 1) * 255 } else { byte });
            outbox.on_pacing_pong(attach_id, PacingPing::from_bytes(&payload).unwrap(), NOW);
        }
        for waits in 0..35 {
            transmit_bytes(&mut outbox, attach_id, NOW.plus_ms(waits * PONG_WAIT_MS));
        }
        prop_assert!(!outbox.has_unsent());
    }
}

/// A socket with deltas. In place of zstd's blocks, it gets the end of the base and the end of the value.
struct Member {
    outbox: Outbox,
    attach_id: AttachId,
    now: Time,
    /// The end of each slot's base.
    slots: BTreeMap<u8, Vec<u8>>,
    task_count: usize,
}

fn end_of(body: &[u8]) -> &[u8] {
    &body[body.len().saturating_sub(12)..]
}

impl Member {
    fn new() -> Self {
        let mut outbox = reliable_outbox();
        let attach_id = start_socket(&mut outbox);
        outbox.enable_deltas(attach_id);
        Self {
            outbox,
            attach_id,
            now: NOW,
            slots: BTreeMap::new(),
            task_count: 0,
        }
    }

    /// Transmits once, writes at most `count_max` items, and returns the forms of their messages.
    fn write(&mut self, count_max: usize) -> Vec<&'static str> {
        let mut out = BytesMut::new();
        let mut sent = Vec::new();
        let Self { attach_id, now, .. } = *self;
        while self
            .outbox
            .transmit(attach_id, now, 9_999, &mut out, &mut sent, Waker::noop())
            == TransmitStatus::NeedsDelta
        {
            let mut tasks = Vec::new();
            self.outbox.claim_deltas(Waker::noop(), &mut tasks);
            assert!(!tasks.is_empty());
            self.task_count += tasks.len();
            for task in tasks {
                task.run(|base, value| Some(Bytes::from([end_of(base), end_of(value)].concat())));
            }
        }
        let (written, unwritten) = sent.split_at(count_max.min(sent.len()));
        let mut forms = Vec::new();
        let mut start = 0;
        for item in written {
            let frame = &out[start..item.end];
            if let Some(mut rest) = self
                .outbox
                .rest_of_message(attach_id, item, frame.len() - 1)
            {
                assert_eq!(rest.copy_to_bytes(rest.remaining()), frame[1..]);
            }
            forms.extend(self.receive(frame));
            start = item.end;
        }
        self.outbox.requeue(attach_id, unwritten);
        forms
    }

    fn receive(&mut self, frame: &[u8]) -> Option<&'static str> {
        let (has_base, slot, mut rest) = match frame {
            [0x89, _, payload @ ..] => {
                let ping = PacingPing::from_bytes(payload).unwrap();
                self.outbox.on_pacing_pong(self.attach_id, ping, self.now);
                return None;
            }
            [0x82, _, kind, slot, rest @ ..] => (*kind == 1, *slot, rest),
            _ => return Some("whole"),
        };
        for _varint in ["id", "size"] {
            while rest.get_u8() >= 0x80 {}
        }
        let (base, value) = rest[4..].split_at(rest.len() - 4 - 12);
        let kept = self.slots.insert(slot, value.to_vec()).filter(|_| has_base);
        assert_eq!(base, kept.unwrap_or_default());
        Some(if has_base { "delta" } else { "first" })
    }

    /// Delivers and writes one value, and returns its form.
    fn pass(&mut self, key: u64, message: &Arc<SharedMessage>) -> &'static str {
        let _ = self.outbox.deliver_latest(message, LatestPublisher(key));
        let mut forms = Vec::new();
        while self.outbox.has_unsent() {
            forms.extend(self.write(usize::MAX));
        }
        self.outbox.sequence_ack(self.attach_id, u64::MAX);
        forms[0]
    }
}

proptest! {
    #[test]
    fn each_delta_is_against_the_last_value_that_was_written(
        steps in vec((vec(0u64..4, 0..6), 0usize..5), 1..40),
    ) {
        let mut member = Member::new();
        let mut newest = BTreeMap::new();
        let mut number = 0;
        for (keys, count_max) in steps {
            for key in keys {
                number += 1;
                let text = format!("{key}:{number:08}");
                publish(&mut member.outbox, key, &text);
                newest.insert(key, format!("{text}\"}}").into_bytes());
            }
            prop_assert!(!member.write(count_max).contains(&"whole"));
        }
        while member.outbox.has_unsent() {
            member.write(usize::MAX);
        }
        let mut kept = Vec::from_iter(member.slots.into_values());
        kept.sort();
        prop_assert_eq!(kept, Vec::from_iter(newest.into_values()));
    }
}

#[test]
fn members_with_the_same_base_share_a_delta_and_the_work_for_others_is_limited() {
    for (bytes, delta_count) in [(10, 64), (1 << 20, 4)] {
        let mut members = Vec::from_iter((0..200).map(|_| Member::new()));
        for (index, pair) in members.chunks_mut(2).enumerate() {
            let base = shared_message(&format!("{index}"));
            assert!(
                pair.iter_mut()
                    .all(|member| member.pass(0, &base) == "first")
            );
        }
        let value = shared_message(&"x".repeat(bytes));
        let forms = Vec::from_iter(members.iter_mut().map(|member| member.pass(0, &value)));
        let (with_base, others) = forms.split_at(2 * delta_count);
        assert!(with_base.iter().all(|form| *form == "delta"), "{forms:?}");
        assert!(others.iter().all(|form| *form == "first"), "{forms:?}");
        let task_count: usize = members.iter().map(|member| member.task_count).sum();
        assert_eq!(task_count, 100 + delta_count + 1);
    }
}

#[test]
fn a_socket_without_room_gets_whole_values_until_a_key_is_idle() {
    for (bytes, key_count) in [
        (10, DELTA_SLOTS_MAX as u64),
        (DELTA_BASES_BYTES_MAX / 4 - 100, 4),
    ] {
        let mut member = Member::new();
        let text = "x".repeat(bytes);
        let pass = |member: &mut Member, key| member.pass(key, &shared_message(&text));
        assert!((0..key_count).all(|key| pass(&mut member, key) == "first"));
        assert_eq!(pass(&mut member, key_count), "whole");
        member.now = NOW.plus_ms(60_000);
        assert_eq!(pass(&mut member, 1), "delta");
        let forms = [0; 3].map(|_| pass(&mut member, key_count));
        assert_eq!(forms, ["whole", "first", "delta"]);
        assert_eq!(pass(&mut member, 1), "delta");
        assert_eq!(pass(&mut member, 2), "first", "it has lost its base");
    }
}

#[test]
fn a_base_counts_in_the_budget_and_for_eviction_until_its_socket_ends() {
    let budget = Arc::new(MemoryBudget::new(usize::MAX));
    let mut member = Member::new();
    let mut peak = 0;
    for _ in 0..20 {
        let message = text_message(&"x".repeat(10_000));
        member.pass(
            0,
            &SharedMessage::new(MessageRef::default(), message, None, &budget),
        );
        peak = budget.used_bytes().max(peak);
    }
    assert!((20_000..25_000).contains(&peak), "{peak}");
    assert!(member.outbox.usage().bytes >= budget.used_bytes());
    member.outbox.drop_socket();
    assert_eq!(budget.used_bytes(), 0);
}

#[test]
fn bases_take_at_most_half_of_the_budget() {
    let budget = Arc::new(MemoryBudget::new(1_000_000));
    let mut members = Vec::from_iter((0..100).map(|_| Member::new()));
    let mut forms = Vec::new();
    for _ in 0..3 {
        for member in &mut members {
            let message = text_message(&"x".repeat(10_000));
            let value = SharedMessage::new(MessageRef::default(), message, None, &budget);
            forms.push(member.pass(0, &value));
            assert!(budget.used_bytes() < 550_000);
        }
    }
    assert!(forms.contains(&"delta") && forms.contains(&"whole"));
}

#[test]
fn many_spares_of_one_key_each_need_one_delta() {
    let mut member = Member::new();
    for number in 0..100 {
        publish(&mut member.outbox, 0, &format!("{number}"));
        deliver(&mut member.outbox, ["x".repeat(500).as_str()]);
    }
    let mut forms = Vec::new();
    while member.outbox.has_unsent() {
        forms.extend(member.write(usize::MAX));
    }
    let delta_count = forms.iter().filter(|form| **form == "delta").count();
    assert!(delta_count > 30, "{delta_count}");
    assert_eq!(member.task_count, 1 + delta_count);
}

#[test]
fn a_value_is_sent_whole_if_its_task_is_dropped() {
    let mut member = Member::new();
    publish(&mut member.outbox, 0, "value");
    let (_, status) = drain(&mut member.outbox, member.attach_id, NOW);
    assert_eq!(status, TransmitStatus::NeedsDelta);
    let writer = Arc::new(WakeCounter::default());
    member
        .outbox
        .claim_deltas(&Waker::from(Arc::clone(&writer)), &mut Vec::new());
    assert_eq!(writer.count(), 1);
    assert_eq!(member.write(usize::MAX), ["whole"]);
}
