//! What a request causes is charged to its user, who then waits for a rate or for a turn. Both only delay.

use super::harness::*;
use super::presence::presence_rules;
use super::presence_events::event_rules;
use super::streams;
use super::workers::{settle, subscribe, worker_session};
use crate::hub::state::debts::STEP_COST;
use crate::hub::state::table::{DELIVERY_STEPS, INDEXING_STEPS};
use crate::hub::{
    Action, AppendId, HubConfig, Input, LOAD_MAX, MESSAGE_COST, NOTIFICATIONS, NewSession,
    OpenError, OpenId, OpenRequest, QUANTUM, SocketEnd,
};
use crate::log::{Audience, FailureCertainty, Rules, Selection, SubscriptionSettings};
use crate::session::{MemoryCharge, Request};
use crate::wire::{Outcome, Subprotocol, Upstream};

/// Each change of the user that `costly_user` returns counts as this many notifications.
const COST: u64 = 100;
/// The changes of that user that use up the allowance, and one more, which overdraws it.
const BURST: u64 = NOTIFICATIONS.burst / COST + 1;
const CHANGE_MS: u64 = (1_000 * COST).div_ceil(NOTIFICATIONS.per_second);

fn costly_user(letter: &str) -> String {
    letter.repeat(256 * (COST as usize - 1))
}

/// Returns a join for an even ack id, and a leave for an odd one.
fn change(ack_id: u64, name: &str) -> Upstream {
    if ack_id.is_multiple_of(2) {
        return join(ack_id, name);
    }
    leave(ack_id, name)
}

/// Makes the changes of a whole burst. Each must be answered at once.
fn use_burst(world: &mut World, client: &Client, name: &str) {
    for ack_id in 0..BURST {
        let answers = world.round_trip(client, change(ack_id, name));
        assert_eq!(answers.first(), Some(&format!("ack {ack_id}")));
    }
}

/// Leaves out the pings by which a busy session's fingerprints age.
fn frames_after(world: &mut World, client: &Client, ms: u64) -> Vec<String> {
    world.wait_ms(ms);
    world.commit_all();
    let mut frames = world.read_frames(client);
    frames.retain(|frame| !frame.starts_with("ping "));
    frames
}

#[test]
fn after_a_burst_changes_are_delayed_to_the_rate_in_order_and_never_refused() {
    let mut world = World::with_rules(presence_rules(10));
    let mallory = world.open_as("mallory", &costly_user("m"));
    use_burst(&mut world, &mallory, "g");
    for n in BURST..BURST + 30 {
        world.send(&mallory, [change(n, "g"), publish(n + 1_000, "h", "a")]);
        assert_eq!(frames_after(&mut world, &mallory, CHANGE_MS - 15), NOTHING);
        let expected = [format!("ack {n}"), format!("ack {}", n + 1_000)];
        assert_eq!(frames_after(&mut world, &mallory, 15), expected);
    }
    world.wait_ms(BURST * CHANGE_MS);
    let again = world.open_as("again", &costly_user("m"));
    use_burst(&mut world, &again, "g");
}

#[test]
fn pipelining_on_many_sessions_does_not_outrun_the_rate() {
    const SECONDS: u64 = 60;
    let mut world = World::with_rules(presence_rules(1_000));
    let clients = Vec::from_iter((0..20).map(|n| world.open_as(&format!("m{n}"), "mallory")));
    let spender = world.open_as("spender", "mallory");
    for _ in 0..=NOTIFICATIONS.burst / 1_000 {
        world.send(
            &spender,
            (0..500).flat_map(|_| [join(None, "g"), leave(None, "g")]),
        );
        world.commit_all();
    }
    for client in &clients {
        world.send(client, (0..1_000).map(|n| change(n, "g")));
    }
    let mut answered = 0;
    for _ in 0..SECONDS * 10 {
        for client in &clients {
            answered += frames_after(&mut world, client, 5).len() as u64;
        }
    }
    let allowed = SECONDS * NOTIFICATIONS.per_second;
    assert!(
        (allowed * 8 / 10..=allowed).contains(&answered),
        "{answered}"
    );
}

