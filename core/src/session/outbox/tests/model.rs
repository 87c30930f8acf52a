//! Compares the outbox with a simple model of two lists: all deliveries, and the items that the socket has
//! yet to send. It allows any spare at its old place; `values.rs` tests which ones are kept.

use std::collections::VecDeque;

use bytes::{Buf, BytesMut};
use proptest::collection::vec;
use proptest::option;
use proptest::prelude::*;
use proptest::sample::Index;

use crate::log::{LatestPublisher, MessageRef, Time};
use crate::session::outbox::*;
use crate::session::testing::text_message;
use crate::wire::{ConnectionId, Downstream};

proptest! {
    #![proptest_config(ProptestConfig::with_cases(400))]

    #[test]
    fn the_outbox_behaves_like_a_simple_list(
        is_reliable in prop::bool::weighted(0.8),
        steps in vec(step(), 1..120),
    ) {
        let mut world = World::new(is_reliable);
        for step in steps {
            world.apply_step(step);
            world.check();
        }
        world.drain_and_check();
    }
}

#[derive(Debug, Clone)]
enum Step {
    /// Delivers messages: their count, their size in bytes, and an optional time-to-live in milliseconds.
    Deliver(usize, usize, Option<u64>),
    /// Delivers messages of these sizes as one burst.
    DeliverBurst(Vec<usize>),
    /// Delivers `latest` messages of these publishers: their size in bytes, and an optional time-to-live in milliseconds.
    DeliverLatest(Vec<u64>, usize, Option<u64>),
    Reply,
    Ping,
    SequenceAck(AckTarget),
    /// Pulls frames with this byte budget.
    Transmit(usize),
    /// Writes a prefix of the last transmission. The rest is returned to the outbox or written later.
    Write(Index, bool),
    Attach,
    Detach,
    /// Moves the clock forwards or backwards.
    MoveClock(i64),
    /// Calls the outbox on behalf of an earlier socket.
    StaleSocket(Index),
}

#[derive(Debug, Clone)]
enum AckTarget {
    Nothing,
    Assigned(Index),
    Future,
}

