//! Tombstones: what they list, when they are final, and how long they are kept.

#![expect(
    clippy::single_range_in_vec_init,
    reason = "a tombstone is a list of ranges"
)]

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::sync::Arc;

use super::cluster::{A, B, C, Cluster};
use super::harness::*;
use crate::hub::*;
use crate::log::{Audience, BootId, FailureCertainty, LogEpoch, Selection, chunk_of};
use crate::session::{Charge, OutboxLimits, Principal};
use crate::wire::{Close, ConnectionId, Subprotocol, Tombstone, UserId};

use TombstoneLookup::{Absent, Pending};

const WEEK_MS: u64 = 7 * 24 * 3_600_000;

fn found(
    known_from: u64,
    executed: impl IntoIterator<Item = RangeInclusive<u64>>,
) -> TombstoneLookup {
    TombstoneLookup::Found(Tombstone {
        known_from,
        executed: Vec::from_iter(executed),
    })
}

fn close_action(id: &str) -> Action {
    Action::Close {
        selection: Selection::unfiltered(Audience::Connection(ConnectionId::new(id))),
        reason: String::new(),
    }
}

impl World {
    fn tombstone(&self, id: &str) -> TombstoneLookup {
        let id = ConnectionId::new(id);
        self.hub
            .tombstone(&id, Subprotocol::JsonReliable, None, self.now)
    }

    fn publish_under(&mut self, client: &Client, ack_ids: impl IntoIterator<Item = u64>) {
        for ack_id in ack_ids {
            self.round_trip(client, publish(ack_id, "g", "text"));
        }
    }

    fn expire(&mut self, client: &Client) {
        self.lose_socket(client);
        self.wait_ms(RETENTION_MS);
        self.commit_all();
    }

    fn open_extended_as(&mut self, id: &str, user: &str) -> Client {
        let mut session = extended(new_session(id));
        session.identity.user_id = Some(UserId::new(user));
        self.open_with(session)
    }

    /// Opens an extended session of `user`, and a moment later closes it as the application.
    fn leave_tombstone(&mut self, id: &str, user: &str) {
        self.open_extended_as(id, user);
        self.wait_ms(1);
        self.execute(close_action(id)).unwrap();
    }
}

#[test]
fn an_expired_session_leaves_its_executed_ids_through_restarts() {
    let mut world = World::new();
    let ann = world.open_with(extended(new_session("ann")));
    world.publish_under(&ann, 1..=57);
    world.send(&ann, [join(58, "g")]);
    world.fail(FailureCertainty::Definite);
    world.restart_from_checkpoint();
    let ann = world.resume(&ann);
    world.publish_under(&ann, 59..=60);
    world.expire(&ann);

    let expected = found(1, [1..=57, 59..=60]);
    assert_eq!(world.resume_error(&ann), OpenError::Refused);
    assert_eq!(world.tombstone("ann"), expected);
    world.restart();
    assert_eq!(world.tombstone("ann"), expected);
    world.restart_from_checkpoint();
    assert_eq!(world.tombstone("ann"), expected);
}

#[test]
fn a_forgotten_tombstone_stays_away_through_restarts() {
    let mut world = World::new();
    world.leave_tombstone("ann", "user");
    world.leave_tombstone("bob", "user");
    world.write_checkpoint();
    let forget = Action::forget_tombstone(ConnectionId::new("ann"));
    world.execute(forget).unwrap();
    for interrupt in [
        |_: &mut World| {},
        World::restart_from_checkpoint,
        World::restart,
    ] {
        interrupt(&mut world);
        assert_eq!(world.tombstone("ann"), Absent);
        assert_eq!(world.tombstone("bob"), found(1, []));
    }
}

#[test]
fn a_session_that_did_not_ask_costs_no_record_and_leaves_none() {
    let mut world = World::new();
    let ann = world.open("ann");
    world.expire(&ann);
    assert_eq!(world.tombstone("ann"), Absent);
    assert_eq!(
        world.record_summaries().last().unwrap(),
        "ann ended Expired"
    );
}