#[test]
fn only_changes_that_are_passed_on_have_a_rate() {
    for (rules, name, is_delayed) in [
        (presence_rules(10), "g", true),
        (presence_rules(10), "unwatched", false),
        (event_rules("g", true, true), "g", true),
        (event_rules("g", true, true), "h", false),
        (Rules::default(), "g", false),
    ] {
        let mut world = World::with_rules(rules);
        let mallory = world.open_as("mallory", &costly_user("m"));
        use_burst(&mut world, &mallory, name);
        let answers = world.round_trip(&mallory, change(BURST, name));
        assert_eq!(answers.is_empty(), is_delayed, "{name}");
    }
}

#[test]
fn a_user_above_the_rate_still_publishes_but_no_join_hides_behind_that() {
    let (mut world, mallory) = over_the_rate();
    let other = world.open_as("other", &costly_user("m"));
    assert_eq!(world.round_trip(&other, join(1, "g")), NOTHING);
    world.send(&mallory, [publish(1_000, "h", "a"), join(1_001, "g1")]);
    assert_eq!(frames_after(&mut world, &mallory, 0), ["ack 1000"]);
}

#[test]
fn a_replay_leaves_no_debt() {
    let (mut world, mallory) = over_the_rate();
    world.restart();
    let mallory = world.resume(&mallory);
    assert!(
        world
            .round_trip(&mallory, join(1_000, "g1"))
            .contains(&"ack 1000".to_owned())
    );
}

#[test]
fn the_rate_delays_neither_other_users_nor_the_application() {
    let mut world = World::with_rules(presence_rules(10));
    let mallory = world.open_as("mallory", &costly_user("m"));
    use_burst(&mut world, &mallory, "g");
    assert_eq!(world.round_trip(&mallory, join(BURST, "g")), NOTHING);
    let bob = world.open_as("bob", &costly_user("b"));
    use_burst(&mut world, &bob, "g");
    let add = Action::Add {
        selection: Selection::unfiltered(Audience::Connection(mallory.id.clone())),
        groups: vec![group("g2")],
        rewind: None,
    };
    world.execute(add).unwrap();
    assert!(world.hub.has_session_in(&Audience::Group(group("g2"))));
}

#[test]
fn the_sessions_of_a_user_share_the_rate_and_take_turns() {
    let mut world = World::with_rules(presence_rules(10));
    let clients = ["a", "b", "c"].map(|id| world.open_as(id, &costly_user("m")));
    use_burst(&mut world, &clients[0], "g");
    for client in &clients {
        world.send(client, [join(1_000, "g1")]);
    }
    for client in &clients {
        assert_eq!(frames_after(&mut world, client, CHANGE_MS), ["ack 1000"]);
        for other in &clients {
            assert_eq!(world.read_frames(other), NOTHING);
        }
    }
}

#[test]
fn a_client_rejoins_10_000_watched_groups_without_waiting_for_the_rate() {
    let config = HubConfig {
        groups_per_session_max: 10_000,
        ..settings()
    };
    let mut world = World::with_config(config, usize::MAX);
    world.configure(presence_rules(10));
    let alice = world.open("alice");
    world.send(&alice, (0..10_000).map(|n| join(n, &format!("g{n}"))));
    assert_eq!(frames_after(&mut world, &alice, 0).len(), 10_000);
}

fn session_in(id: &str, user: &str, groups: &[impl AsRef<str>]) -> NewSession {
    NewSession {
        groups: groups.iter().map(|name| group(name.as_ref())).collect(),
        ..new_session_with_user(id, Subprotocol::JsonReliable, user)
    }
}

/// Returns a session of the user whose changes are costly.
fn costly_session(id: &str, groups: &[&str]) -> NewSession {
    session_in(id, &costly_user("m"), groups)
}

