//! Dashboards on a simulated link: a queue of any length, a bandwidth and a round trip. All times are the simulation's.

use std::collections::{BTreeMap, VecDeque};

use super::values::{PONG_WAIT_MS, publish};
use super::*;

const TICK_MS: u64 = 10;
/// 128 kbit/s.
const SLOW_BYTES_PER_MS: usize = 16;
const FAST_BYTES_PER_MS: usize = 50_000;

struct Link {
    outbox: Outbox,
    attach_id: AttachId,
    now: u64,
    bytes_per_ms: usize,
    round_trip_ms: u64,
    answers_pings: bool,
    /// The frames in the link's buffers, each with its bytes that have yet to leave.
    buffered: VecDeque<(usize, Vec<u8>)>,
    buffered_bytes_max: usize,
    pongs: VecDeque<(u64, PacingPing)>,
    /// For each key, or "chat", when its messages arrived and when they had been published.
    arrivals: BTreeMap<String, Vec<(u64, u64)>>,
    last_id: u64,
}

impl Link {
    fn new(bytes_per_ms: usize) -> Self {
        let mut outbox = reliable_outbox();
        Self {
            attach_id: outbox.attach(),
            outbox,
            now: 0,
            bytes_per_ms,
            round_trip_ms: 100,
            answers_pings: true,
            buffered: VecDeque::new(),
            buffered_bytes_max: usize::MAX,
            pongs: VecDeque::new(),
            arrivals: BTreeMap::new(),
            last_id: 0,
        }
    }

    fn publish(&mut self, key: u64, bytes: usize) {
        let text = format!("{key} {} {}", self.now, "x".repeat(bytes));
        publish(&mut self.outbox, key, &text);
    }

    fn chat(&mut self, bytes: usize) {
        let text = format!("chat {} {}", self.now, "x".repeat(bytes));
        deliver(&mut self.outbox, [text.as_str()]);
    }

    /// Runs for `seconds`, and calls `act` every `interval_ms`. Forgets the earlier arrivals.
    fn run(&mut self, seconds: u64, interval_ms: u64, mut act: impl FnMut(&mut Self)) {
        self.arrivals.clear();
        for _ in 0..seconds * 1_000 / TICK_MS {
            while let Some((_, ping)) = self.pongs.pop_front_if(|(at, _)| *at <= self.now) {
                self.outbox
                    .on_pacing_pong(self.attach_id, ping, Time(self.now));
            }
            if self.now.is_multiple_of(interval_ms) {
                act(self);
            }
            self.write();
            self.carry();
            self.now += TICK_MS;
        }
    }

    fn buffered_bytes(&self) -> usize {
        self.buffered.iter().map(|(bytes, _)| bytes).sum()
    }

    fn write(&mut self) {
        let mut out = BytesMut::new();
        let mut sent = Vec::new();
        let room = self
            .buffered_bytes_max
            .saturating_sub(self.buffered_bytes());
        let budget = room.saturating_add(4_000);
        let now = Time(self.now);
        self.outbox.transmit(
            self.attach_id,
            now,
            budget,
            &mut out,
            &mut sent,
            Waker::noop(),
        );
        let mut start = 0;
        let mut count = 0;
        while count < sent.len() && start < room {
            let frame = out[start..sent[count].end].to_vec();
            start += frame.len();
            count += 1;
            let mut bytes = frame.len();
            // A ping can't be read before the rest of its TLS record has arrived.
            let mut of_write = self.buffered.iter_mut().rev().take(count - 1);
            if let Some((ping_bytes, _)) = of_write.find(|(_, frame)| frame[0] == 0x89) {
                let in_record = bytes.min((16_usize << 10).saturating_sub(*ping_bytes));
                *ping_bytes += in_record;
                bytes -= in_record;
            }
            self.buffered.push_back((bytes, frame));
        }
        self.outbox.requeue(self.attach_id, &sent[count..]);
    }

    fn carry(&mut self) {
        let mut credit = self.bytes_per_ms * TICK_MS as usize;
        while let Some((bytes, frame)) = self.buffered.pop_front_if(|(bytes, _)| *bytes <= credit) {
            credit -= bytes;
            self.receive(&frame);
        }
        if let Some((bytes, _)) = self.buffered.front_mut() {
            *bytes -= credit;
        }
    }

