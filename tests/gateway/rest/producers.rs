//! Producer fencing: `:fence`, the header `x-oncewire-producer`, and the producer role.

use std::sync::Arc;

use oncewire::engine::Action;
use oncewire_core::log::{Body, Producer, ProducerName};
use oncewire_protocol::wire::HubName;

use super::*;
use crate::gateway::diagnostics::LoggedGateway;

const FENCED: &str = "409 Error.Producer.Fenced";
const REQUEST_ID: &str = "x-ms-client-request-id";

fn fence_request(address: SocketAddr, name: &str) -> HttpRequest {
    request_at(address, "POST", &format!("producers/{name}/:fence"))
}

async fn epoch_from(request: HttpRequest) -> String {
    let response = request.send().await;
    assert_eq!(
        response.status,
        200,
        "{}",
        String::from_utf8_lossy(&response.body)
    );
    response.json()["producer"].as_str().unwrap().to_owned()
}

async fn fence(address: SocketAddr, name: &str) -> String {
    epoch_from(fence_request(address, name)).await
}

fn send_as(address: SocketAddr, producer: &str, text: &str) -> HttpRequest {
    text_request(address, "groups/g/:send", text).header("x-oncewire-producer", producer)
}

fn token_of(producer: &str) -> Token {
    Token::user("producer").role(&format!("oncewire.producer.{producer}"))
}

#[tokio::test]
async fn a_replaced_or_removed_producer_publishes_nothing_over_rest() {
    let gateway = Gateway::start().await;
    let address = gateway.address();
    assert_eq!(
        outcome(&send_as(address, "p@0123456789abcdef.2", "no hub")).await,
        FENCED
    );
    let old = fence(address, "p").await;
    let other = fence(address, "P").await;
    let mut client = member_at(address, RELIABLE, Token::user("u")).await;
    assert_eq!(outcome(&send_as(address, &old, "old")).await, "202");
    let new = fence(address, "p").await;
    let transaction = transaction_request(
        address,
        &json!({"messages": [{"all": true, "dataType": "text", "data": "t"}]}),
    );
    let to_connection = format!("connections/{}/:send", id_of(&client));
    let sends = [":send", "groups/g/:send", "users/u/:send", &to_connection]
        .map(|path| text_request(address, path, "s"));
    for request in sends.into_iter().chain([transaction]) {
        assert_eq!(
            outcome(&request.clone().header("x-oncewire-producer", &old)).await,
            FENCED
        );
        assert_eq!(
            outcome(&request.header("x-oncewire-producer", &new)).await,
            "202"
        );
    }
    for _ in 0..2 {
        assert_eq!(
            outcome(&request_at(address, "POST", "producers/p/:removeProducer")).await,
            "204"
        );
    }
    assert_eq!(outcome(&send_as(address, &new, "removed")).await, FENCED);
    assert_eq!(outcome(&send_as(address, &other, "other")).await, "202");
    assert_eq!(
        texts(&mut client).await,
        ["old", "s", "s", "s", "s", "t", "other"]
    );
}

