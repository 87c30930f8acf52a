//! The NATS store against real servers.

mod checkpoints;
mod faults;
mod losses;
mod pages;
mod setup;
mod shared_log;

use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::future::try_join_all;
use oncewire_core::log::{
    Body, FailureCertainty, MessageRecord, Offset, Proposer, Published, Record,
};
use oncewire_harness::nats::Nats;
use oncewire_protocol::wire::{Metadata, Payload, PayloadKind};
use serde_json::{Value, json};
use tokio::time::timeout;

use super::*;
use crate::store::Tail;
use crate::store::conformance::{self, read};

const STREAM: &str = "OW_H_chat";
/// Timeouts long enough that a slow machine neither resends a batch nor fails an operation.
const LONG_TIMEOUTS: Timeouts = Timeouts {
    resend: Duration::from_secs(30),
    operation: Duration::from_secs(180),
};

fn settings(nats: &Nats) -> NatsSettings {
    NatsSettings {
        urls: nats.urls(),
        credentials: None,
        user_and_password: None,
        tls_ca: None,
        tls_cert_and_key: None,
        replicas: nats.urls().len() as u8,
        prefix: "ow".to_owned(),
        gateway_sets: Vec::new(),
        monitor_urls: Vec::new(),
        hub_log_bytes_max: 1 << 30,
        message_bytes_max: 1 << 20,
        hubs_max: 100,
    }
}

async fn connect(settings: NatsSettings) -> NatsStore {
    NatsStore::connect_with(settings, BootId(rand::random()), LONG_TIMEOUTS)
        .await
        .unwrap()
}

fn hub() -> HubName {
    HubName::new("chat").unwrap()
}

async fn open(store: &NatsStore) -> Arc<NatsLog> {
    store.open_log(hub()).await.unwrap()
}

/// Opens the hub's log over a new connection.
async fn connect_log(settings: NatsSettings) -> Arc<NatsLog> {
    open(&connect(settings).await).await
}

async fn connect_log_with(settings: NatsSettings, timeouts: Timeouts) -> Arc<NatsLog> {
    let store = eventually(async || {
        NatsStore::connect_with(settings.clone(), BootId(1), timeouts)
            .await
            .ok()
    })
    .await;
    eventually(async || store.open_log(hub()).await.ok()).await
}

async fn eventually<T>(mut attempt: impl AsyncFnMut() -> Option<T>) -> T {
    let attempts = async {
        loop {
            match attempt().await {
                Some(outcome) => return outcome,
                None => tokio::time::sleep(Duration::from_millis(20)).await,
            }
        }
    };
    timeout(LONG_TIMEOUTS.operation, attempts).await.unwrap()
}

/// Returns a publish record whose time is `number`.
fn record(number: u64, bytes: usize) -> Arc<Record> {
    let body = Body::Message(MessageRecord::Published(Published {
        publisher: None,
        user_id: None,
        groups: Vec::new(),
        no_echo: false,
        ttl_seconds: 0,
        payload: Payload {
            kind: PayloadKind::Binary,
            bytes: vec![7; bytes].into(),
        },
        metadata: Metadata::default(),
        client: None,
        is_latest: false,
        has_receipt: false,
        clears_suspects: false,
    }));
    Arc::new(Record {
        key: Proposer::first_key(BootId(1)),
        time: Time(number),
        sequence_ack: None,
        body,
        producer: None,
        token: None,
        overtaken: Box::default(),
    })
}

fn records(numbers: Range<u64>) -> Vec<Arc<Record>> {
    numbers.map(|number| record(number, 0)).collect()
}

async fn expect_records(tail: &mut Tail, numbers: Range<u64>) {
    let read = timeout(LONG_TIMEOUTS.operation, read(tail, numbers.clone().count()))
        .await
        .unwrap();
    assert_eq!(
        Vec::from_iter(read.iter().map(|(_, number)| *number)),
        Vec::from_iter(numbers)
    );
}

/// Returns true if `outcome` is an error whose text contains `message`.
fn fails_with<T>(outcome: Result<T>, message: &str) -> bool {
    outcome.is_err_and(|error| error.to_string().contains(message))
}

fn stream_request(nats: &Nats, operation: &str, body: &str) -> Value {
    nats.request(&format!("$JS.API.STREAM.{operation}.{STREAM}"), body)
        .unwrap()
}

/// Changes settings of the hub's stream, as an operator might.
fn reconfigure(nats: &Nats, changes: Value) {
    let mut config = stream_request(nats, "INFO", "")["config"].take();
    config
        .as_object_mut()
        .unwrap()
        .extend(changes.as_object().unwrap().clone());
    let response = stream_request(nats, "UPDATE", &config.to_string());
    assert!(response["error"].is_null(), "{response}");
}

async fn run_conformance_suite(servers: usize) {
    let nats = Nats::start(servers).unwrap();
    conformance::run(|| async {
        let prefix = format!("t{}", rand::random::<u64>());
        Arc::new(
            connect(NatsSettings {
                prefix,
                ..settings(&nats)
            })
            .await,
        ) as Arc<dyn Store>
    })
    .await;
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn one_replica_passes_the_conformance_suite() {
    run_conformance_suite(1).await;
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn three_replicas_pass_the_conformance_suite() {
    run_conformance_suite(3).await;
}
