//! Log retention, and pages of history from the retained log and the history buffers.

mod streams;

use std::sync::Arc;

use proptest::prelude::*;

use super::cluster::{A, B, Cluster};
use super::harness::*;
use crate::hub::features::retention::retained_log::{RetainedLog, SKIPPED_RANGES_MAX};
use crate::hub::features::state::LogEntry;
use crate::hub::{
    Action, CommandError, Cursor, HistoryPage, HubConfig, PAGE_BYTES_MAX, PAGE_SCAN_BYTES_MAX,
    PageError, PageReader, PageStart,
};
use crate::log::{
    Body, FailureCertainty, HistoryRecord, HistoryRule, LogEpoch, LogRetention, MessageRecord,
    Offset, PartSet, Position, Record, Rules, Selection, Sent, Time,
};
use crate::session::Principal;
use crate::wire::ConnectionId;

const EPOCH: LogEpoch = LogEpoch(7 << 64);
const MIB: usize = 1 << 20;
const ALL: PageStart = PageStart::Since(Time(0));

/// Returns rules with log retention, and with a history buffer of `buffered` messages for the group `g`.
fn rules(seconds: u32, bytes_max: usize, buffered: u32) -> Rules {
    let history = HistoryRule {
        groups: "g".into(),
        messages_max: buffered,
        seconds: 600,
    };
    Rules {
        log_retention: (seconds > 0).then_some(LogRetention {
            seconds,
            bytes_max: bytes_max as u64,
        }),
        history: Vec::from_iter((buffered > 0).then_some(history)),
        history_bytes_max: if buffered > 0 { 64 << 20 } else { 0 },
        ..id_rules(300, 1_000)
    }
}

fn world_with(settings: HubConfig, rules: Rules) -> World {
    let mut world = World::with_config(settings, usize::MAX);
    world.configure(rules);
    world
}

fn world(rules: Rules) -> World {
    world_with(settings(), rules)
}

fn cluster(rules: Rules) -> Cluster {
    Cluster::new(2).with_rules(rules)
}

/// Sends a text to a group, and returns its position.
fn send(world: &mut World, name: &str, text: &str) -> Position {
    let offset = Offset(world.log.len() as u64);
    world.execute(send_action(to_group(name), text)).unwrap();
    Position::new(EPOCH, offset)
}

fn wait_seconds(world: &mut World, seconds: u64) {
    world.wait_ms(seconds * 1_000);
    world.commit_all();
}

/// Reads a page of the group `g` as a driver does, from a store that has trimmed up to `trimmed_before`.
fn read_trimmed(
    world: &World,
    start: PageStart,
    size: usize,
    trimmed_before: Offset,
) -> Result<HistoryPage, PageError> {
    let mut reader = PageReader::new(group("g"), start, size, EPOCH, world.now);
    while let Some(from) = world.hub.plan_page(&mut reader)? {
        if from < trimmed_before {
            reader.on_trimmed(trimmed_before);
            continue;
        }
        let mut offset = from.0;
        // The index panics where a real read would wait for ever.
        while reader.read(Offset(offset), &world.log[offset as usize]) {
            assert!(offset < reader.scan_last().0, "the scan passes its end");
            offset += 1;
        }
    }
    Ok(reader.finish())
}

fn read(world: &World, start: PageStart, size: usize) -> Result<HistoryPage, PageError> {
    if let Some(log_start) = world.hub.log_start() {
        return read_trimmed(world, start, size, log_start);
    }
    read_trimmed(world, start, size, Offset(u64::MAX))
}

/// Returns the first word of each message.
fn texts(page: &HistoryPage) -> Vec<String> {
    let words = page
        .messages
        .iter()
        .map(|(message, _)| message.payload.bytes.split(|byte| *byte == b' '));
    words
        .map(|mut words| String::from_utf8_lossy(words.next().unwrap()).into_owned())
        .collect()
}

/// Returns the start of the next page, after a round trip through its text.
fn next_start(page: &HistoryPage) -> Option<PageStart> {
    page.next
        .as_ref()
        .map(|cursor| PageStart::Continue(Cursor::parse(&cursor.to_string()).unwrap().into()))
}