#[tokio::test]
async fn a_session_with_a_replaced_role_publishes_nothing_even_after_reconnecting() {
    let gateway = Gateway::start().await;
    let address = gateway.address();
    let old = fence(address, "p").await;
    let mut client = member_at(address, RELIABLE, Token::user("u")).await;
    // The SDKs get such a token from `:generateToken`.
    let path = format!(":generateToken?role=webpubsub.sendToGroup&role=oncewire.producer.{old}");
    let token = request_at(address, "POST", &path).send().await.json();
    let connector = gateway
        .connector()
        .query("access_token", token["token"].as_str().unwrap());
    let mut zombie = connector.offer(RELIABLE).open().await.unwrap();
    zombie.read_connected().await;
    let mut raw = gateway.raw_publisher("g", &token_of(&old)).await;
    zombie.request_ok(publish("g", 1, "before")).await;
    raw.send_text("raw").await;
    assert_eq!(
        [
            client.read().await["data"].take(),
            client.read().await["data"].take()
        ],
        ["before", "raw"]
    );

    let new = fence(address, "p").await;
    zombie
        .request_refused(publish("g", 2, "zombie"), "Stale")
        .await;
    let transaction =
        json!({"type": "transaction", "ackId": 3, "messages": [{"group": "g", "data": 1}]});
    zombie.request_refused(transaction, "Stale").await;
    raw.send_text("zombie").await;
    raw.expect_close(1008).await;
    let mut resumed = gateway.recover(&zombie.identity()).await;
    resumed
        .request_refused(publish("g", 1, "before"), "Duplicate")
        .await;
    resumed
        .request_refused(publish("g", 2, "zombie"), "Stale")
        .await;
    for token in [
        token_of(&old),
        token_of("malformed"),
        token_of(&old).role(&format!("oncewire.producer.{new}")),
    ] {
        let mut reconnected = gateway.session(JSON, &token).await;
        reconnected
            .request_refused(publish("g", 1, "zombie"), "Stale")
            .await;
        reconnected.request_ok(join("other", 2)).await;
    }
    gateway
        .session(RELIABLE, &token_of(&new))
        .await
        .request_ok(publish("g", 1, "after"))
        .await;
    assert_eq!(texts(&mut client).await, ["after"]);
}

#[tokio::test]
async fn malformed_epochs_get_400_and_those_that_were_never_given_are_fenced() {
    let gateway = Gateway::start().await;
    let address = gateway.address();
    let mut client = member_at(address, RELIABLE, Token::user("u")).await;
    let current = fence(address, "p").await;
    let (epoch, revision) = current.strip_prefix("p@").unwrap().split_once('.').unwrap();
    assert!(
        epoch.len() == 16 && revision.parse::<u64>().unwrap() > 0,
        "{current}"
    );
    let twice = send_as(address, &current, "x").header("X-Oncewire-Producer", &current);
    assert_eq!(outcome(&twice).await, "400 Error.BadRequest");
    for malformed in [
        "",
        "p",
        "p@",
        &format!("p@{revision}"),
        &format!("@{epoch}.1"),
        &format!("p@{epoch}.-1"),
    ] {
        assert_eq!(
            outcome(&send_as(address, malformed, "x")).await,
            "400 Error.BadRequest",
            "{malformed}"
        );
    }
    let other_epoch = u64::from_str_radix(epoch, 16).unwrap() ^ 1;
    for unknown in [
        format!("p@{other_epoch:016x}.{revision}"),
        format!("p@{epoch}.999"),
        format!("q@{epoch}.{revision}"),
    ] {
        assert_eq!(
            outcome(&send_as(address, &unknown, "x")).await,
            FENCED,
            "{unknown}"
        );
    }
    for name in ["9", "a@b", "a%20b", &"n".repeat(129)] {
        assert_eq!(
            outcome(&fence_request(address, name)).await,
            "400 Error.BadRequest",
            "{name}"
        );
        assert_eq!(
            request_at(
                address,
                "POST",
                &format!("producers/{name}/:removeProducer")
            )
            .send()
            .await
            .status,
            400
        );
    }
    fence(address, &"n".repeat(128)).await;
    client.expect_quiet().await;
}

#[tokio::test]
async fn duplicates_are_recognized_before_the_epoch_even_after_a_kill() {
    let mut gateway = Site::start(Store::Disk, "").await;
    let first_fence = |address| fence_request(address, "p").header(REQUEST_ID, "start");
    let old = epoch_from(first_fence(gateway.address())).await;
    assert_eq!(
        outcome(&send_as(gateway.address(), &old, "1").header(REQUEST_ID, "1")).await,
        "202"
    );
    let new = fence(gateway.address(), "p").await;

    gateway.crash().await;
    let address = gateway.address();
    let mut client = member_at(address, RELIABLE, Token::user("u")).await;
    assert_eq!(
        epoch_from(first_fence(address)).await,
        old,
        "a late retry does not fence the successor"
    );
    assert_eq!(outcome(&first_fence(address)).await, "200 duplicate");
    for (producer, id, expected) in [
        (&old, "1", "202 duplicate"),
        (&new, "1", "202 duplicate"),
        (&old, "2", FENCED),
        (&new, "2", "202"),
    ] {
        assert_eq!(
            outcome(&send_as(address, producer, id).header(REQUEST_ID, id)).await,
            expected,
            "{id}"
        );
    }
    assert_eq!(texts(&mut client).await, ["2"]);
}

