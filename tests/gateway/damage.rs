//! What a damaged file costs, how that is reported, and what `oncewire log repair` keeps.

use std::net::SocketAddr;
use std::num::NonZeroUsize;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use futures_util::future::join_all;
use oncewire::engine::format_time;
use oncewire_core::log::Time;
use oncewire_soak::Request;
use oncewire_soak::damage::{Campaign, CommandOutput, Frame, Injury, Outcome, Place, Site};
use serde_json::{Value, json};

use crate::support::{
    BINARY, Connector, HUB, RELIABLE, Token, patient, scaled_count, wait_until, with_timeout,
};

/// The number of jobs in one transaction, and so in one batch.
const BATCH_JOBS: u64 = 100;
const UNNEEDED: &str = "a message that nobody needs";

/// A hub with one subscription, whose jobs have numbers.
#[derive(Clone, Copy)]
pub(super) struct Queue<'a> {
    address: SocketAddr,
    hub: &'a str,
}

impl<'a> Queue<'a> {
    pub(super) fn at(address: SocketAddr, hub: &'a str) -> Self {
        Self { address, hub }
    }

    pub(super) async fn create(address: SocketAddr, hub: &'a str) -> Self {
        let queue = Self::at(address, hub);
        let settings = json!({"groups": ["jobs"], "ackWaitSeconds": 3600});
        queue.call("PUT", "subscriptions/work", settings).await;
        queue
    }

    async fn call(self, method: &str, path: &str, body: Value) -> Value {
        let mut request = Request::new(method, self.hub, path);
        if !body.is_null() {
            request = request.json(&body);
        }
        let (status, body) = with_timeout(request.send(self.address)).await;
        assert!(status < 300, "{method} {path}: {status} {body}");
        body
    }

    pub(super) async fn publish(self, jobs: Range<u64>) {
        let message = |number| json!({"group": "jobs", "data": job_text(number)});
        let messages = Vec::from_iter(jobs.map(message));
        for batch in messages.chunks(BATCH_JOBS as usize) {
            self.call("POST", ":transaction", json!({"messages": batch}))
                .await;
        }
    }

    async fn send_to_nobody(self, text: &str) {
        self.call("POST", "groups/nobody/:send", json!(text)).await;
    }

    async fn status(self) -> Value {
        self.call("GET", "subscriptions/work", Value::Null).await
    }

    /// Completes jobs until none waits or some are reported as lost. Returns their numbers.
    pub(super) async fn drain(self) -> Vec<u64> {
        let mut numbers = Vec::new();
        wait_until(async || {
            let status = self.status().await;
            if status["waiting"] == 0 || status["lost"] != 0 {
                return true;
            }
            numbers.extend(self.complete_some().await);
            false
        })
        .await;
        numbers
    }

    async fn complete_some(self) -> Vec<u64> {
        let pull = "subscriptions/work/:pull?max=100&waitSeconds=1";
        let page = self.call("POST", pull, Value::Null).await;
        let mut numbers = Vec::new();
        let mut settle = Vec::new();
        for job in page["value"].as_array().unwrap() {
            let text = job["data"].as_str().unwrap();
            numbers.push(text.split(' ').nth(1).unwrap().parse().unwrap());
            let delivery = &job["delivery"]["id"];
            settle
                .push(json!({"subscription": "work", "delivery": delivery, "outcome": "complete"}));
        }
        if !settle.is_empty() {
            self.call("POST", ":transaction", json!({"settle": settle}))
                .await;
        }
        numbers
    }
}

pub(super) fn job_text(number: u64) -> String {
    format!("job {number} {}", "x".repeat(100))
}

pub(super) fn new_site() -> Site {
    Site::new(Path::new(BINARY), &patient("metrics = true")).unwrap()
}

/// Returns a stopped site whose jobs are in pages, and whose checkpoint covers them and an unneeded message.
async fn site_with_pages(jobs: u64) -> Site {
    let mut site = new_site();
    let queue = Queue::create(site.start().await.unwrap(), HUB).await;
    queue.send_to_nobody(UNNEEDED).await;
    queue.publish(0..jobs).await;
    site.stop().await.unwrap();
    let queue = Queue::at(site.start_checkpointing(HUB).await.unwrap(), HUB);
    let last_job = job_text(jobs - 1);
    let mut paged_at = None;
    wait_until(async || {
        queue.send_to_nobody(&"x".repeat(5_000)).await;
        let snapshot = site.snapshot().unwrap();
        let has_last_job =
            |page: &PathBuf| String::from_utf8_lossy(snapshot.bytes(page)).contains(&last_job);
        let checkpoint_end = snapshot.checkpoint_end(HUB);
        // A page counts once its record is in the log, which follows within a checkpoint or two.
        if paged_at.is_none() && snapshot.pages(HUB).iter().any(has_last_job) {
            paged_at = Some(snapshot.batches(HUB).pop().unwrap().items.end);
        }
        paged_at.is_some_and(|offset| checkpoint_end > offset + 2)
    })
    .await;
    site.stop().await.unwrap();
    site
}