#[test]
fn a_normal_close_leaves_none_and_a_violation_leaves_one() {
    let mut world = World::new();
    let ann = world.open_with(extended(new_session("ann")));
    world.close_normally(&ann);
    assert_eq!(world.tombstone("ann"), Absent);

    let bob = world.open_with(extended(new_session("bob")));
    world.send(&bob, [publish(1, "g", "text")]);
    world.close(&bob, SocketEnd::Violation(Close::MESSAGE_TOO_LARGE));
    assert_eq!(world.tombstone("bob"), Pending);
    world.commit_all();
    assert_eq!(world.tombstone("bob"), found(1, [1..=1]));
}

#[test]
fn a_session_that_showed_a_rollback_leaves_none() {
    for restarts in [false, true] {
        let mut world = World::new();
        world.open_with(extended(new_session("ann")));
        let options = ResumeOptions {
            received: Some(5),
            ..ResumeOptions::default()
        };
        world.request_resume_with("ann", Subprotocol::JsonReliable, false, options);
        if restarts {
            world.restart_from_checkpoint();
        }
        world.commit_all();
        assert_eq!(world.hub.session_count(), 0);
        assert_eq!(world.tombstone("ann"), Absent);
    }
}

#[test]
fn a_client_that_has_received_more_than_its_ended_session_assigned_gets_none() {
    let mut world = World::new();
    let ann = world.open_with(extended(new_session("ann")));
    world.send_from_app(Selection::unfiltered(Audience::All), "one");
    world.expire(&ann);
    let ask = |seen| {
        world
            .hub
            .tombstone(&ann.id, Subprotocol::JsonReliable, Some(seen), world.now)
    };
    assert_eq!(ask(1), found(1, []));
    assert_eq!(ask(2), Absent);
}

#[test]
fn only_the_highest_sixteen_ranges_are_listed() {
    let odd_ids = |count: u64| (0..count).map(|index| 2 * index + 1);
    for (count, known_from) in [(16, 1), (17, 2), (40, 48)] {
        let mut world = World::new();
        let ann = world.open_with(extended(new_session("ann")));
        world.publish_under(&ann, odd_ids(count).rev());
        world.expire(&ann);
        let listed = odd_ids(count).filter(|id| *id >= known_from);
        assert_eq!(
            world.tombstone("ann"),
            found(known_from, listed.map(|id| id..=id))
        );
    }
}

#[test]
fn known_from_is_above_the_ids_that_the_window_has_forgotten() {
    let settings = HubConfig {
        ack_window_ids: 4,
        ..settings()
    };
    let mut world = World::with_config(settings, usize::MAX);
    let ann = world.open_with(extended(new_session("ann")));
    // The high id is forgotten too, and must not raise the mark.
    world.publish_under(&ann, [1 << 52, 100, 10, 20, 30, 40, 50]);
    world.restart_from_checkpoint();
    let ann = world.resume(&ann);
    world.publish_under(&ann, [102]);
    world.expire(&ann);
    assert_eq!(world.tombstone("ann"), found(101, [102..=102]));
}

#[test]
fn ids_from_two_to_the_52_on_are_not_listed_and_displace_no_range() {
    let mut world = World::new();
    let ann = world.open_with(extended(new_session("ann")));
    let end = 1 << 52;
    world.publish_under(&ann, [0, 1, end - 1, end, u64::MAX]);
    world.publish_under(&ann, (1..40).map(|index| end + 2 * index));
    world.expire(&ann);
    assert_eq!(world.tombstone("ann"), found(1, [1..=1, end - 1..=end - 1]));
}

