//! A subscription keeps its own messages and loses none silently, and its trouble hurts nobody else.
//!
//! The tests run a gateway process with the disk store, and use only its sockets, files and command line.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::*;

const LIMIT_BYTES: u64 = 2 << 20;
/// Log retention far below the traffic of the tests. It must not concern a backlog.
const SMALL_RETENTION: &str = "log_retention_bytes_max = 1048576";
const FULL: &str = "429 Error.TooManyRequests";
const FENCED: &str = "409 Error.Producer.Fenced";
/// A job of this size has a page to itself.
const PAGE_JOB_BYTES: usize = 270_000;

async fn start(settings: &str) -> (Site, Api) {
    let admin = oncewire_harness::nats::free_address().unwrap();
    let settings = format!("durability = 'os'\nadmin_listen = '{admin}'\n{settings}");
    let site = Site::start(Store::Disk, &settings).await;
    let api = Api::new([site.address()]);
    (site, api)
}

/// Starts a gateway with the subscription `jobs` for the group `in`.
async fn start_queue() -> (Site, Api) {
    let (site, api) = start("").await;
    api.create("jobs", json!({"groups": ["in"]})).await;
    (site, api)
}

/// Like `start_queue`, with a backlog of at most `LIMIT_BYTES`.
async fn start_small_queue() -> (Site, Api) {
    let (site, api) = start(SMALL_RETENTION).await;
    api.create("jobs", json!({"groups": ["in"]})).await;
    let limit = json!({"backlogBytesMax": LIMIT_BYTES});
    api.patch("jobs", limit.clone()).await;
    api.expect("jobs", limit).await;
    (site, api)
}

async fn stop(site: &mut Site) {
    site.gateways[0].stop().await.unwrap();
}

/// Sends this many megabytes to a group that no subscription has.
async fn chat(api: &Api, megabytes: usize) {
    let text = "x".repeat(1_000_000);
    for _ in 0..megabytes {
        assert_eq!(api.send("chat", &text).await, "202");
    }
}

async fn backlog_bytes(api: &Api) -> u64 {
    api.get("jobs").await["backlogBytes"].as_u64().unwrap()
}

/// Returns the body of an endpoint that needs no token.
/// Returns the body that the admin listener has for `path`.
async fn read_endpoint(site: &Site, path: &str) -> String {
    let response = HttpRequest::new(site.admin_address(), "GET", path)
        .send()
        .await;
    String::from_utf8(response.body).unwrap()
}

/// Returns the value of the metric that has this name and these labels.
async fn metric(site: &Site, series: &str) -> Option<u64> {
    let text = read_endpoint(site, "/metrics").await;
    let value = text.lines().find_map(|line| line.strip_prefix(series))?;
    value.trim().trim_end_matches(".0").parse().ok()
}

async fn wait_for_gauge(site: &Site, name: &str, value: u64) {
    let series = format!(r#"oncewire_subscription_{name}{{hub="{HUB}",subscription="jobs"}}"#);
    wait_until(async || metric(site, &series).await == Some(value)).await;
}

async fn wait_for_health(site: &Site, is_healthy: bool) {
    let degraded = r#"{"status":"degraded","degradedSubscriptions":["chat/jobs"]}"#;
    let expected = if is_healthy { "" } else { degraded };
    wait_until(async || read_endpoint(site, "/api/health").await == expected).await;
}

/// Waits until the health check gives advice that contains `text`, and returns its body.
async fn wait_for_advice(site: &Site, text: &str) -> Value {
    wait_until(async || read_endpoint(site, "/api/health").await.contains(text)).await;
    let health: Value = serde_json::from_str(&read_endpoint(site, "/api/health").await).unwrap();
    assert_eq!(health["status"], "degraded");
    assert_eq!(health["degradedSubscriptions"], json!(["chat/jobs"]));
    let advice = health["advice"]["chat/jobs"].as_str().unwrap();
    assert!(advice.contains(text));
    let public = HttpRequest::new(site.address(), "GET", "/api/health");
    assert_eq!(public.send().await.json(), json!({"status": "degraded"}));
    health
}

fn hub_directory(site: &Site) -> PathBuf {
    site.data_dir().join("hubs").join(HUB)
}

/// Returns the files in a directory, sorted by name. The directory need not exist.
fn files_in(directory: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).into_iter().flatten();
    let mut paths = Vec::from_iter(entries.map(|entry| entry.unwrap().path()));
    paths.sort();
    paths
}

