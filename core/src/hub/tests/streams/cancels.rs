//! The application cancels streams, however they were opened and however fast their writers are.

use xxhash_rust::xxh3::xxh3_64;

use super::appends::{cancel, cancel_for, end_of, failure, last_parts, named, parts};
use super::*;
use crate::hub::features::streams::cancels::Cancels;
use crate::hub::output::CommandResult;
use crate::hub::{CommandError, FINISHED_STREAMS_MAX, PENDING_CANCELS_MAX};
use crate::log::{HubCheckpoint, Offset, Stream, Time};

const CANCELLED: Option<ErrorName> = Some(ErrorName::Cancelled);
const PENDING: CommandResult = Ok(CommandOutcome::Pending {
    is_duplicate: false,
});

#[test]
fn a_cancel_ends_all_of_the_groups_streams_with_its_id_and_no_other() {
    let (mut world, alice, bob) = streaming();
    let carol = world.open("carol");
    let elsewhere = start_with("s", None, |options| options.group = group("other"));
    world.round_trip(&carol, elsewhere);
    world.append(&parts(1, "x y")).unwrap();
    world.append(&named("t", parts(1, ""))).unwrap();
    world.read_frames(&bob);
    assert_eq!(world.execute(cancel()), Ok(CommandOutcome::Executed));
    assert_eq!(
        world.read_frames(&bob),
        ["4 s#3 end Cancelled", "5 s#2 end Cancelled"]
    );
    assert_eq!(world.read_frames(&alice), ["closed s Cancelled"]);
    for request in [parts(1, "x y"), parts(3, "z"), last_parts(3, "")] {
        assert_eq!(end_of(world.append(&request)), CANCELLED);
    }
    assert_eq!(world.hub.open_stream_count(), 2);
    assert_eq!(world.execute(cancel()), Err(CommandError::Outdated));
}

#[test]
fn parts_before_the_cancel_are_published_and_those_after_it_are_not() {
    let (mut world, _, bob) = world();
    world.append(&parts(1, "a")).unwrap();
    world.begin_append(&parts(2, "b"));
    world.command(cancel());
    world.store();
    world.apply();
    let late = [parts(3, "c"), last_parts(3, "")].map(|request| world.begin_append(&request));
    let second = world.command(cancel());
    world.store();
    world.apply();
    assert_eq!(end_of(world.append(&parts(3, "c"))), CANCELLED);
    world.commit_all();
    for command in late.into_iter().chain([second]) {
        assert_eq!(world.command_results[&command], Err(CommandError::Outdated));
    }
    assert_eq!(
        world.read_frames(&bob),
        ["1 s#1 a", "2 s#2 b", "3 s#3 end Cancelled"]
    );
}

#[test]
fn a_fast_session_neither_outruns_a_cancel_nor_gets_an_ack_for_a_lost_part() {
    let (mut world, alice, bob) = streaming();
    world.command(cancel());
    world.send(&alice, [part("s", 2, "b"), end("s")]);
    world.commit_all();
    assert_eq!(world.read_frames(&bob), ["2 s#2 end Cancelled"]);
    let mut frames = world.read_frames(&alice);
    frames.retain(|frame| frame != "next s 2");
    assert_eq!(frames, ["closed s Cancelled"]);
}

#[test]
fn the_writer_learns_of_a_cancel_with_its_next_part_and_a_restart_ends_the_stream() {
    let (mut world, alice, bob) = streaming();
    world.command(cancel());
    world.store();
    world.apply();
    world.send(&alice, [part("s", 2, "b")]);
    assert_eq!(world.read_frames(&alice), ["closed s Cancelled"]);
    world.restart_from_checkpoint();
    world.commit_all();
    assert_eq!(
        world.read_after_restart(&bob),
        ["1 s#1 a", "2 s#2 end Cancelled"]
    );
}

#[test]
fn a_cancel_that_precedes_an_idle_timeout_in_the_log_names_the_end() {
    let (mut world, _, bob) = world();
    world.append(&parts(1, "a")).unwrap();
    world.command(cancel());
    world.wait_ms(IDLE_MS);
    assert_eq!(world.appends.len(), 2);
    world.commit_all();
    assert_eq!(world.read_frames(&bob), ["1 s#1 a", "2 s#2 end Cancelled"]);
}

#[test]
fn a_pending_cancel_ends_the_next_stream_as_it_opens_and_no_other() {
    let (mut world, alice, bob) = world();
    assert_eq!(world.execute(cancel_for(60)), PENDING);
    assert!(world.hub.has_lasting_state(world.now));
    let elsewhere = start_with("s", None, |options| options.group = group("other"));
    let carol = world.open("carol");
    assert_eq!(world.round_trip(&carol, elsewhere), ["next s 1"]);
    assert_eq!(world.round_trip(&alice, start("t")), ["next t 1"]);

    // Neither the start, nor its repeat, nor a part is acknowledged.
    let requests = [start("s"), start("s"), part("s", 1, "a"), end("s")];
    assert_eq!(
        exchange(&mut world, &alice, requests),
        ["closed s Cancelled"]
    );
    assert_eq!(world.read_frames(&bob), ["1 s#1 end Cancelled"]);
    assert_eq!(world.append(&last_parts(1, "x")), Ok(2));
}

#[test]
fn a_pending_cancel_survives_restarts_until_its_time_ends() {
    for restart in [World::restart, World::restart_from_checkpoint] {
        for (wait_ms, is_cancelled) in [(59_999, true), (60_000, false)] {
            let mut world = World::new();
            assert_eq!(world.execute(cancel_for(60)), PENDING);
            assert_eq!(world.execute(cancel_for(1)), PENDING);
            restart(&mut world);
            wait_and_commit(&mut world, wait_ms);
            assert_eq!(world.hub.has_lasting_state(world.now), is_cancelled);
            assert_eq!(world.append(&parts(1, "a")).is_err(), is_cancelled);
            assert_eq!(world.hub.pending_cancel_count(), 0);
        }
    }
}

