//! R7, R8 and R9: appends that fail or whose outcome is unknown.

use super::harness::*;
use crate::hub::{CommandError, CommandOutcome, OpenError, SocketEnd};
use crate::log::FailureCertainty::{Definite, Indefinite};
use crate::log::{EndReason, Permission};

/// A duration longer than the retry delay of a failed append.
const PAST_RETRY_DELAY_MS: u64 = 1_000;

#[test]
fn a_definite_failure_is_answered_and_the_same_request_may_be_sent_again() {
    let mut world = World::new();
    let alice = world.open_in("alice", &["g"]);
    world.send(
        &alice,
        [
            publish(1, "g", "hi"),
            join(2, "h"),
            publish(None, "g", "lost"),
        ],
    );
    world.fail(Definite);
    assert_eq!(
        world.read_frames(&alice),
        ["ack 1 InternalServerError", "ack 2 InternalServerError"]
    );
    world.wait_ms(PAST_RETRY_DELAY_MS);
    assert_eq!(world.pending_record_count(), 0, "only the client retries");
    world.send(&alice, [publish(1, "g", "hi"), join(2, "h")]);
    world.commit_all();
    assert_eq!(world.read_frames(&alice), ["1 hi", "ack 1", "ack 2"]);
}

#[test]
fn r7_after_an_indefinite_failure_nothing_later_is_appended_until_it_is_resolved() {
    let mut world = World::new();
    let alice = world.open_in("alice", &["g"]);
    world.send(&alice, [publish(1, "g", "a"), publish(2, "g", "b")]);
    world.send(&alice, [publish(3, "g", "c")]);
    let (_, first) = world.fail(Indefinite);
    assert_eq!(
        (world.read_frames(&alice), world.pending_record_count()),
        (vec![], 0)
    );
    world.send(&alice, [publish(4, "g", "d")]);
    world.wait_ms(PAST_RETRY_DELAY_MS);
    assert_eq!(world.appends.len(), 1);
    assert_eq!(
        world.appends[0].1, first,
        "the same records under the same keys"
    );
    world.commit_all();
    let expected = [
        "1 a", "ack 1", "2 b", "ack 2", "3 c", "ack 3", "4 d", "ack 4",
    ];
    assert_eq!(world.read_frames(&alice), expected);
}

#[test]
fn r7_queued_publishes_do_not_overtake_a_failed_one() {
    let mut world = World::new();
    let alice = world.open_in("alice", &["g"]);
    world.send(&alice, [publish(1, "g", "a")]);
    world.send(&alice, [publish(2, "g", "b")]);
    world.fail(Definite);
    world.commit_all();
    assert_eq!(
        world.read_frames(&alice),
        ["ack 1 InternalServerError", "ack 2 InternalServerError"]
    );
    world.send(&alice, [publish(1, "g", "a"), publish(2, "g", "b")]);
    world.commit_all();
    assert_eq!(world.read_frames(&alice), ["1 a", "ack 1", "2 b", "ack 2"]);
}

#[test]
fn r8_the_second_copy_of_a_retried_append_is_ignored() {
    let mut world = World::new();
    let alice = world.open("alice");
    let bob = world.open_in("bob", &["g"]);
    world.send(
        &alice,
        [publish(1, "g", "hi"), publish(None, "g", "no ack id")],
    );
    world.fail_but_store();
    world.wait_ms(PAST_RETRY_DELAY_MS);
    world.store();
    assert_eq!(
        world.record_summaries()[3..],
        ["alice published hi", "alice published no ack id"].repeat(2)
    );
    world.apply();
    assert_eq!(
        (world.read_frames(&alice), world.read_frames(&bob)),
        (vec!["ack 1".into()], texts(["1 hi", "2 no ack id"]))
    );
    world.restart();
    let bob = world.resume(&bob);
    assert_eq!(
        world.read_frames(&bob),
        ["1 hi", "2 no ack id"],
        "the fold after a restart does the same"
    );
}

