//! What a gateway saves of a quiet hub, and what a hub keeps when a crash of the machine empties it.

use std::net::SocketAddr;
use std::path::Path;

use oncewire_soak::Request;
use oncewire_soak::damage::Site;

use super::damage::{Queue, batch_with, flip_a_bit, job_text, new_site, run, start_healthy};
use crate::support::{BINARY, Connector, HUB, RELIABLE, Token, patient, wait_until, with_timeout};

#[tokio::test]
async fn finished_jobs_do_not_run_again_after_a_clean_stop_and_a_repair() {
    let mut site = new_site();
    site.allow_last_checkpoint();
    let queue = Queue::create(site.start().await.unwrap(), HUB).await;
    queue.publish(0..300).await;
    assert_eq!(queue.drain().await.len(), 300);
    queue.publish(300..301).await;
    site.stop().await.unwrap();
    let checkpoint_end = site.snapshot().unwrap().checkpoint_end(HUB);
    assert!(checkpoint_end >= batch_with(&site, &job_text(300)).items.end);

    flip_a_bit(&site, &batch_with(&site, &job_text(100)));
    run(&site, &["repair"], 0).await;
    let queue = Queue::at(start_healthy(&mut site).await, HUB);
    assert_eq!(queue.drain().await, [300]);
}

/// Returns a site with durability `os` after a crash of its machine. Its hub had jobs, and ann's token is revoked.
async fn crashed_site(token: &Token) -> Site {
    let mut site = Site::new(
        Path::new(BINARY),
        &patient(&format!("[hubs.{HUB}]\ndurability = 'os'")),
    )
    .unwrap();
    let address = site.start().await.unwrap();
    assert!(connects(address, token).await);
    let revocation = Request::new("POST", HUB, "users/ann/:revokeTokens");
    assert_eq!(with_timeout(revocation.send(address)).await.0, 204);
    // The definitions that have the subscription also have the earlier revocation.
    Queue::create(address, HUB).await.publish(0..5).await;
    let meta = Path::new("hubs").join(HUB).join("meta");
    wait_until(async || {
        let snapshot = site.snapshot().unwrap();
        let frames = snapshot.frames(&meta);
        let is_written = frames.iter().any(|frame| snapshot.has_text(frame, "jobs"));
        is_written && snapshot.is_meta_marked(HUB)
    })
    .await;
    site.kill().await.unwrap();
    site.cut_power(&[HUB]).unwrap();
    site
}

pub(super) async fn connects(address: SocketAddr, token: &Token) -> bool {
    let connector = Connector::new(address).token(token);
    connector.offer(RELIABLE).open().await.is_ok()
}

pub(super) fn token_of_ann() -> Token {
    Token::user("ann").claim("iat", 1_600_000_000.into())
}

#[tokio::test]
async fn a_hub_that_a_crash_of_the_machine_empties_keeps_its_subscriptions_and_revocations() {
    let token = token_of_ann();
    let site = crashed_site(&token).await;
    let verified = run(&site, &["verify"], 1).await;
    let (backed_up, copy) = site.back_up().await.unwrap();
    assert_eq!(backed_up.code, 1);
    for text in [verified.text, backed_up.text] {
        assert!(text.contains("The next start drops its sessions"), "{text}");
    }
    for mut site in [site, copy] {
        let address = start_healthy(&mut site).await;
        assert!(!connects(address, &token).await);
        assert!(connects(address, &Token::user("bob")).await);
        let queue = Queue::at(address, HUB);
        queue.publish(5..8).await;
        assert_eq!(queue.drain().await, [5, 6, 7]);
        site.stop().await.unwrap();
        run(&site, &["verify"], 0).await;
    }
}

#[tokio::test]
async fn a_crashed_hub_whose_subscriptions_are_unreadable_stays_out_of_service_until_it_is_removed()
{
    let mut site = crashed_site(&token_of_ann()).await;
    let meta = Path::new("hubs").join(HUB).join("meta");
    let snapshot = site.snapshot().unwrap();
    let mut frames = snapshot.frames(&meta).into_iter();
    let definitions = frames.rfind(|frame| snapshot.has_text(frame, "jobs"));
    flip_a_bit(&site, &definitions.unwrap());
    site.log().allow_error("a hub can't be started");
    for _ in 0..2 {
        site.start().await.unwrap();
        let (status, health) = site.health().await.unwrap();
        assert!(
            status == 200 && health.contains(r#""status":"damaged""#),
            "{health}"
        );
        site.stop().await.unwrap();
    }
    run(&site, &["remove", "--hub", HUB], 0).await;
    start_healthy(&mut site).await;
}