fn pages(world: &World, start: PageStart, size: usize) -> Vec<HistoryPage> {
    let first = read(world, start, size).unwrap();
    std::iter::successors(Some(first), |page| {
        Some(read(world, next_start(page)?, size).unwrap())
    })
    .collect()
}

fn list(world: &World, start: PageStart) -> Vec<String> {
    pages(world, start, 2).iter().flat_map(texts).collect()
}

/// Returns the listings of `count` messages each, from the newest back to the oldest.
fn walk_back(world: &World, count: u32) -> Vec<Vec<String>> {
    let mut listings = Vec::new();
    let mut next = Some(PageStart::Last(count));
    while let Some(start) = next {
        let pages = pages(world, start, 2);
        listings.push(pages.iter().flat_map(texts).collect());
        let before = pages.last().unwrap().before;
        next = before.map(|position| PageStart::Before(position, count));
    }
    listings
}

fn log_start_count(log: &[Arc<Record>]) -> usize {
    log.iter()
        .filter(|record| matches!(record.body, Body::History(HistoryRecord::LogStart(_))))
        .count()
}

#[test]
fn a_group_without_a_rule_or_retention_is_not_kept() {
    assert_eq!(
        read(&world(rules(0, 0, 0)), ALL, 1).unwrap_err(),
        PageError::NotKept
    );
}

#[test]
fn the_log_serves_only_what_a_history_buffer_would_take() {
    let mut world = world(rules(600, MIB, 0));
    let client = world.open("alice");
    world.round_trip(&client, publish(1, "g", "published"));
    world.round_trip(
        &client,
        transaction(2, &[("g", "first"), ("h", "other"), ("g", "third")], None),
    );
    let excluded = Selection {
        excluded: vec![ConnectionId::new("x")],
        ..to_group("g")
    };
    let filtered = Selection {
        filter: crate::filter::Filter::parse("true").ok(),
        ..to_group("g")
    };
    for selection in [
        excluded,
        filtered,
        Selection::unfiltered(crate::log::Audience::All),
    ] {
        world
            .execute(send_action(selection, "not for the whole group"))
            .unwrap();
    }
    let Action::Append(Body::Message(MessageRecord::Sent(sent))) =
        send_action(to_group("g"), "brief")
    else {
        unreachable!()
    };
    world
        .execute(Action::send(Sent {
            ttl_seconds: 5,
            ..sent
        }))
        .unwrap();
    assert_eq!(list(&world, ALL), ["published", "first", "third", "brief"]);
    wait_seconds(&mut world, 5);
    assert_eq!(list(&world, ALL), ["published", "first", "third"]);
    assert_eq!(list(&world, PageStart::Last(1)), ["first", "third"]);
}

#[test]
fn a_gateway_with_a_slower_clock_does_not_add_an_expired_message_to_the_last_ones() {
    for buffered in [0, 10] {
        let mut world = world(rules(600, MIB, buffered));
        send(&mut world, "g", "one");
        send(&mut world, "g", "two");
        let Action::Append(Body::Message(MessageRecord::Sent(sent))) =
            send_action(to_group("g"), "brief")
        else {
            unreachable!()
        };
        world
            .execute(Action::send(Sent {
                ttl_seconds: 1,
                ..sent
            }))
            .unwrap();
        let slower = world.now;
        world.now = slower.plus_seconds(1);
        let first = read(&world, PageStart::Last(2), 1).unwrap();
        world.now = slower;
        assert_eq!(
            [texts(&first), list(&world, next_start(&first).unwrap())],
            [["one"], ["two"]]
        );
    }
}

