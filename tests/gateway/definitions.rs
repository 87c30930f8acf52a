//! The second copy of a hub's rules, subscriptions and revocations on disk.

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use futures_util::{StreamExt, stream};
use oncewire_core::log::REVOCATIONS_PER_PAGE;
use oncewire_soak::Request;
use oncewire_soak::damage::Site;
use serde_json::json;

use super::damage::{Queue, flip_a_bit, new_site, run, start_healthy};
use super::saved::{connects, token_of_ann};
use crate::support::{GatewayProcess, HUB, Token, wait_until, with_timeout};

const JOBS: u64 = 30;

fn file(name: &str) -> PathBuf {
    Path::new("hubs").join(HUB).join(name)
}

async fn call(address: SocketAddr, method: &str, path: &str) {
    let request = Request::new(method, HUB, path);
    assert_eq!(with_timeout(request.send(address)).await.0, 204);
}

/// Returns a stopped site with jobs, where ann's token is revoked. The log no longer has the records of either.
async fn trimmed_site() -> Site {
    let mut site = new_site();
    site.allow_last_checkpoint();
    let address = site.start().await.unwrap();
    Queue::create(address, HUB).await.publish(0..JOBS).await;
    call(address, "POST", "users/ann/:revokeTokens").await;
    // Enough to move ann's revocation into a page.
    for user in 0..REVOCATIONS_PER_PAGE {
        call(address, "POST", &format!("users/{user}/:revokeTokens")).await;
    }
    site.stop().await.unwrap();
    let config = format!("--config={}", site.path("oncewire.toml").display());
    let data = format!("--data-dir={}", site.data().display());
    let variables = [("ONCEWIRE_TEST_ERASURE_MS", "100,86400000")];
    let erasing = GatewayProcess::start_on_with_env("disk", &variables, &[&config, &data]).await;
    wait_until(async || site.snapshot().unwrap().is_trimmed(HUB)).await;
    drop(erasing);
    site.start().await.unwrap();
    site.stop().await.unwrap();
    site
}

async fn lose_meta_and_repair(mut site: Site) {
    fs::remove_file(site.data().join(file("meta"))).unwrap();
    let output = run(&site, &["repair"], 0).await;
    assert!(output.text.contains("30 jobs kept"), "{}", output.text);
    let address = start_healthy(&mut site).await;
    assert!(!connects(address, &token_of_ann()).await);
    assert!(connects(address, &Token::user("bob")).await);
    assert_eq!(
        Queue::at(address, HUB).drain().await,
        Vec::from_iter(0..JOBS)
    );
}

#[tokio::test]
async fn a_quiet_hub_or_its_backup_that_loses_meta_keeps_its_jobs_and_revocations() {
    let site = trimmed_site().await;
    let (_, backup) = site.back_up().await.unwrap();
    lose_meta_and_repair(site).await;
    lose_meta_and_repair(backup).await;
}

#[tokio::test]
async fn a_hub_or_a_backup_without_its_copy_is_served_and_gets_a_new_one() {
    let site = trimmed_site().await;
    let (_, backup) = site.back_up().await.unwrap();
    let damaged = site.copy().unwrap();
    let frames = damaged.snapshot().unwrap().frames(&file("definitions"));
    flip_a_bit(&damaged, &frames[0]);
    let verified = run(&damaged, &["verify"], 0).await;
    assert!(verified.text.contains("second copy"), "{}", verified.text);
    for site in [&site, &backup] {
        fs::remove_file(site.data().join(file("definitions"))).unwrap();
    }
    for mut site in [site, backup, damaged] {
        assert!(run(&site, &["repair"], 0).await.says(HUB, "not damaged"));
        let address = start_healthy(&mut site).await;
        assert!(connects(address, &Token::user("bob")).await);
        site.stop().await.unwrap();
        lose_meta_and_repair(site).await;
    }
}

#[tokio::test]
async fn the_repair_refuses_a_hub_that_has_lost_both_copies() {
    let site = trimmed_site().await;
    let frames = site.snapshot().unwrap().frames(&file("definitions"));
    flip_a_bit(&site, &frames[1]);
    fs::remove_file(site.data().join(file("meta"))).unwrap();
    let before = site.snapshot().unwrap();
    let output = run(&site, &["repair"], 1).await;
    assert!(output.says(HUB, "can't be repaired"), "{}", output.text);
    assert!(output.text.contains("backup") && output.text.contains("log remove"));
    let mut changed = before.differences(&site.snapshot().unwrap());
    changed.retain(|path| path != Path::new("lock"));
    assert_eq!(changed, Vec::<PathBuf>::new());
}

#[tokio::test]
async fn a_deleted_subscription_leaves_the_copy_even_if_a_crash_came_between_the_two_writes() {
    let mut site = new_site();
    let address = site.start().await.unwrap();
    Queue::create(address, HUB).await;
    let path = site.data().join(file("definitions"));
    let is_listed =
        || String::from_utf8_lossy(&fs::read(&path).unwrap_or_default()).contains("jobs");
    wait_until(async || is_listed()).await;
    let old_copy = fs::read(&path).unwrap();
    call(address, "POST", "subscriptions/work/:deleteSubscription").await;
    wait_until(async || !is_listed()).await;
    site.kill().await.unwrap();
    fs::write(&path, old_copy).unwrap();
    start_healthy(&mut site).await;
    wait_until(async || !is_listed()).await;
}

#[tokio::test]
async fn a_large_copy_is_not_rewritten_for_each_revocation_and_the_repair_finds_those_in_the_log() {
    const LARGE_REVOCATIONS: usize = 4_000;
    let mut site = trimmed_site().await;
    let address = site.start().await.unwrap();
    let revoke = async |user| {
        call(address, "POST", &format!("users/{user}/:revokeTokens")).await;
    };
    let revocations = stream::iter(0..LARGE_REVOCATIONS).map(revoke);
    revocations.buffer_unordered(32).count().await;
    site.stop().await.unwrap();

    let address = site.start().await.unwrap();
    let data = site.data();
    let read = |name| fs::read(data.join(file(name))).unwrap();
    let request = Request::new("PUT", HUB, "subscriptions/added");
    let request = request.json(&json!({"groups": ["other"]}));
    assert_eq!(with_timeout(request.send(address)).await.0, 201);
    wait_until(async || String::from_utf8_lossy(&read("definitions")).contains("added")).await;
    let copy = read("definitions");
    // The second save begins only after the first has finished with the copy.
    for user in ["cat", "dan"] {
        let meta = read("meta");
        call(address, "POST", &format!("users/{user}/:revokeTokens")).await;
        wait_until(async || read("meta") != meta).await;
    }
    site.kill().await.unwrap();
    assert!(read("definitions") == copy, "the copy was rewritten");

    fs::remove_file(data.join(file("meta"))).unwrap();
    let output = run(&site, &["repair"], 0).await;
    assert!(output.text.contains("30 jobs kept"), "{}", output.text);
    let address = start_healthy(&mut site).await;
    let token_of_cat = Token::user("cat").claim("iat", 1_600_000_000.into());
    assert!(!connects(address, &token_of_cat).await);
    assert!(!connects(address, &token_of_ann()).await);
}
