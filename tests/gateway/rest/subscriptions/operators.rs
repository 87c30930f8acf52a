//! What an operator can see of a subscription and do to it: list, replay and purge messages, and change settings.

use super::*;

const STATES: [&str; 4] = ["dead", "delayed", "leased", "waiting"];

async fn start() -> (Site, Api) {
    let site = Site::start(Store::Disk, "durability = 'os'").await;
    let api = Api::new([site.address()]);
    api.create("jobs", json!({"groups": ["in"]})).await;
    (site, api)
}

/// Gives `jobs` this many messages in each state. Their texts are the state and a number.
async fn fill_every_state(api: &Api, count: usize) {
    for state in STATES {
        let texts = numbered(state, count);
        api.publish("in", &Vec::from_iter(texts.iter().map(String::as_str)))
            .await;
    }
    let rejection = json!({"outcome": "deadLetter", "reason": "malformed"});
    api.settle_all(&api.take("jobs", count).await, rejection)
        .await;
    let delay = json!({"outcome": "abandon", "delaySeconds": 3600, "reason": "busy"});
    api.settle_all(&api.take("jobs", count).await, delay).await;
    api.take("jobs", count).await;
}

fn numbered(state: &str, count: usize) -> Vec<String> {
    Vec::from_iter((0..count).map(|number| format!("{state} {number}")))
}

/// Returns the page that `page` links to, if any.
async fn next_page(site: &Site, page: &Value) -> Option<Value> {
    let address = site.address();
    let link = page["nextLink"].as_str()?;
    let target = link.strip_prefix(&format!("http://{address}")).unwrap();
    Some(json_of(
        &signed_at(address, "GET", target).send().await,
        200,
    ))
}

/// Returns the texts on each page of a listing of `jobs`.
async fn pages_of(site: &Site, api: &Api, query: &str) -> Vec<Vec<String>> {
    let path = format!("subscriptions/jobs/messages?{query}");
    let mut next = Some(json_of(&api.call("GET", &path, &Value::Null).await, 200));
    let mut pages = Vec::new();
    while let Some(page) = next {
        let texts = data_of(page["value"].as_array().unwrap());
        pages.push(texts.into_iter().map(str::to_owned).collect());
        next = next_page(site, &page).await;
    }
    pages
}

#[tokio::test]
async fn a_listing_shows_what_is_known_about_each_message_and_leases_none() {
    let (site, api) = start().await;
    fill_every_state(&api, 1).await;
    for (state, expected, times) in [
        (
            "dead",
            json!({"attempts": 1, "reason": "malformed", "cause": "deadLetter"}),
            &["diedAt"][..],
        ),
        (
            "delayed",
            json!({"attempts": 1, "reason": "busy", "cause": null}),
            &["until"],
        ),
        (
            "leased",
            json!({"attempts": 1, "reason": null, "worker": null}),
            &["until"],
        ),
        ("waiting", json!({"attempts": 0, "reason": null}), &[]),
    ] {
        let entries = api.list("jobs", state).await;
        assert_eq!(data_of(&entries), numbered(state, 1));
        let entry = &entries[0];
        assert!(contains(entry, &expected), "{entry}");
        assert!(
            entry["group"] == "in" && entry["ageSeconds"].is_u64(),
            "{entry}"
        );
        for name in ["diedAt", "until"] {
            assert_eq!(entry[name].is_string(), times.contains(&name), "{entry}");
        }
    }

    let waiting = api.list("jobs", "waiting").await.remove(0);
    let path = "subscriptions/jobs/:pull?worker=night%20shift";
    let pulled = messages_of(&api.call("POST", path, &Value::Null).await).remove(0);
    assert_eq!(waiting["key"], key_of(&pulled));
    assert_eq!(pulled["delivery"]["attempt"], 1);
    let token = Token::user("worker").role("oncewire.subscribe.jobs");
    let mut worker = site.reliable(&token).await;
    let request = json!({"type": "subscribe", "subscription": "jobs", "credit": 1, "worker": "day shift", "ackId": 1});
    worker.request_ok(request).await;
    api.publish("in", &["next"]).await;
    worker.read().await;
    let leased = api.list("jobs", "leased").await;
    assert_eq!(leased[1]["worker"], "night shift");
    assert_eq!(leased[2]["worker"], "day shift");
    assert_eq!(leased[2]["connectionId"], id_of(&worker));
}

