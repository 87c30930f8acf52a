//! `POST /api/hubs/{hub}/:empty`, through gateway processes on each store.

use std::cell::Cell;
use std::time::{Duration, SystemTime};

use oncewire_proxy::{LinkSpeed, SlowLink};
use rustix::process::Signal;

use super::*;
use crate::cluster::nodes::{Cluster, Node};
use crate::gateway::diagnostics::LoggedGateway;
use crate::gateway::exactly_once::client::with;
use crate::gateway::exactly_once::handler::Handler;

const SETTINGS: &str = "log_retention_seconds = 3600\nhistory = [{ groups = 'g' }]\n";
const OTHER_HUB: &str = "other";

fn empty_request(address: SocketAddr, hub: &str) -> HttpRequest {
    signed_at(address, "POST", &format!("/api/hubs/{hub}/:empty"))
}

fn repeatable(request: HttpRequest, id: &str) -> HttpRequest {
    let first_sent = httpdate::fmt_http_date(SystemTime::now());
    request
        .header("repeatability-request-id", id)
        .header("repeatability-first-sent", &first_sent)
}

async fn served(request: &HttpRequest) -> String {
    summary(&request.send_until_served().await)
}

async fn empty(site: &Site) {
    assert_eq!(served(&empty_request(site.address(), HUB)).await, "204");
}

async fn call(site: &Site, method: &'static str, path: &str, body: Value) -> HttpResponse {
    let mut request = request_at(site.address(), method, path);
    if !body.is_null() {
        request = request
            .header("content-type", "application/json")
            .body(body.to_string());
    }
    request.send_until_served().await
}

async fn get(site: &Site, path: &str) -> HttpResponse {
    call(site, "GET", path, Value::Null).await
}

/// Publishes a text that is its own message id.
async fn send(site: &Site, group: &str, text: &str) -> HttpResponse {
    text_request(site.address(), &format!("groups/{group}/:send"), text)
        .header("x-webpubsub-metadata-oncewire-message-id", text)
        .send_until_served()
        .await
}

/// Returns the data of the messages in a listing.
async fn listed(site: &Site, path: &str) -> Vec<Value> {
    let page = get(site, path).await.json();
    let messages = page["value"].as_array().unwrap();
    messages.iter().map(|it| it["data"].clone()).collect()
}

async fn subscribe(site: &Site, from: &str) -> String {
    let settings = json!({"groups": ["g"], "from": from, "ackWaitSeconds": 3600});
    summary(&call(site, "PUT", "subscriptions/jobs", settings).await)
}

async fn append(site: &Site, stream: &str, body: Value) -> HttpResponse {
    let path = format!("groups/g/streams/{stream}/:append");
    call(site, "POST", &path, body).await
}

async fn expect_balanced(site: &Site) {
    for _ in &site.gateways {
        let audit = get(site, "audit").await.json();
        assert_eq!(audit["balanced"], true, "{audit}");
    }
}

for_each_store!(
    messages_ids_and_subscriptions_are_gone_also_after_a_crash,
    super::messages_are_gone
);

async fn messages_are_gone(store: Store) {
    let mut site = Site::start(store, SETTINGS).await;
    assert_eq!(subscribe(&site, "new").await, "201");
    send(&site, "retained", "only in the log").await;
    send(&site, "g", "first").await;
    let last = send(&site, "g", "last").await;
    let position = last.header("x-oncewire-position");
    let pulled = call(&site, "POST", "subscriptions/jobs/:pull", Value::Null).await;
    let delivery = pulled.json()["value"][0]["delivery"]["id"].clone();

    empty(&site).await;
    for _ in 0..2 {
        for _ in &site.gateways {
            assert!(listed(&site, "groups/g/messages").await.is_empty());
        }
        assert!(listed(&site, "groups/retained/messages").await.is_empty());
        assert!(listed(&site, "subscriptions").await.is_empty());
        for group in ["g", "retained"] {
            let page = get(&site, &format!("groups/{group}/messages?from={position}")).await;
            assert_eq!(summary(&page), "410 Error.History.Compacted");
        }
        assert_eq!(
            subscribe(&site, position).await,
            "410 Error.History.Compacted"
        );

        let mut reader = site.reliable(&Token::user("reader")).await;
        let rewind = with(join("g", 1), "rewind", position);
        reader.request_refused(rewind, "Compacted").await;
        let continuation = with(join("g", 2), "rewind", format!("{position}~{position}"));
        assert_eq!(reader.request_ack(continuation).await["complete"], false);
        reader.expect_quiet().await;
        site.crash().await;
    }

    assert_eq!(summary(&send(&site, "g", "first").await), "202");
    assert_eq!(summary(&send(&site, "g", "first").await), "202 duplicate");
    assert_eq!(subscribe(&site, "first").await, "201");
    let settlement = json!({"delivery": delivery, "outcome": "complete"});
    let settled = call(&site, "POST", "subscriptions/jobs/:settle", settlement).await;
    assert_eq!(settled.status, 409);
    site.crash().await;
    assert_eq!(listed(&site, "groups/g/messages").await, ["first"]);
    let pull = "subscriptions/jobs/:pull?max=10";
    let jobs = call(&site, "POST", pull, Value::Null).await.json();
    assert_eq!(jobs["value"].as_array().unwrap().len(), 1, "{jobs}");
    assert_eq!(jobs["value"][0]["data"], "first");
    expect_balanced(&site).await;
}