#[tokio::test]
async fn a_successor_is_not_fenced_for_repeating_a_pending_request_of_its_predecessor() {
    let store = PausableStore::default();
    let gateway = Gateway::with_store(Arc::new(store.clone()), |_| {}).await;
    let address = gateway.address();
    let old = fence(address, "p").await;
    let new = fence(address, "p").await;
    let mut client = member_at(address, RELIABLE, Token::user("u")).await;
    let [zombie, successor] =
        [old, new].map(|producer| send_as(address, &producer, "x").header(REQUEST_ID, "1"));
    store.pause();
    let repeat = async {
        store.wait_for_paused_appends(1).await;
        let resume = async {
            wait_quiet_period().await;
            store.resume();
        };
        tokio::join!(successor.send(), resume).0.status
    };
    let (first, second) = tokio::join!(outcome(&zombie), repeat);
    assert_eq!(first, FENCED);
    assert_ne!(second, 409);
    assert_eq!(successor.send().await.status, 202);
    assert_eq!(texts(&mut client).await, ["x"]);
}

#[tokio::test]
async fn a_hub_has_at_most_10_000_producers() {
    let gateway = Gateway::start().await;
    let address = gateway.address();
    fence(address, "first").await;
    let hub = gateway
        .engine()
        .get_or_create_hub(&HubName::new(HUB).unwrap())
        .await
        .unwrap();
    for number in 2..10_000 {
        let name_hash = ProducerName::new(&format!("p{number}")).unwrap().to_hash();
        hub.execute(
            Action::Append(Body::Producer(Producer {
                name_hash,
                is_removed: false,
            })),
            None,
        )
        .await
        .unwrap();
    }
    fence(address, "last").await;
    let one_more = fence_request(address, "more").header(REQUEST_ID, "1");
    assert_eq!(outcome(&one_more).await, "409 Error.Producer.Conflict");
    fence(address, "first").await;
    assert_eq!(
        outcome(&request_at(
            address,
            "POST",
            "producers/last/:removeProducer"
        ))
        .await,
        "204"
    );
    assert_eq!(outcome(&one_more).await, "200");
}

#[tokio::test]
async fn fences_and_transactions_are_counted_and_logged() {
    let gateway = LoggedGateway::start("").await;
    let address = gateway.address();
    let producer = fence(address, "p").await;
    let messages = json!([{"all": true, "data": 1}, {"all": true, "data": 2}]);
    transaction_request(address, &json!({"messages": messages}))
        .send()
        .await;
    request_at(address, "POST", "producers/p/:removeProducer")
        .send()
        .await;
    send_as(address, &producer, "x").send().await;
    request_at(address, "GET", "audit").send().await;
    for line in [
        "publishes_fenced_total 1",
        "transactions_total 1",
        "messages_in_total 2",
        r#"rest_requests_total{operation="fence_producer",status="200"} 1"#,
        r#"retries_guarded_total{hub="chat"} 0"#,
        r#"audit_imbalance{hub="chat"} 0"#,
    ] {
        gateway.wait_for_metric(&format!("oncewire_{line}")).await;
    }
    let log = gateway.stop().await;
    let actions = |level| {
        let lines = log.find_all(level, "audit").into_iter();
        Vec::from_iter(
            lines
                .filter(|line| line["caller"] == "key:primary")
                .map(|line| line["action"].clone()),
        )
    };
    assert_eq!(actions("INFO"), ["fence_producer", "remove_producer"]);
    assert_eq!(actions("DEBUG"), ["transaction", "send"]);
}
