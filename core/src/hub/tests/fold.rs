//! R2, R5 and R11: replaying a log gives the same state as folding it live.

use super::harness::*;
use crate::hub::{Hub, HubConfig, Input, NewSession, OpenError, SocketEnd};
use crate::log::{Audience, BootId, EndReason, HubTime, Offset, Selection, Time};
use crate::session::OutboxLimits;
use crate::wire::{Subprotocol, Upstream};

#[test]
fn r2_ids_are_the_same_after_a_restart_jumps_included() {
    let mut world = World::new();
    let alice = world.open("alice");
    let bob = world.open_in("bob", &["g"]);
    for n in 0..5 {
        world.send(&alice, (0..100).map(|m| publish(n * 100 + m, "g", "m")));
        world.commit_all();
    }
    let before = world.read_frames(&bob);
    assert_eq!(before.len(), 500);
    assert_eq!(
        (&*before[127], &*before[128], &*before[256]),
        ("128 m", "429 m", "857 m")
    );
    world.restart();
    let bob = world.resume(&bob);
    assert_eq!(world.read_frames(&bob), before);
    let last: u64 = before[499].split(' ').next().unwrap().parse().unwrap();
    world.round_trip(&bob, publish(1, "g", "next"));
    let next = format!("{} next", last + 1);
    world.restart();
    let bob = world.resume(&bob);
    assert_eq!(world.read_frames(&bob)[500..], [next]);
}

#[test]
fn r2_deliveries_to_a_doomed_session_count() {
    let limits = OutboxLimits {
        messages_max: 2,
        bytes_max: 1000,
    };
    let mut world = World::with_config(
        HubConfig {
            outbox: limits,
            ..settings()
        },
        usize::MAX,
    );
    let alice = world.open("alice");
    let bob = world.open_in("bob", &["g"]);
    for n in 1..=5 {
        world.send(&alice, [publish(n, "g", "m")]);
        let batch = world
            .appends
            .iter()
            .position(|(_, records)| record_summary(&records[0]).starts_with("alice"));
        world.appends.swap(0, batch.unwrap());
        world.store();
        world.apply();
    }
    let key = bob.attachment.session.key;
    let has_counted_all =
        |world: &World| format!("{:?}", world.hub.sessions[key].outbox.lock()).contains("last: 5");
    assert!(
        has_counted_all(&world),
        "{:?}",
        world.hub.sessions[key].outbox.lock()
    );
}

#[test]
fn r5_replay_ends_no_session_until_the_hub_is_live() {
    let limits = OutboxLimits {
        messages_max: 2,
        bytes_max: 1000,
    };
    let mut world = World::with_config(
        HubConfig {
            outbox: limits,
            ..settings()
        },
        usize::MAX,
    );
    let alice = world.open("alice");
    let bob = world.open_in("bob", &["g"]);
    // Exceeds the doubled limit that applies after a restart.
    world.send(&alice, (1..=5).map(|n| publish(n, "g", "m")));
    world.store();
    world.apply();
    assert_eq!(
        world.appends.len(),
        1,
        "bob's end, which a crash keeps from the log"
    );
    world.start();
    world.now = world.now.plus_ms(100 * RETENTION_MS);
    world.apply();
    world.wait_ms(0);
    assert_eq!(
        (world.hub.session_count(), world.pending_record_count()),
        (2, 0),
        "neither overflow nor expiry is decided"
    );
    world.boot();
    assert_eq!(world.resume_error(&bob), OpenError::Unavailable);
    world.commit_all();
    assert_eq!(
        world.record_summaries().last().unwrap(),
        &ended_summary("bob", EndReason::OutboxFull)
    );
    assert_eq!(world.hub.session_count(), 1);
    world.resume(&alice);
}

#[test]
fn r5_time_to_live_counts_from_the_records_time_and_is_checked_on_transmit() {
    let mut world = World::new();
    let alice = world.open("alice");
    let bob = world.open_in("bob", &["g"]);
    world.lose_socket(&bob);
    let with_ttl = |n, seconds| match publish(n, "g", "short") {
        Upstream::SendToGroup {
            group,
            payload,
            metadata,
            ack_id,
            no_echo,
            ..
        } => Upstream::SendToGroup {
            group,
            payload,
            metadata,
            ack_id,
            no_echo,
            ttl_seconds: seconds,
            age_seconds: 0,
            is_latest: false,
        },
        other => other,
    };
    world.send(
        &alice,
        [
            with_ttl(1, 10),
            with_ttl(2, 11),
            publish(3, "g", "for ever"),
        ],
    );
    world.commit_all();
    world.now = world.now.plus_ms(10_000);
    world.restart();
    let bob = world.resume(&bob);
    assert_eq!(world.read_frames(&bob), ["2 short", "3 for ever"]);
}

