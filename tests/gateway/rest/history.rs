//! Reading and deleting a group's history, through gateway processes on each store.
//!
//! With `ONCEWIRE_FULL_SIZE=1`, the test of trimming runs until NATS and the disk have deleted records too.

use std::cell::Cell;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use oncewire::config::{Config, Durability};
use oncewire::engine::{Action, Engine, EngineOptions};
use oncewire::store::{EmbeddedStore, Store as _};
use oncewire_core::hub::{CheckpointConfig, PageStart};
use oncewire_core::log::{Audience, Body, BootId, HistoryRecord, Offset, Selection, Sent, Time};
use oncewire_protocol::wire::{GroupName, HubName, Metadata, Payload};

use super::*;
use crate::gateway::diagnostics::LoggedGateway;

const MESSAGES: &str = "groups/g/messages";
const DELETE_HISTORY: &str = "groups/g/:deleteHistory";
const COMPACTED: &str = "410 Error.History.Compacted";
const RETENTION: &str = "log_retention_seconds = 3600\n";
const BUFFER: &str = "[[hubs.chat.history]]\ngroups = 'g'\nmessages_max = 3\n";

impl Site {
    /// Sends a text to the group `g` under its first word as the message id, and returns its position.
    async fn send(&self, text: &str) -> String {
        let id = text.split(' ').next().unwrap();
        let response = text_request(self.address(), "groups/g/:send", text)
            .header("x-webpubsub-metadata-oncewire-message-id", id)
            .send_until_served()
            .await;
        assert_eq!(response.status, 202);
        response.header("x-oncewire-position").to_owned()
    }

    async fn get(&self, query: &str) -> HttpResponse {
        request_at(self.address(), "GET", &format!("{MESSAGES}?{query}"))
            .send_until_served()
            .await
    }

    async fn page(&self, query: &str) -> Value {
        let response = self.get(query).await;
        assert_eq!(
            response.status,
            200,
            "{query}: {}",
            String::from_utf8_lossy(&response.body)
        );
        response.json()
    }

    /// Follows all links, and returns the first word of each message.
    async fn list(&self, query: &str) -> Vec<String> {
        let mut next = Some(query.to_owned());
        let mut all = Vec::new();
        while let Some(query) = next {
            let page = self.page(&query).await;
            all.extend(words(&page));
            next = next_query(&page);
        }
        all
    }

    /// Asserts that a query gets 410, and returns the position from which reading works.
    async fn expect_compacted(&self, query: &str) -> String {
        let response = self.get(query).await;
        assert_eq!(
            format!("{} {}", response.status, response.header("x-ms-error-code")),
            COMPACTED
        );
        response.json()["first"].as_str().unwrap().to_owned()
    }
}

fn words(page: &Value) -> Vec<String> {
    let word = |message: &Value| {
        message["data"]
            .as_str()
            .unwrap()
            .split(' ')
            .next()
            .unwrap()
            .to_owned()
    };
    page["value"].as_array().unwrap().iter().map(word).collect()
}

fn next_query(page: &Value) -> Option<String> {
    Some(
        page.get("nextLink")?
            .as_str()
            .unwrap()
            .split_once('?')
            .unwrap()
            .1
            .to_owned(),
    )
}

fn numbers(range: std::ops::Range<usize>) -> Vec<String> {
    range.map(|number| number.to_string()).collect()
}

for_each_store!(
    each_form_pages_through_log_and_buffer_also_after_crashes,
    super::each_form_pages_through_log_and_buffer_also_after_crashes
);