fn step() -> impl Strategy<Value = Step> {
    let acked = prop_oneof![
        1 => Just(AckTarget::Nothing),
        6 => any::<Index>().prop_map(AckTarget::Assigned),
        1 => Just(AckTarget::Future),
    ];
    prop_oneof![
        6 => (1usize..4, 0usize..300, option::weighted(0.3, 0u64..50))
            .prop_map(|(messages, bytes, ttl_ms)| Step::Deliver(messages, bytes, ttl_ms)),
        1 => (50usize..200).prop_map(|messages| Step::Deliver(messages, 1, None)),
        4 => vec(0usize..300, 1..6).prop_map(Step::DeliverBurst),
        1 => vec(0usize..9, 50..=BURST_MESSAGES_MAX).prop_map(Step::DeliverBurst),
        6 => (vec(0u64..3, 1..4), 0usize..300, option::weighted(0.3, 0u64..50))
            .prop_map(|(publishers, bytes, ttl_ms)| Step::DeliverLatest(publishers, bytes, ttl_ms)),
        // These are enough for a sweep, and for a jump of the ids within a hole.
        1 => vec(0u64..3, 10..150).prop_map(|publishers| Step::DeliverLatest(publishers, 1, None)),
        3 => Just(Step::Reply),
        2 => Just(Step::Ping),
        3 => acked.prop_map(Step::SequenceAck),
        8 => (1usize..2_000).prop_map(Step::Transmit),
        8 => (any::<Index>(), any::<bool>()).prop_map(|(part, is_requeued)| Step::Write(part, is_requeued)),
        2 => Just(Step::Attach),
        1 => Just(Step::Detach),
        2 => (-20i64..40).prop_map(Step::MoveClock),
        1 => any::<Index>().prop_map(Step::StaleSocket),
    ]
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Item {
    Connected,
    Pong,
    Ack(u64),
    /// A WebSocket ping that paces values, and the time at which it was sent.
    Ping(PacingPing, Time),
    /// Index among all deliveries.
    Delivery(usize),
}

struct Delivery {
    id: SequenceId,
    payload: String,
    expires_at: Option<Time>,
    is_retained: bool,
    /// The publisher of a `latest` message.
    publisher: Option<u64>,
    is_replaced: bool,
    /// True if it was replaced while the attached socket had yet to send it.
    may_be_spare: bool,
}

struct World {
    outbox: Outbox,
    is_reliable: bool,
    now: Time,
    deliveries: Vec<Delivery>,
    /// Payload sizes since the last jump of the ids.
    sizes_since_jump: Vec<usize>,
    acks: u64,
    epochs: Vec<AttachId>,
    is_attached: bool,
    /// The items that the socket has yet to send, excluding pongs.
    queue: VecDeque<Item>,
    pongs: usize,
    /// The last transmission, which may still be returned to the outbox.
    last_transmission: Option<(Vec<SentItem>, Vec<Item>)>,
    /// Deliveries written to a non-reliable client. They are released when the next pull confirms the write.
    written: Vec<usize>,
    /// True if the writer is waiting to be woken by the next item.
    is_waiting: bool,
}

impl World {
    fn new(is_reliable: bool) -> Self {
        let subprotocol = if is_reliable {
            Subprotocol::JsonReliable
        } else {
            Subprotocol::Json
        };
        let mut world = Self {
            outbox: super::outbox(subprotocol),
            is_reliable,
            now: Time(1_000),
            deliveries: Vec::new(),
            sizes_since_jump: Vec::new(),
            acks: 0,
            epochs: Vec::new(),
            is_attached: false,
            queue: VecDeque::new(),
            pongs: 0,
            last_transmission: None,
            written: Vec::new(),
            is_waiting: false,
        };
        world.attach();
        let connection_id = ConnectionId::new("c");
        let connected = Downstream::Connected {
            connection_id,
            user_id: None,
            reconnection_token: None,
            position: None,
            message_bytes_max: None,
            groups: None,
        };
        let _ = world.outbox.reply(connected);
        world.queue.push_back(Item::Connected);
        world
    }

    fn apply_step(&mut self, step: Step) {
        match step {
            Step::Deliver(messages, bytes, ttl_ms) => {
                (0..messages).for_each(|_| self.deliver(bytes, ttl_ms));
            }
            Step::DeliverBurst(sizes) => {
                let payloads: Vec<_> = sizes.iter().map(|bytes| "x".repeat(*bytes)).collect();
                let burst = super::burst_of(payloads.iter().map(String::as_str));
                let woken = self.outbox.deliver_burst(&burst);
                for payload in payloads {
                    self.record_delivery(payload, None, None);
                }
                self.check_wake(woken);
            }
            Step::DeliverLatest(publishers, bytes, ttl_ms) => {
                for publisher in publishers {
                    self.deliver_latest(publisher, bytes, ttl_ms);
                }
            }
            Step::Reply => {
                self.acks += 1;
                let woken = self.outbox.reply(Downstream::Ack {
                    ack_id: self.acks,
                    error: None,
                    position: None,
                });
                if self.is_attached {
                    self.queue.push_back(Item::Ack(self.acks));
                }
                self.check_wake(woken);
            }
            Step::Ping => {
                let woken = self.outbox.pong(self.attach_id());
                self.pongs += usize::from(self.is_attached);
                self.check_wake(woken);
            }
            Step::SequenceAck(acked) => self.sequence_ack(&acked),
            Step::Transmit(budget_bytes) => self.transmit(budget_bytes),
            Step::Write(part, is_requeued) => self.write(part, is_requeued),
            // Only a reliable session can be resumed on another socket.
            Step::Attach if self.is_reliable => self.attach(),
            Step::Detach if self.is_reliable => {
                assert_eq!(self.outbox.detach(self.attach_id()), self.is_attached);
                self.drop_socket();
            }
            Step::Attach | Step::Detach => {}
            Step::MoveClock(ms) => self.now = Time(self.now.0.saturating_add_signed(ms)),
            Step::StaleSocket(choice) => self.use_stale_socket(choice),
        }
    }

    fn check(&self) {
        let retained = self
            .deliveries
            .iter()
            .filter(|delivery| delivery.is_retained);
        let content_bytes: usize = retained
            .clone()
            .map(|delivery| delivery.payload.len())
            .sum();
        assert_eq!(self.outbox.content_bytes(), content_bytes);
        assert!(self.outbox.message_count() >= retained.clone().count());
        let ids = self.outbox.unacknowledged().map(|(id, _)| id);
        assert!(ids.eq(retained.clone().map(|delivery| delivery.id)));
        let values = retained.filter_map(|delivery| Some((delivery.id, delivery.publisher?)));
        let stored = self.outbox.latest_messages();
        assert!(values.eq(stored.iter().map(|it| (it.id, it.publisher.0))));
        let counts = self.outbox.counts();
        assert_eq!(
            counts.delivered,
            counts.acknowledged + counts.expired + counts.waiting
        );
    }

    /// Checks that the client finally receives every deliverable message, and that nothing else is retained.
    fn drain_and_check(&mut self) {
        if !self.is_attached {
            self.attach();
        }
        loop {
            if let Some((_, items)) = self.last_transmission.take() {
                self.record_written(&items);
            }
            self.transmit(10_000);
            if self.last_transmission.is_none() {
                break;
            }
        }
        assert!(self.queue.is_empty() && self.pongs == 0);
        self.sequence_ack(&AckTarget::Future);
        self.check();
        assert_eq!(self.outbox.message_count(), 0);
    }

    fn attach_id(&self) -> AttachId {
        self.epochs.last().copied().unwrap_or(AttachId(0))
    }

    fn deliver(&mut self, bytes: usize, ttl_ms: Option<u64>) {
        let payload = "x".repeat(bytes);
        let expires_at = ttl_ms.map(|ms| self.now.plus_ms(ms));
        let woken = self.outbox.deliver(&shared(&payload, expires_at));
        self.record_delivery(payload, expires_at, None);
        self.check_wake(woken);
    }

    fn deliver_latest(&mut self, publisher: u64, bytes: usize, ttl_ms: Option<u64>) {
        let payload = format!("{}{}", self.deliveries.len(), "v".repeat(bytes));
        let expires_at = ttl_ms.map(|ms| self.now.plus_ms(ms));
        let message = shared(&payload, expires_at);
        let (woken, skipped) = self
            .outbox
            .deliver_latest(&message, LatestPublisher(publisher));
        let is_earlier = |it: &Delivery| it.is_retained && it.publisher == Some(publisher);
        let earlier = self.deliveries.iter().position(is_earlier);
        let is_unsent = |index| !self.is_attached || self.queue.contains(&Item::Delivery(index));
        let is_unsent = earlier.is_some_and(is_unsent);
        assert!(skipped == u64::from(is_unsent) || (is_unsent && self.is_attached));
        if let Some(index) = earlier {
            self.deliveries[index].may_be_spare = is_unsent;
            self.deliveries[index].is_retained = false;
            self.deliveries[index].is_replaced = true;
        }
        self.record_delivery(payload, expires_at, Some(publisher));
        self.check_wake(woken);
    }

    fn record_delivery(
        &mut self,
        payload: String,
        expires_at: Option<Time>,
        publisher: Option<u64>,
    ) {
        let last = self.deliveries.last().map_or(0, |delivery| delivery.id);
        let is_jump = self.sizes_since_jump.len() == 128
            || self.sizes_since_jump.iter().sum::<usize>() >= 4 * 1024 * 1024;
        if is_jump {
            self.sizes_since_jump.clear();
        }
        self.sizes_since_jump.push(payload.len());
        let id = last + if is_jump { 301 } else { 1 };
        if self.is_attached {
            self.queue.push_back(Item::Delivery(self.deliveries.len()));
        }
        self.deliveries.push(Delivery {
            id,
            payload,
            expires_at,
            is_retained: true,
            publisher,
            is_replaced: false,
            may_be_spare: false,
        });
    }

    fn sequence_ack(&mut self, acked: &AckTarget) {
        let id = match acked {
            AckTarget::Nothing => 0,
            AckTarget::Assigned(_) if self.deliveries.is_empty() => 0,
            AckTarget::Assigned(choice) => choice.get(&self.deliveries).id,
            AckTarget::Future => u64::MAX,
        };
        self.outbox.sequence_ack(self.attach_id(), id);
        if self.is_attached && self.is_reliable {
            for delivery in self
                .deliveries
                .iter_mut()
                .take_while(|delivery| delivery.id <= id)
            {
                delivery.is_retained = false;
            }
        }
    }

    fn transmit(&mut self, budget_bytes: usize) {
        if self.last_transmission.is_some() {
            return;
        }
        let mut out = BytesMut::new();
        let mut sent = Vec::new();
        let attach_id = self.attach_id();
        let progress = self.outbox.transmit(
            attach_id,
            self.now,
            budget_bytes,
            &mut out,
            &mut sent,
            Waker::noop(),
        );
        if !self.is_attached {
            assert_eq!((progress, out.len()), (TransmitStatus::Abort, 0));
            return;
        }
        for index in self.written.drain(..) {
            self.deliveries[index].is_retained = false;
        }
        let mut items = Vec::new();
        let mut start = 0;
        for item in &sent {
            let next = self.take_frame(&out[start..item.end]);
            // A ping goes together with the value before or after it.
            let is_ping = |item: &Item| matches!(item, Item::Ping(..));
            let is_joined = is_ping(&next) || items.last().is_some_and(is_ping);
            assert!(start < budget_bytes || is_joined, "it stops at the budget");
            items.push(next);
            start = item.end;
        }
        assert_eq!(start, out.len());
        if start < budget_bytes {
            while let Some(item) = self.queue.pop_front() {
                assert!(self.is_skipped(item), "{item:?} was skipped");
            }
            assert_eq!(self.pongs, 0);
        }
        let is_drained = self.queue.is_empty() && self.pongs == 0;
        let is_last = self.is_reliable
            && is_drained
            && items
                .iter()
                .all(|item| matches!(item, Item::Delivery(_) | Item::Ping(..)));
        let expected = match (items.is_empty(), is_last) {
            (true, _) => TransmitStatus::Idle,
            (false, true) => TransmitStatus::LastFrames,
            (false, false) => TransmitStatus::Frames,
        };
        // Once the budget is used up, the outbox doesn't check whether all remaining messages have expired.
        let may_need_another_call = start >= budget_bytes && expected == TransmitStatus::LastFrames;
        if !(may_need_another_call && progress == TransmitStatus::Frames) {
            assert_eq!(progress, expected);
        }
        self.is_waiting |= progress != TransmitStatus::Frames;
        if progress != TransmitStatus::Frames {
            // An expired message counts until those before it have gone, but a replaced one does not.
            let from_first = self.deliveries.iter().skip_while(|it| !it.is_retained);
            let counted = from_first.filter(|it| !it.is_replaced);
            assert_eq!(self.outbox.message_count(), counted.count());
        }
        self.last_transmission = Some((sent, items)).filter(|(_, items)| !items.is_empty());
    }

    /// Removes and returns the model's next item, asserting that `frame` matches it.
    fn take_frame(&mut self, frame: &[u8]) -> Item {
        if frame == text_frame(r#"{"type":"pong"}"#) {
            assert!(self.pongs > 0 && self.queue.front() != Some(&Item::Connected));
            self.pongs -= 1;
            return Item::Pong;
        }
        if let [0x89, _, payload @ ..] = frame {
            return Item::Ping(PacingPing::from_bytes(payload).unwrap(), self.now);
        }
        loop {
            let item = self
                .queue
                .pop_front()
                .expect("the model has no item for this frame");
            if let Item::Delivery(index) = item
                && self.deliveries[index].may_be_spare
                && frame == text_frame(&self.message(index))
            {
                let expires_at = self.deliveries[index].expires_at;
                assert!(!self.is_reliable || expires_at.is_none_or(|at| self.now < at));
                return item;
            }
            if self.is_skipped(item) {
                continue;
            }
            let expected = match item {
                Item::Connected => {
                    r#"{"type":"system","event":"connected","userId":null,"connectionId":"c"}"#
                        .to_owned()
                }
                Item::Ack(ack_id) => format!(r#"{{"type":"ack","ackId":{ack_id},"success":true}}"#),
                Item::Delivery(index) => self.message(index),
                Item::Pong | Item::Ping(..) => unreachable!(),
            };
            assert_eq!(frame, text_frame(&expected), "instead of {expected}");
            return item;
        }
    }

    fn message(&self, index: usize) -> String {
        let Delivery { id, payload, .. } = &self.deliveries[index];
        let id = if self.is_reliable {
            format!(r#""sequenceId":{id},"#)
        } else {
            String::new()
        };
        format!(
            r#"{{{id}"type":"message","from":"group","group":"g","dataType":"text","data":"{payload}"}}"#
        )
    }

    /// Returns `true` if the item no longer needs to be sent.
    fn is_skipped(&mut self, item: Item) -> bool {
        let Item::Delivery(index) = item else {
            return false;
        };
        let now = self.now;
        let delivery = &mut self.deliveries[index];
        if self.is_reliable && delivery.expires_at.is_some_and(|at| now >= at) {
            delivery.is_retained = false;
        }
        !delivery.is_retained
    }

    fn write(&mut self, part: Index, is_requeued: bool) {
        let Some((sent, items)) = self.last_transmission.take() else {
            return;
        };
        let written_bytes = part.index(sent.last().map_or(0, |item| item.end) + 1);
        let starts = std::iter::once(0).chain(sent.iter().map(|item| item.end));
        let started_items = starts
            .take(sent.len())
            .take_while(|start| *start < written_bytes)
            .count();
        if let Some(last) = started_items.checked_sub(1)
            && let Item::Delivery(index) = items[last]
            && written_bytes < sent[last].end
        {
            self.check_rest(&sent[last], index, sent[last].end - written_bytes);
        }
        if is_requeued {
            self.outbox
                .requeue(self.attach_id(), &sent[started_items..]);
            for item in items[started_items..].iter().rev() {
                match item {
                    Item::Pong => self.pongs += 1,
                    Item::Ping(..) => {}
                    item => self.queue.push_front(*item),
                }
            }
        }
        let written = if is_requeued {
            started_items
        } else {
            items.len()
        };
        self.record_written(&items[..written]);
    }

    /// Checks the rest of a partly written message. If the outbox has dropped the message, the writer copies the rest.
    fn check_rest(&self, sent: &SentItem, index: usize, remaining_bytes: usize) {
        let frame = text_frame(&self.message(index));
        let expected = &frame[frame.len() - remaining_bytes..];
        let rest = self
            .outbox
            .rest_of_message(self.attach_id(), sent, remaining_bytes);
        let rest = rest.map(|mut rest| rest.copy_to_bytes(rest.remaining()));
        let delivery = &self.deliveries[index];
        let is_held = delivery.is_retained || delivery.publisher.is_some();
        assert_eq!(rest.as_deref(), is_held.then_some(expected));
    }

    fn record_written(&mut self, items: &[Item]) {
        for item in items {
            if let Item::Ping(ping, sent_at) = *item {
                self.outbox.on_pacing_pong(self.attach_id(), ping, sent_at);
            }
        }
        if !self.is_reliable {
            self.written
                .extend(items.iter().filter_map(|item| match item {
                    Item::Delivery(index) => Some(*index),
                    _ => None,
                }));
        }
    }

    fn attach(&mut self) {
        self.drop_socket();
        self.epochs.push(self.outbox.attach());
        self.is_attached = true;
        let retained = self
            .deliveries
            .iter()
            .enumerate()
            .filter(|(_, delivery)| delivery.is_retained);
        self.queue = retained.map(|(index, _)| Item::Delivery(index)).collect();
    }

    fn drop_socket(&mut self) {
        self.is_attached = false;
        self.queue.clear();
        self.pongs = 0;
        self.last_transmission = None;
        self.is_waiting = false;
    }

    fn use_stale_socket(&mut self, choice: Index) {
        let stale_count = self.epochs.len() - usize::from(self.is_attached);
        if stale_count == 0 {
            return;
        }
        let attach_id = self.epochs[choice.index(stale_count)];
        self.outbox.sequence_ack(attach_id, u64::MAX);
        assert!(self.outbox.pong(attach_id).is_none() && !self.outbox.detach(attach_id));
        assert!(self.outbox.should_abort_write(attach_id, Waker::noop()));
        let mut out = BytesMut::new();
        let mut sent = Vec::new();
        let progress =
            self.outbox
                .transmit(attach_id, self.now, 100, &mut out, &mut sent, Waker::noop());
        assert_eq!((progress, out.len()), (TransmitStatus::Abort, 0));
        self.outbox.requeue(
            attach_id,
            &[SentItem {
                end: 9,
                compressed: Default::default(),
                item: item::Item::Delivery(0),
            }],
        );
    }

    /// Checks that only the first new item wakes a waiting writer.
    fn check_wake(&mut self, woken: Option<Waker>) {
        assert_eq!(woken.is_some(), self.is_waiting && self.is_attached);
        self.is_waiting = false;
    }
}

fn shared(payload: &str, expires_at: Option<Time>) -> Arc<SharedMessage> {
    let budget = Arc::new(MemoryBudget::new(usize::MAX));
    SharedMessage::new(
        MessageRef::default(),
        text_message(payload),
        expires_at,
        &budget,
    )
}

fn text_frame(text: &str) -> Vec<u8> {
    let mut frame = vec![0x81];
    match u8::try_from(text.len()) {
        Ok(short) if short < 126 => frame.push(short),
        _ => {
            frame.push(126);
            frame.extend_from_slice(&u16::try_from(text.len()).unwrap().to_be_bytes());
        }
    }
    frame.extend_from_slice(text.as_bytes());
    frame
}