for_each_store!(
    sessions_end_without_tombstones_and_the_handler_is_told,
    super::sessions_end
);

async fn sessions_end(store: Store) {
    let handler = Handler::start().await;
    let section = handler.configuration(HUB);
    let site = Site::start(store, &format!("{section}system_events = ['disconnected']")).await;
    let mut sockets = Vec::new();
    for user in ["ann", "bob", "cy"] {
        let connector = Connector::new(site.address()).extended();
        let token = Token::user(user).group("g");
        sockets.push(connector.session(RELIABLE, &token).await);
    }
    sockets[0].request_ok(publish("elsewhere", 1, "text")).await;
    let identities = Vec::from_iter(sockets.iter().map(Socket::identity));
    sockets.pop().unwrap().cut();
    send(&site, "g", "unacknowledged").await;

    empty(&site).await;
    for mut socket in sockets {
        assert_eq!(socket.read().await["data"], "unacknowledged");
        let notice = socket.read().await;
        assert_eq!(notice["event"], "disconnected");
        assert!(
            notice["message"].to_string().contains("emptied"),
            "{notice}"
        );
    }
    for _ in &site.gateways {
        let audit = get(&site, "audit").await.json();
        assert_eq!(audit["published"], 2);
        assert_eq!(audit["endedUnacknowledged"], 3);
        assert_eq!(audit["balanced"], true);
    }
    for identity in &identities {
        // A tombstone would come before the close.
        site.expect_unrecoverable(identity).await;
    }
    handler.wait_for(3, 0).await;
    for call in handler.calls() {
        assert_eq!(call.headers["ce-eventname"], "disconnected");
    }
}

for_each_store!(
    an_open_stream_is_cancelled_and_an_ended_one_is_forgotten,
    super::streams_end
);

async fn streams_end(store: Store) {
    let mut site = Site::start(store, SETTINGS).await;
    let whole = |text| json!({"from": 1, "parts": [{"data": text}], "end": true});
    assert_eq!(append(&site, "ended", whole("old")).await.status, 200);
    let first_part = json!({"from": 1, "parts": [{"data": "one"}]});
    assert_eq!(append(&site, "open", first_part.clone()).await.status, 200);

    empty(&site).await;
    site.crash().await;
    for body in [first_part, json!({"from": 2, "parts": [{"data": "two"}]})] {
        let response = append(&site, "open", body).await;
        assert_eq!(summary(&response), "409 Error.Stream.Ended");
        assert_eq!(response.json()["error"]["name"], "Cancelled");
    }
    assert!(listed(&site, "groups/g/messages").await.is_empty());
    assert_eq!(append(&site, "ended", whole("new")).await.status, 200);
    assert_eq!(listed(&site, "groups/g/messages").await[0], "new");
}

for_each_store!(
    revocations_producers_and_remembered_requests_stay,
    super::guards_stay
);