#[test]
fn pages_leave_out_duplicate_appends_duplicate_ids_and_records_of_a_gone_gateway() {
    let mut cluster = cluster(rules(600, MIB, 0));
    let alice = cluster.open(A, "alice");
    let bob = cluster.open(B, "bob");
    cluster[A].send(&alice, [publish(1, "g", "retried")]);
    let (_, records) = cluster[A].fail(FailureCertainty::Indefinite);
    cluster.log.extend(records.iter().chain(&records).cloned());
    cluster.commit_all();
    // Neither gateway has seen the other's record, so both append.
    cluster[A].send(&alice, [publish_with_id(2, "7", "raced")]);
    cluster[B].send(&bob, [publish_with_id(1, "7", "raced")]);
    cluster.commit_all();
    cluster[B].send(&bob, [publish(2, "g", "fenced")]);
    cluster.declare_gone(A, B);
    cluster.store_next_append(A);
    cluster.store_next_append(B);
    cluster[A].send(&alice, [publish(3, "g", "last")]);
    cluster.commit_all();
    assert_eq!(
        cluster
            .log
            .iter()
            .filter(|record| record.body.published().is_some())
            .count(),
        6
    );
    assert_eq!(list(&cluster[A], ALL), ["retried", "raced", "last"]);
    assert_eq!(list(&cluster[A], PageStart::Last(2)), ["raced", "last"]);
}

#[test]
fn the_log_start_follows_the_age_limit_and_an_idle_hub_stops_writing() {
    let mut world = world(rules(10, MIB, 0));
    let old = send(&mut world, "g", "old");
    let between = send(&mut world, "g", "between");
    wait_seconds(&mut world, 5);
    send(&mut world, "g", "new");
    wait_seconds(&mut world, 4);
    assert_eq!(list(&world, PageStart::After(old)), ["between", "new"]);
    // The records count as gone before the leader's record is in the log.
    world.wait_ms(1_000);
    assert_eq!(
        read(&world, PageStart::After(old), 1).unwrap_err(),
        PageError::Compacted(between)
    );
    world.commit_all();
    assert_eq!(
        world.hub.log_start(),
        Some(Offset(between.revision().0 + 1))
    );
    assert_eq!(list(&world, PageStart::After(between)), ["new"]);
    assert!(world.hub.has_lasting_state(world.now));
    (0..100).for_each(|_| wait_seconds(&mut world, 1));
    assert_eq!(
        (log_start_count(&world.log), world.hub.retained_bytes()),
        (2, 0)
    );
    assert_eq!(
        (world.hub.poll_timeout(), world.budget.hub_state().used()),
        (None, 0)
    );
    world.restart();
    assert!(
        !world.hub.has_lasting_state(world.now),
        "a start record is no reason to keep a hub"
    );
}

#[test]
fn the_log_start_follows_the_size_limit() {
    for is_log_in_memory in [false, true] {
        let mut world = world_with(
            HubConfig {
                is_log_in_memory,
                ..settings()
            },
            rules(600, MIB, 0),
        );
        let text = "x".repeat(400);
        for _ in 0..4_000 {
            send(&mut world, "g", &text);
        }
        let retained = &world.log[world.hub.log_start().unwrap().0 as usize..];
        let overhead = if is_log_in_memory {
            size_of::<Record>()
        } else {
            0
        };
        let messages = retained
            .iter()
            .filter(|record| record.body.published().is_some());
        let bytes: usize = messages
            .map(|record| record.encoded_bytes() + overhead)
            .sum();
        assert!((MIB / 10 * 9..=MIB).contains(&bytes), "{bytes}");
    }
}

#[test]
fn only_the_leader_raises_the_log_start_and_its_successor_continues() {
    let mut cluster = cluster(rules(10, MIB, 0));
    cluster
        .execute(B, send_action(to_group("g"), "old"))
        .unwrap();
    let start = cluster[B].hub.log_start();
    cluster.wait_ms(10_000);
    assert_eq!(
        (
            cluster[A].pending_record_count(),
            cluster[B].pending_record_count()
        ),
        (1, 0)
    );
    cluster.declare_gone(B, A);
    cluster.store_next_append(B);
    cluster.store_next_append(A);
    cluster.catch_up(B);
    assert_eq!(
        cluster[B].hub.log_start(),
        start,
        "the former leader's record is ignored"
    );
    cluster.commit_all();
    assert!(cluster[B].hub.log_start() > start);
}