#[tokio::test]
async fn the_pages_of_a_listing_have_each_message_once() {
    let (site, api) = start().await;
    fill_every_state(&api, 5).await;
    for state in STATES {
        let texts = numbered(state, 5);
        for size in [1, 2, 5] {
            let pages = pages_of(&site, &api, &format!("state={state}&maxpagesize={size}")).await;
            assert_eq!(pages, Vec::from_iter(texts.chunks(size)), "{state}");
        }
    }

    // A link stays valid while workers take messages from before and after it.
    let path = "subscriptions/jobs/messages?state=waiting&maxpagesize=2";
    let first = json_of(&api.call("GET", path, &Value::Null).await, 200);
    api.take("jobs", 3).await;
    let second = next_page(&site, &first).await.unwrap();
    assert_eq!(
        data_of(second["value"].as_array().unwrap()),
        ["waiting 3", "waiting 4"]
    );
}

#[tokio::test]
async fn a_listing_goes_on_from_stored_pages_into_the_log() {
    let (site, api) = start().await;
    api.delete("jobs").await;
    let texts = ["a", "b", "c", "d", "e"].map(|letter| letter.repeat(100_000));
    api.create_paged("jobs", &texts.each_ref().map(String::as_str)[..4])
        .await;
    assert_eq!(api.send("in", &texts[4]).await, "202");
    let pages = pages_of(&site, &api, "state=waiting&maxpagesize=2").await;
    assert!(pages == Vec::from_iter(texts.chunks(2)));
}

#[tokio::test]
async fn a_replay_puts_dead_letters_at_the_end_with_new_keys_and_attempts() {
    let (_site, api) = start().await;
    api.create("other", json!({"groups": ["in"]})).await;
    api.publish("in", &["a", "b", "c", "alive"]).await;
    let dead = api.take("jobs", 3).await;
    api.settle_all(&dead, json!({"outcome": "deadLetter", "reason": "why"}))
        .await;
    let alive = api.list("jobs", "waiting").await.remove(0);

    assert_eq!(api.replay("jobs", json!({"keys": []})).await, 0);
    let other_epoch = format!("0123456789abcdef{}", &key_of(&dead[0])[16..]);
    let keys = json!({"keys": [key_of(&dead[1]), key_of(&dead[1]), alive["key"], other_epoch]});
    assert_eq!(api.replay("jobs", keys.clone()).await, 1);
    assert_eq!(api.replay("jobs", keys).await, 0);
    assert_eq!(api.replay("jobs", json!({})).await, 2);
    assert_eq!(api.replay("jobs", Value::Null).await, 0);

    let jobs = api.take("jobs", 4).await;
    assert_eq!(data_of(&jobs), ["alive", "b", "a", "c"]);
    assert!(jobs.is_sorted_by(|a, b| watermark_of(key_of(a)) < watermark_of(key_of(b))));
    for job in &jobs {
        assert_eq!(job["delivery"]["attempt"], 1);
    }
    api.expect("jobs", json!({"dead": 0, "deadLettered": 3, "replayed": 3}))
        .await;
    api.expect("other", json!({"waiting": 4})).await;
}