#[test]
fn nothing_is_kept_for_a_stream_that_is_known_to_be_complete_or_cancelled() {
    type Finish = fn(&mut World, &Client);
    let cases: [(Finish, bool); 6] = [
        (
            |world, alice| _ = exchange(world, alice, [start("s"), end("s")]),
            false,
        ),
        (|world, _| _ = world.append(&last_parts(1, "a")), false),
        (
            |world, alice| {
                world.round_trip(alice, start("s"));
                assert_eq!(world.execute(cancel_for(60)), Ok(CommandOutcome::Executed));
            },
            false,
        ),
        (
            |world, alice| {
                world.execute(cancel_for(60)).unwrap();
                world.round_trip(alice, start("s"));
            },
            false,
        ),
        (
            |world, alice| {
                exchange(world, alice, [start("s"), end("s")]);
                world.append(&parts(1, "again")).unwrap();
                world.append(&failure("no")).unwrap();
            },
            true,
        ),
        (
            |world, alice| {
                exchange(world, alice, [start("s"), end("s")]);
                wait_and_commit(world, 300_000);
            },
            true,
        ),
    ];
    for (index, (finish, is_kept)) in cases.into_iter().enumerate() {
        let (mut world, alice, _) = world();
        finish(&mut world, &alice);
        world.restart_from_checkpoint();
        let expected = if is_kept {
            PENDING
        } else {
            Err(CommandError::Outdated)
        };
        assert_eq!(world.execute(cancel_for(60)), expected, "case {index}");
        assert_eq!(world.hub.pending_cancel_count(), usize::from(is_kept));
    }
}

#[test]
fn the_retry_of_a_cancel_gets_its_first_outcome_and_keeps_nothing() {
    let (mut world, alice, _) = world();
    let retry = |world: &mut World, id| world.execute_with(cancel_for(60), request_key(id), None);
    assert_eq!(retry(&mut world, 1), PENDING);
    world.round_trip(&alice, start("s"));
    assert_eq!(
        retry(&mut world, 1),
        Ok(CommandOutcome::Pending { is_duplicate: true })
    );
    world.append(&parts(1, "a")).unwrap();
    assert_eq!(retry(&mut world, 2), Ok(CommandOutcome::Executed));
    assert_eq!(retry(&mut world, 2), Ok(CommandOutcome::Duplicate));
    assert_eq!(world.hub.pending_cancel_count(), 0);
}

fn stream_in(name: &str, number: usize) -> Stream {
    Stream {
        connection_id: None,
        user_id: None,
        id: StreamId::new(&number.to_string()),
        options: StreamOptions::new(group(name)),
        remember_seconds: 60,
        client: None,
        address: None,
    }
}

#[test]
fn a_name_with_the_xxh3_of_another_does_not_share_its_marks() {
    let [victim, crafted] = ["annhcvn", "nI0OBcAv"];
    assert_eq!(xxh3_64(victim.as_bytes()), xxh3_64(crafted.as_bytes()));
    let stream = |name: &str, id: &str| Stream {
        id: StreamId::new(id),
        ..stream_in(name, 0)
    };
    let own = stream(victim, victim);
    let group = &own.options.group;
    for other in [stream(crafted, victim), stream(victim, crafted)] {
        let mut cancels = Cancels::default();
        cancels.add(group, &own.id, 60, Offset(1), Time(0));
        assert!(!cancels.on_start(&other, Time(0)));
        cancels.on_finish(&other, Offset(2), Time(0));
        assert_eq!(cancels.finished_at(group, &own.id, Time(0)), None);
        assert!(cancels.on_start(&own, Time(0)));
    }
}

#[test]
fn above_the_limit_the_group_with_the_most_loses_its_oldest_pending_cancel() {
    let half = PENDING_CANCELS_MAX / 2;
    let mut streams = vec![stream_in("quiet", 0)];
    streams.extend((0..half - 1).map(|number| stream_in("older", number)));
    streams.extend((0..half).map(|number| stream_in("larger", number)));
    streams.extend((1..3).map(|number| stream_in("quiet", number)));
    let mut cancels = Cancels::default();
    for (stream, offset) in streams.iter().zip(0..) {
        if offset == PENDING_CANCELS_MAX as u64 {
            let mut checkpoint = HubCheckpoint::default();
            cancels.save(&mut checkpoint);
            cancels = Cancels::restore(&checkpoint);
        }
        cancels.add(
            &stream.options.group,
            &stream.id,
            60,
            Offset(offset),
            Time(0),
        );
    }
    assert_eq!(cancels.pending_count(), PENDING_CANCELS_MAX);
    streams.retain(|stream| !cancels.on_start(stream, Time(0)));
    // After the first, two groups have equally many.
    assert_eq!(streams, [stream_in("older", 0), stream_in("larger", 0)]);
}

#[test]
fn above_the_limit_the_first_finished_stream_is_forgotten() {
    let mut cancels = Cancels::default();
    for number in 0..=FINISHED_STREAMS_MAX {
        cancels.on_finish(&stream_in("g", number), Offset(0), Time(number as u64));
    }
    let is_known = |id| {
        cancels
            .finished_at(&group("g"), &StreamId::new(id), Time(0))
            .is_some()
    };
    assert_eq!(["0", "1"].map(is_known), [false, true]);
}