/// Returns the first batch of the test hub that has this text.
pub(super) fn batch_with(site: &Site, text: &str) -> Frame {
    let snapshot = site.snapshot().unwrap();
    let mut batches = snapshot.batches(HUB).into_iter();
    batches.find(|it| snapshot.has_text(it, text)).unwrap()
}

pub(super) fn flip_a_bit(site: &Site, frame: &Frame) {
    let path = site.data().join(&frame.file);
    let flip = Injury::Flip(Place::Middle);
    flip.apply(&path, frame.bytes.clone(), 0).unwrap();
}

pub(super) async fn run(site: &Site, arguments: &[&str], code: i32) -> CommandOutput {
    let output = site.run(arguments).await.unwrap();
    assert_eq!(output.code, code, "{}", site.log().text());
    output
}

pub(super) async fn start_healthy(site: &mut Site) -> SocketAddr {
    let address = site.start().await.unwrap();
    let (status, body) = site.health().await.unwrap();
    let is_served = status == 200 && !body.contains("damagedHubs");
    assert!(is_served, "{status} {body}\n{}", site.log().text());
    address
}

async fn expect_backup(site: &Site, code: i32) -> Site {
    let (output, copy) = site.back_up().await.unwrap();
    assert_eq!(output.code, code, "{}", site.log().text());
    copy
}

/// Has 24 hubs commit at once, and cuts the power when only the journal has the last three batches of one.
/// Returns the site, the number of jobs in each, and that one hub.
async fn cut_power_while_hubs_commit() -> (Site, u64, String) {
    let hubs = Vec::from_iter((0..24).map(|number| format!("hub{number}")));
    let names = Vec::from_iter(hubs.iter().map(String::as_str));
    let mut site = new_site();
    let address = site.start().await.unwrap();
    join_all(names.iter().map(|hub| Queue::create(address, hub))).await;
    site.stop().await.unwrap();
    let address = site.start().await.unwrap();
    for hub in &names {
        // The last stored sector must have only records that no stop or high-water mark vouches for.
        let text = "x".repeat(1_000);
        Queue::at(address, hub).send_to_nobody(&text).await;
    }
    let mut jobs = 0;
    let mut victim = None;
    wait_until(async || {
        let publish = |hub| Queue::at(address, hub).publish(jobs..jobs + 1);
        join_all(names.iter().copied().map(publish)).await;
        jobs += 1;
        site.signal("STOP").unwrap();
        let snapshot = site.snapshot().unwrap();
        let is_unsynced = |hub: &&str| snapshot.unsynced_batches(hub).len() >= 3;
        victim = names.iter().copied().find(is_unsynced).map(str::to_owned);
        if victim.is_none() {
            site.signal("CONT").unwrap();
        }
        victim.is_some()
    })
    .await;
    site.kill().await.unwrap();
    site.cut_power(&names).unwrap();
    (site, jobs, victim.unwrap())
}

#[tokio::test]
async fn a_flipped_bit_in_a_message_that_nobody_needs_closes_nothing() {
    let mut site = site_with_pages(1_200).await;
    flip_a_bit(&site, &batch_with(&site, UNNEEDED));
    run(&site, &["verify"], 1).await;

    let mut unrepaired = site.copy().unwrap();
    let queue = Queue::at(start_healthy(&mut unrepaired).await, HUB);
    queue.publish(1_200..1_201).await;
    assert_eq!(queue.drain().await, Vec::from_iter(0..1_201));
    let counter = "oncewire_storage_damage_total";
    wait_until(async || unrepaired.metric(counter).await.unwrap() > 0.0).await;
    let log = unrepaired.log().text();
    let is_warning = |line: &str| line.contains("WARN") && line.contains("damaged");
    assert!(log.lines().any(is_warning), "{log}");

    assert!(run(&site, &["repair"], 0).await.says(HUB, "repaired"));
    run(&site, &["verify"], 0).await;
    expect_backup(&site, 0).await;
    let queue = Queue::at(start_healthy(&mut site).await, HUB);
    assert_eq!(queue.drain().await, Vec::from_iter(0..1_200));
}

