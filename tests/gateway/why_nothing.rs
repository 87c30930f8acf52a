//! What the admin API tells an operator about a user who gets nothing.

use std::net::SocketAddr;

use oncewire_harness::nats::free_address;
use serde_json::{Value, json};

use super::startup::serve;
use crate::support::*;

const ADMIN_KEY: &str = "Zq7hT2mVx9Lc4RbW8nKd3FsY6uPa1GeJ";

/// The addresses of a gateway process.
struct Listeners {
    clients: SocketAddr,
    admin: SocketAddr,
}

impl Listeners {
    async fn get(&self, path: &str) -> Value {
        let request = HttpRequest::new(self.admin, "GET", &format!("/admin/api/{path}"));
        let request = request.header("authorization", &format!("Bearer {ADMIN_KEY}"));
        request.send().await.json()
    }

    async fn rows(&self, list: &str) -> Vec<Value> {
        self.get(list).await["rows"].as_array().unwrap().clone()
    }

    async fn call(&self, method: &'static str, path: &str) {
        let request = signed_at(self.clients, method, &format!("/api/hubs/{HUB}/{path}"));
        assert!(request.send().await.status < 300);
    }

    fn connector(&self) -> Connector {
        Connector::new(self.clients).offer(RELIABLE)
    }
}

async fn with_gateway(settings: &str, test: impl AsyncFnOnce(Listeners)) {
    let directory = tempfile::tempdir().unwrap();
    let admin = free_address().unwrap();
    let config = directory.path().join("oncewire.toml");
    let settings = format!("{settings}\nadmin_listen = '{admin}'\nadmin_key = '{ADMIN_KEY}'");
    std::fs::write(&config, settings).unwrap();
    let argument = format!("--config={}", config.display());
    let (_process, clients) = serve(&directory.path().join("data"), &[&argument]).await;
    test(Listeners { clients, admin }).await;
}

fn old_token(user: &str) -> Token {
    Token::user(user).claim("iat", json!(1_600_000_000))
}

#[tokio::test]
async fn a_refused_connection_is_listed_with_its_user_only_if_the_signature_is_good() {
    with_gateway("", async |gateway| {
        gateway.call("POST", "users/rita/:revokeTokens").await;
        let expired = |user| Token::user(user).claim("exp", json!(1_600_000_000));
        let forged = expired("victim").key("another key, of at least 32 bytes.");
        for token in [expired("erin"), expired("erin"), old_token("rita"), forged] {
            assert_eq!(gateway.connector().token(&token).status().await, 401);
        }
        assert_eq!(gateway.connector().status().await, 401);

        let rows = gateway.rows("refusals").await;
        assert_eq!(rows.len(), 4, "{rows:?}");
        for (user, reason, count) in [
            (json!("erin"), "has expired", 2),
            (json!("rita"), "has been revoked", 1),
            (Value::Null, "is not signed with", 1),
            (Value::Null, "token is needed", 1),
        ] {
            let has_reason = |row: &&Value| row["reason"].as_str().unwrap().contains(reason);
            let row = rows.iter().find(has_reason).expect(reason);
            assert_eq!(
                json!([
                    row["request"],
                    row["user"],
                    row["count"],
                    row["connectionId"]
                ]),
                json!(["connect", user, count, null])
            );
        }
    })
    .await;
}

#[tokio::test]
async fn clients_without_a_token_push_out_no_refusal_of_a_user() {
    with_gateway("", async |gateway| {
        let expired = Token::user("erin").claim("exp", json!(1_600_000_000));
        assert_eq!(gateway.connector().token(&expired).status().await, 401);
        for number in 0..200 {
            let stranger = gateway.connector().hub(&format!("hub{number}"));
            assert_eq!(stranger.status().await, 401);
        }
        assert_eq!(gateway.rows("refusals?search=erin").await.len(), 1);
        assert_eq!(gateway.get("refusals").await["total"], 1 + 64);
    })
    .await;
}

