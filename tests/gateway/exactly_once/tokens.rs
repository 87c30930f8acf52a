//! `:revokeTokens`, and resumes that name a token in `oncewire_token`.

use std::sync::Arc;

use axum::http::{HeaderMap, StatusCode};
use axum::response::IntoResponse;
use futures_util::future::join_all;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::net::TcpListener;

use super::client::Client;
use super::deployment::Deployment;
use crate::support::*;

/// 2020-01-01T00:00:00Z. The tokens are issued, and revoked, within that second.
const SECOND: f64 = 1_577_836_800.0;

/// Returns a token of ann without roles.
fn issued_at(millisecond: u32) -> Token {
    let iat = SECOND + f64::from(millisecond) / 1000.0;
    let token = Token::bare().named("ann").claim("iat", json!(iat));
    // The default would make each call return another token.
    token.claim("exp", json!(4_000_000_000_u64))
}

impl Deployment {
    async fn revoke_with(&self, query: &str) -> HttpResponse {
        let path = format!("users/ann/:revokeTokens{query}");
        self.rest("POST", &path, |request| request).await
    }

    async fn revoke_before(&self, millisecond: u32) {
        let query = format!("?issuedBefore=2020-01-01T00:00:00.{millisecond:03}Z");
        assert_eq!(self.revoke_with(&query).await.status, 204);
    }

    /// Signs `token` for the next gateway, and resumes there.
    async fn try_renew(&self, identity: &Identity, token: &Token) -> Result<Client, Refused> {
        self.try_renew_with(identity, token, None).await
    }

    /// Like `try_renew`, with a value for `oncewire_removals`.
    async fn try_renew_with(
        &self,
        identity: &Identity,
        token: &Token,
        removals: Option<u32>,
    ) -> Result<Client, Refused> {
        let address = self.site.address();
        let hub = self.encoding.hub();
        let text = token.sign(&format!("http://{address}/client/hubs/{hub}"));
        let connector = Connector::new(address).hub(hub).recover(identity);
        let mut connector = connector.offer(self.encoding.reliable());
        if let Some(removals) = removals {
            connector = connector.query("oncewire_removals", &removals.to_string());
        }
        let socket = connector.query("oncewire_token", &text).open().await?;
        Ok(Client::resumed(socket, self.encoding, identity.clone()))
    }

    /// Like `try_renew`, and retries while the hub is starting.
    async fn name_token(&self, identity: &Identity, token: &Token) -> Client {
        self.name_token_with(identity, token, None).await
    }

    async fn name_token_with(
        &self,
        identity: &Identity,
        token: &Token,
        removals: Option<u32>,
    ) -> Client {
        with_timeout(async {
            loop {
                match self.try_renew_with(identity, token, removals).await {
                    Err(Refused(503)) => tokio::task::yield_now().await,
                    result => return result.unwrap(),
                }
            }
        })
        .await
    }

    /// Renews a session, and asserts the groups that it is then in.
    async fn renew(&self, identity: &Identity, token: &Token, groups: &[&str]) -> Client {
        let mut client = self.name_token(identity, token).await;
        let renewed = json!({"type": "system", "event": "renewed", "groups": groups});
        assert_eq!(client.read().await, renewed);
        client
    }

    /// Renews a session whose client has seen `seen` removals. Returns `[removals, interrupted]` of the answer.
    async fn removals_since(&self, identity: &Identity, token: &Token, seen: u32) -> Value {
        let mut client = self.name_token_with(identity, token, Some(seen)).await;
        let renewed = client.read().await;
        assert_eq!(renewed["event"], "renewed");
        client.cut();
        json!([renewed["removals"], renewed["interrupted"]])
    }

    async fn opening_status(&self, token: &Token) -> u16 {
        let connect = self.try_connect(|connector| connector.token(token).offer(JSON));
        connect.await.map_or_else(|Refused(status)| status, |_| 101)
    }
}

async fn revoke_and_renew(deployment: &mut Deployment) {
    let mut bob = deployment.open(&Token::user("bob")).await;
    let old = issued_at(100).groups(&["kept", "lost"]);
    let ann = deployment.open(&old).await;
    let id = ann.identity();
    deployment.revoke_before(101).await;
    bob.expect(publish("lost", 1, "secret"), "ok").await;
    bob.expect(publish("kept", 2, "a"), "ok").await;
    ann.expect_close(4001).await;

    deployment.site.crash().await;
    assert_eq!(deployment.opening_status(&old).await, 401);
    deployment
        .name_token(&id, &old)
        .await
        .expect_close(4001)
        .await;
    let new = issued_at(101).groups(&["kept", "new"]);
    deployment.renew(&id, &new, &["kept", "new"]).await.cut();

    deployment.site.crash().await;
    let mut ann = deployment.renew(&id, &new, &["kept", "new"]).await;
    let mut bob = deployment.resume(&bob.cut()).await;
    bob.expect(publish("lost", 3, "secret"), "ok").await;
    bob.expect(publish("new", 4, "b"), "ok").await;
    assert_eq!(ann.message().await["data"], "a");
    assert_eq!(ann.message().await["data"], "b");

    // A second revocation in the same second.
    deployment.revoke_before(102).await;
    ann.expect_close(4001).await;
    deployment.resume(&id).await.expect_close(1008).await;
}