#[test]
fn r5_the_times_of_records_never_decrease() {
    let mut world = World::new();
    let alice = world.open("alice");
    for n in 0..10 {
        world.now = Time(START.0 - n * 1_000);
        world.round_trip(&alice, join(n, "g"));
    }
    world.now = Time(START.0 + 5_000);
    world.round_trip(&alice, join(10, "g"));
    world.now = Time(START.0 - 5_000);
    world.lose_socket(&alice);
    world.wait_ms(RETENTION_MS);
    world.commit_all();
    world.now = Time(START.0 - 10_000);
    world.start();
    world.apply();
    world.boot();
    world.open("bob");
    let times: Vec<Time> = world.log.iter().map(|record| record.time).collect();
    let boots = world
        .record_summaries()
        .iter()
        .rposition(|body| body == "booted")
        .unwrap();
    assert!(
        times[..boots].is_sorted() && times[boots + 1..].is_sorted(),
        "{times:?}"
    );
    assert!(times[boots + 1] >= times[boots - 1]);
}

#[test]
fn a_boot_ends_plain_sessions_and_detaches_reliable_ones_with_retention_from_its_own_time() {
    let mut world = World::new();
    let alice = world.open_in("alice", &["g"]);
    world.open_with(NewSession {
        groups: vec![group("g")],
        ..new_session_with_user("plain", Subprotocol::Json, "u")
    });
    world.open_with(new_session_with_user("raw", Subprotocol::Raw, "u"));
    let bob = world.open("bob");
    world.lose_socket(&bob);
    world.wait_ms(RETENTION_MS - 1);
    world.restart();
    assert_eq!(world.hub.session_count(), 2);
    world.wait_ms(RETENTION_MS - 1);
    assert_eq!(
        world.pending_record_count(),
        0,
        "the time that bob had waited in the earlier boot does not count"
    );
    let alice = world.resume(&alice);
    assert_eq!(
        world.round_trip(&alice, publish(1, "g", "hi")),
        ["1 hi", "ack 1"]
    );
    world.wait_ms(1);
    world.commit_all();
    assert_eq!(
        world.record_summaries().last().unwrap(),
        &ended_summary("bob", EndReason::Expired)
    );
    assert_eq!(world.hub.session_count(), 1);
}

#[test]
fn an_ended_session_stays_ended_after_a_restart() {
    let mut world = World::new();
    let alice = world.open("alice");
    world.close(&alice, SocketEnd::ClosedNormally);
    world.commit_all();
    world.restart();
    assert_eq!(
        (world.resume_error(&alice), world.hub.session_count()),
        (OpenError::Refused, 0)
    );
}

#[test]
fn after_a_crash_lost_requests_are_executed_and_stored_ones_are_duplicates() {
    let mut world = World::new();
    let alice = world.open_in("alice", &["g"]);
    world.send(&alice, [publish(1, "g", "stored"), publish(2, "g", "lost")]);
    world.store();
    world.log.pop();
    world.restart();
    let alice = world.resume(&alice);
    world.send(
        &alice,
        [
            acknowledge(0),
            publish(1, "g", "stored"),
            publish(2, "g", "lost"),
        ],
    );
    world.commit_all();
    assert_eq!(
        world.read_frames(&alice),
        ["1 stored", "ack 1 Duplicate", "2 lost", "ack 2"]
    );
}

#[test]
fn another_process_that_boots_takes_over() {
    let mut world = World::new();
    let alice = world.open_in("alice", &["g"]);
    let boot = Hub::booted_record(BootId(77), world.now, false);
    world.log.push(boot.into());
    world.apply();
    assert!(!world.hub.is_live());
    assert_eq!(
        world.read_frames(&alice),
        ["cut"],
        "it is attached to nobody any more"
    );
    world.send(&alice, [publish(1, "g", "stale")]);
    world.wait_ms(10 * RETENTION_MS);
    assert_eq!(
        (world.pending_record_count(), world.resume_error(&alice)),
        (0, OpenError::Unavailable)
    );
}

