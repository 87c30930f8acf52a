//! Which messages a full history drops. In these tests, 80 messages of one byte fill the history, and an eighth is 10.

use super::*;
use crate::hub::tests::streams::appends::parts;

const MESSAGES_MAX: usize = 80;

fn small_hub() -> World {
    hub(Rules {
        history_bytes_max: MESSAGES_MAX as u64 * 301,
        ..keep(1_000)
    })
}

/// The publisher of a test's messages.
#[derive(Debug, Clone, Copy)]
enum Publisher {
    Application,
    OneUser,
    /// Each message comes from a new user.
    ManyUsers,
}

const PUBLISHERS: [Publisher; 3] = [
    Publisher::Application,
    Publisher::OneUser,
    Publisher::ManyUsers,
];

impl World {
    fn say_as(&mut self, user: &str, name: &str) {
        let client = self.open_as(&format!("c{}", self.log.len()), user);
        self.round_trip(&client, publish(None, name, "x"));
        self.close_normally(&client);
    }

    fn say_times(&mut self, publisher: Publisher, name: &str, count: usize) {
        for _ in 0..count {
            match publisher {
                Publisher::Application => self.say(name, "x"),
                Publisher::OneUser => self.say_as("worker", name),
                Publisher::ManyUsers => self.say_as(&format!("u{}", self.log.len()), name),
            }
        }
    }

    /// Publishes two messages to each of the groups `g-order0`, `g-order1` and so on.
    fn place_orders(&mut self, publisher: Publisher, count: usize) {
        for number in 0..count {
            self.say_times(publisher, &format!("g-order{number}"), 2);
        }
    }

    fn kept_count(&self, name: &str) -> usize {
        let view = self.hub.history(&group(name), self.now).unwrap();
        view.messages().count()
    }

    /// Returns the numbers of the first `count` orders that keep both their messages.
    fn kept_orders(&self, count: usize) -> Vec<usize> {
        let is_kept = |number: &usize| self.kept_count(&format!("g-order{number}")) == 2;
        (0..count).filter(is_kept).collect()
    }

    /// Appends `count` parts to a new stream in the group `g`, one at a time.
    fn write_answer(&mut self, count: u64) {
        for number in 1..=count {
            self.append(&parts(number, "x")).unwrap();
        }
    }
}

#[test]
fn with_a_group_for_each_order_the_newest_orders_stay() {
    for publisher in PUBLISHERS {
        let mut world = small_hub();
        world.place_orders(publisher, 200);
        assert_eq!(
            world.kept_orders(200),
            Vec::from_iter(160..200),
            "{publisher:?}"
        );
    }
}

#[test]
fn a_restored_hub_drops_the_same_messages() {
    let [mut world, mut restored] = [small_hub(), small_hub()];
    for round in 0..12 {
        for world in [&mut world, &mut restored] {
            for (index, publisher) in PUBLISHERS.into_iter().enumerate() {
                world.say_times(publisher, &format!("g{round}-{index}"), 5);
                world.say_times(publisher, "g-shared", 1);
            }
        }
        world.restart();
        restored.restart_from_checkpoint();
        let digests = [&world, &restored].map(|world| world.hub.state.history.digest());
        assert_eq!(digests[0], digests[1]);
    }
    assert_eq!(world.hub.history_size().messages, MESSAGES_MAX);
}

#[test]
fn a_busy_group_leaves_the_quiet_ones_whoever_publishes_to_them() {
    for quiet in PUBLISHERS {
        for busy in PUBLISHERS {
            let mut world = small_hub();
            world.place_orders(quiet, 15);
            world.say_times(busy, "g-busy", 150);
            let outcome = (world.kept_orders(15).len(), world.kept_count("g-busy"));
            assert_eq!(outcome, (15, 50), "{quiet:?}, {busy:?}");
        }
    }
}

#[test]
fn a_busy_group_takes_an_eighth_of_a_history_that_was_full() {
    for publisher in PUBLISHERS {
        let mut world = small_hub();
        world.place_orders(publisher, 40);
        world.say_times(publisher, "g-busy", 100);
        assert_eq!(world.kept_count("g-busy"), 10, "{publisher:?}");
        assert_eq!(world.kept_orders(40), Vec::from_iter(5..40));
    }
}

#[test]
fn a_flood_to_many_groups_leaves_a_smaller_group_that_is_above_an_eighth() {
    let mut world = small_hub();
    world.say_times(Publisher::ManyUsers, "g-room", 30);
    world.place_orders(Publisher::OneUser, 100);
    assert_eq!(world.kept_count("g-room"), 30);
    assert_eq!(world.kept_orders(100), Vec::from_iter(75..100));
}

#[test]
fn a_publishers_oldest_message_takes_the_older_ones_of_its_group_with_it() {
    let mut world = small_hub();
    for number in 0..100 {
        let name = format!("g-order{number}");
        world.say_times(Publisher::ManyUsers, &name, 1);
        world.say_times(Publisher::Application, &name, 1);
    }
    assert_eq!(world.kept_orders(100), Vec::from_iter(60..100));
}

#[test]
fn an_answer_of_three_quarters_of_the_limit_displaces_older_ones() {
    let mut world = small_hub();
    world.place_orders(Publisher::Application, 40);
    world.write_answer(60);
    assert_eq!(world.kept_count("g"), 60);
    assert_eq!(world.kept_orders(40), Vec::from_iter(30..40));
}

#[test]
fn an_endless_stream_leaves_the_newest_quarter_of_the_others() {
    let mut world = small_hub();
    world.place_orders(Publisher::Application, 40);
    world.write_answer(200);
    assert_eq!(world.kept_count("g"), 0);
    assert_eq!(world.kept_orders(40), Vec::from_iter(30..40));
}

#[test]
fn a_long_answer_does_not_hide_a_smaller_group_that_is_busy() {
    let mut world = small_hub();
    world.place_orders(Publisher::Application, 10);
    world.write_answer(45);
    world.say_times(Publisher::Application, "g-busy", 100);
    assert_eq!(world.kept_orders(10).len(), 10);
    assert_eq!(
        [world.kept_count("g"), world.kept_count("g-busy")],
        [45, 15]
    );
}
