//! What an operator sees of a shard.

use super::harness::*;
use crate::hub::{Presence, SURVEY_PORTION_MAX};
use crate::log::{Audience, Selection};

#[test]
fn a_look_takes_one_portion_also_when_nothing_in_it_matches() {
    let mut world = World::new();
    let name = |number: usize| format!("n{number:04}");
    let clients: Vec<_> = (0..SURVEY_PORTION_MAX).map(|n| world.open_in(&name(n), &[&name(n)])).collect();
    assert_eq!(world.shard.survey_sessions(None, None).more_behind, None);
    assert_eq!(world.shard.survey_groups(None).more_behind, None);
    let last = world.open_in("z", &["z"]);
    let groups = world.shard.survey_groups(None);
    assert_eq!(groups.rows.len(), SURVEY_PORTION_MAX);
    let first = world.shard.survey_sessions(None, Some(&group("z")));
    assert_eq!(first.rows, []);

    // The place between two portions holds when the session and the group that name it are gone.
    world.leave(clients.last().unwrap());
    world.settle();
    assert_eq!(world.shard.survey_groups(groups.more_behind.as_ref()).rows, [(group("z"), 1)]);
    let second = world.shard.survey_sessions(first.more_behind.as_ref(), None);
    assert_eq!((second.rows.len(), &second.rows[0].connection_id, second.more_behind), (1, &last.id, None));
}

#[test]
fn an_outbox_is_as_full_as_its_nearer_limit_says() {
    let mut world = World::new();
    let client = world.open("a");
    let mut after_sending = |text: &str| {
        world.sends(Selection::whole(Audience::All), text);
        world.settle();
        world.shard.survey_session(&client.id).unwrap().0.outbox_millionths
    };
    assert_eq!(after_sending(""), 100, "one of 10,000 messages");
    assert_eq!(after_sending(&"x".repeat(1 << 20)), 62_500, "one of 16 MiB");
    world.lose(&client);
    assert_eq!(world.shard.survey_session(&client.id).unwrap().0.presence, Presence::Away);
}
