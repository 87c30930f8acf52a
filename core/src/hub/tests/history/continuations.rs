//! A continuation is never refused, and says whether anything is missing.

use super::*;
use crate::filter::Filter;
use crate::hub::tests::streams::{exchange, part, start_with};
use crate::hub::{HubConfig, Input};
use crate::log::{ClientKey, REWIND_MESSAGES_MAX};
use crate::session::OutboxLimits;

/// Returns the rewind that continues after an offset.
fn after(offset: u64) -> String {
    format!("{0}~{0}", at(offset))
}

fn of_client(id: &str, client: &str) -> NewSession {
    NewSession {
        client: Some(ClientKey::of(None, client)),
        ..new_session(id)
    }
}

#[test]
fn it_brings_what_is_kept_and_is_incomplete_if_that_is_not_all() {
    let mut world = hub(keep(2));
    world.say("g", "a b c");
    assert_eq!(world.rewind_outcome("g", after(2)), "2");
    assert_eq!(world.rewind_outcome("g", after(1)), "2 incomplete");
    assert_eq!(world.try_rewind("g", at(1)), ["ack 1 Compacted @2"]);
    assert_eq!(world.rewind_outcome("g", format!("1~{}", at(4))), "1");
}

#[test]
fn a_group_without_history_is_joined_without_a_position() {
    let mut world = hub(keep(2));
    assert_eq!(world.try_rewind("other", after(1)), ["ack 1"]);
}

#[test]
fn only_a_member_by_its_token_needs_no_role() {
    let mut world = hub(keep(2));
    let without_roles = |id| NewSession {
        roles: Vec::new(),
        ..new_session(id)
    };
    let ann = world
        .open_rewound(without_roles("ann"), &["g", "other"], "0")
        .unwrap();
    let bob = world.open_rewound(without_roles("bob"), &[], "0").unwrap();
    world.execute(add("bob", "g", None)).unwrap();
    for (client, request, is_forbidden) in [
        (&ann, rewind(1, "g", after(1)), false),
        (&ann, rewind(2, "g", at(1)), true),
        (&ann, rewind(3, "other", after(1)), false),
        (&bob, rewind(1, "g", after(1)), true),
    ] {
        let frames = world.round_trip(client, request).join(", ");
        assert_eq!(frames.contains("Forbidden"), is_forbidden, "{frames}");
    }

    for (name, ack_ids) in [("g", [4, 5]), ("other", [6, 7])] {
        // The first join is validated before the removal is applied, and the second after it.
        let members = Selection::unfiltered(Audience::Group(group(name)));
        world.command(Action::remove(members, vec![group(name)]));
        for ack_id in ack_ids {
            let frames = world.round_trip(&ann, rewind(ack_id, name, after(1)));
            assert_eq!(frames, [format!("ack {ack_id} Forbidden")]);
        }
    }
}

#[test]
fn after_a_restore_it_brings_only_the_new_epoch() {
    let mut world = hub(keep(10));
    world.say("g", "a b");
    world.restart_after(0, Some(LogEpoch(0)));
    world.handle(Input::SetEpoch(LogEpoch(1 << 64)));
    world.say("g", "c");
    for offset in [1, 1_000] {
        assert_eq!(world.rewind_outcome("g", after(offset)), "1 incomplete");
    }
}

#[test]
fn a_reader_that_has_seen_more_than_the_log_has_gets_nothing() {
    let mut world = hub(keep(10));
    world.say("g", "a b");
    assert_eq!(world.rewind_outcome("g", after(1_000)), "0 incomplete");
    let from_earlier = format!("{}~{}", at(1), at(1_000));
    assert_eq!(world.rewind_outcome("g", from_earlier), "0 incomplete");
}

#[test]
fn only_the_outbox_limits_the_number_of_messages() {
    let count = REWIND_MESSAGES_MAX as usize + 1;
    let outbox = OutboxLimits {
        messages_max: 2 * count,
        ..settings().outbox
    };
    let config = HubConfig {
        outbox,
        ..settings()
    };
    let mut world = World::with_config(config, usize::MAX).with_history(keep(10_000));
    world.say("g", &vec!["x"; count].join(" "));
    assert_eq!(world.rewind_outcome("g", after(1)), "1001");
    world.say("g", "x");
    assert_eq!(world.rewind_outcome("g", after(1)), "1001 incomplete");
}

#[test]
fn a_later_send_to_some_members_is_a_gap_also_after_a_restart() {
    let filtered = Selection {
        filter: Some(Filter::parse("userId eq 'nobody'").unwrap()),
        ..to_group("g")
    };
    let excluding = Selection {
        excluded: vec![ConnectionId::new("nobody")],
        ..to_group("g")
    };
    for selection in [filtered, excluding] {
        let mut world = hub(keep(10));
        world.say("g", "a");
        world.execute(send_action(selection, "some")).unwrap();
        world.say("g", "b");
        world.restart_from_checkpoint();
        assert_eq!(world.rewind_outcome("g", after(2)), "1 incomplete");
        assert_eq!(world.rewind_outcome("g", after(3)), "1");
        assert_eq!(world.rewind_outcome("g2", after(2)), "0");
        assert_eq!(world.rewind_outcome("g", at(2)), "1");
    }
}

#[test]
fn it_leaves_out_what_its_own_client_has_published_without_an_echo() {
    let mut world = hub(keep(10));
    let first = world.open_with(of_client("first", "ann"));
    world.restart_from_checkpoint();
    let first = world.resume(&first);
    let mut mixed = transaction(3, &[("g", "c"), ("g", "d")], None);
    if let Upstream::Transaction { messages, .. } = &mut mixed {
        messages[0].no_echo = true;
    }
    let unechoed = without_echo(publish(1, "g", "a"));
    exchange(&mut world, &first, [unechoed, publish(2, "g", "b"), mixed]);
    let start = start_with("s", None, |options| options.no_echo = true);
    exchange(&mut world, &first, [start, part("s", 1, "e")]);
    // The gateway ends the stream.
    world.close_normally(&first);
    world.commit_all();
    world.restart_from_checkpoint();

    let mut rewound = |id, client, text: String| {
        let session = world.open_with(of_client(id, client));
        world.read_frames(&session);
        let frames = world.round_trip(&session, rewind(1, "g", text));
        let words = frames[1..]
            .iter()
            .map(|frame| frame.split('@').next().unwrap());
        words.collect::<Vec<_>>().join(", ")
    };
    let all = "1 a, 2 b, 3 c, 4 d, 5 s#1 e, 6 s#2 end Cancelled";
    assert_eq!(rewound("second", "ann", after(1)), "1 b, 2 d");
    assert_eq!(rewound("asking", "ann", at(1).to_string()), all);
    assert_eq!(rewound("other", "bob", after(1)), all);
}
