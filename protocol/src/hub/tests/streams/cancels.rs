//! The application cancels streams, however they were opened and however fast their writers are.

use super::appends::{cancel, end_of, last_parts, named, parts};
use super::*;
use crate::hub::CommandError;

const CANCELLED: Option<ErrorName> = Some(ErrorName::Cancelled);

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
