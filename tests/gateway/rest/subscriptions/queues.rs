//! The life of a message in a subscription, through gateway processes on every store. In a cluster, each
//! request goes to the next gateway, so no message is settled at the gateway that it was pulled from.

use futures_util::future::join_all;

use super::*;
use crate::gateway::exactly_once::deployment::Deployment;

/// Defines a module with one test of `$scenario` for each store.
macro_rules! on_every_store {
    ($name:ident, $scenario:ident) => {
        for_each_store!($name, async |store| {
            let mut deployment = Deployment::start(store, "").await;
            let gateways = deployment.site.gateways.iter();
            let api = Api::new(gateways.map(|gateway| gateway.address()));
            $scenario(&mut deployment, &api).await;
        });
    };
}

on_every_store!(messages_leases_and_settlements_survive_kills, survive_kills);

async fn survive_kills(deployment: &mut Deployment, api: &Api) {
    api.create("results", json!({"groups": ["out"]})).await;
    api.publish("in.1", &["too early"]).await;
    api.create(
        "jobs",
        json!({"groups": ["in.*"], "outstandingMax": 1, "backoffSeconds": []}),
    )
    .await;
    api.publish("in.1", &["a", "b"]).await;
    api.publish("other", &["not matched"]).await;
    api.publish("in.2", &["c"]).await;
    let first = api.take_one("jobs").await;
    assert_eq!(api.settle(&first, "abandon").await, "204");
    let second = api.take_one("jobs").await;
    assert_eq!(
        (&second["data"], &second["delivery"]["attempt"]),
        (&json!("a"), &json!(2))
    );

    deployment.site.crash().await;
    api.expect(
        "jobs",
        json!({"waiting": 2, "outstanding": 1, "leased": 1, "redelivered": 1}),
    )
    .await;
    assert_eq!(
        api.commit(&[first], &["overtaken"]).await,
        "409 Error.Delivery.Stale"
    );
    assert_eq!(api.settle(&second, "renew").await, "204");
    let commit = || api.commit_request(std::slice::from_ref(&second), &["A"]);
    let commit_with_id = async || {
        summary(&send_until_available(&commit().header("x-ms-client-request-id", "1")).await)
    };
    assert_eq!(commit_with_id().await, "202");
    let b = api.take_one("jobs").await;
    let settle_with_id = async || {
        summary(
            &send_until_available(
                &api.settle_request(&b, "complete")
                    .header("x-ms-client-request-id", "2"),
            )
            .await,
        )
    };
    assert_eq!(settle_with_id().await, "204");

    deployment.site.crash().await;
    assert_eq!(
        [commit_with_id().await, settle_with_id().await],
        ["202 duplicate", "204 duplicate"]
    );
    assert_eq!(api.settle(&b, "complete").await, "409 Error.Delivery.Stale");
    let c = api.take_one("jobs").await;
    assert_eq!([&b["data"], &c["data"], &c["group"]], ["b", "c", "in.2"]);
    assert_eq!(api.commit(&[c], &["C"]).await, "202");
    api.expect(
        "jobs",
        json!({"waiting": 0, "outstanding": 0, "completed": 3, "skipped": 0}),
    )
    .await;
    assert_eq!(data_of(&api.take("results", 2).await), ["A", "C"]);
    api.expect("results", json!({"waiting": 0, "outstanding": 2}))
        .await;
}

on_every_store!(
    a_message_that_is_rejected_or_out_of_attempts_becomes_a_dead_letter,
    dead_letters
);