#[test]
fn one_log_start_record_is_in_flight_until_the_store_takes_it() {
    let mut world = world(rules(1, MIB, 0));
    send(&mut world, "g", "old");
    let start = world.hub.log_start();
    world.wait_ms(1_000);
    for _ in 0..3 {
        assert_eq!(world.pending_record_count(), 1);
        assert!(
            world.fail(FailureCertainty::Definite).1[0]
                .body
                .is_essential()
        );
        world.wait_ms(1_000);
    }
    world.commit_all();
    assert!(world.hub.log_start() > start);
}

#[test]
fn rules_start_and_end_the_retained_log() {
    let mut world = world(rules(0, 0, 0));
    let early = send(&mut world, "g", "early");
    assert_eq!(world.hub.log_start(), None);
    world.configure(rules(600, MIB, 0));
    send(&mut world, "g", "retained");
    assert!(matches!(
        read(&world, PageStart::After(early), 1),
        Err(PageError::Compacted(_))
    ));
    // The new buffer lacks the earlier message, so that must still come from the log.
    world.configure(rules(600, MIB, 10));
    send(&mut world, "g", "buffered");
    assert_eq!(list(&world, ALL), ["retained", "buffered"]);
    world.configure(rules(0, 0, 10));
    assert_eq!(
        (world.hub.log_start(), world.budget.hub_state().used()),
        (None, 0)
    );
    world.configure(rules(600, MIB, 10));
    assert_eq!(list(&world, ALL), ["buffered"]);
}

#[test]
fn a_position_of_another_epoch_or_beyond_the_log_is_compacted() {
    let mut world = world(rules(600, MIB, 5));
    send(&mut world, "g", "one");
    let last = send(&mut world, "g", "two");
    let page = read(&world, ALL, 1).unwrap();
    let compacted = PageError::Compacted(page.first);
    assert_eq!(page.end, last);
    assert!(list(&world, PageStart::After(last)).is_empty());
    let beyond =
        [last.revision().0 + 1, u64::MAX].map(|offset| Position::new(EPOCH, Offset(offset)));
    for position in [
        Position::new(LogEpoch(0), last.revision()),
        beyond[0],
        beyond[1],
    ] {
        for start in [PageStart::After(position), PageStart::Before(position, 1)] {
            assert_eq!(read(&world, start, 1).unwrap_err(), compacted);
        }
    }
    let foreign = Cursor::parse(&page.next.unwrap().to_string().replacen('7', "8", 1)).unwrap();
    assert_eq!(
        read(&world, PageStart::Continue(foreign.into()), 1).unwrap_err(),
        compacted
    );
}

#[test]
fn a_trim_that_the_fold_has_not_seen_is_never_a_silent_gap() {
    let mut world = world(rules(600, MIB, 0));
    let [one, two, _] = ["one", "two", "three"].map(|text| send(&mut world, "g", text));
    let trimmed_before = Offset(two.revision().0 + 1);
    let read = |start| read_trimmed(&world, start, 10, trimmed_before).map(|page| texts(&page));
    assert_eq!(read(PageStart::After(one)), Err(PageError::Compacted(two)));
    for start in [ALL, PageStart::Last(3), PageStart::After(two)] {
        assert_eq!(read(start).unwrap(), ["three"]);
    }
}

#[test]
fn a_deletion_hides_the_older_log_of_its_group_until_the_log_start_has_passed() {
    for buffered in [0, 1] {
        let mut world = world(rules(10, MIB, buffered));
        let first = send(&mut world, "g", "one");
        send(&mut world, "g", "two");
        world
            .execute(Action::Append(Body::History(
                HistoryRecord::HistoryDeleted(group("other")),
            )))
            .unwrap();
        let cursor = next_start(&read(&world, ALL, 1).unwrap()).unwrap();
        world
            .execute(Action::Append(Body::History(
                HistoryRecord::HistoryDeleted(group("g")),
            )))
            .unwrap();
        send(&mut world, "g", "three");
        world.restart_from_checkpoint();
        for start in [ALL, PageStart::Last(5)] {
            assert_eq!(list(&world, start), ["three"]);
        }
        for start in [PageStart::After(first), cursor] {
            assert!(matches!(
                read(&world, start, 1),
                Err(PageError::Compacted(_))
            ));
        }
        wait_seconds(&mut world, 10);
        assert_eq!(world.budget.hub_state().used(), 0);
    }
}