/// The original gateway may still be serving these sessions.
#[test]
fn a_boot_from_a_backup_ends_all_sessions_and_queues_their_notifications() {
    let mut world = World::new();
    world.notify_disconnected = true;
    let alice = world.open_in("alice", &["g"]);
    world.round_trip(&alice, publish(None, "g", "hi"));
    let boot = Hub::booted_record_after(
        BootId(77),
        world.now,
        true,
        0,
        Some(crate::log::LogEpoch(0)),
    );
    world.log.push(boot.into());
    world.apply();
    assert_eq!(
        (world.hub.session_count(), world.hub.pending_notifications()),
        (0, 1)
    );
    assert!(!world.hub.is_idle(), "a notification is pending");
    assert_eq!(
        world.resume_error(&alice),
        OpenError::Unavailable,
        "this boot is not the owner any more"
    );
}

#[test]
fn already_applied_records_are_ignored() {
    let mut world = World::new();
    let alice = world.open_in("alice", &["g"]);
    world.round_trip(&alice, publish(None, "g", "hi"));
    world.restart();
    let alice = world.resume(&alice);
    assert_eq!(world.read_frames(&alice), ["1 hi"]);
    for from in 0..world.log.len() {
        let batch = (from..world.log.len())
            .map(|n| (Offset(n as u64), world.log[n].clone()))
            .collect();
        world.handle(Input::Records(batch));
    }
    assert!(world.hub.is_live());
    assert_eq!(
        (world.read_frames(&alice), world.hub.session_count()),
        (vec![], 1)
    );
    world.send(&alice, [acknowledge(1)]);
    assert_eq!(
        world.round_trip(&alice, publish(1, "g", "ho")),
        ["2 ho", "ack 1"]
    );
}

#[test]
fn a_boot_with_an_earlier_timestamp_takes_effect_at_the_logs_time() {
    let mut world = World::new();
    let alice = world.open("alice");
    world.open_with(new_session_with_user("plain", Subprotocol::Json, "u"));
    world.wait_ms(7_000_000);
    world.round_trip(&alice, join(1, "g"));
    let last = world.now;
    world.notify_disconnected = true;
    world.now = START;
    world.start();
    world.apply();
    assert_eq!(world.hub.time(), last);
    world.boot();
    assert_eq!(world.log.last().unwrap().time, START);
    assert_eq!(world.hub.time(), last);
    assert_eq!(
        world.hub.poll_timeout(),
        Some(last.plus_ms(RETENTION_MS)),
        "alice waits from then on"
    );
    let notification: Vec<_> = world
        .disconnected
        .iter()
        .map(|disconnected| disconnected.time)
        .collect();
    assert_eq!(notification, [last]);
    world.now = HubTime::start(START, last).at(START);
    world.wait_ms(RETENTION_MS - 1);
    assert_eq!(world.pending_record_count(), 0);
    world.wait_ms(1);
    world.commit_all();
    assert_eq!(
        world.record_summaries().last().unwrap(),
        &ended_summary("alice", EndReason::Expired)
    );
}

#[test]
fn a_duplicate_boot_record_is_ignored() {
    let mut world = World::new();
    let alice = world.open_in("alice", &["g"]);
    let boot = world.log[0].clone();
    world.log.push(boot);
    world.apply();
    assert!(world.hub.is_live());
    assert_eq!(world.hub.poll_timeout(), None);
    assert_eq!(
        world.round_trip(&alice, publish(1, "g", "hi")),
        ["1 hi", "ack 1"]
    );
}

#[test]
fn sequence_ids_jump_after_four_mebibytes_in_few_messages() {
    let outbox = OutboxLimits {
        messages_max: 100,
        bytes_max: 8 << 20,
    };
    let mut world = World::with_config(
        HubConfig {
            outbox,
            ..settings()
        },
        usize::MAX,
    );
    let alice = world.open("alice");
    for _ in 0..5 {
        world.send_from_app(Selection::unfiltered(Audience::All), &"x".repeat(1 << 20));
    }
    let last = alice
        .attachment
        .outbox
        .lock()
        .unacknowledged()
        .map(|(id, _)| id)
        .last();
    assert_eq!(last, Some(305));
}
