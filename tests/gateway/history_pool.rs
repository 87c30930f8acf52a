//! The history of all hubs stays within its pool, which is half of `message_memory_bytes_max`.

use std::fs;
use std::net::SocketAddr;
use std::ops::Range;

use crate::support::*;

const MIB: usize = 1 << 20;
const POOL_BYTES: usize = 4 * MIB;
const MESSAGE_BYTES: usize = 50_000;
/// The number of messages that take 1.5 MiB.
const MESSAGES: usize = 31;

fn settings(pool_bytes: usize) -> String {
    let memory = 2 * pool_bytes;
    format!("metrics = true\nmessage_memory_bytes_max = {memory}\n[[history]]\ngroups = '**'\n")
}

async fn publish_numbers(site: &Site, hub: usize, numbers: Range<usize>) {
    for number in numbers {
        let path = format!("/api/hubs/h{hub}/groups/room/:send");
        let request = signed_at(site.address(), "POST", &path)
            .header("content-type", "text/plain")
            .body(format!("{number:>MESSAGE_BYTES$}"));
        assert_eq!(request.send_until_served().await.status, 202);
    }
}

/// Returns the numbers in a hub's history.
async fn kept(address: SocketAddr, hub: usize) -> Vec<usize> {
    let path = format!("/api/hubs/h{hub}/groups/room/messages");
    let page = signed_at(address, "GET", &path).send_until_served().await;
    let page = page.json();
    assert!(page["nextLink"].is_null());
    let messages = page["value"].as_array().unwrap().iter();
    let texts = messages.map(|message| message["data"].as_str().unwrap());
    texts.map(|text| text.trim().parse().unwrap()).collect()
}

async fn pool_bytes(address: SocketAddr) -> usize {
    let metrics = HttpRequest::new(address, "GET", "/metrics").send().await;
    let metrics = String::from_utf8(metrics.body).unwrap();
    let prefix = "oncewire_pool_bytes{pool=\"history\"} ";
    let value = metrics.lines().find_map(|line| line.strip_prefix(prefix));
    value.unwrap().parse().unwrap()
}

/// Waits until all gateways hold the same amount, which fits into the pool. In a cluster, the cuts take a few more
/// messages, because they begin only once the gateways know each other's versions.
async fn wait_until_fitting(site: &Site, busy_hub: usize, mut number: usize) {
    let fits = async {
        loop {
            let mut amounts = Vec::new();
            for gateway in &site.gateways {
                amounts.push(pool_bytes(gateway.address()).await);
            }
            if amounts.iter().any(|bytes| *bytes > POOL_BYTES) {
                publish_numbers(site, busy_hub, number..number + 1).await;
                number += 1;
            } else if amounts.iter().all(|bytes| *bytes == amounts[0]) {
                return;
            }
            wait_quiet_period().await;
        }
    };
    with_timeout(fits).await;
}

for_each_store!(the_largest_hubs_make_room_for_a_new_one, async |store| {
    let mut site = Site::start(store, &settings(POOL_BYTES)).await;
    publish_numbers(&site, 0, 0..2).await;
    for hub in 1..=8 {
        publish_numbers(&site, hub, 0..MESSAGES).await;
    }
    publish_numbers(&site, 9, 0..3).await;
    wait_until_fitting(&site, 8, MESSAGES).await;

    for _ in ["before a crash", "after it"] {
        for gateway in &site.gateways {
            let address = gateway.address();
            assert_eq!(kept(address, 0).await, [0, 1]);
            assert_eq!(kept(address, 9).await, [0, 1, 2]);
            for hub in 1..8 {
                let numbers = kept(address, hub).await;
                assert!((7..=11).contains(&numbers.len()), "{hub}: {numbers:?}");
                assert_eq!(numbers, Vec::from_iter(MESSAGES - numbers.len()..MESSAGES));
            }
        }
        site.crash().await;
    }
});

#[tokio::test]
async fn a_start_with_less_memory_drops_nothing_until_new_messages_come() {
    let mut site = Site::start(Store::Disk, &settings(2 * POOL_BYTES)).await;
    for hub in 0..8 {
        publish_numbers(&site, hub, 0..15).await;
    }
    let file = site.path("oncewire.toml");
    let text = fs::read_to_string(&file).unwrap();
    let text = text.replace(&settings(2 * POOL_BYTES), &settings(POOL_BYTES));
    site.kill().await;
    fs::write(&file, text).unwrap();
    site.restart().await;

    for hub in 0..8 {
        assert_eq!(kept(site.address(), hub).await.len(), 15);
    }
    assert!(pool_bytes(site.address()).await > POOL_BYTES);
    wait_until_fitting(&site, 8, 0).await;
    assert!(!kept(site.address(), 8).await.is_empty());
}