#[test]
fn a_deletion_is_refused_while_hub_state_has_no_memory() {
    let mut world = world(rules(10, MIB, 0));
    let _filler = world.fill_hub_state(Principal::APPLICATION, world.budget.hub_state().capacity());
    assert_eq!(
        world.execute(Action::Append(Body::History(
            HistoryRecord::HistoryDeleted(group("g"))
        ))),
        Err(CommandError::Unavailable)
    );
}

#[test]
fn a_page_has_a_limited_size_and_scans_a_limited_part_of_the_log() {
    let mut world = world(rules(600, 1 << 30, 0));
    // Clones of the action share one payload.
    let large = |name| send_action(to_group(name), &format!("large {}", "x".repeat(MIB)));
    let other = large("other");
    let own = large("g");
    send(&mut world, "g", "oldest");
    for _ in 0..150 {
        world.execute(other.clone()).unwrap();
    }
    for _ in 0..5 {
        world.execute(own.clone()).unwrap();
    }
    let sizes = |start| {
        let pages = pages(&world, start, 100);
        assert!(
            pages
                .iter()
                .all(|page| page.scanned_bytes < PAGE_SCAN_BYTES_MAX + (8 << 20))
        );
        Vec::from_iter(pages.iter().map(|page| page.messages.len()))
    };
    assert_eq!(sizes(ALL), [1, 0, PAGE_BYTES_MAX / MIB, 1]);
    let last = sizes(PageStart::Last(6));
    assert_eq!((&last[..2], last.iter().sum::<usize>()), (&[0, 0][..], 6));
    assert!(read(&world, PageStart::Last(1), 1).unwrap().scanned_bytes < 8 << 20);
}

#[test]
fn the_newest_messages_and_those_since_a_time_need_no_scan_of_older_log() {
    let mut world = world(rules(600, MIB, 2));
    send(&mut world, "g", "old");
    wait_seconds(&mut world, 60);
    for text in ["one", "two"] {
        send(&mut world, "g", text);
    }
    for start in [PageStart::Last(2), PageStart::Since(world.now)] {
        let page = read(&world, start, 10).unwrap();
        assert_eq!(
            (texts(&page), page.scanned_bytes),
            (vec!["one".to_owned(), "two".to_owned()], 0)
        );
    }
}

#[test]
fn a_listing_of_the_last_messages_ends_where_the_log_ended_at_its_start() {
    let mut world = world(rules(600, MIB, 1));
    let [_, _, last] = ["one", "two", "three"].map(|text| send(&mut world, "g", text));
    let start = next_start(&read(&world, PageStart::Last(2), 1).unwrap()).unwrap();
    send(&mut world, "g", "four");
    let page = read(&world, start, 10).unwrap();
    assert_eq!(
        (texts(&page), page.end, page.next),
        (vec!["three".to_owned()], last, None)
    );
}

#[test]
fn pages_omit_what_a_transaction_left_out_although_the_log_retains_its_bytes() {
    let mut world = world(rules(600, 100 * MIB, 0));
    let alice = world.open("alice");
    let large = format!("a {}", "x".repeat(100_000));
    let transactions = [
        [("m", &large[..]), ("n", "b")],
        [("m", &large), ("o", "c")],
        [("p", "d"), ("o", "c")],
        [("q", "e"), ("r", "f")],
    ];
    for (messages, ack_id) in transactions.iter().zip(1..) {
        world.round_trip(&alice, transaction_with_ids(ack_id, messages));
    }
    for _ in 0..2 {
        assert_eq!(list(&world, ALL), ["a", "b", "c", "d", "e", "f"]);
        assert_eq!(list(&world, PageStart::Last(4)), ["c", "d", "e", "f"]);
        assert!(world.hub.retained_bytes() > 200_000);
        world.restart_from_checkpoint();
    }
}