#[test]
fn a_batch_behind_the_applications_close_is_delivered_and_listed() {
    let mut world = World::new();
    let bob = world.open_in("bob", &["g"]);
    let ann = world.open_with(extended(new_session("ann")));
    world.command(close_action("ann"));
    world.send(
        &ann,
        [
            publish(1, "g", "late"),
            transaction(2, &[("g", "later")], None),
        ],
    );
    world.store();
    world.apply();
    assert_eq!(world.tombstone("ann"), Pending);
    world.commit_all();
    assert_eq!(world.outbox_of(bob.id.as_str()), ["late", "later"]);
    assert_eq!(world.tombstone("ann"), found(1, [1..=2]));
}

#[test]
fn a_batch_in_doubt_that_arrives_after_the_handoff_takes_no_effect() {
    let mut world = World::new();
    world.open_in("bob", &["g"]);
    let ann = world.open_with(extended(new_session("ann")));
    world.send(&ann, [publish(1, "g", "delayed")]);
    let (_, delayed) = world.fail(FailureCertainty::Indefinite);
    world.execute(close_action("ann")).unwrap();
    assert_eq!(world.tombstone("ann"), found(1, []));

    world.log.extend(delayed);
    world.apply();
    assert_eq!(world.outbox_of("bob"), NOTHING);
    assert_eq!(world.tombstone("ann"), found(1, []));
}

#[test]
fn the_handoff_waits_for_an_older_append_that_keeps_the_batch_from_being_fenced() {
    let mut world = World::new();
    let bob = world.open_in("bob", &["g"]);
    let ann = world.open_with(extended(new_session("ann")));
    world.send(&bob, [publish(1, "other", "older")]);
    let older = world.appends.pop_front().unwrap();
    world.send(&ann, [publish(1, "g", "delayed")]);
    let delayed = world.appends.pop_front().unwrap();
    world.execute(close_action("ann")).unwrap();
    assert_eq!(world.tombstone("ann"), Pending);

    world.appends.extend([delayed, older]);
    world.commit_all();
    assert_eq!(world.outbox_of("bob"), ["delayed"]);
    assert_eq!(world.tombstone("ann"), found(1, [1..=1]));
}

#[test]
fn an_overflow_with_a_batch_in_flight_leaves_a_tombstone_that_lists_it() {
    let outbox = OutboxLimits {
        messages_max: 1,
        bytes_max: 1 << 20,
    };
    let mut world = World::with_config(
        HubConfig {
            outbox,
            ..settings()
        },
        usize::MAX,
    );
    let ann = world.open_with(extended(new_session("ann")));
    for text in ["one", "two"] {
        world.command(send_action(Selection::unfiltered(Audience::All), text));
    }
    world.send(&ann, [publish(1, "g", "text")]);
    let batch = world.appends.pop_back().unwrap();
    while world.hub.session_count() > 0 {
        assert_eq!(world.tombstone("ann"), Pending);
        world.store();
        world.apply();
    }
    world.appends.push_front(batch);
    world.commit_all();
    assert_eq!(world.tombstone("ann"), found(1, [1..=1]));
}

#[test]
fn a_resume_that_overflows_before_its_first_frame_does_not_look_refused() {
    let outbox = OutboxLimits {
        messages_max: 1,
        bytes_max: 1 << 20,
    };
    let sessions = [
        (extended(new_session("ann")), "cut"),
        (new_session("ann"), "close 1008"),
    ];
    for (session, expected) in sessions {
        let config = HubConfig {
            outbox,
            ..settings()
        };
        let mut cluster = Cluster::with_config(2, config);
        let ann = cluster.open_with(A, session);
        for _ in 0..3 {
            cluster[B].command(send_action(Selection::unfiltered(Audience::All), "x"));
            cluster.store_next_append(B);
        }
        cluster.catch_up_all();
        assert_eq!(cluster[A].read_frames(&ann), ["close 1008"]);

        // The resume reaches the log before the end, and so cancels it.
        let open = cluster.request_resume(B, &ann);
        cluster.store_next_append(B);
        cluster.commit_all();
        let ann = cluster.take_resumed_client(B, &ann, open);
        assert_eq!(cluster[B].read_frames(&ann), [expected]);
        assert_eq!(cluster[B].hub.session_count(), 0);
    }
}

