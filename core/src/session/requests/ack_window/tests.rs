use std::collections::BTreeMap;

use proptest::collection::vec;
use proptest::prelude::*;

use super::*;

fn fingerprint(variant: u64) -> Fingerprint {
    Fingerprint::from_stored(variant)
}

/// Returns a window of 10,000 entries that has executed `ids`.
fn window_of(ids: impl IntoIterator<Item = AckId>) -> AckWindow {
    let mut window = AckWindow::new(10_000);
    for id in ids {
        window.insert(id, fingerprint(0));
    }
    window
}

fn ranges(window: &AckWindow) -> Vec<(AckId, AckId)> {
    let ranges = window.to_checkpoint().0.ranges;
    let bounds = ranges.iter().map(|range| (range.first, range.last));
    bounds.collect()
}

fn scattered(n: u64) -> AckId {
    n.wrapping_mul(0x9E37_79B9_7F4A_7C15)
}

#[test]
fn an_id_with_another_fingerprint_is_a_mismatch() {
    let window = window_of([0]);
    assert_eq!(window.lookup(0, fingerprint(0)), AckIdStatus::Duplicate);
    assert_eq!(window.lookup(0, fingerprint(2)), AckIdStatus::Mismatch);
    assert_eq!(window.lookup(u64::MAX, fingerprint(0)), AckIdStatus::New);
}

#[test]
fn a_full_window_evicts_the_oldest_inserted_id() {
    let mut window = AckWindow::new(3);
    for id in [9, 1, 5, 9] {
        window.insert(id, fingerprint(0));
    }
    assert!(window.contains(9));
    window.insert(7, fingerprint(0));
    assert!(
        !window.contains(9),
        "inserting it again did not renew its place"
    );
    assert!(window.contains(1) && window.contains(5) && window.contains(7));
}

#[test]
fn a_burst_beyond_the_limit_moves_its_oldest_ids_into_ranges() {
    let window = window_of((1..=30_001).filter(|id| *id != 7));
    assert_eq!(ranges(&window), [(1, 6), (8, 20_003)]);
    assert_eq!(window.insertion_numbers().count(), 9_998);
    assert!(window.memory_bytes() < 240_200, "{}", window.memory_bytes());
}

#[test]
fn a_burst_with_a_gap_in_every_hundred_ids_forgets_none() {
    let window = window_of((0..50_000).filter(|id| id % 100 != 0));
    for id in 0..50_000 {
        assert_eq!(window.contains(id), id % 100 != 0, "{id}");
    }
}

#[test]
fn consecutive_ids_in_any_order_end_as_one_range_and_free_their_memory() {
    let orders: [fn(u64) -> u64; 4] = [
        |n| n,
        |n| 9_999 - n,
        |n| n * 7_919 % 10_000,
        |n| n / 2 + n % 2 * 5_000,
    ];
    for order in orders {
        for first in [0, u64::MAX - 9_999] {
            let mut window = window_of((0..10_000).map(|n| first + order(n)));
            window.expire_fingerprints(5_000);
            window.expire_fingerprints(u64::MAX);
            assert_eq!(ranges(&window), [(first, first + 9_999)]);
            assert!(window.memory_bytes() < 100, "{}", window.memory_bytes());
        }
    }
}

#[test]
fn ids_with_gaps_take_about_24_bytes_each_and_the_newest_10_000_are_kept() {
    let patterns: [fn(u64) -> u64; 3] = [|n| 2 * n, |n| u64::MAX - 2 * n, scattered];
    for id in patterns {
        let mut window = window_of((0..12_000).map(id));
        window.expire_fingerprints(11_936);
        for n in 12_000..12_600 {
            window.insert(id(n), fingerprint(0));
        }
        window.expire_fingerprints(12_536);
        for n in 0..12_600 {
            assert_eq!(window.contains(id(n)), n >= 2_600, "{n}");
        }
        assert!(window.memory_bytes() < 245_000, "{}", window.memory_bytes());
    }
}

/// The specification of a window, with one element for each id.
struct Model {
    capacity: usize,
    count: u64,
    recent: Vec<(AckId, Fingerprint)>,
    /// The insertion number of each id without a fingerprint.
    older: BTreeMap<AckId, u64>,
}

