//! A client that has missed the answer to a renewal is told which groups were taken away for a while.

use super::*;
use crate::log::Permission;

/// Returns the `renewed` of a resume whose client has seen `seen` removals.
fn answer(world: &mut World, client: &Client, token: NewToken, seen: u32) -> String {
    let open_id = world.request_renewal_with(client, token, Some(seen));
    let renewed = world.complete_renewal(client, open_id).unwrap();
    world.read_texts(&renewed).remove(0)
}

fn with_groups(issued_at: u64, groups: &[&str]) -> NewToken {
    naming(groups, token(issued_at, &[]))
}

#[test]
fn only_the_groups_that_were_taken_and_given_back_are_interrupted() {
    for restart in RESTARTS {
        let mut world = World::new();
        let ann = world.open_ann(with_groups(1, &["a", "b", "c", "d"]));
        world.renew(&ann, with_groups(2, &["b", "c", "d"]));
        world.renew(&ann, with_groups(3, &["c", "d"]));
        restart(&mut world);
        for (seen, expected) in [
            (0, "renewed [a b c] interrupted [a b]"),
            (1, "renewed [a b c] interrupted [b]"),
            (2, "renewed [a b c]"),
            (3, "renewed [a b c]"),
        ] {
            let last = with_groups(4, &["a", "b", "c"]);
            assert_eq!(answer(&mut world, &ann, last, seen), expected);
        }
    }
}

#[test]
fn beyond_100_unseen_removals_every_group_is_interrupted() {
    let names = Vec::from_iter((0..101).map(|number| format!("g{number}")));
    let mut groups = Vec::from_iter(names.iter().map(String::as_str));
    groups.push("kept");
    let mut config = settings();
    config.groups_per_session_max = groups.len();
    let mut world = World::with_config(config, usize::MAX / 4);
    let ann = world.open_ann(with_groups(1, &groups));
    for (seen, expected) in [
        (0, "renewed [kept] interrupted [kept]"),
        (1, "renewed [kept]"),
    ] {
        let last = with_groups(2, &["kept"]);
        assert_eq!(answer(&mut world, &ann, last, seen), expected);
    }
}

#[test]
fn a_group_counts_if_the_next_token_that_names_it_joins_it_anew() {
    let mut world = World::new();
    let ann = world.open_ann(with_groups(1, &["a", "b"]));
    let removal = Action::remove(to_group("a"), vec![group("a")]);
    world.execute(removal).unwrap();
    world.renew(&ann, token(2, &[JOIN]));
    let renewed = answer(&mut world, &ann, with_groups(3, &["a", "b"]), 0);
    assert_eq!(renewed, "renewed [a b] interrupted [a]");
}

#[test]
fn a_lagging_holder_drops_the_socket_that_it_has_told_the_groups_of_an_older_token() {
    let mut cluster = Cluster::new(2);
    let ann = cluster.open_with(A, session_with("ann", with_groups(1, &["a"])));
    cluster[B].request_renewal(&ann, with_groups(2, &[]));
    cluster.store_next_append(B);

    let open_id = cluster[A].request_renewal_with(&ann, with_groups(1, &["a"]), Some(0));
    let stale = cluster.take_resumed_client(A, &ann, open_id);
    assert_eq!(cluster[A].read_texts(&stale), ["renewed [a]"]);
    cluster.commit_all();
    assert!(!stale.attachment.outbox.lock().is_attached());

    let open_id = cluster[A].request_renewal_with(&ann, with_groups(1, &["a"]), Some(0));
    cluster.commit_all();
    let ann = cluster.take_resumed_client(A, &ann, open_id);
    assert_eq!(cluster[A].read_texts(&ann), ["renewed [a] interrupted [a]"]);
}

#[test]
fn what_a_renewal_stores_does_not_depend_on_the_messages_that_wait_on_a_gateway() {
    for has_grant in [false, true] {
        let mut cluster = Cluster::new(2);
        let ann = cluster.open_with(A, session_with("ann", token(1, &[JOIN_A])));
        if has_grant {
            cluster[A].change_rule("ann", Permission::JoinLeaveGroup, "a", true);
        }
        cluster[A].send(&ann, [join(1, "a")]);
        cluster.commit_all();
        let send = send_action(to_group("a"), "a1");
        cluster.execute(A, send).unwrap();
        cluster[A].send(&ann, [leave(2, "a")]);
        cluster.commit_all();
        cluster[A].read_frames(&ann);
        cluster[A].send(&ann, [acknowledge(1)]);
        assert_eq!(cluster[A].outbox_of("ann"), NOTHING);
        assert_eq!(cluster[B].outbox_of("ann"), ["a1"]);

        cluster[A].request_renewal(&ann, token(2, &[]));
        cluster.commit_all();
        cluster.wait_ms(2_000);
        cluster.commit_all();
        cluster.expect_equal_folds();
    }
}