#[test]
fn a_resumed_socket_that_has_acknowledged_all_its_messages_is_told_of_an_overflow() {
    let outbox = OutboxLimits {
        messages_max: 1,
        bytes_max: 1 << 20,
    };
    let config = HubConfig {
        outbox,
        ..settings()
    };
    let mut world = World::with_config(config, usize::MAX);
    let ann = world.open_with(extended(new_session("ann")));
    let ann = world.resume(&ann);
    let send = || send_action(Selection::unfiltered(Audience::All), "x");
    world.execute(send()).unwrap();
    assert_eq!(world.read_frames(&ann), ["renewed []", "1 x"]);
    world.send(&ann, [acknowledge(1)]);

    for _ in 0..2 {
        world.execute(send()).unwrap();
    }
    assert_eq!(world.read_frames(&ann), ["close 1008"]);
}

#[test]
fn a_restart_makes_a_provisional_tombstone_final_with_the_records_after_its_checkpoint() {
    let mut world = World::new();
    let ann = world.open_with(extended(new_session("ann")));
    world.command(close_action("ann"));
    world.send(&ann, [publish(1, "g", "late")]);
    world.store();
    world.apply();
    world.write_checkpoint();
    world.store();
    assert_eq!(world.tombstone("ann"), Pending);
    world.restart_from_stored_checkpoint();
    assert_eq!(world.tombstone("ann"), found(1, [1..=1]));
}

#[test]
fn every_gateway_waits_for_an_owner_that_has_not_read_the_end() {
    let mut cluster = Cluster::new(3);
    let ann = cluster.open_with(A, extended(new_session("ann")));
    cluster[B].command(close_action("ann"));
    cluster.store_next_append(B);
    cluster[A].send(&ann, [publish(1, "g", "late")]);
    cluster.catch_up(C);
    assert_eq!(cluster[C].tombstone("ann"), Pending);
    cluster.commit_all();
    for node in [A, B, C] {
        assert_eq!(cluster[node].tombstone("ann"), found(1, [1..=1]));
    }
}

#[test]
fn a_handoff_from_before_the_end_does_not_make_a_tombstone_final() {
    let mut cluster = Cluster::new(2);
    let ann = cluster.open_with(A, extended(new_session("ann")));
    cluster.request_resume(B, &ann);
    cluster.store_next_append(B);
    cluster.catch_up(A);
    let old_handoff = cluster[A].appends.pop_back().unwrap();
    assert_eq!(record_summary(&old_handoff.1[0]), "handed off ann");
    let ann = cluster.move_to(A, &ann);
    cluster[A].send(&ann, [publish(1, "g", "late")]);

    cluster[B].command(close_action("ann"));
    cluster.store_next_append(B);
    cluster.log.extend(old_handoff.1);
    cluster.catch_up(B);
    assert_eq!(cluster[B].tombstone("ann"), Pending);
    cluster.commit_all();
    assert_eq!(cluster[B].tombstone("ann"), found(1, [1..=1]));
}

#[test]
fn a_tombstone_is_final_once_its_owner_is_gone() {
    let mut cluster = Cluster::new(2);
    let ann = cluster.open_with(B, extended(new_session("ann")));
    cluster[B].send(&ann, [publish(1, "g", "too late")]);
    cluster[A].command(close_action("ann"));
    cluster.store_next_append(A);
    cluster.catch_up(A);
    assert_eq!(cluster[A].tombstone("ann"), Pending);

    cluster.declare_gone(A, B);
    cluster.store_next_append(A);
    cluster.store_next_append(B);
    cluster.catch_up(A);
    assert_eq!(cluster[A].tombstone("ann"), found(1, []));
}