fn pages(site: &Site) -> Vec<PathBuf> {
    files_in(&hub_directory(site).join("pages"))
}

/// Returns the segments of the log, oldest first.
fn segments(site: &Site) -> Vec<PathBuf> {
    let mut paths = files_in(&hub_directory(site));
    paths.retain(|path| path.file_stem().unwrap().len() == 20);
    paths
}

async fn subscribe(site: &Site, token: Token, credit: u32) -> Socket {
    let mut worker = site.reliable(&token.role("oncewire.subscribe.jobs")).await;
    let request =
        json!({"type": "subscribe", "subscription": "jobs", "credit": credit, "ackId": 1});
    worker.request_ok(request).await;
    worker
}

async fn fence(api: &Api) -> String {
    let response = api.call("POST", "producers/p/:fence", &Value::Null).await;
    json_of(&response, 200)["producer"]
        .as_str()
        .unwrap()
        .to_owned()
}

#[tokio::test]
async fn an_unread_job_and_a_dead_letter_do_not_stop_other_groups() {
    let (_site, api) = start_small_queue().await;
    api.publish("in", &["dead", "unread"]).await;
    let dead = api.take_one("jobs").await;
    assert_eq!(api.settle(&dead, "deadLetter").await, "204");
    let bytes = backlog_bytes(&api).await;

    chat(&api, 4).await;
    api.expect(
        "jobs",
        json!({"backlogBytes": bytes, "waiting": 1, "dead": 1}),
    )
    .await;
    assert_eq!(api.send("in", "next").await, "202");
    assert_eq!(data_of(&api.take("jobs", 2).await), ["unread", "next"]);
}

#[tokio::test]
async fn a_client_that_only_joins_and_leaves_does_not_fill_a_backlog() {
    let (site, api) = start_small_queue().await;
    api.publish("in", &["unread"]).await;
    let bytes = backlog_bytes(&api).await;
    let token = Token::bare().role("webpubsub.joinLeaveGroup");
    let mut client = site.reliable(&token).await;
    let group = "g".repeat(1_000);
    for batch in 0..25 {
        let ack_ids = batch * 100..(batch + 1) * 100;
        let request = |ack_id: u64| [join, leave][ack_id as usize % 2](&group, ack_id);
        client.send_together(ack_ids.clone().map(request)).await;
        for ack_id in ack_ids {
            client.expect(success(ack_id)).await;
        }
    }
    assert_eq!(api.send("chat", "hello").await, "202");
    assert_eq!(backlog_bytes(&api).await, bytes);
}

