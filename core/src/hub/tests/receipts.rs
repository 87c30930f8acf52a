//! Receipts: by default, an SDK's retry is executed once, and a message that is repeated on purpose is never dropped.

use super::cluster::{A, B, Cluster};
use super::harness::*;
use crate::hub::{
    GUARD_PING_INTERVAL_MS, Input, OpenId, PROBE_ANSWER_WAIT_MS, PROBE_PONG_WAIT_MS, ResumeOptions,
    ResumeRequest, SdkClient,
};
use crate::log::RECORD_VERSION;
use crate::wire::{ReconnectionToken, Subprotocol};

const RESTARTS: [fn(&mut World); 3] = [|_| {}, World::restart, World::restart_from_checkpoint];

impl World {
    fn recognise(&mut self, client: &Client, is_named: bool) {
        let token = ReconnectionToken("secret".to_owned());
        let sdk = Box::new(SdkClient { token, is_named });
        self.handle(Input::SdkRecognised(client.attachment.session, sdk));
    }

    fn request_resume_as(&mut self, client: &Client, token: &str) -> OpenId {
        let open_id = OpenId(self.next_id());
        self.handle(Input::Resume(ResumeRequest {
            open_id,
            connection_id: client.id.clone(),
            subprotocol: Subprotocol::JsonReliable,
            token: ReconnectionToken(token.to_owned()),
            has_waited: true,
            options: ResumeOptions::default(),
            new_token: None,
        }));
        open_id
    }

    /// Resumes with `token`, as an SDK that has named itself.
    fn resume_sdk(&mut self, client: &Client, token: &str) -> Client {
        let open_id = self.request_resume_as(client, token);
        let attachment = self.open_results.remove(&open_id).unwrap().unwrap();
        let id = client.id.clone();
        let client = Client { id, attachment };
        self.recognise(&client, true);
        client
    }

    /// Publishes to `g`, and returns the token of the receipt and the ack.
    fn publish_with_receipt(&mut self, client: &Client, id: u64, text: &str) -> (String, String) {
        let frames = self.round_trip(client, publish(id, "g", text));
        let [receipt, ack] = frames.try_into().unwrap();
        (receipt.strip_prefix("receipt ").unwrap().to_owned(), ack)
    }
}

/// Returns a world in which `bob` is in the group `g`, and the socket of the SDK `alice`.
fn world_with_sdk(is_named: bool) -> (World, Client) {
    let mut world = World::new();
    world.open_in("bob", &["g"]);
    let alice = world.open("alice");
    world.recognise(&alice, is_named);
    (world, alice)
}

#[test]
fn only_a_publish_whose_receipt_was_lost_can_be_retried() {
    for restart in RESTARTS {
        let (mut world, alice) = world_with_sdk(true);
        let (seen, _) = world.publish_with_receipt(&alice, 1, "a");
        restart(&mut world);
        let alice = world.resume_sdk(&alice, &seen);
        assert_eq!(world.publish_with_receipt(&alice, 2, "a").1, "ack 2");
        // That receipt is lost, and so is the first retry's.
        let mut alice = alice;
        for id in [3, 4] {
            restart(&mut world);
            alice = world.resume_sdk(&alice, &seen);
            let (_, ack) = world.publish_with_receipt(&alice, id, "a");
            assert_eq!(ack, format!("ack {id} Duplicate"));
        }
        assert_eq!(world.publish_with_receipt(&alice, 5, "a").1, "ack 5");
        assert_eq!(world.outbox_of("bob"), ["a", "a", "a"]);
    }
}

#[test]
fn any_other_publish_clears_the_suspects_for_good() {
    for restart in RESTARTS {
        for off in [
            publish(2, "g", "off"),
            publish(None, "g", "off"),
            transaction(2, &[("g", "off")], None),
        ] {
            let (mut world, alice) = world_with_sdk(true);
            world.publish_with_receipt(&alice, 1, "on");
            let alice = world.resume_sdk(&alice, "secret");
            world.round_trip(&alice, off);
            restart(&mut world);
            let alice = world.resume_sdk(&alice, "secret");
            world.publish_with_receipt(&alice, 3, "on");
            assert_eq!(world.outbox_of("bob"), ["on", "off", "on"]);
        }
    }
}

#[test]
fn several_retries_must_come_in_order() {
    for (retries, expected) in [
        (["a", "b"], &["a", "b"][..]),
        (["b", "a"], &["a", "b", "b", "a"]),
    ] {
        let (mut world, alice) = world_with_sdk(true);
        world.send(&alice, [publish(1, "g", "a"), publish(2, "g", "b")]);
        world.commit_all();
        let alice = world.resume_sdk(&alice, "secret");
        world.send(
            &alice,
            (3..).zip(retries).map(|(id, text)| publish(id, "g", text)),
        );
        world.commit_all();
        assert_eq!(world.outbox_of("bob"), expected);
    }
}