async fn each_form_pages_through_log_and_buffer_also_after_crashes(store: Store) {
    let mut site = Site::start(store, &format!("{RETENTION}{BUFFER}")).await;
    let mut positions = Vec::new();
    for text in numbers(0..10) {
        // In a cluster, these race through different gateways, so the log gets several copies.
        positions.push(join_all((0..3).map(|_| site.send(&text))).await.remove(0));
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    let page = site.page("maxpagesize=4").await;
    let token = next_query(&page).unwrap();
    let first = page["first"].as_str().unwrap();
    let all = site.page("").await;
    let times = Vec::from_iter(
        all["value"]
            .as_array()
            .unwrap()
            .iter()
            .map(|entry| entry["time"].as_str()),
    );
    let since = times.iter().position(|time| *time >= times[5]).unwrap();
    // Each gateway is killed once, so one of them was the leader.
    for crashed in 0..=if store == Store::Memory {
        0
    } else {
        site.gateways.len()
    } {
        if let Some(index) = crashed.checked_sub(1) {
            site.crash_one(index).await;
        }
        for size in [1, 4, 1000] {
            let list = async |query: &str| site.list(&format!("{query}&maxpagesize={size}")).await;
            assert_eq!(list(&format!("from={first}")).await, numbers(0..10));
            assert_eq!(
                list(&format!("from={}&top=6", positions[1])).await,
                numbers(2..8)
            );
            assert_eq!(
                list(&format!("since={}", times[5].unwrap())).await,
                numbers(since..10)
            );
            assert_eq!(list("last=2").await, numbers(8..10));
            assert_eq!(list("last=7").await, numbers(3..10));
        }
        assert_eq!(site.list("last=100&top=3").await, numbers(0..3));
        assert_eq!(site.list(&token).await, numbers(4..10));
        assert_eq!(site.page("").await["value"], all["value"]);
    }
    site.send("10").await;
    assert_eq!(
        site.list(&format!("from={}", all["end"].as_str().unwrap()))
            .await,
        ["10"]
    );

    let delete = request_at(site.address(), "POST", DELETE_HISTORY)
        .send_until_served()
        .await;
    assert_eq!(delete.status, 204);
    site.send("11").await;
    site.expect_compacted(&token).await;
    let first = site
        .expect_compacted(&format!("from={}", positions[0]))
        .await;
    for query in ["", "last=5", &format!("from={first}")] {
        assert_eq!(site.list(query).await, ["11"]);
    }
}

for_each_store!(
    pages_have_every_retained_message_once_while_the_log_is_trimmed,
    super::pages_have_every_retained_message_once_while_the_log_is_trimmed
);

async fn pages_have_every_retained_message_once_while_the_log_is_trimmed(store: Store) {
    let site = Site::start(
        store,
        &format!("log_retention_bytes_max = 1048576\n{RETENTION}{BUFFER}"),
    )
    .await;
    let is_full_size = std::env::var_os("ONCEWIRE_FULL_SIZE").is_some();
    let deadline = Instant::now() + Duration::from_secs(if is_full_size { 150 } else { 0 });
    let padding = "x".repeat(50_000);
    let oldest = site.send(&format!("0 {padding}")).await;
    let sent = Cell::new(1);
    let is_done = Cell::new(false);
    let publisher = async {
        while sent.get() < 80 || Instant::now() < deadline {
            site.send(&format!("{} {padding}", sent.get())).await;
            sent.set(sent.get() + 1);
            if is_full_size {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        }
        is_done.set(true);
    };
    let reader = async {
        while !is_done.get() {
            let acknowledged = sent.get();
            let mut next = Some("maxpagesize=7".to_owned());
            let mut got = Vec::new();
            while let Some(query) = &next {
                let response = site.get(query).await;
                if response.status == 410 && !got.is_empty() {
                    break;
                }
                got.extend(words(&response.json()));
                next = next_query(&response.json());
            }
            let first = got[0].parse().unwrap();
            assert_eq!(got, numbers(first..first + got.len()));
            assert!(next.is_some() || first + got.len() >= acknowledged);
        }
    };
    tokio::join!(publisher, reader);
    let first = site.expect_compacted(&format!("from={oldest}")).await;
    // The leader's last raise may still be on its way.
    assert!(matches!(
        site.get(&format!("from={first}")).await.status,
        200 | 410
    ));
    assert_eq!(
        site.list("last=18").await,
        numbers(sent.get() - 18..sent.get())
    );
}

#[tokio::test]
async fn checkpoints_trim_a_log_on_disk_up_to_its_log_start_and_no_further() {
    let _capture = LogCapture::start();
    let directory = tempfile::tempdir().unwrap();
    let name = HubName::new(HUB).unwrap();
    let store = Arc::new(EmbeddedStore::open(directory.path(), |_| Durability::Os).unwrap());
    let config = Config {
        log_retention_seconds: 3600,
        log_retention_bytes_max: Some(8 << 20),
        ..Config::default()
    };
    let checkpoint_config = CheckpointConfig {
        log_bytes_min: 1,
        ..CheckpointConfig::default()
    };
    let options = EngineOptions {
        checkpoint_config,
        ..EngineOptions::default()
    };
    let engine = Engine::with_options(Arc::new(config), store.clone(), BootId(1), options);
    let hub = engine.get_or_create_hub(&name).await.unwrap();
    let log = store.open(&name).await.unwrap();
    let group = GroupName::new("g").unwrap();
    let send = Action::send(Sent {
        selection: Selection::unfiltered(Audience::Group(group.clone())),
        ttl_seconds: 0,
        payload: Payload::text(vec![b'x'; 1_000_000].into()).unwrap(),
        metadata: Metadata::default(),
        is_job_despite_exclusions: false,
        is_latest: false,
    });
    let mut sent = 0;
    while log.bounds().await.unwrap().first == Offset(0) {
        assert!(sent < 200, "the log is never trimmed");
        hub.execute(send.clone(), None).await.unwrap();
        sent += 1;
    }
    let mut start = Some(PageStart::Since(Time(0)));
    let mut count = 0;
    hub.execute(
        Action::Append(Body::History(HistoryRecord::HistoryDeleted(
            GroupName::new("other").unwrap(),
        ))),
        None,
    )
    .await
    .unwrap();
    while let Some(from) = start {
        let page = engine
            .read_history(&hub, group.clone(), from, 100)
            .await
            .unwrap();
        (start, count) = (
            page.next.map(Box::new).map(PageStart::Continue),
            count + page.messages.len(),
        );
    }
    assert_eq!(count, 8);
}

#[tokio::test]
async fn messages_older_than_the_retention_period_get_410() {
    let site = Site::start(Store::Memory, "log_retention_seconds = 1").await;
    let query = format!("from={}", site.send("old").await);
    site.send("later").await;
    with_timeout(async {
        while site.get(&query).await.status == 200 {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    })
    .await;
    let first = site.expect_compacted(&query).await;
    assert!(site.list(&format!("from={first}")).await.is_empty());
}

#[tokio::test]
async fn positions_and_tokens_from_before_a_restore_or_a_wipe_get_410() {
    let mut site = Site::start(Store::Disk, &format!("{RETENTION}{BUFFER}")).await;
    let from = format!("from={}", site.send("0").await);
    for text in numbers(1..6) {
        site.send(&text).await;
    }
    let token = next_query(&site.page("maxpagesize=1").await).unwrap();
    let backup = site.back_up();
    site.send("lost").await;
    for kept in [numbers(0..6), Vec::new()] {
        if kept.is_empty() {
            site.wipe().await;
        } else {
            site.restore(&backup).await;
        }
        site.expect_compacted(&token).await;
        let first = site.expect_compacted(&from).await;
        assert_eq!(site.list(&format!("from={first}")).await, kept);
    }
}

#[tokio::test]
async fn a_page_has_each_data_type_and_the_same_entries_from_buffer_and_log() {
    let site = Site::start(Store::Memory, &format!("{RETENTION}{BUFFER}")).await;
    let mut client = member_at(site.address(), JSON, Token::user("ada")).await;
    let contents = [
        json!({"dataType": "text", "data": "a \"line\"\n", "metadata": {"k": "v"}}),
        json!({"dataType": "json", "data": {"a": [1, null]}}),
        json!({"dataType": "binary", "data": "AP8="}),
    ];
    for (ack_id, content) in contents.iter().enumerate() {
        let mut request =
            json!({"type": "sendToGroup", "group": "g", "ackId": ack_id, "noEcho": true});
        request
            .as_object_mut()
            .unwrap()
            .extend(content.as_object().unwrap().clone());
        assert_eq!(client.request_ack(request).await["success"], true);
    }
    let buffered = site.page("").await["value"].take();
    for (entry, mut expected) in buffered.as_array().unwrap().iter().zip(contents) {
        assert!(
            entry["revision"].is_u64() && entry["time"].as_str().unwrap().ends_with('Z'),
            "{entry}"
        );
        (expected["revision"], expected["time"]) =
            (entry["revision"].clone(), entry["time"].clone());
        expected["fromUserId"] = "ada".into();
        assert_eq!(*entry, expected);
    }
    for text in numbers(0..3) {
        site.send(&text).await;
    }
    assert_eq!(site.page("top=3").await["value"], buffered);
    assert_eq!(
        site.page("last=1").await["value"][0].get("fromUserId"),
        None
    );
}

#[tokio::test]
async fn pages_join_the_parts_of_a_stream_from_buffer_and_log() {
    let site = Site::start(Store::Memory, &format!("{RETENTION}{BUFFER}")).await;
    let mut client = member_at(site.address(), JSON, Token::user("model")).await;
    client
        .send(json!({"type": "sendToGroup", "group": "g", "stream": {"streamId": "s"}}))
        .await;
    let part = |number: u64| {
        let data = number.to_string();
        json!({"type": "streamData", "streamId": "s", "streamSequenceId": number, "dataType": "text", "data": data})
    };
    client
        .send_together(
            (1..=8)
                .map(part)
                .chain([json!({"type": "streamEnd", "streamId": "s"})]),
        )
        .await;
    while client.read().await["type"] != "streamClosed" {}
    assert_eq!(site.list("top=1").await, ["12345678"]);
    let buffered = site.page("last=1").await["value"].take();
    assert_eq!(
        buffered[0]["stream"],
        json!({"streamId": "s", "streamSequenceId": 1, "parts": 8})
    );
    assert_eq!(buffered[1]["stream"]["endOfStream"], true);
    for text in numbers(0..3) {
        site.send(&text).await;
    }
    let before = site.page("last=3").await["before"].take();
    let query = format!("last=1&before={}", before.as_str().unwrap());
    assert_eq!(site.page(&query).await["value"], buffered);
}

#[tokio::test]
async fn a_link_works_with_as_many_listed_and_expired_streams_as_a_listing_follows() {
    let site = Site::start(Store::Memory, RETENTION).await;
    let mut clients = Vec::new();
    for (user, ttl_seconds) in [("a", 1), ("b", 1), ("c", 300), ("d", 300)] {
        let mut client = member_at(site.address(), JSON, Token::user(user)).await;
        for id in numbers(0..64) {
            let start = json!({"type": "sendToGroup", "group": "g", "ttlSeconds": ttl_seconds, "stream": {"streamId": id}});
            let part = json!({"type": "streamData", "streamId": id, "streamSequenceId": 1, "dataType": "text", "data": "x"});
            client.send_together([start, part]).await;
        }
        for _ in 0..64 {
            while client.read().await["expectedSequenceId"] != 2 {}
        }
        clients.push(client);
    }
    site.send("last").await;
    with_timeout(async {
        while site.list("maxpagesize=1000").await.len() != 129 {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    })
    .await;

    let listed = site.list("maxpagesize=128").await;
    assert_eq!(listed[127..], ["x", "last"]);
}

#[tokio::test]
async fn from_may_name_one_message_of_a_transaction() {
    let site = Site::start(Store::Memory, &format!("{RETENTION}{BUFFER}")).await;
    let item = |data: &str| json!({"group": "g", "dataType": "text", "data": data});
    let body = json!({"messages": [item("0"), item("1"), item("2")]});
    transaction_request(site.address(), &body).send().await;
    let page = site.page("").await;
    let position = page["end"].as_str().unwrap();
    site.send("3").await;

    for part in 0..3 {
        let listed = site
            .list(&format!("from={position}.{part}&maxpagesize=1"))
            .await;
        assert_eq!(listed, numbers(part + 1..4));
        let query = format!("last=5&before={position}.{part}&maxpagesize=1");
        assert_eq!(site.list(&query).await, numbers(0..part));
    }
    for query in [
        format!("from={position}.x"),
        format!("last=1&before={position}.x"),
    ] {
        assert_eq!(site.get(&query).await.status, 400, "{query}");
    }
}

#[tokio::test]
async fn scrolling_back_gives_each_message_once_and_splits_no_transaction() {
    let site = Site::start(Store::Memory, &format!("{RETENTION}{BUFFER}")).await;
    site.send("0").await;
    let item = |data: &str| json!({"group": "g", "dataType": "text", "data": data});
    let body = json!({"messages": [item("1"), item("2"), item("3")]});
    let response = transaction_request(site.address(), &body).send().await;
    assert_eq!(response.status, 202);
    for text in numbers(4..7) {
        site.send(&text).await;
    }
    let mut page = site.page("last=2").await;
    for expected in [5..7, 1..5] {
        assert_eq!(words(&page), numbers(expected.clone()));
        let query = format!("last=2&before={}", page["before"].as_str().unwrap());
        let paged = site.list(&format!("{query}&maxpagesize=1")).await;
        assert_eq!(paged.last(), Some(&(expected.start - 1).to_string()));
        page = site.page(&query).await;
        assert_eq!(words(&page), paged);
    }
    assert_eq!(words(&page), ["0"]);
    assert_eq!(page.get("before"), None);
}

#[tokio::test]
async fn bad_parameters_get_400_and_a_group_that_keeps_nothing_404() {
    let site = Site::start(Store::Memory, BUFFER).await;
    let position = site.send("0").await;
    site.send("1").await;
    let token = next_query(&site.page("maxpagesize=1").await).unwrap();
    let get = async |path: &str| outcome(&request_at(site.address(), "GET", path)).await;
    let bad = [
        "from=7",
        "from=",
        "from=x.1",
        "since=90s",
        "since=2026-01-01",
        "last=0",
        "last=-1",
        "last=x",
        "last=1&last=2",
        "last=99999999999",
        "last=1&before=7",
        &format!("before={position}"),
        &format!("from={position}&before={position}"),
        "maxpagesize=0",
        "maxpagesize=1001",
        "top=0",
        "continuationToken=",
        "continuationToken=abc",
        &format!("{token}A"),
        &format!("from={position}&last=1"),
        "last=1&since=2026-01-01T00:00:00Z",
    ];
    for query in bad {
        assert_eq!(
            get(&format!("{MESSAGES}?{query}")).await,
            "400 Error.BadRequest",
            "{query}"
        );
    }
    assert_eq!(
        get(&format!("groups/h/messages?{token}")).await,
        "400 Error.BadRequest"
    );
    assert_eq!(get("groups/h/messages").await, "404 Error.History.NotKept");
    assert_eq!(
        get(&format!("{MESSAGES}?from={position}000")).await,
        COMPACTED
    );
    let beyond = format!("last=1&before={position}000");
    site.expect_compacted(&beyond).await;
    let elsewhere =
        |method, path| signed_at(site.address(), method, &format!("/api/hubs/other/{path}"));
    assert_eq!(
        outcome(&elsewhere("GET", MESSAGES)).await,
        "404 Error.History.NotKept"
    );
    assert_eq!(outcome(&elsewhere("POST", DELETE_HISTORY)).await, "204");
    assert!(site.list("since=9999-01-01T00:00:00Z").await.is_empty());
}

#[tokio::test]
async fn reads_are_counted_and_deletions_are_logged() {
    let gateway = LoggedGateway::start(RETENTION).await;
    let address = gateway.address();
    text_request(address, "groups/g/:send", "x").send().await;
    request_at(address, "GET", MESSAGES).send().await;
    request_at(address, "POST", DELETE_HISTORY).send().await;
    for line in [
        r#"rest_requests_total{operation="read_history",status="200"} 1"#,
        r#"rest_requests_total{operation="delete_history",status="204"} 1"#,
        "history_scanned_bytes_total 74",
        r#"log_retained_bytes{hub="chat"} 143"#,
    ] {
        gateway.wait_for_metric(&format!("oncewire_{line}")).await;
    }
    let log = gateway.stop().await;
    let lines = log
        .find_all("INFO", "audit")
        .into_iter()
        .filter(|line| line["caller"] == "key:primary");
    assert_eq!(
        Vec::from_iter(lines.map(|line| line["action"].clone())),
        ["delete_history"]
    );
}

#[tokio::test]
async fn a_group_whose_name_looks_like_part_of_a_path_has_only_its_own_history_deleted() {
    let gateway = LoggedGateway::start("[[hubs.chat.history]]\ngroups = '**'\n").await;
    let address = gateway.address();
    let groups = [
        "connections",
        "Connections",
        "groups",
        "messages",
        "streams",
        ":deleteHistory",
        ":send",
        ":empty",
        "%2E",
        "%2E%2E",
        "...",
        "a%2F:deleteHistory",
    ];
    let kept_count = async |group: &str| {
        let path = format!("groups/{group}/messages");
        let response = request_at(address, "GET", &path).send().await;
        assert_eq!(response.status, 200, "{group}");
        words(&response.json()).len()
    };
    for group in groups {
        let send = text_request(address, &format!("groups/{group}/:send"), "x");
        assert_eq!(outcome(&send).await, "202", "{group}");
    }
    for group in groups {
        assert_eq!(kept_count(group).await, 1, "{group}");
        let delete = request_at(address, "POST", &format!("groups/{group}/:deleteHistory"));
        assert_eq!(outcome(&delete).await, "204", "{group}");
        assert_eq!(kept_count(group).await, 0, "{group}");
    }
    gateway.stop().await;
}

#[tokio::test]
async fn a_listing_cuts_separate_messages_at_its_count_but_not_a_transaction() {
    let buffer = "[[hubs.chat.history]]\ngroups = 'g'\nmessages_max = 100\n";
    for settings in [buffer, RETENTION, &format!("{RETENTION}{BUFFER}")] {
        let mut site = Site::start(Store::Disk, settings).await;
        for (numbers, separate) in [(0..5, false), (5..12, true), (12..17, true)] {
            let to = |group, n| json!({"group": group, "dataType": "text", "data": format!("{n}")});
            let messages = Vec::from_iter(numbers.flat_map(|n| [to("other", n), to("g", n)]));
            let body = json!({"messages": messages, "separate": separate});
            let request = transaction_request(site.address(), &body);
            assert_eq!(request.send_until_served().await.status, 202);
        }
        site.crash_one(0).await;

        let mut listings = Vec::new();
        let mut query = Some("last=4&maxpagesize=3".to_owned());
        while let Some(first_query) = query {
            listings.push(site.list(&first_query).await.join(" "));
            let mut page = site.page(&first_query).await;
            while let Some(next) = next_query(&page) {
                page = site.page(&next).await;
            }
            let before = page["before"].as_str();
            query = before.map(|before| format!("last=4&maxpagesize=3&before={before}"));
        }
        listings.retain(|listing| !listing.is_empty());
        let expected = ["13 14 15 16", "9 10 11 12", "5 6 7 8", "0 1 2 3 4"];
        assert_eq!(listings, expected, "{settings}");
    }
}