#[tokio::test]
async fn the_log_is_trimmed_past_messages_in_every_state() {
    let (mut site, api) = start_queue().await;
    api.publish("in", &["dead", "delayed", "leased", "waiting"])
        .await;
    let taken = api.take("jobs", 3).await;
    let rejection = json!({"outcome": "deadLetter", "reason": "malformed"});
    api.settle_all(&taken[..1], rejection).await;
    let delay = json!({"outcome": "abandon", "delaySeconds": 3600});
    api.settle_all(&taken[1..2], delay).await;

    let oldest = segments(&site).remove(0);
    let mut megabytes = 0;
    while oldest.exists() {
        assert!(megabytes < 500, "the log is never trimmed");
        chat(&api, 1).await;
        megabytes += 1;
    }
    site.crash().await;

    for state in ["dead", "delayed", "leased", "waiting"] {
        assert_eq!(data_of(&api.list("jobs", state).await), [state]);
    }
    assert_eq!(api.list("jobs", "dead").await[0]["reason"], "malformed");
    let delay = json!({"outcome": "abandon", "delaySeconds": 0});
    api.settle_all(&taken[2..], delay).await;
    assert_eq!(api.replay("jobs", Value::Null).await, 1);
    let jobs = api.take("jobs", 3).await;
    assert_eq!(data_of(&jobs), ["leased", "waiting", "dead"]);
    assert_eq!(key_of(&jobs[0]), key_of(&taken[2]));

    assert_eq!(api.commit(&jobs, &[]).await, "202");
    assert_eq!(api.purge("jobs", "delayed").await, 1);
    wait_until(async || pages(&site).is_empty()).await;
}

#[tokio::test]
async fn a_backlog_of_tiny_jobs_shrinks_with_every_completion() {
    let (_site, api) = start_small_queue().await;
    let batches = scaled_count(5, 279);
    for _ in 0..batches {
        api.publish("in", &["x"; 100]).await;
    }
    let mut bytes = backlog_bytes(&api).await;
    for _ in 0..batches {
        assert_eq!(api.commit(&api.take("jobs", 100).await, &[]).await, "202");
        let remaining = backlog_bytes(&api).await;
        assert!(remaining < bytes, "from {bytes} to {remaining} bytes");
        bytes = remaining;
    }
    let counts = json!({"backlogBytes": 0, "completed": batches * 100, "skipped": 0});
    api.expect("jobs", counts).await;
}