#[test]
fn a_client_that_ignores_receipts_is_not_guarded() {
    let (mut world, alice) = world_with_sdk(true);
    world.publish_with_receipt(&alice, 1, "first");
    world.wait_ms(GUARD_PING_INTERVAL_MS);
    let [ping] = world.read_frames(&alice).try_into().unwrap();
    world.pong(&alice, &ping);
    world.publish_with_receipt(&alice, 2, "a");
    let alice = world.resume_sdk(&alice, "secret");
    assert_eq!(world.publish_with_receipt(&alice, 3, "a").1, "ack 3");
}

#[test]
fn a_late_repeat_is_a_new_message() {
    let (mut world, alice) = world_with_sdk(true);
    world.publish_with_receipt(&alice, 1, "a");
    let alice = world.resume_sdk(&alice, "secret");
    world.wait_ms(10_001);
    world.round_trip(&alice, publish(2, "g", "a"));
    assert_eq!(world.outbox_of("bob"), ["a", "a"]);
}

#[test]
fn an_application_that_keeps_its_ack_ids_loses_no_equal_message() {
    let (mut world, alice) = world_with_sdk(true);
    assert_eq!(
        world.round_trip(&alice, publish(1 << 32, "g", "a")).len(),
        1
    );
    world.publish_with_receipt(&alice, 1, "a");
    let alice = world.resume_sdk(&alice, "secret");
    let (seen, ack) = world.publish_with_receipt(&alice, 1, "a");
    assert_eq!(ack, "ack 1 Duplicate");
    let alice = world.resume_sdk(&alice, &seen);
    assert_eq!(world.publish_with_receipt(&alice, 2, "a").1, "ack 2");
}

/// Publishes for a client that has not named itself, up to the probe's `connected`.
fn begin_probe() -> (World, Client) {
    let (mut world, alice) = world_with_sdk(false);
    let frames = world.round_trip(&alice, publish(1, "g", "a"));
    let [ping] = frames.try_into().unwrap();
    world.pong(&alice, &ping);
    assert_eq!(world.read_frames(&alice), ["connected"]);
    (world, alice)
}

#[test]
fn only_the_first_ack_waits_for_the_probe() {
    let (mut world, alice) = begin_probe();
    world.wait_ms(PROBE_ANSWER_WAIT_MS);
    assert_eq!(world.read_frames(&alice), ["receipt secret.3", "ack 1"]);
    assert_eq!(world.publish_with_receipt(&alice, 2, "b").1, "ack 2");
}

#[test]
fn a_client_that_answers_the_probe_gets_one_last_receipt() {
    let (mut world, alice) = begin_probe();
    world.send(&alice, [publish(2, "g", "hello")]);
    world.wait_ms(PROBE_ANSWER_WAIT_MS);
    world.commit_all();
    let last = format!("secret.{}", u64::MAX);
    let expected = [&format!("receipt {last}"), "ack 1", "ack 2"];
    assert_eq!(world.read_frames(&alice), expected);
    world.restart();
    let alice = world.resume_sdk(&alice, &last);
    assert_eq!(world.round_trip(&alice, publish(3, "g", "a")), ["ack 3"]);
}

#[test]
fn without_a_pong_the_ack_still_comes() {
    let (mut world, alice) = world_with_sdk(false);
    world.round_trip(&alice, publish(1, "g", "a"));
    world.wait_ms(PROBE_PONG_WAIT_MS);
    assert!(world.read_frames(&alice).contains(&"ack 1".to_owned()));
}

#[test]
fn a_socket_that_ends_during_the_probe_keeps_its_session_and_its_guard() {
    let (mut world, alice) = begin_probe();
    world.lose_socket(&alice);
    world.wait_ms(1);
    let alice = world.resume_sdk(&alice, "secret");
    let (_, ack) = world.publish_with_receipt(&alice, 2, "a");
    assert_eq!(ack, "ack 2 Duplicate");
}

#[test]
fn the_rule_for_the_retry_guard_replaces_receipts() {
    let (mut world, alice) = world_with_sdk(true);
    world.configure(guard_rules(10));
    assert_eq!(world.round_trip(&alice, publish(1, "g", "a")), ["ack 1"]);
}

#[test]
fn a_cluster_sends_receipts_once_all_gateways_can_read_them_and_guards_across_a_move() {
    let mut cluster = Cluster::new(2);
    cluster.open(A, "bob");
    let alice = cluster.open_with(A, new_session("alice"));
    cluster[A].recognise(&alice, true);
    let mut frames_after = |id, text| {
        cluster[A].send(&alice, [publish(id, "g", text)]);
        cluster.commit_all();
        for node in [A, B] {
            cluster[node].handle(Input::SetClusterRecordVersion(RECORD_VERSION));
        }
        cluster[A].read_frames(&alice).join(", ")
    };
    assert!(!frames_after(1, "old").contains("receipt"));
    assert!(frames_after(2, "a").contains("receipt"));

    let open_id = cluster[B].request_resume_as(&alice, "secret");
    cluster.commit_all();
    let alice = cluster.take_resumed_client(B, &alice, open_id);
    cluster[B].recognise(&alice, true);
    cluster[B].send(&alice, [publish(3, "g", "a")]);
    cluster.commit_all();
    assert_eq!(cluster[A].outbox_of("bob"), ["old", "a"]);
    cluster.expect_equal_folds();
}