#[tokio::test]
async fn a_purge_gives_up_only_the_damaged_batch_and_the_hub_starts_again() {
    let mut site = new_site();
    let queue = Queue::create(site.start().await.unwrap(), HUB).await;
    queue.publish(0..3_000).await;
    // After a restart, the gateway no longer has the jobs in memory.
    site.stop().await.unwrap();
    let queue = Queue::at(site.start().await.unwrap(), HUB);
    let batch = batch_with(&site, &job_text(1_500));
    flip_a_bit(&site, &batch);

    let mut delivered = queue.drain().await;
    let purge = "subscriptions/work/:purge?state=lost";
    let purged = queue.call("POST", purge, Value::Null).await;
    assert_eq!(purged["purged"], BATCH_JOBS);
    wait_until(async || site.snapshot().unwrap().checkpoint_end(HUB) >= batch.items.end).await;
    site.stop().await.unwrap();

    let queue = Queue::at(start_healthy(&mut site).await, HUB);
    expect_backup(&site, 0).await;
    delivered.extend(queue.drain().await);
    assert_eq!(delivered, Vec::from_iter((0..1_500).chain(1_600..3_000)));
}

#[tokio::test]
async fn the_repair_of_a_restored_snapshot_ends_sessions_and_empties_no_hub() {
    let hubs = [HUB, "other"];
    let mut original = new_site();
    let address = original.start().await.unwrap();
    for hub in hubs {
        Queue::create(address, hub).await.publish(0..150).await;
    }
    let connector = Connector::new(address).token(&Token::user("ann"));
    let mut socket = connector.offer(RELIABLE).open().await.unwrap();
    socket.read_connected().await;
    original.signal("STOP").unwrap();
    let mut site = original.copy().unwrap();

    let restored = site.snapshot().unwrap();
    run(&site, &["new-epoch"], 2).await;
    run(&site, &["repair", "--restored", "--dry-run"], 0).await;
    assert!(site.snapshot().unwrap() == restored);
    let needless = run(&site, &["repair"], 0).await;
    run(&site, &["repair", "--restored"], 0).await;

    let address = start_healthy(&mut site).await;
    for hub in hubs {
        assert!(needless.says(hub, "not damaged"), "{needless:?}");
        let jobs = Queue::at(address, hub).drain().await;
        assert_eq!(jobs, Vec::from_iter(0..150));
    }
    let connector = Connector::new(address).recover(&socket.identity());
    let mut resumed = connector.offer(RELIABLE).open().await.unwrap();
    resumed.drain_until_close(1008).await;
}

#[tokio::test]
async fn a_repair_keeps_the_jobs_behind_a_hole_and_moves_the_damaged_file_aside() {
    let now = || Time(UNIX_EPOCH.elapsed().unwrap().as_millis() as u64);
    let started = now();
    let mut site = new_site();
    let queue = Queue::create(site.start().await.unwrap(), HUB).await;
    queue.publish(0..300).await;
    site.stop().await.unwrap();
    let batch = batch_with(&site, &job_text(100));
    flip_a_bit(&site, &batch);
    let damaged = site.snapshot().unwrap();

    let text = run(&site, &["repair"], 0).await.text;
    assert!(text.contains("may repeat") && text.contains("may return"));
    let (_, since) = text.split_once("finished since ").expect(&text);
    let since = since.split(' ').next().unwrap();
    let times = format_time(started)..=format_time(now());
    assert!(
        times.contains(&since.to_owned()),
        "{since} is not in {times:?}"
    );
    assert!(
        text.contains("get 409") && text.contains("get 410"),
        "{text}"
    );
    let repaired = site.snapshot().unwrap();
    let is_kept = |file: &PathBuf| {
        file.starts_with("damaged") && repaired.bytes(file) == damaged.bytes(&batch.file)
    };
    assert!(repaired.differences(&damaged).iter().any(is_kept));
    let jobs = Queue::at(start_healthy(&mut site).await, HUB).drain().await;
    assert_eq!(jobs, Vec::from_iter((0..100).chain(200..300)));
}