async fn dead_letters(deployment: &mut Deployment, api: &Api) {
    let mut settings =
        json!({"groups": ["in"], "deliveriesMax": 2, "backoffSeconds": [0], "outstandingMax": 1});
    api.create("jobs", settings.clone()).await;
    api.publish("in", &["rejected", "abandoned", "forgotten"])
        .await;
    for settlement in [
        json!({"outcome": "deadLetter"}),
        json!({"outcome": "abandon", "reason": "first"}),
        json!({"outcome": "abandon", "reason": "last"}),
    ] {
        api.settle_all(&api.take("jobs", 1).await, settlement).await;
    }
    settings["ackWaitSeconds"] = 1.into();
    assert_eq!(api.put("jobs", settings).await.status, 200);
    let first = api.take_one("jobs").await;
    let last = api.take_one("jobs").await;
    assert_eq!(
        (&last["data"], &last["delivery"]["attempt"]),
        (&json!("forgotten"), &json!(2))
    );
    assert_eq!(
        api.settle(&first, "complete").await,
        "409 Error.Delivery.Stale"
    );

    // The last lease runs out although nobody pulls from its subscription after the restart.
    deployment.site.crash().await;
    let counts =
        json!({"waiting": 0, "outstanding": 0, "completed": 0, "dead": 3, "deadLettered": 3});
    api.wait_for("jobs", counts).await;
    let dead = api.list("jobs", "dead").await;
    assert_eq!(data_of(&dead), ["rejected", "abandoned", "forgotten"]);
    for (entry, expected) in dead.iter().zip([
        json!({"cause": "deadLetter", "attempts": 1, "reason": null}),
        json!({"cause": "deliveriesMax", "attempts": 2, "reason": "last"}),
        json!({"cause": "deliveriesMax", "attempts": 2, "key": key_of(&last)}),
    ]) {
        assert!(contains(entry, &expected), "{entry}");
    }

    let settings = json!({"ackWaitSeconds": LONG_ACK_WAIT_SECONDS});
    assert_eq!(api.patch("jobs", settings).await.status, 200);
    let keys = json!({"keys": [dead[1]["key"]]});
    assert_eq!(api.replay("jobs", keys).await, 1);
    assert_eq!(api.purge("jobs", "dead").await, 2);
    deployment.site.crash().await;
    assert_eq!(api.take_one("jobs").await["data"], "abandoned");
    api.expect("jobs", json!({"dead": 0, "replayed": 1, "skipped": 2}))
        .await;
}

on_every_store!(
    a_subscription_starts_at_what_the_log_still_has,
    start_in_the_past
);

async fn start_in_the_past(deployment: &mut Deployment, api: &Api) {
    let before_all = api.create("old", json!({"groups": ["in"]})).await["position"].clone();
    // These are too large for the leader to keep in memory, so they are read from the log.
    let large = ["x", "y", "z"].map(|letter| letter.repeat(700_000));
    for text in &large {
        api.publish("in", &[text]).await;
    }
    api.publish("in", &["last"]).await;
    api.create("first", json!({"groups": ["in"], "from": "first"}))
        .await;
    let x = api.take_one("old").await;
    assert_eq!(api.settle(&x, "complete").await, "204");
    let after_x = api.get("old").await["position"].clone();
    api.create("later", json!({"groups": ["in"], "from": after_x}))
        .await;
    assert_eq!(
        summary(
            &api.call(
                "POST",
                "subscriptions/old/:deleteSubscription",
                &Value::Null
            )
            .await
        ),
        "204"
    );

    deployment.site.crash().await;
    let all = [&*large[0], &large[1], &large[2], "last"];
    for (name, expected) in [("later", &all[1..]), ("first", &all[..])] {
        let messages = api.take(name, expected.len()).await;
        assert!(data_of(&messages) == expected, "{name} has other messages");
        assert_eq!(api.commit(&messages, &[]).await, "202");
        api.expect(
            name,
            json!({"waiting": 0, "outstanding": 0, "completed": expected.len()}),
        )
        .await;
    }

    // Once no subscription needs the old messages, they may be trimmed, and nothing can start at them.
    let too_late = json!({"groups": ["in"], "from": before_all});
    with_timeout(async {
        while api.put("late", too_late.clone()).await.status == 201 {
            assert_eq!(
                summary(
                    &api.call(
                        "POST",
                        "subscriptions/late/:deleteSubscription",
                        &Value::Null
                    )
                    .await
                ),
                "204"
            );
            wait_quiet_period().await;
        }
    })
    .await;
    assert_eq!(
        summary(&api.put("late", too_late.clone()).await),
        "410 Error.History.Compacted"
    );
    assert_eq!(
        api.put("first", too_late).await.status,
        200,
        "from counts only at creation"
    );
}