#[tokio::test]
async fn a_purge_with_keys_drops_only_those_dead_letters() {
    let (mut site, api) = start().await;
    api.publish("in", &["a", "b", "c", "alive"]).await;
    let dead = api.take("jobs", 3).await;
    api.settle_all(&dead, json!({"outcome": "deadLetter", "reason": "why"}))
        .await;
    let alive = api.list("jobs", "waiting").await.remove(0);
    let request = |state: &str, keys: Value| {
        let path = format!("subscriptions/jobs/:purge?state={state}");
        api.request("POST", &path, &json!({"keys": keys}))
    };
    let purge = async |keys| request("dead", keys).send().await.json()["purged"].clone();

    assert_eq!(purge(json!([])).await, 0);
    let other_epoch = format!("0123456789abcdef{}", &key_of(&dead[0])[16..]);
    let keys = json!([key_of(&dead[1]), alive["key"], other_epoch]);
    assert_eq!(purge(keys.clone()).await, 1);
    assert_eq!(purge(keys.clone()).await, 0);
    expect_bad_request(request("waiting", keys), "state=dead").await;
    expect_bad_request(request("dead", Value::Null), "keys").await;

    site.crash_one(0).await;
    assert_eq!(data_of(&api.list("jobs", "dead").await), ["a", "c"]);
    api.expect("jobs", json!({"waiting": 1, "skipped": 1}))
        .await;
}

#[tokio::test]
async fn dead_letters_count_against_the_byte_limit_only_and_can_be_replayed_at_it() {
    let (_site, api) = start().await;
    api.patch("jobs", json!({"backlogMax": 1, "backlogBytesMax": 1500}))
        .await;
    for _ in 0..2 {
        assert_eq!(api.send("in", &"x".repeat(1000)).await, "202");
        let job = api.take_one("jobs").await;
        assert_eq!(api.settle(&job, "deadLetter").await, "204");
    }
    assert_eq!(api.send("in", "x").await, "429 Error.TooManyRequests");
    let bytes = api.get("jobs").await["backlogBytes"].take();
    assert_eq!(api.replay("jobs", Value::Null).await, 2);
    api.expect("jobs", json!({"waiting": 2, "backlogBytes": bytes}))
        .await;
}

#[tokio::test]
async fn a_purge_drops_and_counts_the_messages_of_one_state() {
    let (mut site, api) = start().await;
    fill_every_state(&api, 2).await;
    assert_eq!(api.purge("jobs", "lost").await, 0);
    let mut counts = json!({"dead": 2, "delayed": 2, "leased": 2, "waiting": 2});
    for state in ["waiting", "dead", "leased", "delayed"] {
        assert_eq!(api.purge("jobs", state).await, 2);
        assert_eq!(api.purge("jobs", state).await, 0);
        counts[state] = 0.into();
        api.expect("jobs", counts.clone()).await;
        assert!(api.list("jobs", state).await.is_empty());
    }
    site.crash().await;
    api.expect(
        "jobs",
        json!({"skipped": 8, "completed": 0, "backlogBytes": 0}),
    )
    .await;
}

#[tokio::test]
async fn a_purge_keeps_the_workers() {
    let (site, api) = start().await;
    let token = Token::user("worker").role("oncewire.subscribe.jobs");
    let mut worker = site.reliable(&token).await;
    let request = json!({"type": "subscribe", "subscription": "jobs", "credit": 1, "ackId": 1});
    worker.request_ok(request).await;
    api.publish("in", &["leased", "waiting"]).await;
    let leased = worker.read().await;
    for state in ["waiting", "leased"] {
        assert_eq!(api.purge("jobs", state).await, 1);
    }
    assert_eq!(
        api.settle(&leased, "complete").await,
        "409 Error.Delivery.Stale"
    );
    api.publish("in", &["next"]).await;
    assert_eq!(worker.read().await["data"], "next");
}

#[tokio::test]
async fn a_late_retry_of_a_purge_or_replay_spares_later_dead_letters() {
    let (_site, api) = start().await;
    let add_dead_letter = async || {
        api.publish("in", &["job"]).await;
        let job = api.take_one("jobs").await;
        assert_eq!(api.settle(&job, "deadLetter").await, "204");
    };
    for operation in [":purge?state=dead", ":replay"] {
        let request = api
            .request(
                "POST",
                &format!("subscriptions/jobs/{operation}"),
                &Value::Null,
            )
            .header("x-ms-client-request-id", operation);
        for expected in ["200", "200 duplicate"] {
            add_dead_letter().await;
            assert_eq!(outcome(&request).await, expected, "{operation}");
        }
        api.expect("jobs", json!({"dead": 1})).await;
    }
}