impl Model {
    fn lookup(&self, ack_id: AckId, fingerprint: Fingerprint) -> AckIdStatus {
        if self.recent.contains(&(ack_id, fingerprint)) {
            AckIdStatus::Duplicate
        } else if self.recent.iter().any(|(id, _)| *id == ack_id) {
            AckIdStatus::Mismatch
        } else if self.older.contains_key(&ack_id) {
            AckIdStatus::AlreadyUsed
        } else {
            AckIdStatus::New
        }
    }

    fn ranges(&self) -> Vec<AckRange> {
        let mut ranges: Vec<AckRange> = Vec::new();
        for (&id, &number) in &self.older {
            match ranges.last_mut() {
                Some(range) if range.last + 1 == id => {
                    range.last = id;
                    range.newest = range.newest.max(number);
                }
                _ => ranges.push(AckRange {
                    first: id,
                    last: id,
                    newest: number,
                }),
            }
        }
        ranges
    }

    fn can_compress_oldest(&self) -> bool {
        if self.recent.len() <= 64.max(self.capacity / 2) {
            return false;
        }
        let recent = self.recent.iter().map(|(id, _)| id);
        let mut ids = recent.chain(self.older.keys());
        ids.any(|id| id.abs_diff(self.recent[0].0) == 1)
    }

    fn expire_oldest(&mut self) {
        let number = self.count - self.recent.len() as u64;
        self.older.insert(self.recent.remove(0).0, number);
    }

    fn insert(&mut self, ack_id: AckId, fingerprint: Fingerprint) {
        loop {
            let ranges = self.ranges();
            if ranges.len() + self.recent.len() < self.capacity {
                break;
            }
            if ranges.len() <= self.capacity / 100 || self.can_compress_oldest() {
                self.expire_oldest();
                continue;
            }
            let oldest = ranges.iter().min_by_key(|range| range.newest).unwrap();
            self.older
                .retain(|id, _| !(oldest.first..=oldest.last).contains(id));
        }
        self.recent.push((ack_id, fingerprint));
        self.count += 1;
    }
}

#[derive(Debug, Clone, Copy)]
enum Step {
    /// A request whose id is this far from the middle of the test's ids, with this content.
    Request(i64, u64),
    /// All but this many fingerprints expire.
    Expire(usize),
    Restore,
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        200 => (-200i64..200, 0u64..2).prop_map(|(id, variant)| Step::Request(id, variant)),
        2 => (0usize..10).prop_map(Step::Expire),
        1 => Just(Step::Restore),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn the_window_behaves_like_its_model(
        capacity in prop_oneof![1usize..12, 100usize..110],
        // The ids around 0 include `u64::MAX`.
        middle in prop_oneof![Just(0u64), Just(1 << 40)],
        steps in vec(step(), 0..600),
    ) {
        let mut window = AckWindow::new(capacity);
        let mut model = Model { capacity, count: 0, recent: Vec::new(), older: BTreeMap::new() };
        let mut executed = Vec::new();
        for step in steps {
            match step {
                Step::Request(distance, variant) => {
                    let id = middle.wrapping_add_signed(distance);
                    let status = window.lookup(id, fingerprint(variant));
                    prop_assert_eq!(status, model.lookup(id, fingerprint(variant)));
                    window.insert(id, fingerprint(variant));
                    if status == AckIdStatus::New {
                        let mut newest = executed.iter().rev().take(capacity);
                        prop_assert!(newest.all(|other| *other != id));
                        model.insert(id, fingerprint(variant));
                        executed.push(id);
                    } else {
                        prop_assert!(executed.contains(&id));
                    }
                }
                Step::Expire(kept) => {
                    window.expire_fingerprints(model.count.saturating_sub(kept as u64));
                    while model.recent.len() > kept {
                        model.expire_oldest();
                    }
                }
                Step::Restore => {
                    let (older, recent) = window.to_checkpoint();
                    window = AckWindow::restore(capacity, older, &recent);
                }
            }
            let (older, recent) = window.to_checkpoint();
            prop_assert!(older.ranges.len() + recent.len() <= capacity);
            prop_assert_eq!(older.count + recent.len() as u64, model.count);
            prop_assert_eq!(older.ranges, model.ranges());
            let recent = recent.iter().map(|key| (key.ack_id, key.fingerprint));
            prop_assert!(recent.eq(model.recent.iter().copied()));
        }
    }
}