    fn receive(&mut self, frame: &[u8]) {
        if let [0x89, _, payload @ ..] = frame {
            if self.answers_pings {
                let ping = PacingPing::from_bytes(payload).unwrap();
                self.pongs.push_back((self.now + self.round_trip_ms, ping));
            }
            return;
        }
        let summary = read_frames(frame).remove(0);
        let words: Vec<_> = summary.splitn(4, ' ').collect();
        let id = words[0].parse().unwrap();
        assert!(id > self.last_id, "ids rise");
        self.last_id = id;
        self.outbox.sequence_ack(self.attach_id, id);
        let arrival = (self.now + self.round_trip_ms / 2, words[2].parse().unwrap());
        self.arrivals
            .entry(words[1].to_owned())
            .or_default()
            .push(arrival);
    }

    /// Returns the highest age that the tile `key` has had on the screen.
    fn oldest_ms(&self, key: u64) -> u64 {
        let arrivals = &self.arrivals[&key.to_string()];
        let replaced_at = arrivals.iter().skip(1).map(|(at, _)| *at).chain([self.now]);
        let ages = arrivals
            .iter()
            .zip(replaced_at)
            .map(|((_, published_at), at)| at - published_at);
        ages.max().unwrap()
    }

    fn slowest_chat_ms(&self) -> u64 {
        let delays = self.arrivals["chat"]
            .iter()
            .map(|(at, published_at)| at - published_at);
        delays.max().unwrap()
    }

    fn update_count(&self, key: u64) -> usize {
        self.arrivals.get(&key.to_string()).map_or(0, Vec::len)
    }
}

/// Publishes `tiles` snapshots, and a chat line once a second.
fn dashboard(tiles: u64, bytes: usize) -> impl Fn(&mut Link) + Copy {
    move |link| {
        (0..tiles).for_each(|key| link.publish(key, bytes));
        if link.now.is_multiple_of(1_000) {
            link.chat(20);
        }
    }
}

#[test]
fn a_snapshot_and_the_chat_behind_it_stay_fresh() {
    let mut link = Link::new(SLOW_BYTES_PER_MS);
    link.run(10, 200, dashboard(1, 5_700));
    link.run(60, 200, dashboard(1, 5_700));
    assert!(link.oldest_ms(0) <= 1_400, "{}", link.oldest_ms(0));
    assert!(
        link.slowest_chat_ms() <= 1_000,
        "{}",
        link.slowest_chat_ms()
    );
    // The link could carry 165.
    assert!(link.update_count(0) >= 110, "{}", link.update_count(0));
}

#[test]
fn tiles_that_are_published_in_one_loop_all_get_their_turn() {
    for (tiles, bytes) in [(2, 5_700), (40, 300), (20, 5_700), (400, 50)] {
        let mut link = Link::new(SLOW_BYTES_PER_MS);
        link.run(10, 200, dashboard(tiles, bytes));
        link.run(30, 200, dashboard(tiles, bytes));
        let counts: Vec<_> = (0..tiles).map(|key| link.update_count(key)).collect();
        let rounds = 30_000 * SLOW_BYTES_PER_MS / (tiles as usize * (bytes + 100));
        assert!(
            counts.iter().all(|count| *count >= rounds * 2 / 3),
            "{rounds}: {counts:?}"
        );
        assert!(
            link.slowest_chat_ms() <= 2_000,
            "{}",
            link.slowest_chat_ms()
        );
    }
}

#[test]
fn a_chat_that_overloads_the_link_stops_no_tile() {
    for (tiles, lines, least) in [(1, 5, 25), (1, 12, 12), (20, 5, 2), (20, 12, 2)] {
        let mut link = Link::new(SLOW_BYTES_PER_MS);
        link.buffered_bytes_max = 16_000;
        let busy = |link: &mut Link| {
            (0..tiles).for_each(|key| link.publish(key, 300));
            (0..lines).for_each(|_| link.chat(800));
        };
        link.run(40, 200, busy);
        link.run(20, 200, busy);
        assert!(link.slowest_chat_ms() > 5_000);
        // The values get up to a ninth of the link, which is 90 of them. The chat keeps the rest.
        let counts = Vec::from_iter((0..tiles).map(|key| link.update_count(key)));
        assert!(
            counts.iter().all(|count| *count >= least),
            "{lines}: {counts:?}"
        );
        assert!(
            link.arrivals["chat"].len() >= 270,
            "{}",
            link.arrivals["chat"].len()
        );
    }
}