/// Opens and ends sessions in `name`, and returns how many it takes until one is delayed, if a burst's worth does.
fn sessions_until_delayed(
    world: &mut World,
    name: &str,
    end: impl Fn(&mut World, &Client),
) -> Option<u64> {
    for count in 0..BURST + 2 {
        match world.try_open(costly_session(&format!("m{count}"), &[name])) {
            Ok(client) => end(world, &client),
            Err(OpenError::Delayed { .. }) => return Some(count),
            Err(error) => panic!("{error}"),
        }
    }
    None
}

#[test]
fn the_groups_that_a_session_starts_and_ends_in_count_if_they_are_passed_on() {
    for (rules, name, expected) in [
        (presence_rules(10), "g", Some(BURST.div_ceil(2))),
        (presence_rules(10), "unwatched", None),
        (event_rules("g", true, true), "g", Some(BURST.div_ceil(2))),
        (event_rules("g", true, false), "g", Some(BURST)),
        (event_rules("g", false, true), "g", Some(BURST)),
        (Rules::default(), "g", None),
    ] {
        let mut world = World::with_rules(rules);
        let count = sessions_until_delayed(&mut world, name, World::close_normally);
        assert_eq!(count, expected, "{name}");
    }
}

#[test]
fn a_session_that_the_application_closes_is_not_charged_for_leaving() {
    let mut world = World::with_rules(event_rules("g", true, true));
    let close = |world: &mut World, client: &Client| {
        let selection = Selection::unfiltered(Audience::Connection(client.id.clone()));
        let reason = String::new();
        world.execute(Action::Close { selection, reason }).unwrap();
    };
    assert_eq!(sessions_until_delayed(&mut world, "g", close), Some(BURST));
}

/// Returns a world in which the costly user is one change over its allowance, and that user's session.
fn over_the_rate() -> (World, Client) {
    let mut world = World::with_rules(presence_rules(10));
    let mallory = world.open_as("mallory", &costly_user("m"));
    use_burst(&mut world, &mallory, "g");
    (world, mallory)
}

#[test]
fn a_delayed_session_is_charged_only_when_it_opens() {
    let (mut world, _) = over_the_rate();
    let delayed = |delay_ms| Some(OpenError::Delayed { delay_ms });
    for _ in 0..3 {
        let outcome = world.try_open(costly_session("early", &["g"]));
        assert_eq!(outcome.err(), delayed(CHANGE_MS));
    }
    world.wait_ms(CHANGE_MS);
    world.open_with(costly_session("punctual", &["g"]));
    let outcome = world.try_open(costly_session("next", &["g"]));
    assert!(matches!(outcome, Err(OpenError::Delayed { .. })));
}

#[test]
fn a_session_that_has_waited_opens_although_others_have_used_the_rate_since() {
    let (mut world, _) = over_the_rate();
    let open_id = OpenId(u64::MAX);
    world.handle(Input::from(OpenRequest {
        open_id,
        session: costly_session("patient", &["g"]),
        rewind: None,
        has_waited: true,
    }));
    world.commit_all();
    assert!(world.open_results[&open_id].is_ok());
    assert_eq!(world.hub.take_stats().paused, 1);
}

#[test]
fn the_rate_delays_no_resume_no_other_user_and_no_session_without_groups() {
    let (mut world, mallory) = over_the_rate();
    world.close(&mallory, SocketEnd::Lost);
    assert!(
        world
            .try_resume("mallory", Subprotocol::JsonReliable)
            .is_ok()
    );
    world.open_with(session_in("bob", "bob", &["g"]));
    world.open_with(costly_session("elsewhere", &[]));
}