on_every_store!(competing_workers_have_one_output_per_task, compete);

async fn compete(deployment: &mut Deployment, api: &Api) {
    const WORKERS: usize = 4;
    const ROUND_TASKS: usize = 40;
    api.create("jobs", json!({"groups": ["in"], "backoffSeconds": []}))
        .await;
    api.create("results", json!({"groups": ["out"]})).await;
    for round in 0..scaled_count(3, 250) as usize {
        let tasks = Vec::from_iter((0..ROUND_TASKS).map(|number| format!("{round}.{number:02}")));
        api.publish("in", &Vec::from_iter(tasks.iter().map(String::as_str)))
            .await;
        let held = join_all((0..WORKERS).map(|_| api.take("jobs", 2)))
            .await
            .concat();
        // In a cluster, each gateway has its turn, and so the leader has too.
        if deployment.site.store != Store::Memory && round % 10 < 3 {
            let count = deployment.site.gateways.len();
            let gateway = &mut deployment.site.gateways[round % count];
            gateway.kill().await.unwrap();
            gateway.restart().await.unwrap();
        }
        let (given_up, finished) = held.split_at(WORKERS);
        for message in given_up {
            assert_eq!(api.settle(message, "abandon").await, "204");
        }
        assert_eq!(api.commit(finished, &data_of(finished)).await, "202");
        let work = async |_| {
            for _ in 0..(ROUND_TASKS - WORKERS) / WORKERS {
                let message = [api.take_one("jobs").await];
                assert_eq!(api.commit(&message, &data_of(&message)).await, "202");
            }
        };
        join_all((0..WORKERS).map(work)).await;
        assert_eq!(
            api.commit(given_up, &data_of(given_up)).await,
            "409 Error.Delivery.Stale"
        );

        let results = api.take("results", ROUND_TASKS).await;
        let mut outputs = data_of(&results);
        outputs.sort_unstable();
        assert_eq!(outputs, tasks);
        assert_eq!(api.commit(&results, &[]).await, "202");
        for name in ["jobs", "results"] {
            api.expect(
                name,
                json!({"waiting": 0, "outstanding": 0, "completed": (round + 1) * ROUND_TASKS}),
            )
            .await;
        }
    }
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn a_pull_that_waits_gets_a_message_that_is_published_after_the_leader_has_died() {
    let mut deployment = Deployment::start(Store::Nats, "").await;
    let at = |index: usize| Api::new([deployment.site.gateways[index].address()]);
    let leader = at(0);
    let worker = at(1);
    let producer = at(2);
    // The gateway that creates a hub leads it.
    leader.create("jobs", json!({"groups": ["in"]})).await;
    leader.create("idle", json!({"groups": ["other"]})).await;
    let _connection = leader
        .request("POST", "subscriptions/idle/:pull", &Value::Null)
        .send_partial(0)
        .await;
    producer.wait_for("idle", json!({"workers": 1})).await;
    worker.get("jobs").await;
    let fail_over = async {
        deployment.site.gateways[0].kill().await.unwrap();
        producer.publish("in", &["a"]).await;
    };
    let (message, ()) = tokio::join!(worker.take_one("jobs"), fail_over);
    assert_eq!(
        (&message["data"], &message["delivery"]["attempt"]),
        (&json!("a"), &json!(1))
    );
    assert_eq!(producer.settle(&message, "complete").await, "204");
    // Only the dead gateway had a timer for this pull.
    worker.wait_for("idle", json!({"workers": 0})).await;
}