#[tokio::test]
async fn a_patch_changes_only_the_named_settings() {
    let (_site, api) = start().await;
    let mut settings = json!({"groups": ["in"], "ackWaitSeconds": 77, "deliveriesMax": 3, "backoffSeconds": [7],
        "outstandingMax": 5, "retentionSeconds": 777, "backlogMax": 9, "backlogBytesMax": 7777});
    assert_eq!(api.put("jobs", settings.clone()).await.status, 200);
    for (name, value) in [
        ("groups", json!(["in"])),
        ("ackWaitSeconds", json!(88)),
        ("deliveriesMax", json!(4)),
        ("backoffSeconds", json!([])),
        ("outstandingMax", json!(6)),
        ("deliveriesPerSecond", json!(2.5)),
        ("retentionSeconds", json!(888)),
        ("backlogBytesMax", json!(8888)),
        ("backlogMax", json!(10)),
        ("backlogMax", Value::Null),
        ("deliveriesPerSecond", Value::Null),
    ] {
        settings[name] = value.clone();
        let patched = json_of(&api.patch("jobs", json!({name: value})).await, 200);
        assert!(contains(&patched, &settings), "{patched} after {name}");
    }
    assert_eq!(api.patch("jobs", json!({})).await.status, 200);
    api.expect("jobs", settings).await;
}

#[tokio::test]
async fn concurrent_patches_of_different_settings_all_take_effect() {
    let (_site, api) = start().await;
    let settings =
        json!({"ackWaitSeconds": 77, "deliveriesMax": 3, "outstandingMax": 5, "backlogMax": 9});
    let fields = settings.as_object().unwrap().iter();
    let patches = fields.map(|(name, value)| api.patch("jobs", json!({name: value})));
    for response in futures_util::future::join_all(patches).await {
        assert_eq!(summary(&response), "200");
    }
    api.expect("jobs", settings).await;
}

#[tokio::test]
async fn the_status_has_the_age_of_the_oldest_waiting_message() {
    let (_site, api) = start().await;
    api.publish("in", &["old"]).await;
    wait_until(async || api.get("jobs").await["oldestWaitingSeconds"].as_u64() >= Some(1)).await;
    assert!(api.list("jobs", "waiting").await[0]["ageSeconds"].as_u64() >= Some(1));
    api.take_one("jobs").await;
    api.expect("jobs", json!({"oldestWaitingSeconds": 0})).await;
}

#[tokio::test]
async fn invalid_requests_get_an_error_that_names_their_fault_and_change_nothing() {
    let (_site, api) = start().await;
    fill_every_state(&api, 1).await;
    let unchanging_status = async || {
        let mut status = api.get("jobs").await;
        status["oldestWaitingSeconds"].take();
        status["oldestDueSeconds"].take();
        status
    };
    let before = unchanging_status().await;
    for (method, path, hint) in [
        ("GET", "messages", "state"),
        ("GET", "messages?state=", "state"),
        ("GET", "messages?state=lost", "state"),
        ("GET", "messages?state=dead&maxpagesize=0", "maxpagesize"),
        ("GET", "messages?state=dead&maxpagesize=1001", "maxpagesize"),
        (
            "GET",
            "messages?state=dead&continuationToken=x",
            "continuation",
        ),
        ("POST", ":purge", "state"),
        ("POST", ":purge?state=all", "state"),
        ("POST", ":purge?state=dead&group=in", "group"),
        ("POST", ":purge?state=waiting&group=", "group"),
        ("POST", ":purge?state=dead&key=0123456789abcdef.1.0", "key"),
        ("POST", ":replay?keys=0123456789abcdef.1.0", "keys"),
        ("POST", ":purge?state=dead&state=waiting", "state"),
    ] {
        let path = format!("subscriptions/jobs/{path}");
        expect_bad_request(api.request(method, &path, &Value::Null), hint).await;
    }
    for (body, hint) in [
        (json!({"keys": null}), "keys"),
        (json!({"keys": "0123456789abcdef.1.0"}), "keys"),
        (json!({"keys": [1]}), "keys"),
        (json!({"keys": ["1.0"]}), "keys"),
        (json!({"key": ["0123456789abcdef.1.0"]}), "key"),
        (json!([]), "object"),
    ] {
        expect_bad_request(
            api.request("POST", "subscriptions/jobs/:replay", &body),
            hint,
        )
        .await;
    }
    for (name, value) in [
        ("ackWaitSeconds", json!(0)),
        ("ackWaitSeconds", Value::Null),
        ("groups", json!([])),
        ("backlogMax", json!(0)),
        ("backlogBytesMax", json!(0)),
        ("backlogBytesMax", json!(1_u64 << 60)),
        ("maxDeliveries", json!(3)),
        ("from", json!("first")),
        ("waiting", json!(0)),
    ] {
        let body = json!({"deliveriesMax": 1, name: value});
        expect_bad_request(api.request("PATCH", "subscriptions/jobs", &body), name).await;
    }
    let too_large = json!({"groups": ["in"], "backlogBytesMax": 1_u64 << 60});
    expect_bad_request(
        api.request("PUT", "subscriptions/jobs", &too_large),
        "backlogBytesMax",
    )
    .await;
    assert_eq!(
        summary(&api.patch("jobs", json!({"groups": ["other"]})).await),
        "409 Error.Subscription.Conflict"
    );
    assert_eq!(unchanging_status().await, before);
}