#[test]
fn an_end_is_charged_for_a_limited_number_of_leaves() {
    let config = HubConfig {
        groups_per_session_max: 10_000,
        ..settings()
    };
    let mut world = World::with_config(config, usize::MAX);
    world.configure(presence_rules(10));
    let groups = Vec::from_iter((0..NOTIFICATIONS.burst / 2).map(|n| format!("g{n}")));
    let first = world.open_with(session_in("first", "ann", &groups));
    world.close_normally(&first);
    world.open_with(session_in("second", "ann", &groups));
    let delay_ms = (1_000 * 1_000_u64).div_ceil(NOTIFICATIONS.per_second);
    let outcome = world.try_open(session_in("third", "ann", &groups));
    assert_eq!(outcome.err(), Some(OpenError::Delayed { delay_ms }));
}

#[test]
fn sessions_that_start_and_end_in_many_groups_pay_for_both() {
    const GROUPS: usize = 2_000;
    let config = HubConfig {
        groups_per_session_max: GROUPS,
        ..settings()
    };
    let mut world = World::with_config(config, usize::MAX);
    let groups = Vec::from_iter((0..GROUPS).map(|n| format!("g{n}")));
    let allowed = LOAD_MAX / (2 * GROUPS * INDEXING_STEPS * STEP_COST);
    for n in 0..=allowed {
        let client = world.open_with(session_in(&format!("m{n}"), "mallory", &groups));
        world.close_normally(&client);
    }
    let outcome = world.try_open(session_in("next", "mallory", &groups));
    assert!(matches!(outcome, Err(OpenError::Delayed { .. })));
    world.open_with(session_in("bob", "bob", &groups));
}

#[test]
fn the_deliveries_of_a_single_part_of_a_stream_are_counted() {
    const MEMBERS: usize = 100;
    let mut world = World::new();
    for n in 0..MEMBERS {
        world.open_in(&format!("m{n}"), &["g"]);
    }
    let alice = world.open("alice");
    world.round_trip(&alice, streams::start("s"));
    world.send(&alice, [streams::part("s", 1, "a")]);
    assert!(world.steps_of_next_append() >= MEMBERS * DELIVERY_STEPS);
}

/// The number of large batches that make the hub busy.
const BATCHES_MAX: usize = 4;

/// Sends a publish that counts as a large batch.
fn send_large(world: &mut World, client: &Client, ack_id: u64) {
    let bytes = LOAD_MAX / BATCHES_MAX;
    let message = publish(ack_id, "g", "a");
    client.attachment.outbox.lock().add_requests(1, bytes);
    world.handle(Input::Requests {
        session: client.attachment.session,
        requests: vec![Request { message, bytes }],
    });
}

/// Returns a world in which one user has a large batch in flight in each of the first `BATCHES_MAX` sessions, and
/// one that waits in each of two more.
fn flooded() -> (World, Vec<Client>) {
    let mut world = World::new();
    let clients = (0..BATCHES_MAX + 2).map(|n| world.open_as(&format!("m{n}"), "mallory"));
    let clients: Vec<_> = clients.collect();
    world.open_as("bob", "bob");
    for client in &clients {
        send_large(&mut world, client, 0);
    }
    (world, clients)
}

/// Returns the connection id of each batch in flight.
fn in_flight(world: &World) -> Vec<&str> {
    let mut ids = Vec::new();
    for (append, records) in &world.appends {
        if matches!(append, AppendId::Batch { .. }) {
            ids.push(records[0].body.connection_id().unwrap().as_str());
        }
    }
    ids
}

/// Stores and applies the oldest append.
fn commit_one(world: &mut World) {
    world.store();
    world.apply();
}

#[test]
fn in_a_busy_hub_the_user_with_the_least_debt_goes_first() {
    let (mut world, clients) = flooded();
    let bob = world.try_resume("bob", Subprotocol::JsonReliable).unwrap();
    send_large(&mut world, &bob, 1);
    assert_eq!(in_flight(&world), ["m0", "m1", "m2", "m3"]);
    commit_one(&mut world);
    assert_eq!(in_flight(&world), ["m1", "m2", "m3", "bob"]);
    world.commit_all();
    for client in &clients {
        assert_eq!(world.read_frames(client), ["ack 0"]);
    }
}