async fn guards_stay(store: Store) {
    let mut site = Site::start(store, SETTINGS).await;
    let mut epochs = Vec::new();
    for _ in 0..2 {
        let fenced = call(&site, "POST", "producers/p/:fence", Value::Null).await;
        epochs.push(fenced.json()["producer"].as_str().unwrap().to_owned());
    }
    call(&site, "POST", "users/ann/:revokeTokens", Value::Null).await;
    let send = text_request(site.address(), "groups/g/:send", "once");
    let send = send.header("x-ms-client-request-id", "r");
    assert_eq!(served(&send).await, "202");

    empty(&site).await;
    site.crash().await;
    assert_eq!(served(&send).await, "202 duplicate");
    for (epoch, expected) in epochs.iter().zip(["409 Error.Producer.Fenced", "202"]) {
        let send = text_request(site.address(), "groups/g/:send", "produced");
        let send = send.header("x-oncewire-producer", epoch);
        assert_eq!(served(&send).await, expected);
    }
    assert_eq!(listed(&site, "groups/g/messages").await, ["produced"]);
    let revoked = Token::user("ann").claim("iat", json!(1_577_836_800));
    let connector = Connector::new(site.address()).token(&revoked);
    assert_eq!(connector.offer(RELIABLE).status().await, 401);
}

for_each_store!(
    a_retry_of_the_call_spares_what_has_arrived_since,
    super::retry_changes_nothing
);

async fn retry_changes_nothing(store: Store) {
    let site = Site::start(store, SETTINGS).await;
    send(&site, "g", "before").await;
    let request = repeatable(empty_request(site.address(), HUB), "r");
    assert_eq!(served(&request).await, "204");
    send(&site, "g", "after").await;
    let mut ann = site.reliable(&Token::user("ann")).await;

    assert_eq!(served(&request).await, "204");
    ann.request_ok(join("g", 1)).await;
    assert_eq!(listed(&site, "groups/g/messages").await, ["after"]);
}

for_each_store!(a_missing_hub_is_not_created, super::missing_hub);

async fn missing_hub(store: Store) {
    let site = Site::start(store, &format!("hubs_max = 1\n{SETTINGS}")).await;
    for hub in ["a", "b"] {
        let request = empty_request(site.address(), hub);
        assert_eq!(served(&request).await, "204");
        assert_eq!(served(&repeatable(request, "r")).await, "204");
    }
    // With a hub that had been created, the second would have been refused. This one would be too.
    let request = text_request(site.address(), "groups/g/:send", "text");
    assert_eq!(outcome(&request).await, "202");
}

for_each_store!(
    what_remains_of_concurrent_publishes_is_their_end_in_order,
    super::concurrent_publishes
);