#[test]
fn a_full_skip_list_raises_the_log_start() {
    let mut world = world(rules(600, MIB, 0));
    send(&mut world, "g", "ignored");
    let record = world.log.last().unwrap();
    let rule = LogRetention {
        seconds: 600,
        bytes_max: u64::MAX,
    };
    let mut log = RetainedLog::starting_after(Offset(0));
    for number in 1..=SKIPPED_RANGES_MAX as u64 {
        assert_eq!(log.start_within(u64::MAX, false), log.start());
        let entry = LogEntry {
            offset: Offset(2 * number),
            record,
            publisher: Principal::APPLICATION,
            gone_boot: None,
            identified: &[],
            id_rejection: None,
            left_out: PartSet::default(),
            left_out_bytes: 0,
        };
        log.add(&entry, false, START, u64::from(rule.seconds) * 1_000);
    }
    log.raise_start(log.start_within(u64::MAX, false));
    let kept = log.skipped_between(Offset(0), Offset(u64::MAX)).len();
    assert!(
        (SKIPPED_RANGES_MAX / 10 * 9..SKIPPED_RANGES_MAX).contains(&kept),
        "{kept}"
    );
}

#[derive(Debug, Clone)]
enum Step {
    /// Publishes a record with a message for `g` at each true, and for another group at each false.
    Publish {
        parts: Vec<bool>,
        is_stored_twice: bool,
    },
    Wait(u64),
    Restart,
    /// Reads the next page of the listing that is in progress, or starts one.
    Read(usize),
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        12 => (prop::collection::vec(any::<bool>(), 1..5), any::<bool>())
            .prop_map(|(parts, is_stored_twice)| Step::Publish { parts, is_stored_twice }),
        4 => (0..4_u64).prop_map(Step::Wait),
        1 => Just(Step::Restart),
        6 => (1..4_usize).prop_map(Step::Read),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    /// Each message's text is its index in `sent`, the naive list of the group's messages.
    #[test]
    fn pages_equal_a_naive_list_while_messages_arrive_and_expire(
        steps in prop::collection::vec(step(), 0..60),
        seconds in prop_oneof![Just(0), Just(6), Just(600)],
        buffered in 0..6_u32,
    ) {
        let mut world = world(rules(seconds, MIB, if seconds == 0 { buffered + 1 } else { buffered }));
        let mut client = world.open("alice");
        let numbers = |texts: Vec<String>| Vec::from_iter(texts.iter().map(|text| text.parse().unwrap()));
        let mut sent: Vec<(Offset, Time)> = Vec::new();
        let mut listing: Option<(PageStart, usize)> = None;
        for (ack_id, step) in (1..).zip(steps) {
            match step {
                Step::Publish { parts, is_stored_twice } => {
                    let mut items = Vec::new();
                    for is_own in parts {
                        items.push((if is_own { "g" } else { "other" }, sent.len().to_string()));
                        sent.extend(is_own.then_some((Offset(world.log.len() as u64), world.now)));
                    }
                    let items = Vec::from_iter(items.iter().map(|(name, text)| (*name, text.as_str())));
                    world.send(&client, [transaction(ack_id, &items, None)]);
                    let (_, records) = world.store();
                    world.log.extend(records.into_iter().filter(|_| is_stored_twice));
                    world.apply();
                    world.commit_all();
                }
                Step::Wait(seconds) => wait_seconds(&mut world, seconds),
                Step::Restart => {
                    world.restart_from_checkpoint();
                    world.commit_all();
                    client = world.open(&format!("alice{ack_id}"));
                }
                Step::Read(size) => match read(&world, listing.clone().map_or(ALL, |(start, _)| start), size) {
                    Ok(page) => {
                        let got: Vec<usize> = numbers(texts(&page));
                        let first = listing.take().map_or(got.first().copied().unwrap_or(0), |(_, next)| next);
                        prop_assert_eq!(&got, &Vec::from_iter(first..first + got.len()));
                        prop_assert!(page.next.is_some() || got.last().is_none_or(|n| n + 1 == sent.len()));
                        listing = next_start(&page).map(|start| (start, first + got.len()));
                    }
                    Err(error) => {
                        let (_, next) = listing.take().unwrap();
                        prop_assert!(matches!(error, PageError::Compacted(_)));
                        prop_assert!(sent[next].1.plus_seconds(seconds.into()) <= world.now);
                    }
                },
            }
        }
        let kept: Vec<usize> = numbers(list(&world, ALL));
        let oldest = sent.len() - kept.len();
        prop_assert_eq!(&kept, &Vec::from_iter(oldest..sent.len()));
        prop_assert!(sent[..oldest].iter().all(|(_, time)| time.plus_seconds(seconds.into()) <= world.now));
        prop_assert!(kept.len() >= sent.len().min(buffered as usize));
        for count in 1..=kept.len() + 1 {
            let last = numbers(list(&world, PageStart::Last(count as u32)));
            let from = kept.get(kept.len().saturating_sub(count)).map(|number| sent[*number].0);
            let whole_records = kept.iter().copied().filter(|number| Some(sent[*number].0) >= from);
            prop_assert_eq!(last, Vec::from_iter(whole_records));
            let walked = walk_back(&world, count as u32).into_iter().rev().flatten();
            prop_assert_eq!(&numbers(walked.collect()), &kept);
        }
        for (index, &(offset, time)) in sent.iter().enumerate() {
            let since = Vec::from_iter(kept.iter().copied().filter(|number| sent[*number].1 >= time));
            prop_assert_eq!(numbers(list(&world, PageStart::Since(time))), since);
            let start = PageStart::After(Position::new(EPOCH, offset));
            let later = Vec::from_iter((0..sent.len()).filter(|number| sent[*number].0 > offset));
            match read(&world, start.clone(), 1) {
                Ok(_) => prop_assert_eq!(numbers(list(&world, start)), later),
                Err(_) => prop_assert!(index < oldest),
            }
        }
    }
}