#[test]
fn r8_a_first_copy_stored_long_after_the_retry_is_ignored() {
    let mut world = World::new();
    let alice = world.open("alice");
    let bob = world.open_in("bob", &["g"]);
    world.send(&alice, [publish(None, "g", "hi")]);
    let (_, late) = world.fail(Indefinite);
    world.wait_ms(PAST_RETRY_DELAY_MS);
    world.commit_all();
    for n in 0..300 {
        world.round_trip(&alice, publish(n, "h", ""));
    }
    world.log.extend(late);
    world.apply();
    assert_eq!(world.read_frames(&bob), ["1 hi"]);
}

#[test]
fn r8_reading_records_back_resolves_an_append_despite_a_reported_failure() {
    let mut world = World::new();
    let alice = world.open_in("alice", &["g"]);
    world.send(&alice, [publish(1, "g", "hi")]);
    let (append, _) = world.store();
    world.apply();
    assert_eq!(world.read_frames(&alice), ["1 hi", "ack 1"]);
    for certainty in [Indefinite, Definite] {
        world.handle(crate::hub::Input::AppendFailed { append, certainty });
        world.wait_ms(PAST_RETRY_DELAY_MS);
    }
    assert_eq!(
        (world.read_frames(&alice), world.pending_record_count()),
        (vec![], 0)
    );
    assert_eq!(
        world.round_trip(&alice, publish(2, "g", "ho")),
        ["2 ho", "ack 2"]
    );
}

#[test]
fn r8_only_unresolved_records_are_retried() {
    let mut world = World::new();
    let alice = world.open_in("alice", &["g"]);
    world.send(
        &alice,
        [
            publish(1, "g", "a"),
            publish(2, "g", "b"),
            publish(3, "g", "c"),
        ],
    );
    let (_, records) = world.appends[0].clone();
    world.log.push(records[0].clone());
    world.apply();
    world.fail(Indefinite);
    assert_eq!(world.read_frames(&alice), ["1 a", "ack 1"]);
    world.wait_ms(PAST_RETRY_DELAY_MS);
    assert_eq!(world.appends[0].1, records[1..]);
    world.commit_all();
    assert_eq!(world.read_frames(&alice), ["2 b", "ack 2", "3 c", "ack 3"]);
}

/// A definite failure of a retry does not prove that the first attempt failed. If the batch counted as
/// failed, the client would be told that its request was not executed, and a later request would overtake it.
#[test]
fn r8_once_in_doubt_a_batch_stays_in_doubt() {
    let mut world = World::new();
    let alice = world.open("alice");
    let bob = world.open_in("bob", &["g"]);
    world.send(&alice, [publish(1, "g", "first")]);
    world.send(&alice, [publish(2, "g", "second")]);
    let (_, late) = world.fail(Indefinite);
    for _ in 0..3 {
        world.wait_ms(PAST_RETRY_DELAY_MS);
        world.fail(Definite);
        assert_eq!(
            (world.read_frames(&alice), world.pending_record_count()),
            (vec![], 0)
        );
    }
    world.log.extend(late);
    world.apply();
    assert_eq!(world.read_frames(&alice), ["ack 1"]);
    world.commit_all();
    assert_eq!(
        (world.read_frames(&alice), world.read_frames(&bob)),
        (texts(["ack 2"]), texts(["1 first", "2 second"]))
    );
    world.send(&alice, [publish(3, "g", "third")]);
    world.fail(Definite);
    assert_eq!(
        world.read_frames(&alice),
        ["ack 3 InternalServerError"],
        "the next batch is not in doubt"
    );
}

#[test]
fn a_failed_open_returns_unavailable_and_leaves_no_state() {
    let mut world = World::new();
    let open = world.request_open(new_session("alice"));
    world.fail(Definite);
    assert_eq!(
        world.open_results[&open].as_ref().unwrap_err(),
        &OpenError::Unavailable
    );
    assert_eq!(
        (world.hub.session_count(), world.hub.poll_timeout()),
        (0, None)
    );
}

