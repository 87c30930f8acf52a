//! The setting `paused`.

use super::*;

fn paused() -> SubscriptionSettings {
    SubscriptionSettings {
        paused: true,
        retention_seconds: 60,
        ..over("g")
    }
}

#[test]
fn a_pause_stops_new_leases_and_nothing_else() {
    let mut world = world_with(SubscriptionSettings {
        paused: false,
        ..paused()
    });
    world.publish_numbers(0..4, 0);
    let jobs = world.pull("q", 3);
    world.change(paused());
    world.add_worker("w", 9, u64::MAX);
    world.execute(jobs[0].settle(Outcome::Complete)).unwrap();
    world.execute(jobs[1].settle(Outcome::Abandon)).unwrap();
    world.publish_to("g", "4");
    world.pass_ms(ACK_WAIT_MS);
    let status = world.status("q");
    assert_eq!((status.waiting, status.leased, status.delayed), (2, 0, 2));
    world.pass_ms(60_000);
    assert_eq!(world.status("q").dead, 4);
}

#[test]
fn a_pause_survives_a_restart_and_its_end_serves_a_waiting_pull() {
    let mut world = world_with(paused());
    world.publish_to("g", "a");
    world.restart_from_checkpoint();
    let pull = world.start_pull("q", 1);
    world.commit_all();
    assert!(world.pulled(pull).is_none());
    world.change(over("g"));
    assert_eq!(summaries(&world.pulled(pull).unwrap()), ["a/1"]);
}

#[test]
fn a_delivery_that_reaches_the_log_after_a_pause_leases_nothing() {
    let mut cluster = cluster();
    cluster.race_with_delivery(put("q", paused(), SubscriptionStart::New));
    let status = cluster[A].status("q");
    assert_eq!((status.waiting, status.leased), (1, 0));
}

#[test]
fn a_put_that_keeps_the_pause_does_so_although_its_gateway_has_not_seen_the_pause() {
    let mut cluster = cluster();
    let start = SubscriptionStart::New;
    cluster[A].command(put("q", paused(), start));
    cluster[B].command(Action::put_subscription_keeping_pause(
        name("q"),
        over("g"),
        start,
    ));
    cluster.store_next_append(A);
    cluster.commit_all();
    let expected = SubscriptionSettings {
        paused: true,
        ..over("g")
    };
    assert_eq!(cluster[B].status("q").settings, expected);
}
