//! The NATS store against real servers.

use std::time::Duration;

use oncewire_test_nats::Nats;

use super::*;
use crate::store::conformance;

/// So patient that a slow machine neither doubles a group nor fails an operation.
const PATIENT: Patience = Patience { resend: Duration::from_secs(30), give_up: Duration::from_secs(180) };

fn settings(nats: &Nats) -> NatsSettings {
    NatsSettings {
        urls: nats.urls(),
        credentials: None,
        user_and_password: None,
        tls_ca: None,
        replicas: nats.urls().len() as u8,
        allow_single_replica: true,
        prefix: "ow".to_owned(),
        monitor_urls: Vec::new(),
        hub_log_bytes_max: 1 << 30,
        message_bytes_max: 1 << 20,
        hubs_max: 100,
    }
}

async fn connect(settings: NatsSettings) -> NatsStore {
    NatsStore::connect_with(settings, BootId(rand::random()), PATIENT).await.unwrap()
}

async fn keeps_the_contract(servers: usize) {
    let nats = Nats::start(servers).unwrap();
    conformance::run_without_checkpoints(|| async {
        let prefix = format!("t{}", rand::random::<u64>());
        Arc::new(connect(NatsSettings { prefix, ..settings(&nats) }).await) as Arc<dyn Store>
    })
    .await;
}

#[tokio::test]
async fn one_replica_keeps_the_contract() {
    keeps_the_contract(1).await;
}

#[tokio::test]
async fn three_replicas_keep_the_contract() {
    keeps_the_contract(3).await;
}
