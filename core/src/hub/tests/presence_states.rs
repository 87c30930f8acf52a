//! The state of a watched group's members: their metadata, and whether they are away.

use serde_json::{Value, json};

use super::cluster::*;
use super::harness::*;
use super::presence::{
    configured, outbox, presence_rules, read, read_messages, session_in, watched_world,
};
use crate::hub::{AWAY_AFTER_MS, AWAY_MEMBERSHIPS_IN_FLIGHT_MAX, Action, HubConfig};
use crate::log::{Audience, FailureCertainty, PresenceEventRule, Rules, Selection};
use crate::session::Memberships;
use crate::wire::limits::MEMBER_METADATA_BYTES_MAX;
use crate::wire::{Metadata, Subprotocol, Upstream};

/// Returns a join of `g` whose metadata has the key `name`.
fn join_as(ack_id: u64, name: &str) -> Upstream {
    Upstream::JoinGroup {
        group: group("g"),
        ack_id: Some(ack_id),
        rewind: None,
        metadata: Metadata::new([("name", name)]).unwrap(),
    }
}

fn add_to_g(world: &mut World, client: &Client) {
    let selection = Selection::unfiltered(Audience::Connection(client.id.clone()));
    let add = Action::Add {
        selection,
        groups: vec![group("g")],
        rewind: None,
    };
    world.execute(add).unwrap();
}

/// Returns the members in the list that a new watcher gets.
fn list_for(world: &mut World, id: &str) -> Value {
    let watcher = world.open_with(session_in(id, "g!presence"));
    read_messages(world, &watcher)[0]["members"].clone()
}

fn wait_until_away(world: &mut World) {
    world.wait_ms(AWAY_AFTER_MS);
    world.commit_all();
}

#[test]
fn a_join_with_other_metadata_is_an_update_and_one_without_changes_nothing() {
    let (mut world, watcher) = watched_world(10);
    let ann = world.open("ann");
    for (request, event, name) in [
        (join_as(1, "A\"nn"), "joined", "A\"nn"),
        (join_as(2, "Annie"), "updated", "Annie"),
    ] {
        let at = world.log.len();
        world.round_trip(&ann, request);
        let expected = json!({
            "event": event, "at": at, "connectionId": "ann", "userId": null, "metadata": {"name": name}, "members": 1,
        });
        assert_eq!(read_messages(&world, &watcher), [expected]);
    }
    assert_eq!(world.round_trip(&ann, join_as(3, "Annie")), ["ack 3"]);
    assert_eq!(world.round_trip(&ann, join(4, "g")), ["ack 4"]);
    add_to_g(&mut world, &ann);
    assert_eq!(read(&world, &watcher), NOTHING);
    assert_eq!(list_for(&mut world, "late")[0]["metadata"]["name"], "Annie");

    world.round_trip(&ann, leave(5, "g"));
    world.round_trip(&ann, join(6, "g"));
    let without_state = json!([{"connectionId": "ann", "userId": null}]);
    assert_eq!(list_for(&mut world, "later"), without_state);
}

#[test]
fn metadata_above_the_limit_is_refused() {
    let (mut world, watcher) = watched_world(10);
    let ann = world.open("ann");
    let longest = "n".repeat(MEMBER_METADATA_BYTES_MAX - "name".len());
    let too_long = join_as(1, &format!("{longest}n"));
    assert_eq!(world.round_trip(&ann, too_long), ["ack 1 BadRequest"]);
    assert_eq!(read(&world, &watcher), NOTHING);
    assert_eq!(world.round_trip(&ann, join_as(2, &longest)), ["ack 2"]);
    assert_eq!(read(&world, &watcher), ["joined ann 1"]);
}

#[test]
fn metadata_is_charged_until_it_is_replaced_or_its_group_is_left() {
    let name = group("g");
    let metadata = |bytes| Metadata::new([("k", "v".repeat(bytes))]).unwrap();
    let mut groups: Memberships = [name.clone()].into_iter().collect();
    let plain_bytes = groups.memory_bytes();
    groups.set_metadata(&name, &metadata(1_000));
    assert!(groups.memory_bytes() > plain_bytes + 1_000);
    groups.set_metadata(&name, &metadata(1));
    assert!(groups.memory_bytes() < plain_bytes + 1_000);
    groups.remove(&name);
    assert_eq!(groups.memory_bytes(), 0);
}

#[test]
fn a_rule_that_comes_later_shows_the_metadata_and_who_is_away_also_after_a_restart() {
    for restart in [World::restart, World::restart_from_checkpoint] {
        let mut world = configured(World::new(), Rules::default());
        let ann = world.open("ann");
        world.round_trip(&ann, join_as(1, "Ann"));
        world.lose_socket(&ann);
        world.configure(presence_rules(10));
        wait_until_away(&mut world);
        restart(&mut world);
        world.commit_all();
        let expected = json!([{"connectionId": "ann", "userId": null, "metadata": {"name": "Ann"}, "away": true}]);
        assert_eq!(list_for(&mut world, "w"), expected);
    }
}

