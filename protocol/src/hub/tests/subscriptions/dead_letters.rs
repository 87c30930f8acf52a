//! Dead letters: their metadata at the limits, and cycles between subscriptions.

use super::*;
use crate::hub::Hub;
use crate::log::LogEpoch;
use crate::wire::limits::GROUP_NAME_UTF16_MAX;

fn forwarding(pattern: &str, to: &str) -> SubscriptionSettings {
    SubscriptionSettings {
        dead_letter_group: Some(group(to)),
        ..over(pattern)
    }
}

fn reject_one(world: &mut World, subscription: &str) {
    let job = world.pull_one(subscription);
    world.execute(job.settle(Outcome::DeadLetter)).unwrap();
}

#[test]
fn the_longest_group_name_and_full_metadata_fit_into_a_dead_letter() {
    let mut world = world_with(forwarding("€*", "dead"));
    let full =
        Metadata::new((0..8).map(|number| (format!("k{number}"), "v".repeat(1_022)))).unwrap();
    let message = item(&"€".repeat(GROUP_NAME_UTF16_MAX), "a").message;
    world
        .execute(Action::send(Sent {
            metadata: full.clone(),
            ..message
        }))
        .unwrap();
    reject_one(&mut world, "q");

    let metadata = world.pull_one("dead").0.metadata;
    assert_eq!(
        metadata.get_ignoring_case("source-group"),
        Some(&*"%E2%82%AC".repeat(GROUP_NAME_UTF16_MAX))
    );
    assert_eq!(metadata.len(), full.len() + 5);
    for record in &world.log {
        assert_eq!(Record::decode(&record.encode()).unwrap(), **record);
    }
}

#[test]
fn dead_letters_must_not_return_to_their_subscription() {
    let mut world = World::new();
    world.create("c", over("c.*"));
    world.create("b", forwarding("b", "c.1"));
    world.create("a", forwarding("a", "b"));
    world.create("shortcut", forwarding("a", "c.2"));
    for (subscription, settings) in [
        ("c", forwarding("c.*", "a")),
        ("c", forwarding("c.*", "b")),
        ("new", forwarding("c.?", "a")),
    ] {
        let result = world.execute(put(subscription, settings, SubscriptionStart::New));
        assert_eq!(result, Err(SubscriptionError::DeadLetterCycle.into()));
    }
    world.create("new", forwarding("c.3", "a"));
}

#[test]
fn the_leader_waits_for_the_epoch_that_positions_and_delivery_ids_contain() {
    let mut world = world_with(with_dead_letters());
    world.publish_to("g", "a");
    let job = world.pull_one("q");
    world.command(job.settle(Outcome::DeadLetter));
    world.store();

    world.start();
    world.log.push(Arc::new(Hub::booted_record(
        world.boot_id(),
        world.now,
        false,
    )));
    world.apply();
    world.commit_all();
    world.handle(Input::SetEpoch(LogEpoch(0xab << 64)));
    world.commit_all();
    let position = format!("00000000000000ab.{}", job.0.revision.unwrap());
    assert_eq!(
        world
            .pull_one("dead")
            .0
            .metadata
            .get_ignoring_case("position"),
        Some(&*position)
    );
}