#[test]
fn pacing_leaves_the_link_to_a_chat_that_just_fits() {
    let mut link = Link::new(SLOW_BYTES_PER_MS);
    let busy = |link: &mut Link| {
        link.publish(0, 300);
        (0..3).for_each(|_| link.chat(800));
    };
    link.round_trip_ms = 200;
    link.chat(50_000);
    link.run(120, 200, busy);
    link.run(20, 200, busy);
    assert!(
        link.slowest_chat_ms() <= 3_000,
        "{}",
        link.slowest_chat_ms()
    );
}

#[test]
fn a_fast_link_gets_nearly_every_value() {
    for (tiles, bytes) in [(1, 300), (1, 22_000), (1, 60_000), (40, 300)] {
        let mut link = Link::new(FAST_BYTES_PER_MS);
        link.run(20, 50, dashboard(tiles, bytes));
        let count = link.update_count(tiles - 1);
        assert!(count >= 396, "{tiles} of {bytes}: {count}");
    }
}

#[test]
fn a_route_that_gets_longer_is_not_taken_for_a_queue() {
    for (tiles, bytes) in [(1, 22_000), (100, 100)] {
        let mut link = Link::new(FAST_BYTES_PER_MS);
        link.round_trip_ms = 20;
        link.run(2, 100, dashboard(tiles, bytes));
        link.round_trip_ms = 700;
        link.run(10, 100, dashboard(tiles, bytes));
        link.run(30, 100, dashboard(tiles, bytes));
        // Such a link is idle for two round trips in 20 seconds.
        assert!(link.update_count(0) >= 270, "{}", link.update_count(0));
    }
}

#[test]
fn an_outage_leaves_few_values_in_the_buffers_even_after_a_large_burst() {
    let mut link = Link::new(FAST_BYTES_PER_MS);
    link.run(3, 1_000, dashboard(100, 20_000));
    link.run(60, 200, dashboard(1, 5_700));
    link.bytes_per_ms = 0;
    link.run(30, 200, dashboard(1, 5_700));
    assert!(link.buffered_bytes() < 150_000, "{}", link.buffered_bytes());
    link.bytes_per_ms = SLOW_BYTES_PER_MS;
    link.run(12, 200, dashboard(1, 5_700));
    link.run(10, 200, dashboard(1, 5_700));
    assert!(link.oldest_ms(0) <= 2_000, "{}", link.oldest_ms(0));
}

#[test]
fn an_upload_that_holds_the_pongs_back_stalls_nothing() {
    let mut link = Link::new(FAST_BYTES_PER_MS);
    link.run(2, 200, dashboard(1, 22_000));
    link.answers_pings = false;
    link.run(20, 200, |link| {
        link.outbox.on_heard(link.attach_id, 6_400, Time(link.now));
        dashboard(1, 22_000)(link);
    });
    assert!(link.update_count(0) >= 99 && link.slowest_chat_ms() <= 300);
}

#[test]
fn a_client_that_publishes_a_little_is_still_paced() {
    let mut link = Link::new(SLOW_BYTES_PER_MS);
    let act = |link: &mut Link| {
        link.outbox.on_heard(link.attach_id, 1_500, Time(link.now));
        dashboard(1, 5_700)(link);
    };
    link.run(10, 200, act);
    link.run(30, 200, act);
    assert!(link.oldest_ms(0) <= 2_000, "{}", link.oldest_ms(0));
}

#[test]
fn a_client_that_never_answers_a_ping_is_not_paced() {
    let mut link = Link::new(FAST_BYTES_PER_MS);
    link.answers_pings = false;
    link.run(PONG_WAIT_MS / 1_000 + 1, 200, dashboard(1, 22_000));
    link.run(10, 200, dashboard(1, 22_000));
    assert_eq!(link.update_count(0), 50);
}

#[test]
fn a_client_whose_first_pong_is_very_late_is_paced_from_then_on() {
    let mut link = Link::new(SLOW_BYTES_PER_MS);
    link.chat(150_000);
    link.run(40, 200, dashboard(1, 5_700));
    link.run(20, 200, dashboard(1, 5_700));
    assert!(link.oldest_ms(0) <= 2_000, "{}", link.oldest_ms(0));
}

#[test]
fn a_client_that_stops_answering_still_gets_values_and_chat() {
    let mut link = Link::new(FAST_BYTES_PER_MS);
    link.run(2, 200, dashboard(1, 22_000));
    link.answers_pings = false;
    link.run(10, 200, dashboard(1, 22_000));
    link.run(30, 200, dashboard(1, 22_000));
    assert!(link.update_count(0) >= 5 && link.arrivals["chat"].len() >= 15);
}
