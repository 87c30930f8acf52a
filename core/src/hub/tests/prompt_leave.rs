//! The short retention after a close frame without a code, and the end of a session that nobody can resume.

use super::cluster::*;
use super::harness::*;
use crate::hub::{HubConfig, Input, SocketEnd};
use crate::session::testing::take_connected;

const SHORT_RETENTION_MS: u64 = 10_000;

/// Asserts that the hub's only session ends exactly `ms` from now.
#[track_caller]
fn assert_ends_after(world: &mut World, ms: u64) {
    for (wait_ms, sessions) in [(ms - 1, 1), (1, 0)] {
        world.wait_ms(wait_ms);
        world.commit_all();
        assert_eq!(world.hub.session_count(), sessions);
    }
}

#[test]
fn only_a_close_without_a_code_shortens_the_retention() {
    for (end, ms) in [
        (SocketEnd::ClosedWithoutCode, SHORT_RETENTION_MS),
        (SocketEnd::Closed, RETENTION_MS),
        (SocketEnd::Lost, RETENTION_MS),
    ] {
        let mut world = World::new();
        let alice = world.open("alice");
        world.close(&alice, end);
        assert_ends_after(&mut world, ms);
    }
}

#[test]
fn a_close_that_completes_later_shortens_the_retention_unless_the_client_has_resumed() {
    for (has_resumed, ms) in [(false, SHORT_RETENTION_MS), (true, RETENTION_MS)] {
        let mut world = World::new();
        let alice = world.open("alice");
        world.close(&alice, SocketEnd::Closed);
        if has_resumed {
            let resumed = world.resume(&alice);
            world.lose_socket(&resumed);
        }
        world.close(&alice, SocketEnd::ClosedWithoutCode);
        assert_ends_after(&mut world, ms);
    }
}

#[test]
fn a_close_without_a_code_never_lengthens_the_retention() {
    let mut world = World::with_config(
        HubConfig {
            session_retention_seconds: 3,
            ..settings()
        },
        usize::MAX,
    );
    let alice = world.open("alice");
    world.close(&alice, SocketEnd::ClosedWithoutCode);
    assert_ends_after(&mut world, 3_000);
}

#[test]
fn a_client_that_resumes_in_time_loses_nothing_and_has_the_full_retention_again() {
    let mut world = World::new();
    let alice = world.open_in("alice", &["g"]);
    world.close(&alice, SocketEnd::ClosedWithoutCode);
    world.send_from_app(to_group("g"), "a");
    world.wait_ms(SHORT_RETENTION_MS - 1);
    let alice = world.resume(&alice);
    assert_eq!(world.read_frames(&alice), ["1 a"]);
    world.lose_socket(&alice);
    assert_ends_after(&mut world, RETENTION_MS);
}

#[test]
fn a_restart_or_an_isolation_restores_the_full_retention() {
    let isolate = |world: &mut World| {
        world.handle(Input::SetIsolated(true));
        world.wait_ms(SHORT_RETENTION_MS);
        world.handle(Input::SetIsolated(false));
    };
    for interrupt in [World::restart, World::restart_from_checkpoint, isolate] {
        let mut world = World::new();
        let alice = world.open("alice");
        world.close(&alice, SocketEnd::ClosedWithoutCode);
        interrupt(&mut world);
        assert_ends_after(&mut world, RETENTION_MS);
    }
}

#[test]
fn a_session_whose_gateway_is_gone_has_the_full_retention() {
    let mut cluster = Cluster::new(2);
    let alice = cluster.open(B, "alice");
    cluster[B].close(&alice, SocketEnd::ClosedWithoutCode);
    cluster.declare_gone(A, B);
    cluster.commit_all();
    assert_ends_after(&mut cluster[A], RETENTION_MS);
}

#[test]
fn a_session_ends_with_its_socket_if_connected_was_never_sent() {
    for end in [
        SocketEnd::Lost,
        SocketEnd::Closed,
        SocketEnd::ClosedWithoutCode,
    ] {
        let mut world = World::new();
        let alice = world.open_with(new_session("alice"));
        let session = alice.attachment.session;
        world.handle(Input::SocketClosed { session, end });
        world.commit_all();
        assert_eq!(world.hub.session_count(), 0);
    }
}

#[test]
fn a_session_stays_if_connected_is_being_written_when_its_socket_is_lost() {
    let mut world = World::new();
    let alice = world.open_with(new_session("alice"));
    take_connected(&alice.attachment.outbox, alice.attachment.session.attach_id);
    world.close(&alice, SocketEnd::Lost);
    assert_ends_after(&mut world, RETENTION_MS);
}

#[test]
fn a_session_stays_if_a_resume_is_lost_before_it_has_repeated_connected() {
    let mut world = World::new();
    let alice = world.open("alice");
    world.round_trip(&alice, super::streams::start("s"));
    world.lose_socket(&alice);
    let session = world.resume(&alice).attachment.session;
    let end = SocketEnd::Lost;
    world.handle(Input::SocketClosed { session, end });
    world.commit_all();
    let alice = world.resume(&alice);
    assert_eq!(world.read_frames(&alice), ["connected"]);
}