#[test]
fn a_member_is_away_after_five_seconds_without_a_socket_and_back_when_it_resumes() {
    let (mut world, watcher) = watched_world(10);
    let ann = world.open("ann");
    world.round_trip(&ann, join_as(1, "Ann"));
    assert_eq!(read(&world, &watcher), ["joined ann 1"]);
    world.lose_socket(&ann);
    world.wait_ms(4_999);
    assert_eq!(world.pending_record_count(), 0);

    let mut expected = json!({
        "event": "away", "at": world.log.len(), "connectionId": "ann", "userId": null, "metadata": {"name": "Ann"},
        "away": true, "members": 1,
    });
    world.wait_ms(1);
    world.commit_all();
    assert_eq!(read_messages(&world, &watcher), [expected.clone()]);

    expected["event"] = json!("back");
    expected["at"] = json!(world.log.len());
    expected.as_object_mut().unwrap().remove("away");
    world.resume(&ann);
    world.commit_all();
    assert_eq!(read_messages(&world, &watcher), [expected]);
}

#[test]
fn short_losses_of_the_socket_cost_nothing() {
    let (mut world, _) = watched_world(10);
    let mut ann = world.open_in("ann", &["g"]);
    for _ in 0..10 {
        world.lose_socket(&ann);
        world.wait_ms(AWAY_AFTER_MS - 1);
        ann = world.resume(&ann);
    }
    wait_until_away(&mut world);
    assert_eq!(away_records(&world), NOTHING);
}

fn away_records(world: &World) -> Vec<String> {
    let mut summaries = world.record_summaries();
    summaries.retain(|summary| summary.contains("away"));
    summaries
}

#[test]
fn a_session_outside_watched_groups_is_away_only_once_it_is_added_to_one() {
    let (mut world, watcher) = watched_world(10);
    let mut session = session_in("ann", "g!presence");
    session.groups.push(group("other"));
    let ann = world.open_with(session);
    world.lose_socket(&ann);
    wait_until_away(&mut world);
    assert_eq!(away_records(&world), NOTHING);
    add_to_g(&mut world, &ann);
    world.wait_ms(0);
    world.commit_all();
    assert_eq!(read(&world, &watcher), ["joined ann 1", "away ann 1"]);
}

#[test]
fn a_resume_during_the_append_of_away_is_followed_by_back() {
    let (mut world, watcher) = watched_world(10);
    let ann = world.open_in("ann", &["g"]);
    world.lose_socket(&ann);
    world.wait_ms(AWAY_AFTER_MS);
    world.fail(FailureCertainty::Indefinite);
    world.resume(&ann);
    wait_until_away(&mut world);
    assert_eq!(
        read(&world, &watcher),
        ["joined ann 1", "away ann 1", "back ann 1"]
    );
}

#[test]
fn away_and_back_are_sent_once_wherever_a_crash_falls() {
    for restart in [World::restart, World::restart_from_checkpoint] {
        for stored_count in 0..=2 {
            let (mut world, _) = watched_world(10);
            let ann = world.open_in("ann", &["g"]);
            world.lose_socket(&ann);
            world.wait_ms(AWAY_AFTER_MS);
            for _ in 0..stored_count {
                world.store();
                world.apply();
            }
            restart(&mut world);
            wait_until_away(&mut world);
            assert_eq!(outbox(&world, "w")[2..], ["away ann 1"]);

            world.resume(&ann);
            for _ in 0..stored_count {
                world.store();
                world.apply();
            }
            restart(&mut world);
            world.resume(&ann);
            wait_until_away(&mut world);
            assert_eq!(outbox(&world, "w")[2..], ["away ann 1", "back ann 1"]);
        }
    }
}

#[test]
fn a_resume_on_another_gateway_that_overtakes_away_cancels_it() {
    let mut cluster = Cluster::new(3).with_rules(presence_rules(10));
    let watcher = cluster.open_with(A, session_in("w", "g!presence"));
    let ann = cluster.open(B, "ann");
    cluster[B].lose_socket(&ann);
    cluster.commit_all();
    cluster.wait_ms(AWAY_AFTER_MS);
    assert!(cluster[B].pending_record_count() > 0);
    cluster.request_resume(C, &ann);
    cluster.store_next_append(C);
    cluster.commit_all();
    cluster.wait_ms(AWAY_AFTER_MS);
    cluster.commit_all();
    assert_eq!(read(&cluster[A], &watcher), ["joined ann 1"]);
}

#[test]
fn the_leader_reports_an_orphan_as_away_and_its_next_holder_as_back() {
    let mut cluster = Cluster::new(3).with_rules(presence_rules(10));
    let watcher = cluster.open_with(A, session_in("w", "g!presence"));
    let ann = cluster.open(B, "ann");
    cluster.declare_gone(A, B);
    cluster.commit_all();
    cluster.wait_ms(AWAY_AFTER_MS);
    cluster.commit_all();
    assert_eq!(read(&cluster[A], &watcher), ["joined ann 1", "away ann 1"]);
    cluster.move_to(C, &ann);
    assert_eq!(read(&cluster[A], &watcher), ["back ann 1"]);
}