#[test]
fn r8_an_open_in_doubt_is_retried_until_it_is_resolved() {
    let mut world = World::new();
    let open = world.request_open(new_session("alice"));
    world.fail_but_store();
    world.wait_ms(PAST_RETRY_DELAY_MS);
    world.fail(Definite);
    assert!(!world.open_results.contains_key(&open));
    world.wait_ms(PAST_RETRY_DELAY_MS);
    world.store();
    world.apply();
    assert!(world.open_results[&open].is_ok(), "and it is answered once");
    assert_eq!(
        (
            world.hub.session_count(),
            world.record_summaries()[1..].to_vec()
        ),
        (1, texts(["alice opened"; 2]))
    );
}

#[test]
fn r8_a_duplicate_opened_record_does_not_reset_the_session() {
    let mut world = World::new();
    let open = world.request_open(new_session("alice"));
    world.fail_but_store();
    world.apply();
    let attachment = world.open_results.remove(&open).unwrap().unwrap();
    let alice = Client {
        id: crate::wire::ConnectionId::new("alice"),
        attachment,
    };
    assert_eq!(world.read_frames(&alice), ["connected"]);
    assert_eq!(world.round_trip(&alice, join(1, "g")), ["ack 1"]);
    let duplicate = world.log[1].clone();
    world.log.push(duplicate);
    world.apply();
    assert_eq!(
        world.round_trip(&alice, publish(2, "g", "hi")),
        ["1 hi", "ack 2"]
    );
    world.wait_ms(RETENTION_MS);
    assert_eq!(
        world.hub.session_count(),
        1,
        "the session does not count as detached"
    );
    assert_eq!(world.read_frames(&alice), Vec::<String>::new());
}

#[test]
fn commands_are_answered_once_their_outcome_is_known() {
    let mut world = World::new();
    world.open("alice");
    let failed = world.change_rule("alice", Permission::SendToGroup, "g", false);
    world.fail(Definite);
    assert_eq!(
        world.command_results[&failed],
        Err(CommandError::Unavailable)
    );
    let in_doubt = world.change_rule("alice", Permission::SendToGroup, "g", false);
    world.fail(Indefinite);
    world.wait_ms(PAST_RETRY_DELAY_MS);
    world.fail(Definite);
    world.wait_ms(PAST_RETRY_DELAY_MS);
    assert_eq!(world.command_results.get(&in_doubt), None);
    world.commit_all();
    assert_eq!(
        world.command_results[&in_doubt],
        Ok(CommandOutcome::Executed)
    );
}

#[test]
fn r9_a_session_whose_end_cannot_be_stored_is_doomed_until_it_is() {
    let limits = crate::session::OutboxLimits {
        messages_max: 2,
        bytes_max: 1000,
    };
    let mut world = World::with_config(
        crate::hub::HubConfig {
            outbox: limits,
            ..settings()
        },
        usize::MAX,
    );
    let alice = world.open("alice");
    let bob = world.open_in("bob", &["g"]);
    for ack_id in 1..=3 {
        assert_eq!(world.appends.len(), 0);
        world.send(&alice, [publish(ack_id, "g", "hi")]);
        world.store();
        world.apply();
    }
    assert_eq!(world.read_frames(&bob), ["close 1008"], "closed at once");
    let used = world.budget.used_bytes();
    assert_eq!(used, 0, "and freed at once");
    for certainty in [Definite, Indefinite, Definite] {
        world.fail(certainty);
        assert_eq!(
            world.resume_error(&bob),
            OpenError::Unavailable,
            "undecided, so that the client keeps trying"
        );
        world.wait_ms(PAST_RETRY_DELAY_MS);
    }
    world.commit_all();
    assert_eq!(world.resume_error(&bob), OpenError::Refused);
    assert_eq!(
        world.record_summaries().last().unwrap(),
        &ended_summary("bob", EndReason::OutboxFull)
    );
    assert_eq!(world.hub.poll_timeout(), None);
}