#[test]
fn an_orphan_that_the_leader_expires_leaves_a_tombstone() {
    let mut cluster = Cluster::new(2);
    let ann = cluster.open_with(B, extended(new_session("ann")));
    cluster[B].send(&ann, [publish(1, "g", "text")]);
    cluster.commit_all();
    cluster.declare_gone(A, B);
    cluster.commit_all();
    cluster[A].wait_ms(RETENTION_MS);
    cluster.commit_all();
    assert_eq!(cluster[A].tombstone("ann"), found(1, [1..=1]));
}

#[test]
fn a_new_epoch_forgets_tombstones_and_its_start_leaves_none() {
    let mut world = World::new();
    world.leave_tombstone("old", "ann");
    world.open_with(extended(new_session("live")));
    world.start();
    let booted = Hub::booted_record_after(BootId(2), world.now, false, 0, Some(LogEpoch(1)));
    world.log.push(Arc::new(booted));
    world.apply();
    assert_eq!(world.hub.session_count(), 0);
    assert_eq!(world.hub.tombstone_count(), 0);
}

/// Returns connection ids that are all in one chunk.
fn ids_of_one_chunk(count: usize) -> Vec<String> {
    let ids = (0..).map(|number| format!("c{number}"));
    Vec::from_iter(
        ids.filter(|id| chunk_of(&ConnectionId::new(id)) == 7)
            .take(count),
    )
}

#[test]
fn a_tombstone_lasts_seven_days() {
    let mut world = World::new();
    let ids = ids_of_one_chunk(2);
    world.leave_tombstone(&ids[0], "ann");
    world.wait_ms(WEEK_MS - 1);
    assert_eq!(world.tombstone(&ids[0]), found(1, []));
    assert!(world.hub.has_tombstones(world.now));

    world.wait_ms(1);
    assert_eq!(world.tombstone(&ids[0]), Absent);
    assert!(!world.hub.has_tombstones(world.now));
    world.leave_tombstone(&ids[1], "ann");
    assert_eq!(world.hub.tombstone_count(), 1);
}

#[test]
fn in_a_full_chunk_the_user_with_the_most_loses_their_oldest() {
    let mut world = World::new();
    let ids = ids_of_one_chunk(302);
    world.leave_tombstone(&ids[0], "ann");
    for id in &ids[1..100] {
        world.leave_tombstone(id, "mallory");
    }
    assert_eq!(world.tombstone(&ids[1]), found(1, []));

    for id in &ids[100..301] {
        world.leave_tombstone(id, "mallory");
    }
    world.restart_from_checkpoint();
    world.leave_tombstone(&ids[301], "bob");
    let kept = ids.iter().filter(|id| world.tombstone(id) != Absent);
    let expected = [&ids[..1], &ids[203..]].concat();
    assert_eq!(Vec::from_iter(kept.cloned()), expected);
}

#[test]
fn the_order_in_which_one_record_ends_sessions_does_not_decide_which_tombstones_are_kept() {
    let kept_after_opening = |ids: &[String]| {
        let mut world = World::new();
        for id in ids {
            world.open_extended_as(id, "ann");
        }
        let close = Action::Close {
            selection: Selection::unfiltered(Audience::User(UserId::new("ann"))),
            reason: String::new(),
        };
        world.execute(close).unwrap();
        BTreeSet::from_iter(
            ids.iter()
                .filter(|id| world.tombstone(id) != Absent)
                .cloned(),
        )
    };
    let mut ids = ids_of_one_chunk(120);
    let kept = kept_after_opening(&ids);
    ids.reverse();
    assert_eq!(kept.len(), 100);
    assert_eq!(kept, kept_after_opening(&ids));
}