#[tokio::test]
async fn a_user_who_invents_hubs_pushes_out_no_refusal_of_another() {
    with_gateway("", async |gateway| {
        let expired = |user| Token::user(user).claim("exp", json!(1_600_000_000));
        let erin = gateway.connector().token(&expired("erin"));
        assert_eq!(erin.status().await, 401);
        for number in 0..200 {
            let invented = gateway.connector().hub(&format!("hub{number}"));
            assert_eq!(invented.token(&expired("ivan")).status().await, 401);
        }
        assert_eq!(gateway.rows("refusals?search=erin").await.len(), 1);
    })
    .await;
}

#[tokio::test]
async fn each_cause_of_a_refused_connection_has_its_own_row() {
    with_gateway("", async |gateway| {
        let bad_group = Token::user("gus").claim("webpubsub.group", json!([" "]));
        assert_eq!(gateway.connector().token(&bad_group).status().await, 400);
        for name in ["webpubsub_mode", "oncewire_rewind"] {
            let connector = gateway.connector().token(&Token::user("mo"));
            assert_eq!(connector.query(name, "?").status().await, 400);
        }
        assert_eq!(gateway.rows("refusals").await.len(), 3);
        assert_eq!(gateway.rows("refusals?search=gus").await.len(), 1);
    })
    .await;
}

#[tokio::test]
async fn a_resume_with_a_revoked_token_is_listed() {
    with_gateway("", async |gateway| {
        let connector = Connector::new(gateway.clients);
        let rita = connector.session(RELIABLE, &old_token("rita")).await;
        let identity = rita.identity();
        gateway.call("POST", "users/rita/:revokeTokens").await;
        rita.expect_close(4001).await;
        let audience = format!("http://{}/client/hubs/{HUB}", gateway.clients);
        let revoked = old_token("rita").sign(&audience);
        let resume = gateway.connector().recover(&identity);
        let resume = resume.query("oncewire_token", &revoked);
        resume.open().await.unwrap().expect_close(4001).await;
        let row = &gateway.rows("refusals").await[0];
        assert_eq!(
            json!([row["request"], row["user"], row["connectionId"]]),
            json!(["resume", "rita", identity.connection_id])
        );
    })
    .await;
}

#[tokio::test]
async fn a_session_shows_its_roles_and_its_token() {
    with_gateway("", async |gateway| {
        let token = Token::bare()
            .named("ann")
            .role("webpubsub.sendToGroup.a")
            .role("webpubsub.joinLeaveGroups.room-*")
            .role("oncewire.subscribe.jobs")
            .claim("exp", json!(4_000_000_000_u64));
        let ann = Connector::new(gateway.clients)
            .session(RELIABLE, &token)
            .await;
        let id = ann.identity().connection_id;
        let permission =
            |group| format!("permissions/sendToGroup/connections/{id}?targetName={group}");
        gateway.call("PUT", &permission("b")).await;
        gateway.call("DELETE", &permission("a")).await;

        let shown = gateway.get(&format!("hubs/{HUB}/connections/{id}")).await;
        let roles = [
            "webpubsub.joinLeaveGroups.room-*",
            "webpubsub.sendToGroup.a",
            "oncewire.subscribe.jobs",
        ];
        assert_eq!(shown["roles"], json!(roles));
        assert_eq!(shown["grantedRoles"], json!(["webpubsub.sendToGroup.b"]));
        assert_eq!(shown["revokedRoles"], json!(["webpubsub.sendToGroup.a"]));
        let expiry = shown["tokenExpiresAt"].as_str().unwrap();
        assert!(expiry.starts_with("2096-10-02T07:06:40"), "{expiry}");
        assert_eq!(shown["endsWithToken"], false);
    })
    .await;
}

#[tokio::test]
async fn a_revoked_session_that_is_not_renewed_ends_as_revoked() {
    with_gateway("session_retention_seconds = 1", async |gateway| {
        let connector = Connector::new(gateway.clients);
        let rita = connector.session(RELIABLE, &old_token("rita")).await;
        gateway.call("POST", "users/rita/:revokeTokens").await;
        rita.cut();
        wait_until(async || !gateway.rows("ended-sessions").await.is_empty()).await;
        assert_eq!(
            gateway.rows("ended-sessions").await[0]["reason"],
            "token_revoked"
        );
    })
    .await;
}