#[test]
fn the_first_position_of_an_empty_group_stays_valid_while_the_log_has_all_later_messages() {
    let mut world = world(rules(600, MIB, 1));
    let first = read(&world, ALL, 1).unwrap().first;
    send(&mut world, "g", "pruned");
    send(&mut world, "g", "kept");
    assert_eq!(list(&world, PageStart::After(first)), ["pruned", "kept"]);
}

#[test]
fn a_page_does_not_report_messages_as_kept_that_it_passed_over_before_the_retention_grew() {
    let mut world = world(rules(10, 64 * MIB, 0));
    let expired = send(&mut world, "g", "a");
    wait_seconds(&mut world, 8);
    send(&mut world, "g", "b");

    let mut reader = PageReader::new(group("g"), ALL, 10, EPOCH, world.now.plus_seconds(5));
    let mut offset = world.hub.plan_page(&mut reader).unwrap().unwrap().0;
    while reader.read(Offset(offset), &world.log[offset as usize]) {
        offset += 1;
    }
    world.configure(rules(600, 64 * MIB, 0));
    assert_eq!(world.hub.plan_page(&mut reader), Ok(None));

    let page = reader.finish();
    assert_eq!(texts(&page), ["b"]);
    assert!(page.first.offset_in(EPOCH) >= expired.offset_in(EPOCH));
}

#[test]
fn a_listing_continues_inside_a_transaction_from_the_log_or_the_buffer() {
    for (seconds, buffered) in [(60, 0), (60, 1), (0, 10), (0, 2)] {
        let mut world = world(rules(seconds, MIB, buffered));
        let ann = world.open("ann");
        let position = Position::new(EPOCH, Offset(world.log.len() as u64));
        let messages = [("g", "a"), ("g", "b"), ("other", "x"), ("g", "c")];
        world.round_trip(&ann, transaction(1, &messages, None));
        send(&mut world, "g", "d");

        let after = |part| PageStart::AfterMessage(position, part);
        if buffered == 2 {
            assert!(matches!(
                read(&world, after(0), 1),
                Err(PageError::Compacted(_))
            ));
        } else {
            assert_eq!(list(&world, after(0)), ["b", "c", "d"]);
        }
        assert_eq!(list(&world, after(1)), ["c", "d"]);
        assert_eq!(list(&world, after(3)), ["d"]);
        assert_eq!(list(&world, after(u32::MAX)), ["d"]);
    }
}