#[test]
fn tombstones_are_charged_and_a_pool_that_they_fill_takes_no_more() {
    let mut world = World::with_config(settings(), 1 << 20);
    let before = world.budget.hub_state().used();
    world.leave_tombstone("first", "ann");
    assert!((100..200).contains(&(world.budget.hub_state().used() - before)));

    let capacity = world.budget.hub_state().capacity();
    let _others = world.fill_hub_state(Principal::TOMBSTONES, capacity);
    world.leave_tombstone("second", "ann");
    assert_eq!(world.tombstone("second"), Absent);
}

/// Returns a hub whose own tombstones have filled the pool for hub-wide state, and the charge that keeps the pool small.
fn hub_with_full_pool() -> (World, Charge) {
    let mut world = World::with_config(settings(), 1 << 20);
    let capacity = world.budget.hub_state().capacity();
    let rest = world.fill_hub_state(Principal::TOMBSTONES, capacity - 10_000);
    for number in 0..100 {
        world.leave_tombstone(&format!("busy{number}"), "ann");
    }
    world.commit_all();
    assert_eq!(world.tombstone("busy0"), found(1, []));
    assert_eq!(world.tombstone("busy99"), Absent);
    (world, rest)
}

#[test]
fn expired_tombstones_make_room_in_an_idle_hub() {
    let (mut world, _rest) = hub_with_full_pool();
    world.wait_ms(4 * WEEK_MS);
    world.commit_all();
    assert_eq!(world.hub.tombstone_count(), 0);
    world.leave_tombstone("next", "ann");
    assert_eq!(world.tombstone("next"), found(1, []));
}

#[test]
fn expired_tombstones_make_room_after_a_restart() {
    for restart in [World::restart, World::restart_from_checkpoint] {
        let (mut world, _rest) = hub_with_full_pool();
        world.now = world.now.plus_ms(4 * WEEK_MS);
        restart(&mut world);
        assert_eq!(world.hub.tombstone_count(), 0);
        world.leave_tombstone("next", "ann");
        assert_eq!(world.tombstone("next"), found(1, []));
    }
}

#[test]
fn only_expired_tombstones_are_dropped_and_an_idle_hub_writes_one_record_a_minute_for_them() {
    let mut world = World::new();
    for number in 0..20 {
        world.leave_tombstone(&format!("early{number}"), "ann");
        world.wait_ms(1_000);
    }
    world.wait_ms(3_600_000);
    world.leave_tombstone("late", "ann");
    world.commit_all();
    let records = world.log.len();

    world.wait_ms(WEEK_MS - 3_700_000);
    for _ in 0..300 {
        world.wait_ms(1_000);
        world.commit_all();
    }
    assert_eq!(world.log.len(), records + 2);
    assert_eq!(world.hub.tombstone_count(), 1);
    assert_eq!(world.tombstone("late"), found(1, []));
    world.restart();
    assert_eq!(world.hub.tombstone_count(), 1);
}

/// Prints the figures for `docs/operations/sizing.md`.
#[test]
#[ignore = "takes two minutes"]
#[allow(clippy::print_stdout, reason = "the figures are its result")]
fn manual_100_000_tombstones_take_at_most_17_mb() {
    const COUNT: usize = 100_000;

    let mut world = World::new();
    let before = world.budget.hub_state().used();
    let mut random = 1_u128;
    while world.hub.tombstone_count() < COUNT {
        random = random.wrapping_mul(0x2360_ed05_1fc6_5da4_4385_df64_9fcc_f645);
        let id = format!("{random:032x}");
        let client = world.open_extended_as(&id, &id);
        world.publish_under(&client, [1]);
        world.execute(close_action(&id)).unwrap();
    }
    world.write_checkpoint();

    let memory_bytes = world.budget.hub_state().used() - before;
    let stored_bytes: usize = world.checkpoint.values().map(|(_, part)| part.len()).sum();
    println!("{memory_bytes} bytes of memory, and {stored_bytes} in a whole checkpoint");
    assert!(memory_bytes <= 17_000_000);
}