async fn concurrent_publishes(store: Store) {
    let site = Site::start(store, SETTINGS).await;
    let acknowledged = Cell::new(0);
    let emptied_after = Cell::new(None);
    let publisher = async {
        while emptied_after
            .get()
            .is_none_or(|count| acknowledged.get() < count + 5)
        {
            let text = acknowledged.get().to_string();
            assert_eq!(send(&site, "g", &text).await.status, 202);
            acknowledged.set(acknowledged.get() + 1);
        }
    };
    let operator = async {
        wait_until(async || acknowledged.get() >= 5).await;
        let before = acknowledged.get();
        empty(&site).await;
        emptied_after.set(Some(acknowledged.get()));
        before
    };
    let ((), before) = tokio::join!(publisher, operator);

    let kept = listed(&site, "groups/g/messages?maxpagesize=1000").await;
    let first = acknowledged.get() - kept.len();
    // One publish may have been in flight when the call returned.
    assert!((before..=emptied_after.get().unwrap() + 1).contains(&first));
    let expected = Vec::from_iter((first..acknowledged.get()).map(|it| json!(it.to_string())));
    assert_eq!(kept, expected);
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn what_a_stalled_gateway_takes_after_the_call_is_neither_kept_nor_acknowledged() {
    let cluster = Cluster::with(SETTINGS);
    let a = cluster.node("a").await;
    let _makes_a_the_leader = a.reliable("ann").await;
    let link = SlowLink::start(cluster.nats.address(0)).await.unwrap();
    let url = format!("nats://{}", link.address());
    let b = Node::start(cluster.serve("b").args(["--nats-url", &url])).await;
    let mut bob = b.reliable("bob").await;
    bob.request_ok(publish("g", 1, "before")).await;

    // The delay makes the gateway read its client's socket before it learns of the call.
    link.set_speed(LinkSpeed {
        delay: Duration::from_secs(1),
        bytes_per_second: None,
    });
    b.freeze().await;
    assert_eq!(served(&empty_request(a.address, HUB)).await, "204");
    bob.send(publish("g", 2, "late")).await;
    b.signal(Signal::CONT);
    assert_eq!(bob.read().await["event"], "disconnected");
    link.set_speed(LinkSpeed::default());

    let mut cy = b.reliable("cy").await;
    cy.request_ok(publish("g", 1, "new")).await;
    for node in [&a, &b] {
        let listing = node.rest_request("GET", "groups/g/messages");
        let page = listing.send_until_served().await.json();
        assert_eq!(page["value"].as_array().unwrap().len(), 1, "{page}");
        assert_eq!(page["value"][0]["data"], "new");
    }
}

for_each_store!(
    nothing_remains_of_the_sessions_that_publish_during_the_call,
    super::busy_sessions
);

async fn busy_sessions(store: Store) {
    let site = Site::start(store, SETTINGS).await;
    let mut sockets = Vec::new();
    for user in ["ann", "bob", "cy"] {
        sockets.push(site.reliable(&Token::user(user)).await);
    }
    for socket in &mut sockets {
        let publishes = (1..=200).map(|id| publish("g", id, "old"));
        socket.send_together(publishes).await;
    }

    empty(&site).await;
    for mut socket in sockets {
        while socket.read().await["event"] != "disconnected" {}
    }
    send(&site, "g", "new").await;
    assert_eq!(listed(&site, "groups/g/messages").await, ["new"]);
    expect_balanced(&site).await;
}

#[tokio::test]
async fn another_hub_loses_nothing_while_the_gateway_is_killed_during_the_call() {
    kill_during_the_call(Store::Disk).await;
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn another_hub_loses_nothing_while_each_gateway_is_killed_during_the_call() {
    kill_during_the_call(Store::Nats).await;
}

/// In a cluster, each gateway is killed in turn, so the leader is too. The call goes to it or to the next one.
async fn kill_during_the_call(store: Store) {
    let mut site = Site::start(store, SETTINGS).await;
    let other_hub = |site: &Site| Connector::new(site.address()).hub(OTHER_HUB);
    let reader = Token::user("reader").group("g");
    let reader = other_hub(&site).session(RELIABLE, &reader).await.identity();
    let writer = Token::user("writer");
    let writer = other_hub(&site).session(RELIABLE, &writer).await.identity();
    let resume = async |site: &Site, identity: &Identity| {
        let connector = other_hub(site).recover(identity).offer(RELIABLE);
        connector.open_until_served().await.unwrap()
    };
    let mut published = 0;
    for round in 0..scaled_count(6, 60) {
        assert_eq!(subscribe(&site, "new").await, "201");
        assert_eq!(summary(&send(&site, "g", "old").await), "202");
        let member = site.reliable(&Token::user("member")).await.identity();
        let ack_ids = published + 1..=published + 20;
        let publishes = ack_ids.clone().map(|id| publish("g", id, &id.to_string()));
        let mut socket = resume(&site, &writer).await;
        socket.send_together(publishes.clone()).await;

        let called = &site.gateways[(round + round / 3) % site.gateways.len()];
        let call = empty_request(called.address(), HUB).send_partial(0).await;
        tokio::time::sleep(Duration::from_millis(round as u64 % 6)).await;
        site.crash_one(round).await;
        drop(call);
        socket.cut();

        empty(&site).await;
        assert!(listed(&site, "groups/g/messages").await.is_empty());
        assert!(listed(&site, "subscriptions").await.is_empty());
        site.expect_unrecoverable(&member).await;

        let mut socket = resume(&site, &writer).await;
        socket.send_together(publishes).await;
        published = *ack_ids.end();
        while socket.read().await["ackId"] != published {}
    }

    let mut reader = resume(&site, &reader).await;
    for id in 1..=published {
        assert_eq!(reader.read().await["data"], id.to_string());
    }
    reader.expect_quiet().await;
    expect_balanced(&site).await;
}

#[tokio::test]
async fn the_call_is_counted_and_logged() {
    let gateway = LoggedGateway::start(SETTINGS).await;
    let address = gateway.address();
    let with_parameter = request_at(address, "POST", ":empty?force=true");
    assert_eq!(with_parameter.send().await.status, 400);

    assert_eq!(outcome(&empty_request(address, HUB)).await, "204");
    let line = r#"oncewire_rest_requests_total{operation="empty_hub",status="204"} 1"#;
    gateway.wait_for_metric(line).await;
    let log = gateway.stop().await;
    let lines = log.find_all("INFO", "audit");
    let line = lines.iter().rfind(|line| line["action"] == "empty_hub");
    assert_eq!(line.unwrap()["object"], "/api/hubs/chat/:empty");
    assert_eq!(line.unwrap()["outcome"], "success");
}