#[tokio::test]
async fn the_worker_of_a_full_queue_can_send_its_results() {
    let (_site, api) = start_small_queue().await;
    let job = "j".repeat(100_000);
    for _ in 0..21 {
        assert_eq!(api.send("in", &job).await, "202");
    }
    let refusal = api.send("in", "one more").await;
    for _ in 0..21 {
        let message = api.take_one("jobs").await;
        assert_eq!(api.send("out", "result").await, "202");
        assert_eq!(api.settle(&message, "complete").await, "204");
    }
    assert_eq!(refusal, FULL);
    assert_eq!(api.send("in", "one more").await, "202");
    api.expect("jobs", json!({"completed": 21, "skipped": 0}))
        .await;
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn after_a_restart_subscriptions_do_not_each_read_the_traffic_between_their_jobs() {
    const CHAT_MEGABYTES: usize = 32;
    let (mut site, api) = start("").await;
    let names = Vec::from_iter((0..scaled_count(30, 100)).map(|number| format!("s{number}")));
    for name in &names {
        api.create(name, json!({"groups": ["in"]})).await;
    }
    api.publish("in", &["before"]).await;
    chat(&api, CHAT_MEGABYTES).await;
    api.publish("in", &["after"]).await;
    stop(&mut site).await;
    site.restart().await;

    for name in &names {
        assert_eq!(data_of(&api.take(name, 2).await), ["before", "after"]);
    }
    let process = site.gateways[0].process_id().unwrap();
    let io = fs::read_to_string(format!("/proc/{process}/io")).unwrap();
    let read = io.lines().find_map(|line| line.strip_prefix("rchar: "));
    let megabytes = read.unwrap().parse::<usize>().unwrap() / 1_000_000;
    let megabytes_max = CHAT_MEGABYTES * names.len() / 4;
    assert!(megabytes < megabytes_max, "{megabytes} MB were read");
}

#[tokio::test]
async fn neither_a_smaller_configuration_nor_lower_limits_drop_a_job() {
    let large_retention = "log_retention_bytes_max = 8388608";
    let (mut site, api) = start(large_retention).await;
    let settings = json!({"groups": ["in"]});
    api.create("jobs", settings.clone()).await;
    for _ in 0..80 {
        assert_eq!(api.send("in", &"j".repeat(30_000)).await, "202");
    }
    stop(&mut site).await;
    let file = site.path("oncewire.toml");
    let text = fs::read_to_string(&file).unwrap();
    fs::write(file, text.replace(large_retention, SMALL_RETENTION)).unwrap();
    site.restart().await;

    let updated = json_of(&api.put("jobs", settings).await, 200);
    // The default follows the free space, which other programs change, and not the retention.
    assert!(updated["backlogBytesMax"].as_u64().unwrap() > 8 << 20);
    let lowest =
        json!({"backlogBytesMax": 1, "backlogMax": 1, "deliveriesMax": 1, "retentionSeconds": 60});
    assert_eq!(api.patch("jobs", lowest).await.status, 200);
    assert_eq!(api.send("in", "one more").await, FULL);
    assert_eq!(api.commit(&api.take("jobs", 80).await, &[]).await, "202");
}

#[tokio::test]
#[ignore = "slow"]
async fn retention_ends_a_job_and_then_its_dead_letter_but_a_lower_one_spares_stored_jobs() {
    let (_site, api) = start_queue().await;
    api.publish("in", &["earlier"]).await;
    let settings = json!({"groups": ["in"], "retentionSeconds": 60});
    assert_eq!(api.put("jobs", settings.clone()).await.status, 200);
    api.create("brief", settings).await;
    api.publish("in", &["later"]).await;

    wait_until(async || api.get("brief").await["waiting"] == 0).await;
    api.expect("jobs", json!({"deadLettered": 0, "skipped": 0}))
        .await;
    assert_eq!(api.list("brief", "dead").await[0]["cause"], "retention");
    let counts = json!({"dead": 0, "skipped": 1, "backlogBytes": 0});
    wait_until(async || contains(&api.get("brief").await, &counts)).await;
    assert_eq!(api.take_one("jobs").await["data"], "earlier");
}

#[tokio::test]
async fn a_restored_backup_has_the_jobs_that_were_in_pages() {
    let (mut site, api) = start("").await;
    let large = "l".repeat(PAGE_JOB_BYTES);
    api.create_paged("jobs", &[&large, "paged"]).await;
    api.publish("in", &["in the log"]).await;
    let backup = site.back_up();
    let original = api.take("jobs", 3).await;
    assert_eq!(api.commit(&original, &[]).await, "202");
    wait_until(async || pages(&site).is_empty()).await;

    site.restore(&backup).await;
    let restored = api.take("jobs", 3).await;
    assert!(data_of(&restored) == [&*large, "paged", "in the log"]);
    for (restored, original) in restored.iter().zip(&original) {
        assert_eq!(key_of(restored), key_of(original));
    }
}

/// The start of the job that is to be lost.
const VICTIM: &str = "the victim";

fn delete(path: &Path) {
    fs::remove_file(path).unwrap();
}

fn flip_a_bit_of_the_victim(path: &Path) {
    let mut bytes = fs::read(path).unwrap();
    // A segment may have stale copies. It starts with the victim, so the rest need not be searched.
    for at in 0..bytes.len().min(4 << 20) {
        if bytes[at..].starts_with(VICTIM.as_bytes()) {
            bytes[at] ^= 1;
        }
    }
    fs::write(path, bytes).unwrap();
}

/// Runs `oncewire` with the site's store and gateway. Returns whether it succeeds, and its output.
fn run(site: &Site, arguments: &str) -> (bool, String) {
    let target = format!("Endpoint=http://{};AccessKey={ACCESS_KEY};", site.address());
    let output = Command::new(BINARY)
        .args(arguments.split(' '))
        .env("ONCEWIRE_CONFIG", site.path("oncewire.toml"))
        .env("ONCEWIRE_CONNECT", target)
        .output()
        .unwrap();
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    (output.status.success(), text)
}

/// Starts a stopped gateway whose first job can't be read, and whose second is `kept`.
async fn expect_one_lost_job(site: &mut Site, api: &Api) {
    let (is_sound, report) = run(site, "log verify");
    assert!(!is_sound && report.contains("jobs"), "{report}");
    site.restart().await;
    assert!(api.pull("jobs", 1).await.is_empty());
    api.wait_for("jobs", json!({"lost": 1, "waiting": 2})).await;
    wait_for_health(site, false).await;
    wait_for_gauge(site, "lost_messages", 1).await;
    let listing = api.request(
        "GET",
        "subscriptions/jobs/messages?state=waiting",
        &Value::Null,
    );
    assert_eq!(
        outcome(&listing).await,
        "409 Error.Subscription.MessagesLost"
    );

    let (is_done, report) = run(site, "subscription purge jobs --state lost");
    assert!(is_done && report.trim_end().ends_with(": 1"), "{report}");
    assert_eq!(api.take_one("jobs").await["data"], "kept");
    api.expect("jobs", json!({"lost": 0, "skipped": 1})).await;
    wait_for_health(site, true).await;
    wait_for_gauge(site, "lost_messages", 0).await;
}

#[tokio::test]
async fn a_deleted_or_damaged_page_is_reported_until_its_jobs_are_given_up() {
    let make_unreadable = |path: &Path| {
        delete(path);
        std::os::unix::fs::symlink(path, path).unwrap();
    };
    for damage in [delete, flip_a_bit_of_the_victim, make_unreadable] {
        let (mut site, api) = start("").await;
        let victim = VICTIM.to_owned() + &"v".repeat(PAGE_JOB_BYTES);
        api.create_paged("jobs", &[&victim, "kept"]).await;
        stop(&mut site).await;
        damage(&pages(&site)[0]);
        expect_one_lost_job(&mut site, &api).await;
        stop(&mut site).await;
        let (is_sound, report) = run(&site, "log verify");
        assert!(is_sound, "{report}");
    }
}

async fn lose_the_oldest_segment(damage: fn(&Path)) {
    let (mut site, api) = start_queue().await;
    // No page can be written while this file is in the way, so the jobs stay in the log.
    let obstacle = hub_directory(&site).join("pages");
    fs::write(&obstacle, "").unwrap();
    api.publish("in", &[VICTIM]).await;
    while segments(&site).len() < 2 {
        chat(&api, 1).await;
    }
    api.publish("in", &["kept"]).await;
    // A start needs the log only from the last checkpoint on. The next one may have begun already.
    let checkpoints = async || metric(&site, "oncewire_checkpoints_total").await.unwrap();
    let enough = checkpoints().await + 2;
    while checkpoints().await < enough {
        chat(&api, 1).await;
    }
    stop(&mut site).await;
    delete(&obstacle);
    damage(&segments(&site)[0]);
    expect_one_lost_job(&mut site, &api).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_deleted_segment_is_reported_until_its_jobs_are_given_up() {
    lose_the_oldest_segment(delete).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_damaged_segment_is_reported_until_its_jobs_are_given_up() {
    lose_the_oldest_segment(flip_a_bit_of_the_victim).await;
}

#[tokio::test]
async fn with_default_settings_a_job_that_fails_ten_times_is_kept() {
    let (mut site, api) = start_queue().await;
    api.publish("in", &["hopeless"]).await;
    for _ in 0..10 {
        let failure = json!({"outcome": "abandon", "delaySeconds": 0});
        api.settle_all(&api.take("jobs", 1).await, failure).await;
    }
    site.crash().await;
    api.expect("jobs", json!({"dead": 1, "outstanding": 0, "skipped": 0}))
        .await;
    wait_for_gauge(&site, "dead_messages", 1).await;
    assert_eq!(api.replay("jobs", Value::Null).await, 1);
    assert_eq!(api.take_one("jobs").await["data"], "hopeless");
}

#[tokio::test]
async fn keys_and_producer_epochs_do_not_repeat_after_an_older_copy_is_put_back() {
    let (mut site, api) = start_queue().await;
    api.publish("in", &["waiting"]).await;
    stop(&mut site).await;
    let copy = site.path("copy");
    let copied = Command::new("cp")
        .arg("-Rp")
        .arg(site.data_dir())
        .arg(&copy)
        .status();
    assert!(copied.unwrap().success());
    let send_as = async |producer: &str| {
        let request = api.request("POST", "groups/in/:send", &json!("job"));
        summary(&send_until_available(&request.header("x-oncewire-producer", producer)).await)
    };

    site.restart().await;
    let replaced = fence(&api).await;
    assert_eq!(send_as(&replaced).await, "202");
    let before = api.take("jobs", 2).await;

    site.restore(&copy).await;
    let current = fence(&api).await;
    assert_eq!(send_as(&current).await, "202");
    let after = api.take("jobs", 2).await;
    assert_eq!(key_of(&after[0]), key_of(&before[0]));
    assert!(watermark_of(key_of(&after[1])) > watermark_of(key_of(&before[1])));
    assert_eq!(send_as(&replaced).await, FENCED);
    assert_eq!(
        api.settle(&before[0], "complete").await,
        "409 Error.Delivery.Stale"
    );

    // An ordinary restart keeps the producer's epoch valid, and keys comparable.
    site.crash().await;
    assert_eq!(send_as(&current).await, "202");
    let latest = api.take_one("jobs").await;
    assert_eq!(
        key_of(&latest).split('.').next(),
        key_of(&after[1]).split('.').next()
    );
    assert!(watermark_of(key_of(&latest)) > watermark_of(key_of(&after[1])));
}

/// Asserts that the next frame ends the worker with the error `name`.
async fn expect_unsubscribed(worker: &mut Socket, name: &str) {
    let notice = worker.read().await;
    let expected = json!({"type": "system", "event": "unsubscribed", "subscription": "jobs"});
    assert!(contains(&notice, &expected), "{notice}");
    assert_eq!(notice["error"]["name"], name);
}

#[tokio::test]
async fn a_fenced_worker_that_stays_connected_gets_no_job_and_is_told() {
    let (site, api) = start_queue().await;
    let role = format!("oncewire.producer.{}", fence(&api).await);
    let mut worker = subscribe(&site, Token::user("old").role(&role), 1).await;
    fence(&api).await;
    api.publish("in", &["job"]).await;
    expect_unsubscribed(&mut worker, "Stale").await;
    assert_eq!(api.take_one("jobs").await["delivery"]["attempt"], 1);
}

#[tokio::test]
async fn a_fenced_worker_that_pulls_gets_no_job_and_is_told() {
    let (_site, api) = start_queue().await;
    let pull_as = |producer: &str| {
        let request = api.request("POST", "subscriptions/jobs/:pull", &Value::Null);
        request.header("x-oncewire-producer", producer)
    };
    let old = fence(&api).await;
    let waiting = pull_as(&old).send_partial(0).await;
    api.wait_for("jobs", json!({"workers": 1})).await;
    let new = fence(&api).await;
    api.publish("in", &["job"]).await;
    assert_eq!(summary(&waiting.end().await), FENCED);
    assert_eq!(outcome(&pull_as(&old)).await, FENCED);
    let jobs = messages_of(&pull_as(&new).send().await);
    assert_eq!(jobs[0]["delivery"]["attempt"], 1);
}

#[tokio::test]
async fn a_worker_is_told_that_its_subscription_was_deleted_although_it_exists_again() {
    let (site, api) = start_queue().await;
    let mut worker = subscribe(&site, Token::user("worker"), 1).await;
    api.delete("jobs").await;
    api.create("jobs", json!({"groups": ["in"]})).await;
    // The ack ends the wait if there is no notice.
    worker.send(join("in", 2)).await;
    expect_unsubscribed(&mut worker, "NotFound").await;
}

#[tokio::test]
async fn jobs_in_backoff_do_not_hold_up_a_good_one() {
    let (_site, api) = start("").await;
    api.create("jobs", json!({"groups": ["in"], "backoffSeconds": [3600]}))
        .await;
    for failure in [
        json!({"outcome": "abandon"}),
        json!({"outcome": "abandon", "delaySeconds": 3600}),
    ] {
        api.publish("in", &["failing"; 100]).await;
        api.settle_all(&api.take("jobs", 100).await, failure).await;
        api.publish("in", &["good"]).await;
        assert_eq!(api.commit(&api.take("jobs", 1).await, &[]).await, "202");
    }
    api.expect(
        "jobs",
        json!({"delayed": 200, "completed": 2, "redelivered": 0}),
    )
    .await;
}

#[tokio::test]
#[ignore = "slow"]
async fn with_100_000_failed_jobs_a_subscription_starts_no_further_one_and_health_says_so() {
    let (site, api) = start_queue().await;
    let failures = [
        json!({"outcome": "deadLetter"}),
        json!({"outcome": "abandon", "delaySeconds": 43_200}),
    ];
    for batch in 0..1_000 {
        api.publish("in", &["failing"; 100]).await;
        api.settle_all(&api.take("jobs", 100).await, failures[batch % 2].clone())
            .await;
    }
    api.publish("in", &["good"]).await;
    assert!(api.pull("jobs", 1).await.is_empty());
    let counts =
        json!({"stalled": true, "dead": 50_000, "delayed": 50_000, "waiting": 1, "skipped": 0});
    api.expect("jobs", counts).await;
    wait_for_advice(&site, "replay or purge the dead letters").await;
    wait_for_gauge(&site, "stalled", 1).await;

    assert_eq!(api.purge("jobs", "dead").await, 50_000);
    assert_eq!(api.take_one("jobs").await["data"], "good");
    wait_for_health(&site, true).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn with_100_000_open_jobs_the_status_and_health_name_the_group_until_it_is_purged() {
    let (site, api) = start("").await;
    let settings =
        json!({"groups": ["*"], "ordered": true, "ackWaitSeconds": 600, "delaySeconds": 1});
    api.create("jobs", settings).await;
    for _ in 0..1_001 {
        api.publish("stuck", &["job"; 100]).await;
    }
    api.publish("other", &["job"]).await;
    let _worker = subscribe(&site, Token::user("worker"), 8).await;
    let stopped = json!({"leased": 1, "held": 99_999, "stalled": true, "blockingGroup": "stuck"});
    api.wait_for("jobs", stopped).await;
    let health = wait_for_advice(&site, "purge the group").await;
    assert_eq!(health["blockingGroups"], json!({"chat/jobs": "stuck"}));
    for (gauge, value) in [
        ("held_messages", 99_999),
        ("delay_seconds", 1),
        ("paused", 0),
    ] {
        wait_for_gauge(&site, gauge, value).await;
    }
    assert_eq!(api.send("stuck", "job").await, FULL);
    assert_eq!(api.purge("jobs", "waiting&group=stuck").await, 99_999);
    let drained = json!({"leased": 2, "waiting": 0, "skipped": 100_099});
    api.wait_for("jobs", drained).await;
    wait_for_health(&site, true).await;
}

#[tokio::test]
async fn health_says_what_to_do_if_a_group_has_filled_the_backlog_while_no_worker_ran() {
    let (site, api) = start("").await;
    let settings =
        json!({"groups": ["*"], "ordered": true, "ackWaitSeconds": 600, "backlogMax": 100});
    api.create("jobs", settings).await;
    api.publish("stuck", &["job"; 100]).await;
    let _worker = subscribe(&site, Token::user("worker"), 8).await;
    let health = wait_for_advice(&site, "purge the group").await;
    assert_eq!(health["blockingGroups"], json!({"chat/jobs": "stuck"}));
    assert_eq!(api.send("other", "job").await, FULL);

    assert_eq!(api.purge("jobs", "waiting&group=stuck").await, 99);
    api.publish("other", &["job"]).await;
    wait_for_health(&site, true).await;
}

/// Runs a worker with a credit of 8 until it starts the job `poison`. Returns the jobs that it then holds.
async fn work_until_poisoned(site: &Site, api: &Api) -> Vec<Value> {
    let mut worker = subscribe(site, Token::user("worker"), 8).await;
    let mut job = worker.read().await;
    while job["data"] != "poison" {
        assert_eq!(api.settle(&job, "complete").await, "204");
        job = worker.read().await;
    }
    let mut held = vec![job];
    worker
        .send(json!({"type": "unsubscribe", "subscription": "jobs"}))
        .await;
    held.extend(worker.drain().await);
    held
}

#[tokio::test]
async fn a_job_that_kills_its_worker_dies_alone() {
    const ATTEMPTS: u32 = 3;
    let (site, api) = start("").await;
    let settings = |seconds: u32| json!({"groups": ["in"], "ackWaitSeconds": seconds, "deliveriesMax": ATTEMPTS, "backoffSeconds": [0]});
    api.create("jobs", settings(1)).await;
    api.publish("in", &["poison"]).await;
    api.publish("in", &["good"; 20]).await;
    // The first workers pull, so that even on a slow machine each of them costs a job only one attempt.
    for _ in 1..ATTEMPTS {
        with_timeout(async { while api.pull("jobs", 8).await.is_empty() {} }).await;
        api.wait_for("jobs", json!({"leased": 0})).await;
    }
    api.put("jobs", settings(LONG_ACK_WAIT_SECONDS)).await;
    let held = work_until_poisoned(&site, &api).await;
    api.settle_all(&held, json!({"outcome": "abandon"})).await;
    api.expect("jobs", json!({"deadLettered": 1})).await;

    while api.get("jobs").await["completed"] != 20 {
        assert_eq!(api.commit(&api.take("jobs", 1).await, &[]).await, "202");
    }
    assert_eq!(data_of(&api.list("jobs", "dead").await), ["poison"]);
}

#[tokio::test]
async fn a_worker_that_answers_no_ping_gets_no_job_until_it_is_heard_and_keeps_its_leases() {
    let (site, api) = start("websocket_ping_seconds = 10").await;
    api.create("jobs", json!({"groups": ["in"]})).await;
    // A socket answers pings only while the test reads it.
    let mut worker = subscribe(&site, Token::user("worker"), 100).await;
    // Until its ping is late, the worker takes each job before a pull can.
    wait_until(async || {
        api.publish("in", &["early"]).await;
        !api.pull("jobs", 1).await.is_empty()
    })
    .await;
    api.publish("in", &["late"]).await;
    api.expect("jobs", json!({"workers": 1, "delayed": 0}))
        .await;

    worker.send(json!({"type": "ping"})).await;
    api.wait_for("jobs", json!({"waiting": 0})).await;
    api.expect("jobs", json!({"redelivered": 0})).await;
}

#[tokio::test]
async fn the_retry_of_a_job_whose_only_worker_has_died_shows_as_due() {
    let (site, api) = start("").await;
    let settings = json!({"groups": ["in"], "ackWaitSeconds": 1});
    api.create("jobs", settings).await;
    api.publish("in", &["job"]).await;
    api.take_one("jobs").await;
    wait_for_gauge(&site, "due_retries", 1).await;
    let series =
        format!(r#"oncewire_subscription_oldest_due_seconds{{hub="{HUB}",subscription="jobs"}}"#);
    wait_until(async || metric(&site, &series).await >= Some(1)).await;
    api.expect("jobs", json!({"waiting": 0, "dueRetries": 1}))
        .await;
    assert!(api.get("jobs").await["oldestDueSeconds"].as_u64() >= Some(1));
}