on_every_store!(
    a_renewal_after_a_revocation_keeps_only_what_is_allowed_across_crashes,
    revoke_and_renew
);

async fn take_and_give_back(deployment: &mut Deployment) {
    let all = |millisecond| issued_at(millisecond).groups(&["a", "b", "c"]);
    let id = deployment.open(&all(1)).await.cut();
    let answer = deployment.removals_since(&id, &all(2), 0).await;
    assert_eq!(answer, json!([null, null]));

    let without_a = issued_at(3).groups(&["b", "c"]);
    let answer = deployment.removals_since(&id, &without_a, 0).await;
    assert_eq!(answer, json!([1, null]));

    deployment.site.crash().await;
    let answer = deployment.removals_since(&id, &all(4), 0).await;
    assert_eq!(answer, json!([1, ["a"]]));
    let answer = deployment.removals_since(&id, &all(4), 1).await;
    assert_eq!(answer, json!([1, null]));

    let without_b = issued_at(5).groups(&["a", "c"]);
    deployment.renew(&id, &without_b, &["a", "c"]).await.cut();
    deployment.site.crash().await;
    let answer = deployment.removals_since(&id, &all(6), 1).await;
    assert_eq!(answer, json!([2, ["b"]]));
    let answer = deployment.removals_since(&id, &all(6), 0).await;
    assert_eq!(answer, json!([2, ["a", "b"]]));
}

on_every_store!(
    a_client_that_has_missed_a_renewal_is_told_which_groups_it_was_out_of,
    take_and_give_back
);

#[tokio::test]
async fn a_users_costly_renewals_wait_for_each_other_instead_of_getting_503() {
    let deployment = Deployment::start(Store::Disk, "").await;
    let old = issued_at(1).groups(&["lost"]);
    let mut sessions = Vec::new();
    for _ in 0..3 {
        sessions.push(deployment.open(&old).await);
    }
    let mut bob = deployment.open(&Token::user("bob")).await;
    for _ in 0..4_100 {
        bob.send(json!({"type": "sendToGroup", "group": "lost", "data": 0}))
            .await;
    }
    bob.expect(publish("lost", 1, "last"), "ok").await;

    let new = issued_at(2);
    let identities = Vec::from_iter(sessions.iter().map(Client::identity));
    let renewals = identities.iter().map(|id| deployment.try_renew(id, &new));
    for result in join_all(renewals).await {
        assert_eq!(result.unwrap().read().await["event"], "renewed");
    }
}

#[tokio::test]
async fn a_token_that_is_refused_in_a_resume_takes_over_nothing_and_ends_nothing() {
    let deployment = Deployment::start(Store::Memory, "").await;
    let mut ann = deployment.open(&issued_at(200).group("g")).await;
    deployment.revoke_before(100).await;
    let now = now_unix_seconds();
    for token in [
        issued_at(99),
        issued_at(300).claim("iat", Value::Null),
        issued_at(300).claim("iat", json!(now + 3600)),
        issued_at(300).claim("iat", json!("tomorrow")),
        issued_at(300).named("bob"),
        issued_at(300).claim("sub", Value::Null),
        issued_at(300).key("another key, which is also long enough"),
        issued_at(300).claim("exp", json!(now - 3600)),
        issued_at(300).claim("aud", json!("http://elsewhere/client/hubs/json")),
    ] {
        let refused = deployment.name_token(&ann.identity(), &token).await;
        refused.expect_close(4001).await;
    }
    let mut bob = deployment.open(&Token::user("bob")).await;
    bob.expect(publish("g", 1, "a"), "ok").await;
    assert_eq!(ann.message().await["data"], "a");
}

#[tokio::test]
async fn the_time_of_a_revocation_is_the_gateways_unless_a_plausible_one_is_given() {
    let deployment = Deployment::start(Store::Memory, "").await;
    let at = |seconds: i64| issued_at(0).claim("iat", json!(now_unix_seconds() + seconds));
    for time in ["yesterday", "2020-01-01", "2999-01-01T00:00:00Z"] {
        let response = deployment
            .revoke_with(&format!("?issuedBefore={time}"))
            .await;
        assert_eq!(response.status, 400, "{time}");
    }
    let earlier = at(-1);
    assert_eq!(deployment.opening_status(&earlier).await, 101);
    assert_eq!(deployment.revoke_with("").await.status, 204);
    assert_eq!(deployment.opening_status(&earlier).await, 401);
    assert_eq!(deployment.opening_status(&at(2)).await, 101);
    assert_eq!(deployment.opening_status(&earlier.named("bob")).await, 101);
}