#[test]
fn a_flood_of_empty_messages_takes_turns_in_small_batches() {
    const MESSAGES: usize = 1_000;
    let mut world = World::new();
    let clients = Vec::from_iter((0..30).map(|n| world.open_as(&format!("m{n}"), "mallory")));
    let bob = world.open_as("bob", "bob");
    for client in &clients {
        world.send(client, (0..MESSAGES).map(|_| publish(None, "g", "")));
    }
    assert!(world.pending_record_count() * MESSAGE_COST <= LOAD_MAX + QUANTUM);
    world.send(&bob, [publish(1, "g", "a")]);
    let first_count = world.appends.len();
    commit_one(&mut world);
    assert_eq!(in_flight(&world)[first_count - 1], "bob");
    for (_, records) in world.appends.iter().skip(first_count) {
        assert!(records.len() <= QUANTUM / MESSAGE_COST);
    }
    let stored = world.log.len();
    world.commit_all();
    assert_eq!(world.log.len() - stored, 29 * MESSAGES + 1);
}

#[test]
fn a_settlement_does_not_wait_for_a_turn() {
    let (mut world, _) = super::workers::world_with(settings(), SubscriptionSettings::default());
    let worker = world.open_with(worker_session("w"));
    world.round_trip(&worker, subscribe(1, 1));
    world.send_from_app(to_group("in"), "job");
    let clients = Vec::from_iter((0..=BATCHES_MAX).map(|n| world.open(&format!("m{n}"))));
    for client in &clients {
        send_large(&mut world, client, 0);
    }
    let complete = settle(&world, 2, Outcome::Complete);
    world.send(&worker, [complete, publish(3, "g", "behind it")]);
    assert_eq!(in_flight(&world), ["m0", "m1", "m2", "m3", "w"]);
    assert_eq!(world.appends[BATCHES_MAX].1.len(), 1);
}

#[test]
fn a_flood_of_acks_leaves_room_for_turns() {
    let mut world = World::new();
    let clients = Vec::from_iter((0..100).map(|n| world.open_in(&format!("m{n}"), &["all"])));
    let bob = world.open_as("bob", "bob");
    world.send_from_app(to_group("all"), "to acknowledge");
    for client in &clients {
        world.read_frames(client);
        world.send(client, (0..1_000).map(|n| transaction(n, &[], Some(1))));
    }
    world.send(&bob, [publish(1, "g", "a")]);
    let stored = world.log.len();
    while !in_flight(&world).contains(&"bob") {
        commit_one(&mut world);
    }
    assert!((world.log.len() - stored) * MESSAGE_COST < LOAD_MAX);
}

#[test]
fn a_session_that_has_waited_for_the_rate_still_waits_for_its_turn() {
    let (mut world, mallory) = over_the_rate();
    let others = Vec::from_iter((0..BATCHES_MAX).map(|n| world.open(&format!("c{n}"))));
    world.send(&mallory, [join(1_000, "unwatched")]);
    for client in &others {
        send_large(&mut world, client, 0);
    }
    world.wait_ms(CHANGE_MS);
    assert_eq!(in_flight(&world), ["c0", "c1", "c2", "c3"]);
    assert_eq!(
        frames_after(&mut world, &mallory, 0).pop().unwrap(),
        "ack 1000"
    );
}

#[test]
fn while_the_writers_are_behind_only_the_user_who_has_sent_them_so_much_waits() {
    let mut world = World::new();
    for n in 0..100 {
        world.open_in(&format!("m{n}"), &["g"]);
    }
    let [mallory, bob] = ["mallory", "bob"].map(|id| world.open_as(id, id));
    let large = "x".repeat(1 << 20);
    assert_eq!(
        world.round_trip(&mallory, publish(1, "g", &large)),
        ["ack 1"]
    );
    world.handle(Input::SetWritersBehind(true));
    assert_eq!(world.round_trip(&mallory, publish(2, "g", &large)), NOTHING);
    assert_eq!(world.round_trip(&bob, publish(1, "g", "a")), ["ack 1"]);
    assert_eq!(frames_after(&mut world, &mallory, 100), ["ack 2"]);
    assert_eq!(world.round_trip(&mallory, publish(3, "g", "a")), NOTHING);
    world.handle(Input::SetWritersBehind(false));
    assert_eq!(frames_after(&mut world, &mallory, 0), ["ack 3"]);
}

