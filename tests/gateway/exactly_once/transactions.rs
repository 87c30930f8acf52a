//! Transactions: several publishes and the acknowledgement of their input, all or nothing.

use serde_json::{Value, json};

use super::client::{Client, outcome, with};
use super::deployment::Deployment;
use crate::support::*;

fn item(group: &str, text: &str) -> Value {
    json!({"group": group, "dataType": "text", "data": text})
}

fn transaction(ack_id: u64, messages: &[Value]) -> Value {
    json!({"type": "transaction", "ackId": ack_id, "messages": messages})
}

/// Reads an input and returns its transaction. The outputs name the worker's process, so a second attempt differs.
async fn transform(worker: &mut Client, process: u64) -> Value {
    let input = worker.message().await;
    let sequence_id = input["sequenceId"].as_u64().unwrap();
    let text = input["data"].as_str().unwrap();
    let outputs = [
        item("out", text),
        item("out", &format!("{text} by {process}")),
    ];
    with(
        transaction((1 << 52) + sequence_id, &outputs),
        "sequenceId",
        sequence_id,
    )
}

/// Sends a transaction and waits until it is done. Returns its input.
async fn commit(worker: &mut Client, transaction: Value) -> u64 {
    worker.send(transaction.clone()).await;
    loop {
        // A resumed socket may also get the acks of the previous process.
        let ack = worker.response().await;
        assert!(
            matches!(outcome(&ack), "ok" | "Duplicate" | "PayloadMismatch"),
            "{ack}"
        );
        if ack["ackId"] == transaction["ackId"] {
            return transaction["messages"][0]["data"]
                .as_str()
                .unwrap()
                .parse()
                .unwrap();
        }
    }
}

on_every_store!(
    a_worker_that_is_killed_again_and_again_has_one_output_per_input,
    kill_the_worker
);

async fn kill_the_worker(deployment: &mut Deployment) {
    let kills = scaled_count(18, 200);
    // Enough that no process runs out of inputs.
    let inputs = 2 * kills + 1;
    let identity = deployment.absent_member("in").await;
    let member = deployment.absent_member("out").await;
    let mut source = deployment.open(&Token::user("source")).await;
    for number in 1..=inputs {
        source
            .expect(publish("in", number, &number.to_string()), "ok")
            .await;
    }
    for process in 0..kills {
        let mut worker = deployment.resume(&identity).await;
        if process % 2 == 0 {
            let transaction = transform(&mut worker, process).await;
            commit(&mut worker, transaction).await;
        }
        // The process dies before its next transaction, or with it in flight.
        let transaction = transform(&mut worker, process).await;
        if process % 3 != 0 {
            worker.send(transaction).await;
        }
        worker.cut();
        if process % 40 == 10 {
            deployment.site.crash().await;
        }
    }
    let mut worker = deployment.resume(&identity).await;
    let mut done = 0;
    while done < inputs {
        let transaction = transform(&mut worker, kills).await;
        done = commit(&mut worker, transaction).await;
    }

    let outputs = deployment.texts(&member).await;
    let outputs: Vec<u64> = outputs
        .iter()
        .map(|text| text.split(" by ").next().unwrap().parse().unwrap())
        .collect();
    assert_eq!(
        outputs,
        (1..=inputs)
            .flat_map(|number| [number; 2])
            .collect::<Vec<_>>()
    );
    // The audits wait until every gateway has folded the last transaction.
    for audit in deployment.audits().await {
        assert_eq!(audit["published"], 3 * inputs, "{audit}");
    }
    assert_eq!(
        deployment.texts(&worker.cut()).await,
        [""; 0],
        "all inputs are acknowledged"
    );
}

#[tokio::test]
async fn a_bad_transaction_gets_its_named_error_and_neither_publishes_nor_acknowledges() {
    Deployment::run(Store::Memory, async |deployment| {
        let member = deployment.absent_member("out").await;
        let token = Token::bare()
            .role("webpubsub.joinLeaveGroup")
            .role("webpubsub.sendToGroup.out")
            .group("in");
        let mut worker = deployment.open(&token).await;
        deployment
            .open(&Token::user("source"))
            .await
            .expect(publish("in", 1, "input"), "ok")
            .await;
        worker.message().await;
        worker
            .expect(transaction(1, &[item("out", "first")]), "ok")
            .await;

        let output = || item("out", "never");
        let acknowledging = |messages: &[Value]| with(transaction(2, messages), "sequenceId", 1);
        let good = || acknowledging(&[output()]);
        let settle = |outcome| json!([{"subscription": "s", "delivery": "d", "outcome": outcome}]);
        let refused = [
            (json!({"type": "transaction", "ackId": 2}), "BadRequest"),
            (transaction(2, &[]), "BadRequest"),
            (acknowledging(&vec![output(); 101]), "BadRequest"),
            (with(good(), "sequenceId", 2), "BadRequest"),
            (with(good(), "sequenceId", u64::MAX), "BadRequest"),
            (with(good(), "settle", settle("complete")), "BadRequest"),
            (
                acknowledging(&[output(), item("other", "never")]),
                "Forbidden",
            ),
            (with(good(), "ackId", 1), "PayloadMismatch"),
            (
                with(transaction(1, &[item("out", "first")]), "sequenceId", 1),
                "PayloadMismatch",
            ),
            (transaction(1, &[item("out", "first")]), "Duplicate"),
        ];
        for (request, name) in refused {
            worker.expect(request, name).await;
        }
        deployment
            .open_as(deployment.encoding.unreliable(), &token)
            .await
            .expect(good(), "BadRequest")
            .await;

        let malformed = [
            transaction(2, &[output(), item("", "never")]),
            transaction(2, &[output(), json!({"group": "out"})]),
            transaction(2, &[output(), with(output(), "ttlSeconds", 301)]),
            with(transaction(2, &[output()]), "settle", settle("none")),
        ];
        for request in malformed {
            let mut client = deployment.open(&token).await;
            client.send(request).await;
            client.expect_close(1007).await;
        }
        assert_eq!(deployment.texts(&member).await, ["first"]);
        let mut worker = deployment.resume(&worker.cut()).await;
        assert_eq!(worker.texts().await, ["input"]);

        // The refusals have not used up the ack id.
        worker.expect(acknowledging(&[]), "ok").await;
        assert_eq!(deployment.texts(&worker.cut()).await, [""; 0]);
    })
    .await;
}

#[tokio::test]
async fn each_receiver_gets_its_part_of_a_hundred_messages_contiguous_and_in_order() {
    Deployment::run(Store::Memory, async |deployment| {
        let member = deployment
            .open(&Token::user("member").group("even").group("odd"))
            .await
            .cut();
        let send = async |name: &str| {
            let mut sender = deployment.open(&Token::user(name).group("even")).await;
            let text = |number| format!("{name}{number}");
            let message = |number: usize| {
                with(
                    item(["even", "odd"][number % 2], &text(number)),
                    "noEcho",
                    number > 0,
                )
            };
            sender
                .expect(
                    transaction(1, &(0..100).map(message).collect::<Vec<_>>()),
                    "ok",
                )
                .await;
            let mut echoes = sender.texts().await;
            echoes.retain(|text| text.starts_with(name));
            assert_eq!(echoes, [text(0)]);
            (0..100).map(text).collect::<Vec<_>>()
        };
        let (a, b) = tokio::join!(send("a"), send("b"));
        let texts = deployment.texts(&member).await;
        assert!(
            texts == [&a[..], &b].concat() || texts == [b, a].concat(),
            "{texts:?}"
        );
    })
    .await;
}
