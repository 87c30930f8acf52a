//! The tombstones of extended sessions, and the `ended` message that a resume gets from them.

use std::sync::Arc;

use oncewire::config::Durability;
use oncewire::engine::HubUnavailable;
use oncewire::store::EmbeddedStore;
use oncewire_core::session::Principal;
use oncewire_protocol::wire::{HubName, UserId};
use serde_json::{Value, json};
use tempfile::TempDir;

use super::client::Client;
use super::deployment::Deployment;
use crate::support::*;

fn ended(executed: Value) -> Value {
    json!({"type": "system", "event": "ended", "knownFrom": 1, "executed": executed})
}

impl Deployment {
    /// Opens an extended session, and publishes under each of `ack_ids`.
    async fn open_publishing(&self, ack_ids: &[u64]) -> Client {
        let token = Token::user("ann").claim("iat", json!(1_577_836_800));
        let mut client = self.open_extended(&token).await;
        for &ack_id in ack_ids {
            client.expect(publish("g", ack_id, "text"), "ok").await;
        }
        client
    }

    async fn expect_tombstone(&self, identity: &Identity, query: &[(&str, &str)], executed: Value) {
        let mut asker = self.resume_with(identity, query).await.unwrap();
        assert_eq!(asker.read().await, ended(executed));
        asker.expect_close(1008).await;
    }

    async fn forget_tombstone(&self, identity: &Identity) {
        let asker = self
            .resume_with(identity, &[("oncewire_tombstone", "forget")])
            .await;
        asker.unwrap().expect_close(1008).await;
    }

    /// Waits until no gateway has the session.
    async fn wait_until_ended(&self, identity: &Identity) {
        let hub = self.encoding.hub();
        let target = format!("/api/hubs/{hub}/connections/{}", identity.connection_id);
        with_timeout(async {
            for gateway in &self.site.gateways {
                let exists = signed_at(gateway.address(), "HEAD", &target);
                while exists.send_until_served().await.status != 404 {
                    wait_quiet_period().await;
                }
            }
        })
        .await;
    }

    async fn close_connection(&self, identity: &Identity) {
        let path = format!("connections/{}", identity.connection_id);
        let response = self.rest("DELETE", &path, |request| request).await;
        assert_eq!(response.status, 204);
    }
}

async fn ask_after_a_close_by_the_server(deployment: &mut Deployment) {
    let ann = deployment.open_publishing(&[1, 2, 3, 5]).await.cut();
    deployment.close_connection(&ann).await;

    // Each gateway is asked, also with an access token that would renew nothing.
    for _ in 0..2 {
        for query in [&[][..], &[("oncewire_token", "nonsense")], &[]] {
            let executed = json!([[1, 3], [5, 5]]);
            deployment.expect_tombstone(&ann, query, executed).await;
        }
        deployment.site.crash().await;
    }

    let forged = Identity {
        reconnection_token: deployment
            .open_publishing(&[])
            .await
            .cut()
            .reconnection_token,
        ..ann.clone()
    };
    deployment.resume(&forged).await.expect_close(1008).await;

    deployment.forget_tombstone(&forged).await;
    deployment
        .expect_tombstone(&ann, &[], json!([[1, 3], [5, 5]]))
        .await;
    deployment.forget_tombstone(&ann).await;
    for _ in 0..2 {
        for _ in 0..3 {
            deployment.resume(&ann).await.expect_close(1008).await;
        }
        deployment.site.crash().await;
    }
}

async fn end_in_other_ways(deployment: &mut Deployment) {
    let mut offender = deployment.open_publishing(&[1]).await;
    offender.send(publish("g", 2, &"x".repeat(2_000))).await;
    let identity = offender.identity();
    offender.expect_close(1009).await;
    deployment
        .expect_tombstone(&identity, &[], json!([[1, 1]]))
        .await;

    let revoked = deployment.open_publishing(&[7]).await;
    let identity = revoked.identity();
    let response = deployment.rest("POST", "users/ann/:revokeTokens", |request| request);
    assert_eq!(response.await.status, 204);
    revoked.expect_close(4001).await;
    deployment
        .expect_tombstone(&identity, &[], json!([[7, 7]]))
        .await;
}

async fn leave_none(deployment: &mut Deployment) {
    let silent = deployment.open(&Token::user("ann")).await.cut();
    deployment.close_connection(&silent).await;
    deployment.resume(&silent).await.expect_close(1008).await;

    let rolled_back = deployment.open_publishing(&[1]).await.cut();
    let evidence = [("oncewire_received", "5")];
    let resumed = deployment.resume_with(&rolled_back, &evidence).await;
    resumed.unwrap().expect_close(1008).await;
    deployment.wait_until_ended(&rolled_back).await;
    deployment
        .resume(&rolled_back)
        .await
        .expect_close(1008)
        .await;
}

on_every_store!(
    a_tombstone_is_given_on_any_gateway_after_crashes_and_only_for_the_sessions_token,
    ask_after_a_close_by_the_server
);
on_every_store!(
    a_violation_and_a_revocation_leave_a_tombstone,
    end_in_other_ways,
    "message_bytes_max = 1000"
);
on_every_store!(
    only_an_extended_session_that_shows_no_rollback_leaves_one,
    leave_none
);

#[tokio::test]
async fn a_closed_hub_is_started_for_its_tombstone_but_not_for_a_forged_token() {
    let directory = TempDir::new().unwrap();
    let store = EmbeddedStore::open(directory.path(), |_| Durability::Os).unwrap();
    let gateway = Gateway::with_store(Arc::new(store), |config| {
        // This allows 256 open hubs.
        config.message_memory_bytes_max = 1 << 20;
        config.session_retention_seconds = 1;
    })
    .await;
    let connector = gateway.connector().extended();
    let mut ann = connector.session(RELIABLE, &Token::user("ann")).await;
    ann.request_ok(publish("g", 1, "text")).await;
    let identity = ann.identity();
    ann.cut();
    let engine = gateway.engine();
    let metrics = &engine.counters().metrics;
    with_timeout(async {
        while metrics.tombstones.get() == 0 {
            wait_quiet_period().await;
        }
    })
    .await;

    let hub = HubName::new(HUB).unwrap();
    let is_closed = || matches!(engine.try_get_hub(&hub), Ok(None));
    for number in 0.. {
        if is_closed() {
            break;
        }
        let name = format!("other{number}");
        let principal = Principal::user(&UserId::new(&name));
        let name = HubName::new(&name).unwrap();
        let opening = engine.open_hub_for(&name, principal, |_| Ok::<_, HubUnavailable>(()));
        opening.await.unwrap();
    }

    let forged = Identity {
        connection_id: "other".to_owned(),
        ..identity.clone()
    };
    gateway.expect_unrecoverable(&forged).await;
    assert!(is_closed());

    let mut asker = gateway.recover(&identity).await;
    asker.expect(ended(json!([[1, 1]]))).await;
    asker.expect_close(1008).await;
    assert_eq!(metrics.tombstones_sent.get(), 1);
}