#[test]
fn batches_in_doubt_hold_nobody_back() {
    let (mut world, _) = flooded();
    world.fail(FailureCertainty::Indefinite);
    assert_eq!(in_flight(&world), ["m1", "m2", "m3", "m4"]);
}

#[test]
fn a_batch_ends_when_it_causes_many_deliveries_and_the_next_one_continues() {
    const MEMBERS: usize = 500;
    const MESSAGES: usize = 100;
    const TRANSACTIONS: u64 = 12;
    let mut world = World::new();
    let members = (0..MEMBERS).map(|n| world.open_in(&format!("m{n}"), &["g"]));
    let members: Vec<_> = members.collect();
    let mallory = world.open("mallory");
    let messages = [("g", ""); MESSAGES];
    world.send(
        &mallory,
        (0..TRANSACTIONS).map(|n| transaction(n, &messages, None)),
    );
    assert_eq!(world.appends[0].1.len(), 4);
    world.commit_all();
    let acks: Vec<_> = (0..TRANSACTIONS).map(|n| format!("ack {n}")).collect();
    assert_eq!(world.read_frames(&mallory), acks);
    let delivered = members[0].attachment.outbox.lock().message_count();
    assert_eq!(delivered, MESSAGES * TRANSACTIONS as usize);
}

/// No check foresees this cost: the members join while the first publish is being appended.
#[test]
fn a_record_that_was_costly_to_apply_makes_the_next_batch_small() {
    const MEMBERS: usize = 1_000;
    let mut world = World::new();
    let mallory = world.open("mallory");
    for n in 0..MEMBERS {
        world.request_open(session_in(&format!("m{n}"), "member", &["g"]));
    }
    world.send(&mallory, [publish(None, "g", "")]);
    world.send(&mallory, (0..1_000).map(|_| publish(None, "empty", "")));
    for _ in 0..=MEMBERS {
        commit_one(&mut world);
    }
    assert!(world.pending_record_count() < 250);
    commit_one(&mut world);
    assert!(world.pending_record_count() > 750);
}

#[test]
fn while_the_memory_budget_is_exceeded_heavy_batches_are_spaced_out() {
    const BUDGET: usize = 1 << 20;
    let mut world = World::with_config(settings(), BUDGET);
    let mallory = world.open_as("mallory", "mallory");
    let bob = world.open_as("bob", "bob");
    // Memory that eviction has not freed yet.
    let mut backlog = MemoryCharge::new(&world.budget);
    backlog.set(2 * BUDGET);
    world.send(
        &mallory,
        (0..2 * LOAD_MAX / MESSAGE_COST).map(|_| publish(None, "g", "")),
    );
    let stored = world.log.len();
    world.commit_all();
    assert!((world.log.len() - stored) * MESSAGE_COST <= LOAD_MAX + QUANTUM);
    world.send(&bob, [publish(1, "g", "a")]);
    world.wait_ms(5);
    assert_eq!(in_flight(&world)[0], "bob");
}

#[test]
fn busy_sessions_do_not_overtake_those_that_wait() {
    let (mut world, clients) = flooded();
    for client in &clients[..BATCHES_MAX] {
        send_large(&mut world, client, 1);
    }
    let mut order = Vec::new();
    while let Some(id) = in_flight(&world).first() {
        order.push((*id).to_owned());
        assert!(in_flight(&world).len() <= BATCHES_MAX);
        world.store();
        world.apply();
    }
    assert_eq!(order.join(" "), "m0 m1 m2 m3 m4 m5 m0 m1 m2 m3");
}