#[tokio::test]
async fn the_log_warns_once_of_the_dead_letters_of_each_subscription() {
    let gateway = GatewayProcess::start(None, &[]).await;
    let api = Api::new([gateway.address]);
    for name in ["first", "second"] {
        api.create(name, json!({"groups": [name], "deliveriesMax": 1}))
            .await;
        api.publish(name, &["a", "b", "c"]).await;
        for message in api.take(name, 3).await {
            assert_eq!(api.settle(&message, "abandon").await, "204");
        }
    }
    let (_, log) = gateway.stop().await;
    let warnings = Vec::from_iter(
        log.lines()
            .filter(|line| line.contains("a job became a dead letter")),
    );
    assert_eq!(warnings.len(), 2, "{log}");
    for (line, name) in warnings.into_iter().zip(["first", "second"]) {
        for word in ["WARN", name, "deliveriesMax"] {
            assert!(line.contains(word), "{line}");
        }
    }
}

#[tokio::test]
async fn neither_a_full_backlog_nor_a_fence_refuses_a_transaction_that_is_stored() {
    let (_gateway, api) = start_with_jobs(|_| {}).await;
    api.patch("jobs", json!({"backlogMax": 1})).await;
    let fence = async || api.call("POST", "producers/p/:fence", &Value::Null).await;
    let epoch = fence().await.json()["producer"].clone();
    let transact = async |id: &str, group: &str| {
        let message = json!({"group": group, "data": 1, "metadata": {"oncewire-message-id": id}});
        let request = api.request("POST", ":transaction", &json!({"messages": [message]}));
        outcome(&request.header("x-oncewire-producer", epoch.as_str().unwrap())).await
    };
    for _ in 0..2 {
        assert_eq!(transact("m", "in").await, "202");
    }
    assert!(transact("n", "in").await.starts_with("429"));
    fence().await;
    assert_eq!(transact("m", "in").await, "202 duplicate");
    assert_eq!(transact("n", "other").await, "409 Error.Producer.Fenced");
    api.expect("jobs", json!({"waiting": 1})).await;
}

#[tokio::test]
async fn separate_messages_must_all_fit_into_the_backlog() {
    let (_site, api) = start().await;
    api.patch("jobs", json!({"backlogMax": 10})).await;
    let send = async |count: usize| {
        let messages = vec![text_message("in", "x"); count];
        let body = json!({"messages": messages, "separate": true});
        outcome(&api.request("POST", ":transaction", &body)).await
    };
    assert_eq!(send(11).await, "413 Error.BadRequest");
    assert_eq!(send(10).await, "202");
    assert_eq!(send(2).await, "413 Error.BadRequest");
    assert!(send(1).await.starts_with("429"), "one can't be split");
    api.expect("jobs", json!({"waiting": 10})).await;
}