#[test]
fn many_lost_sockets_are_reported_a_limited_number_at_a_time() {
    let count = AWAY_MEMBERSHIPS_IN_FLIGHT_MAX + 1;
    let mut world = configured(World::new(), presence_rules(1));
    for number in 0..count {
        let member = world.open_in(&format!("m{number}"), &["g"]);
        world.lose_socket(&member);
    }
    world.wait_ms(AWAY_AFTER_MS);
    assert_eq!(world.pending_record_count(), AWAY_MEMBERSHIPS_IN_FLIGHT_MAX);
    world.commit_all();
    assert_eq!(away_records(&world).len(), count);
}

#[test]
fn event_handlers_get_only_joins_and_leaves() {
    let mut rules = presence_rules(10);
    rules.presence_events.push(PresenceEventRule {
        groups: "g".to_owned(),
        joined: false,
        left: true,
    });
    let mut world = configured(World::new(), rules);
    let ann = world.open_in("ann", &["g"]);
    world.round_trip(&ann, join_as(1, "Ann"));
    world.lose_socket(&ann);
    wait_until_away(&mut world);
    let ann = world.resume(&ann);
    world.commit_all();
    assert!(world.presence_events.is_empty());
    world.round_trip(&ann, leave(2, "g"));
    assert_eq!(world.presence_events.len(), 1);
}

#[test]
fn a_suspended_group_is_resumed_only_at_90_percent_of_its_limit() {
    let (mut world, watcher) = watched_world(10);
    let members: Vec<_> = (0..11)
        .map(|number| world.open_in(&format!("m{number}"), &["g"]))
        .collect();
    assert_eq!(read(&world, &watcher).last().unwrap(), "suspended 11");
    for round in 0..10 {
        world.round_trip(&members[0], leave(2 * round + 1, "g"));
        world.round_trip(&members[0], join(2 * round + 2, "g"));
    }
    world.close_normally(&members[0]);
    assert_eq!(read(&world, &watcher), NOTHING);
    world.close_normally(&members[1]);
    assert_eq!(read(&world, &watcher)[0], "resumed");
}

#[test]
fn a_list_that_metadata_made_too_large_is_resumed_only_at_90_percent_of_its_bytes() {
    let config = HubConfig {
        response_bytes_max: 1_000,
        ..settings()
    };
    let mut world = configured(World::with_config(config, usize::MAX), presence_rules(10));
    let watcher = world.open_with(session_in("w", "g!presence"));
    let ann = world.open_in("ann", &["g"]);
    read(&world, &watcher);
    let mut rename = |ack_id, bytes| {
        world.round_trip(&ann, join_as(ack_id, &"n".repeat(bytes)));
        read(&world, &watcher)
    };
    assert_eq!(rename(1, 800), ["updated ann 1"]);
    assert_eq!(rename(2, 900), ["suspended 1"]);
    assert_eq!(rename(3, 800), NOTHING);
    assert_eq!(rename(4, 700), ["resumed", "present ann"]);
}

fn set_silent(world: &mut World, client: &Client, is_silent: bool) {
    let session = client.attachment.session;
    client
        .attachment
        .outbox
        .lock()
        .set_silent(session.attach_id, is_silent);
    world.handle(crate::hub::Input::SilenceChanged(session.key));
    world.commit_all();
}

#[test]
fn a_silent_member_is_away_after_five_seconds_and_back_when_it_is_heard() {
    for subprotocol in [Subprotocol::JsonReliable, Subprotocol::Json] {
        let (mut world, watcher) = watched_world(10);
        let ann = world.open_with(new_session_with_user("ann", subprotocol, "ann"));
        world.round_trip(&ann, join(1, "g"));
        assert_eq!(read(&world, &watcher), ["joined ann 1"]);
        set_silent(&mut world, &ann, true);
        world.wait_ms(AWAY_AFTER_MS - 1);
        set_silent(&mut world, &ann, false);
        wait_until_away(&mut world);
        assert!(read(&world, &watcher).is_empty(), "it was only slow");

        set_silent(&mut world, &ann, true);
        wait_until_away(&mut world);
        assert_eq!(read(&world, &watcher), ["away ann 1"]);
        set_silent(&mut world, &ann, false);
        assert_eq!(read(&world, &watcher), ["back ann 1"]);
    }
}

#[test]
fn the_silence_of_a_replaced_socket_counts_for_nothing() {
    let (mut world, watcher) = watched_world(10);
    let old = world.open_in("ann", &["g"]);
    set_silent(&mut world, &old, true);
    world.resume(&old);
    set_silent(&mut world, &old, true);
    wait_until_away(&mut world);
    assert_eq!(read(&world, &watcher), ["joined ann 1"]);
}
