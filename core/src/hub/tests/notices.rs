//! The notices that the application has added an extended session to groups, or has removed it.

use super::cluster::{A, B, Cluster};
use super::harness::*;
use super::tokens::{revoke, session_with, token};
use crate::hub::{Action, HubConfig, Input, NewSession};
use crate::log::{Audience, Selection};
use crate::session::OutboxLimits;
use crate::wire::{ConnectionId, Upstream};

const RESTARTS: [fn(&mut World); 3] = [|_| {}, World::restart, World::restart_from_checkpoint];

fn ann_in(groups: &[&str]) -> NewSession {
    extended(NewSession {
        groups: groups.iter().map(|name| group(name)).collect(),
        ..session_with("ann", token(1, &[]))
    })
}

fn only_ann() -> Selection {
    Selection::unfiltered(Audience::Connection(ConnectionId::new("ann")))
}

fn remove(groups: &[&str]) -> Action {
    Action::remove(only_ann(), groups.iter().map(|name| group(name)).collect())
}

fn add(name: &str) -> Action {
    Action::Add {
        selection: only_ann(),
        groups: vec![group(name)],
        rewind: None,
    }
}

/// Returns the actions that send "a", "b" and "c" to the group `g`, of which Ann is no member for "b".
fn miss_b() -> [Action; 5] {
    let send = |text| send_action(to_group("g"), text);
    [send("a"), remove(&["g"]), send("b"), add("g"), send("c")]
}

impl World {
    /// Opens a session, and consumes its `connected` frame.
    fn open_silently(&mut self, session: NewSession) -> Client {
        let client = self.open_with(session);
        self.read_frames(&client);
        client
    }

    fn execute_all(&mut self, actions: impl IntoIterator<Item = Action>) {
        for action in actions {
            self.execute(action).unwrap();
        }
    }

    fn acknowledge_and_log(&mut self, client: &Client, sequence_id: u64) {
        self.send(client, [acknowledge(sequence_id)]);
        self.log_floors();
    }

    fn log_floors(&mut self) {
        self.handle(Input::Wakeup);
        self.handle(Input::FlushAckFloors);
        self.commit_all();
    }

    /// Asserts that a resume gets `expected` after `renewed`, also after each kind of restart.
    fn expect_on_each_resume(&mut self, client: &Client, expected: &[&str]) -> Client {
        let mut resumed = None;
        for restart in RESTARTS {
            restart(self);
            let client = self.resume_after_wait(client);
            self.send(&client, [acknowledge(0)]);
            assert_eq!(self.read_frames(&client)[1..], *expected);
            resumed = Some(client);
        }
        resumed.unwrap()
    }
}

#[test]
fn a_notice_comes_in_order_on_each_socket_until_a_later_message_is_acknowledged() {
    let mut world = World::new();
    let ann = world.open_silently(ann_in(&["g"]));
    world.execute_all(miss_b());
    let frames = ["1 a", "removed [g] @3", "added [g] @5", "2 c"];
    assert_eq!(world.read_frames(&ann), frames);
    let ann = world.expect_on_each_resume(&ann, &frames);

    world.acknowledge_and_log(&ann, 1);
    let ann = world.resume_after_wait(&ann);
    assert_eq!(world.read_frames(&ann)[1..], frames[1..]);

    world.acknowledge_and_log(&ann, 2);
    assert_eq!(ann.attachment.outbox.lock().content_bytes(), 0);
    let ann = world.resume_after_wait(&ann);
    assert_eq!(world.read_frames(&ann).len(), 1);
    world.restart_from_checkpoint();
    let ann = world.resume_after_wait(&ann);
    assert_eq!(world.read_frames(&ann).len(), 1);
}

#[test]
fn a_notice_lists_only_the_groups_that_the_session_has_left() {
    let mut world = World::new();
    let ann = world.open_silently(ann_in(&["a", "b", "c"]));
    world.execute_all([remove(&["secret"]), remove(&["a", "secret"]), remove(&[])]);
    assert_eq!(
        world.read_frames(&ann),
        ["removed [a] @3", "removed [b c] @4"]
    );
}

#[test]
fn an_addition_is_reported_to_a_member_too() {
    let mut world = World::new();
    let ann = world.open_silently(ann_in(&["g"]));
    world.execute_all([add("g"), remove(&["g"]), add("other")]);
    let frames = ["added [g] @2", "removed [g] @3", "added [other] @4"];
    world.expect_on_each_resume(&ann, &frames);
}

#[test]
fn only_the_last_of_equal_additions_is_kept() {
    let mut world = World::new();
    let ann = world.open_silently(ann_in(&[]));
    world.execute_all([add("g"), add("h"), add("g"), add("h")]);
    world.expect_on_each_resume(&ann, &["added [g] @4", "added [h] @5"]);
}

#[test]
fn a_session_that_is_not_extended_gets_no_notice_and_the_same_sequence_ids() {
    let mut world = World::new();
    let ann = world.open_in("ann", &["g"]);
    world.execute_all(miss_b());
    assert_eq!(world.read_frames(&ann), ["1 a", "2 c"]);
}

#[test]
fn a_later_message_that_expires_does_not_count_as_an_ack_of_the_notice() {
    let mut world = World::new();
    let ann = world.open_silently(ann_in(&["g", "other"]));
    let bob = world.open("bob");
    world.execute_all([remove(&["g"])]);
    let mut brief = publish(None, "other", "brief");
    if let Upstream::SendToGroup { ttl_seconds, .. } = &mut brief {
        *ttl_seconds = 1;
    }
    world.round_trip(&bob, brief);
    world.wait_ms(2_000);
    assert_eq!(world.read_frames(&ann), ["removed [g] @3"]);
    ann.attachment.outbox.lock().on_ack_floor_lost();
    world.log_floors();
    world.expect_on_each_resume(&ann, &["removed [g] @3"]);
}

#[test]
fn a_notice_does_not_overtake_the_messages_that_a_revocation_holds_back() {
    let mut world = World::new();
    let ann = world.open_silently(ann_in(&["g"]));
    world.execute_all(miss_b());
    world.execute_all([revoke("ann", 5)]);
    assert_eq!(world.read_frames(&ann), ["close 4001"]);
}

#[test]
fn the_notice_follows_a_session_to_another_gateway() {
    let mut cluster = Cluster::new(2);
    let ann = cluster.open_with(A, ann_in(&["g"]));
    for action in miss_b() {
        cluster.execute(B, action).unwrap();
    }
    let ann = cluster.move_to(B, &ann);
    let frames = cluster[B].read_frames(&ann);
    assert_eq!([&frames[1], &frames[4]], ["1 a", "2 c"]);
    assert!(frames[3].starts_with("added [g]"), "{frames:?}");
    assert!(frames[2].starts_with("removed [g]"), "{frames:?}");
    cluster.expect_equal_folds();
}

#[test]
fn too_many_unacknowledged_notices_end_the_session_like_a_full_outbox() {
    let mut config = HubConfig::default();
    config.outbox = OutboxLimits {
        bytes_max: 1_000,
        ..config.outbox
    };
    let mut world = World::with_config(config, usize::MAX);
    let ann = world.open_silently(ann_in(&[]));
    for _ in 0..20 {
        let _ = world.execute(add("g"));
        let _ = world.execute(remove(&["g"]));
    }
    assert_eq!(world.read_frames(&ann), ["close 1008"]);
}