#[test]
fn a_failed_batch_makes_room_and_a_session_that_ends_while_it_waits_blocks_nobody() {
    let (mut world, clients) = flooded();
    world.command(Action::Close {
        selection: Selection::unfiltered(Audience::Connection(clients[4].id.clone())),
        reason: String::new(),
    });
    world.appends.rotate_right(1);
    world.store();
    world.apply();
    assert_eq!(in_flight(&world), ["m0", "m1", "m2", "m3"]);
    world.fail(FailureCertainty::Definite);
    assert_eq!(in_flight(&world), ["m1", "m2", "m3", "m5"]);
}

/// Opens a session with ten wildcard roles, each made of `letters` letters and a different digit.
fn open_with_wildcard_roles(world: &mut World, id: &str, letters: usize) -> Client {
    let role = |n| format!("webpubsub.sendToGroups.*{}{n}*", "a".repeat(letters));
    let client = world.open_with(NewSession {
        roles: (0..10).map(role).collect(),
        ..new_session_with_user(id, Subprotocol::JsonReliable, id)
    });
    world.read_frames(&client);
    client
}

#[test]
fn costly_checks_get_a_share_of_the_time_also_if_they_refuse_and_whoever_sends_them() {
    const REQUESTS: u64 = 20;
    let mut world = World::new();
    let clients = Vec::from_iter(
        (0..30).map(|n| open_with_wildcard_roles(&mut world, &format!("c{n}"), 1_000)),
    );
    let bystander = world.open("bystander");
    for client in &clients {
        // One by one, because small reads must not escape the charge.
        for n in 0..REQUESTS {
            world.send(client, [publish(n, &"a".repeat(1_024), "m")]);
        }
    }
    let count_answers = |world: &World| -> usize {
        clients
            .iter()
            .map(|client| world.read_frames(client).len())
            .sum()
    };
    let mut answered = count_answers(&world);
    assert!(answered < 200, "{answered}");
    world.send(&bystander, [publish(1, "g", "m")]);
    let mut waited_ms = 0;
    while frames_after(&mut world, &bystander, 1).is_empty() {
        waited_ms += 1;
    }
    assert!(waited_ms < 150, "{waited_ms}");
    while let Some(time) = world.hub.poll_timeout()
        && answered < 600
    {
        world.wait_ms(time.0 - world.now.0);
        answered += count_answers(&world);
    }
    assert_eq!(answered, 600);
}

#[test]
fn requests_that_wait_are_executed_in_order_even_if_their_client_has_left() {
    let mut world = World::new();
    let name = "a".repeat(1_000) + "9";
    let alice = open_with_wildcard_roles(&mut world, "alice", 1_000);
    world.open_in("bob", &[&name]);
    world.send(
        &alice,
        (1..=200).map(|n| publish(n, &name, &format!("m{n}"))),
    );
    world.close(&alice, SocketEnd::ClosedNormally);
    world.commit_all();
    assert!(world.outbox_of("bob").len() < 200);
    for _ in 0..50 {
        world.wait_ms(4);
        world.commit_all();
    }
    assert_eq!(
        world.outbox_of("bob"),
        Vec::from_iter((1..=200).map(|n| format!("m{n}")))
    );
    assert_eq!(world.hub.session_count(), 1);
}

#[test]
fn usual_wildcard_roles_never_pause() {
    let mut world = World::new();
    let client = open_with_wildcard_roles(&mut world, "c", 77);
    world.send(
        &client,
        (1..=1_000).map(|n| publish(n, &"a".repeat(100), "m")),
    );
    assert_eq!(world.read_frames(&client).len(), 1_000);
}

#[test]
fn debts_that_are_paid_are_forgotten() {
    let mut world = World::with_rules(presence_rules(10));
    for n in 0..300 {
        let client = world.open_with(session_in(&format!("c{n}"), &format!("u{n}"), &["g"]));
        world.close_normally(&client);
        world.wait_ms(10);
    }
    assert!(world.hub.debts.len() < 10);
}
