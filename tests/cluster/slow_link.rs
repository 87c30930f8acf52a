//! Large reads over a link from NATS that is slow, but works. They must not be given up and repeated.

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use futures_util::future::join_all;
use futures_util::{StreamExt, TryStreamExt};
use oncewire::gateway::nats_settings;
use oncewire::store::{CheckpointChange, Log, NatsStore, Store};
use oncewire_core::log::{BootId, CheckpointKey, Offset, PageId};
use oncewire_protocol::wire::HubName;
use oncewire_proxy::{Action, LinkSpeed, Proxy, SlowLink};

use super::accounts::published;
use super::nodes::*;
use crate::gateway::lag::health;
use crate::support::*;

const HUBS: usize = 8;
const MESSAGE_BYTES: usize = 100_000;

async fn link_to(cluster: &Cluster, bytes_per_second: Option<u32>) -> SlowLink {
    let link = SlowLink::start(cluster.nats.address(0)).await.unwrap();
    link.set_speed(LinkSpeed {
        bytes_per_second,
        ..LinkSpeed::default()
    });
    link
}

/// Asserts that `link` has carried little more than `bytes_per_hub` for each hub.
fn assert_read_once(link: &SlowLink, bytes_per_hub: usize) {
    let ratio = link.downloaded_bytes() as f64 / (HUBS * bytes_per_hub) as f64;
    assert!((1.0..1.25).contains(&ratio), "read {ratio:.2} times");
}

/// Starts a second gateway when each hub has 3 MB of history.
async fn join_hubs_with_history(bytes_per_second: Option<u32>) {
    let cluster = Cluster::with("[[history]]\ngroups = 'room'");
    let a = cluster.node("a").await;
    let text = "x".repeat(MESSAGE_BYTES);
    for hub in 0..HUBS {
        let target = format!("/api/hubs/h{hub}/groups/room/:send?api-version=2024-12-01");
        for _ in 0..30 {
            let request = signed_at(a.address, "POST", &target);
            let request = request.header("content-type", "text/plain").body(&text);
            assert_eq!(request.send().await.status, 202);
        }
    }
    let link = link_to(&cluster, bytes_per_second).await;
    let url = format!("nats://{}", link.address());
    let started_at = Instant::now();
    let b = Node::start(cluster.serve("b").args(["--nats-url", &url])).await;
    let label = format!("ready after {} bytes", link.downloaded_bytes());
    print_elapsed(&label, started_at);
    // On a fast link, a busy machine can stall the server for long enough that a read is sent again.
    if bytes_per_second.is_some() {
        assert_read_once(&link, 30 * MESSAGE_BYTES);
    }
    assert_eq!(health(b.address).await, (200, String::new()));
    b.stop().await;
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn a_gateway_joins_over_a_slow_link_and_reads_each_hub_once() {
    join_hubs_with_history(Some(2_000_000)).await;
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn a_gateway_joins_over_a_fast_link() {
    join_hubs_with_history(None).await;
}

/// Connects a store to `url`, and opens the logs of all hubs.
async fn open_logs(cluster: &Cluster, url: String) -> (NatsStore, Vec<Arc<dyn Log>>) {
    let mut settings = nats_settings(&cluster.config());
    settings.urls = vec![url];
    let boot = BootId(rand::random());
    let store = NatsStore::connect(settings, boot).await.unwrap();
    let mut logs = Vec::new();
    for hub in 0..HUBS {
        let name = HubName::new(&format!("h{hub}")).unwrap();
        logs.push(store.open(&name).await.unwrap());
    }
    (store, logs)
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn logs_catch_up_after_a_reconnect_and_are_read_once() {
    let cluster = Cluster::start();
    let (_writer, written) = open_logs(&cluster, cluster.nats.urls().remove(0)).await;
    let link = link_to(&cluster, Some(2_000_000)).await;
    let proxy = Proxy::start(([127, 0, 0, 1], 0).into(), link.address());
    let proxy = proxy.await.unwrap();
    let (_reader, logs) = open_logs(&cluster, format!("nats://{}", proxy.address())).await;
    let tails = Vec::from_iter(logs.iter().map(|log| log.tail(Offset(0))));
    proxy.refuse(u64::MAX);
    proxy.inject_all(Action::CutRst);
    wait_until(async || !logs[0].health().borrow().is_connected).await;
    for log in &written {
        let records = vec![published(MESSAGE_BYTES); 15];
        log.append(records).await.unwrap();
    }
    proxy.refuse(0);
    let reads = tails.into_iter().map(|mut tail| async move {
        let mut count = 0;
        while count < 15 {
            count += tail.next().await.unwrap().unwrap().len();
        }
    });
    with_timeout(join_all(reads)).await;
    assert_read_once(&link, 15 * MESSAGE_BYTES);
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn checkpoints_and_pages_are_read_once() {
    let cluster = Cluster::start();
    let (_writer, written) = open_logs(&cluster, cluster.nats.urls().remove(0)).await;
    let bytes = Bytes::from(vec![7; 1_100_000]);
    let page = PageId {
        planned_at: Offset(0),
        boot: BootId(1),
        number: 0,
    };
    for log in &written {
        let save = CheckpointChange::Save {
            key: CheckpointKey::Hub.to_string(),
            covered_offset: Offset(0),
            bytes: bytes.clone(),
        };
        log.checkpoint(Offset(0), vec![save]).await.unwrap();
        log.write_pages(vec![(page, bytes.clone())]).await.unwrap();
    }
    let link = link_to(&cluster, Some(2_000_000)).await;
    let (_reader, logs) = open_logs(&cluster, format!("nats://{}", link.address())).await;
    let reads = logs.iter().map(async |log| {
        let parts = log.load_checkpoints("").try_concat();
        let (parts, read) = tokio::join!(parts, log.read_page(page));
        assert!(parts.unwrap()[0].1.bytes == bytes);
        assert!(read.unwrap().unwrap() == bytes);
    });
    with_timeout(join_all(reads)).await;
    assert_read_once(&link, 2 * bytes.len());
}