#[tokio::test]
async fn a_journal_entry_that_does_not_continue_its_segment_is_no_silent_loss() {
    let (mut site, jobs, victim) = cut_power_while_hubs_commit().await;
    let before = site.snapshot().unwrap();
    let segment = before.segments(&victim).pop().unwrap();
    let zero = Injury::Zero(Place::End);
    zero.apply(&site.data().join(&segment), before.used(&segment), 0)
        .unwrap();
    let after = site.snapshot().unwrap();
    let mut damaged = before.frames(&segment);
    damaged.retain(|batch| before.content(batch) != after.content(batch));

    // The loss may be recovered or reported.
    let mut expected = Vec::from_iter(0..jobs);
    if site.run(&["verify"]).await.unwrap().code != 0 {
        site.log().allow_error("a hub can't be started");
        site.start().await.unwrap();
        let (status, health) = site.health().await.unwrap();
        assert!(
            status == 200 && health.contains(r#""status":"damaged""#),
            "{health}"
        );
        site.stop().await.unwrap();
        assert!(run(&site, &["repair"], 0).await.says(&victim, "repaired"));
        expected.retain(|job| {
            !damaged
                .iter()
                .any(|it| before.has_text(it, &job_text(*job)))
        });
    }
    let queue = Queue::at(start_healthy(&mut site).await, &victim);
    let delivered = queue.drain().await;
    expected.retain(|job| !delivered.contains(job));
    assert!(expected.is_empty(), "{expected:?} of {jobs} jobs are gone");
}

#[tokio::test]
async fn a_flipped_bit_in_the_last_frame_of_the_journal_gets_a_warning_with_its_size() {
    let (mut site, ..) = cut_power_while_hubs_commit().await;
    let snapshot = site.snapshot().unwrap();
    let last_frames = ["journal-0", "journal-1"].map(|it| snapshot.frames(Path::new(it)).pop());
    let frame = last_frames.into_iter().flatten().next().unwrap();
    flip_a_bit(&site, &frame);

    site.start().await.unwrap();
    let log = site.log().text();
    let is_warning = |line: &&str| line.contains("WARN") && line.contains("cut off");
    let warning = log
        .lines()
        .filter(is_warning)
        .find(|it| it.contains("journal"));
    let (_, size) = warning.expect(&log).split_once("bytes=").unwrap();
    let bytes: usize = size.split(' ').next().unwrap().parse().unwrap();
    assert!(bytes >= frame.bytes.len() / 2, "{log}");
}

#[tokio::test]
async fn a_backup_that_lacks_jobs_is_kept_and_exits_with_1() {
    let intact = site_with_pages(1_200).await;
    expect_backup(&intact, 0).await;
    let snapshot = intact.snapshot().unwrap();
    let page = snapshot.pages(HUB).remove(0);
    for injury in [Injury::Flip(Place::Middle), Injury::Delete] {
        for is_running in [false, true] {
            let mut site = intact.copy().unwrap();
            if is_running {
                site.start().await.unwrap();
            }
            let path = site.data().join(&page);
            injury.apply(&path, snapshot.used(&page), 0).unwrap();
            let mut copy = expect_backup(&site, 1).await;
            let status = Queue::at(copy.start().await.unwrap(), HUB).status().await;
            assert_eq!(status["groups"], json!(["jobs"]));
        }
    }
}

#[tokio::test]
async fn jobs_keep_their_keys_if_the_last_frame_of_a_backup_s_meta_is_damaged() {
    let first_key = async |site: &mut Site| {
        let queue = Queue::at(start_healthy(site).await, HUB);
        let list = "subscriptions/work/messages?state=waiting";
        let page = queue.call("GET", list, Value::Null).await;
        page["value"][0]["key"].as_str().unwrap().to_owned()
    };
    let mut site = site_with_pages(100).await;
    let mut copy = expect_backup(&site, 0).await;
    let meta = Path::new("hubs").join(HUB).join("meta");
    let last_frame = copy.snapshot().unwrap().frames(&meta).pop().unwrap();
    flip_a_bit(&copy, &last_frame);
    run(&copy, &["repair"], 0).await;
    assert_eq!(first_key(&mut copy).await, first_key(&mut site).await);
}

#[tokio::test]
async fn a_sample_of_the_damage_campaign_passes() {
    let campaign = Campaign {
        binary: BINARY.into(),
        words: Vec::new(),
        one_in: NonZeroUsize::new(scaled_count(29, 13)).unwrap(),
        seed: 0,
    };
    let summary = campaign.run(|_| {}).await.unwrap();
    let failures = Vec::from_iter(summary.failures().map(|it| format!("{it}\n{}", it.log)));
    assert!(failures.is_empty(), "{}", failures.join("\n"));
    let outcomes = Vec::from_iter(summary.reports.iter().map(|report| report.outcome));
    for outcome in [
        Outcome::Intact,
        Outcome::Repaired,
        Outcome::RepairedWithLoss,
    ] {
        assert!(outcomes.contains(&outcome), "{summary}");
    }
}

#[tokio::test]
async fn a_repair_deletes_the_pages_that_the_hub_no_longer_uses() {
    let mut site = site_with_pages(1_200).await;
    let paged = site.snapshot().unwrap();
    site.allow_last_checkpoint();
    Queue::at(site.start().await.unwrap(), HUB).drain().await;
    site.stop().await.unwrap();
    // As if the gateway had stopped before it deleted them.
    for page in paged.pages(HUB) {
        std::fs::write(site.data().join(&page), paged.bytes(&page)).unwrap();
    }
    flip_a_bit(&site, &batch_with(&site, UNNEEDED));

    assert!(run(&site, &["repair"], 0).await.says(HUB, "repaired"));
    assert_eq!(site.snapshot().unwrap().pages(HUB), [] as [PathBuf; 0]);
    run(&site, &["verify"], 0).await;
}