#[test]
fn a_resume_after_a_normal_close_is_refused_even_before_the_end_is_stored() {
    let mut world = World::new();
    let alice = world.open("alice");
    world.close(&alice, SocketEnd::ClosedNormally);
    world.fail(Definite);
    assert_eq!(world.resume_error(&alice), OpenError::Refused);
    world.wait_ms(PAST_RETRY_DELAY_MS);
    world.commit_all();
    assert_eq!(
        (world.hub.session_count(), world.resume_error(&alice)),
        (0, OpenError::Refused)
    );
}

#[test]
fn the_end_of_an_expired_session_is_retried() {
    let mut world = World::new();
    let alice = world.open("alice");
    world.lose_socket(&alice);
    world.wait_ms(RETENTION_MS);
    world.fail(Indefinite);
    assert_eq!(world.resume_error(&alice), OpenError::Unavailable);
    world.wait_ms(PAST_RETRY_DELAY_MS);
    world.commit_all();
    assert_eq!(world.resume_error(&alice), OpenError::Refused);
}

#[test]
fn a_batch_in_doubt_survives_its_socket_and_its_ack_goes_to_the_next() {
    let mut world = World::new();
    let alice = world.open_in("alice", &["g"]);
    world.send(&alice, [publish(1, "g", "hi")]);
    world.fail_but_store();
    world.lose_socket(&alice);
    let alice = world.resume(&alice);
    world.send(&alice, [publish(1, "g", "hi")]);
    assert_eq!(
        world.read_frames(&alice),
        Vec::<String>::new(),
        "the resend waits for its original"
    );
    world.apply();
    world.commit_all();
    assert_eq!(
        world.read_frames(&alice),
        ["1 hi", "ack 1", "ack 1 Duplicate"]
    );
    world.wait_ms(PAST_RETRY_DELAY_MS);
    let stored = world.log.len();
    world.commit_all();
    assert_eq!(
        world.record_summaries()[stored..],
        ["report"],
        "the duplicate is counted, and the batch is not retried"
    );
}

#[test]
fn a_batch_of_an_ended_session_is_not_retried() {
    let mut world = World::new();
    let alice = world.open_in("alice", &["g"]);
    world.send(&alice, [publish(1, "g", "hi")]);
    world.fail(Indefinite);
    world.lose_socket(&alice);
    world.wait_ms(RETENTION_MS);
    assert_eq!(world.appends.len(), 2, "the batch once more, and the end");
    world.fail(Indefinite);
    world.commit_all();
    assert_eq!(world.hub.session_count(), 0);
    world.wait_ms(PAST_RETRY_DELAY_MS);
    assert_eq!(
        (world.pending_record_count(), world.hub.poll_timeout()),
        (0, None)
    );
    world.open("bob");
    let key = world.log.last().unwrap().key.append;
    assert_eq!(
        key.resolved_below, key.counter,
        "no earlier append is unresolved"
    );
}

#[test]
fn a_hub_that_has_not_folded_its_own_boot_is_not_available() {
    let mut world = World::new();
    let alice = world.open("alice");
    world.start();
    assert!(!world.hub.is_live());
    let open = world.request_open(new_session("bob"));
    assert_eq!(
        world.open_results[&open].as_ref().unwrap_err(),
        &OpenError::Unavailable
    );
    assert_eq!(world.resume_error(&alice), OpenError::Unavailable);
    let command = world.change_rule("alice", Permission::SendToGroup, "g", true);
    assert_eq!(
        world.command_results[&command],
        Err(CommandError::Unavailable)
    );
    world.apply();
    assert_eq!(
        world.resume_error(&alice),
        OpenError::Unavailable,
        "an earlier boot's record is not its own"
    );
    assert_eq!(world.pending_record_count(), 0);
    world.boot();
    assert!(world.hub.is_live());
    world.resume(&alice);
}

fn texts<const N: usize>(texts: [&str; N]) -> Vec<String> {
    texts.map(str::to_owned).to_vec()
}