/// A `connect` handler whose answer the test sets.
struct ConnectHandler {
    answer: Mutex<(StatusCode, Value)>,
    /// The connection id and the body of each call.
    calls: Mutex<Vec<(String, Value)>>,
}

impl ConnectHandler {
    /// Starts the handler, and a gateway that calls it.
    async fn deploy() -> (Arc<Self>, Deployment) {
        let handler = Arc::new(Self {
            answer: Mutex::new((StatusCode::OK, json!({}))),
            calls: Mutex::default(),
        });
        let serving = Arc::clone(&handler);
        let respond = async move |headers: HeaderMap, body: String| {
            let Some(id) = headers.get("ce-connectionid") else {
                return [("webhook-allowed-origin", "*")].into_response();
            };
            let id = id.to_str().unwrap().to_owned();
            serving.calls.lock().push((id, body.parse().unwrap()));
            let (status, body) = serving.answer.lock().clone();
            (status, axum::Json(body)).into_response()
        };
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let settings = format!(
            "[[hubs.json.event_handlers]]\nurl_template = 'http://{}/'\nsystem_events = ['connect']",
            listener.local_addr().unwrap()
        );
        let router = axum::Router::new().fallback(respond);
        tokio::spawn(axum::serve(listener, router).into_future());
        (handler, Deployment::start(Store::Memory, &settings).await)
    }

    fn answer(&self, status: StatusCode, body: Value) {
        *self.answer.lock() = (status, body);
    }
}

#[tokio::test]
async fn an_extended_session_is_told_the_groups_from_connect() {
    let (handler, deployment) = ConnectHandler::deploy().await;
    handler.answer(StatusCode::OK, json!({"groups": ["a"]}));
    let ann = deployment.open_extended(&issued_at(1)).await;
    assert_eq!(ann.connected["groups"], json!(["a"]));

    handler.answer(StatusCode::OK, json!({"groups": ["b"]}));
    let mut ann = deployment.name_token(&ann.cut(), &issued_at(2)).await;
    let renewed = json!({"type": "system", "event": "renewed", "groups": ["b"], "named": ["b"]});
    assert_eq!(ann.read().await, renewed);
}

#[tokio::test]
async fn the_roles_and_groups_from_connect_count_as_the_tokens() {
    let (handler, deployment) = ConnectHandler::deploy().await;
    let rights = json!({"roles": ["webpubsub.sendToGroup"], "groups": ["a"]});
    handler.answer(StatusCode::OK, rights);
    let mut ann = deployment.open(&issued_at(1)).await;
    ann.expect(publish("g", 1, "x"), "ok").await;
    let id = ann.cut();
    deployment.renew(&id, &issued_at(1), &["a"]).await;
    assert_eq!(handler.calls.lock().len(), 1, "the token is unchanged");

    handler.answer(StatusCode::OK, json!({"groups": ["b"]}));
    let mut ann = deployment.renew(&id, &issued_at(2), &["b"]).await;
    ann.expect(publish("g", 2, "x"), "Forbidden").await;
    let calls = handler.calls.lock();
    let (opening, (called_id, renewal)) = (&calls[0].1, &calls[1]);
    assert_eq!(*called_id, id.connection_id);
    assert_eq!(opening["query"], json!({}));
    assert_eq!(renewal["query"], json!({"awps_connection_id": [called_id]}));
}

#[tokio::test]
async fn a_failure_of_connect_postpones_a_renewal_and_its_refusal_ends_the_session() {
    let (handler, deployment) = ConnectHandler::deploy().await;
    let mut ann = deployment.open(&issued_at(1)).await;
    let id = ann.identity();
    for status in [
        StatusCode::INTERNAL_SERVER_ERROR,
        StatusCode::TOO_MANY_REQUESTS,
        StatusCode::NOT_FOUND,
    ] {
        handler.answer(status, json!({}));
        let result = deployment.try_renew(&id, &issued_at(2)).await;
        assert!(matches!(result, Err(Refused(503))), "{status}");
    }
    handler.answer(StatusCode::FORBIDDEN, json!({}));
    let of_bob = issued_at(2).named("bob");
    deployment
        .name_token(&id, &of_bob)
        .await
        .expect_close(4001)
        .await;
    ann.expect(publish("g", 1, "still open"), "Forbidden").await;

    deployment
        .name_token(&id, &issued_at(2))
        .await
        .expect_close(1008)
        .await;
    assert_eq!(ann.read().await["event"], "disconnected");
    deployment.resume(&id).await.expect_close(1008).await;
}
