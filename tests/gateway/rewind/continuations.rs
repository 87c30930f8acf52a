//! A reader that has lost its session continues at its place, as the reference describes it.

use super::*;

with_history!(
    a_reader_continues_inside_a_transaction_of_equal_messages,
    inside_a_transaction
);

/// Returns `EPOCH.REVISION.PART` of a kept message. `response` is any response with a position.
fn place_of(message: &Value, response: &Value) -> String {
    let position = position(response);
    let (epoch, _) = position.split_once('.').unwrap();
    let part = message["part"].as_u64().unwrap_or(0);
    format!("{epoch}.{}.{part}", message["revision"])
}

fn continue_at(group: &str, ack_id: u64, place: &str) -> Value {
    rewind(group, ack_id, &format!("{place}~{place}"))
}

fn parts_of(messages: &[Value]) -> Vec<Value> {
    messages.iter().map(|it| it["part"].clone()).collect()
}

async fn inside_a_transaction(deployment: &mut Deployment) {
    let mut first = deployment.open(&Token::user("ann")).await;
    let joined = first.request(join("room.1", 1)).await;
    let item = |group| json!({"group": group, "dataType": "text", "data": "same"});
    let items = ["room.1", "room.1", "room.2", "room.1", "room.1", "room.1"].map(item);
    let transaction = json!({"type": "transaction", "ackId": 2, "messages": items});
    assert_eq!(outcome(&first.request(transaction).await), "ok");
    let live = first.messages().await;
    let parts = [Value::Null, json!(1), json!(3), json!(4), json!(5)];
    assert_eq!(parts_of(&live), parts);
    assert_eq!(live[0]["fromUserId"], "ann");

    for (index, message) in live.iter().enumerate() {
        let mut next = deployment.open(&Token::user("ann")).await;
        let place = place_of(message, &joined);
        let ack = next.request(continue_at("room.1", 1, &place)).await;
        let rest = &parts[index + 1..];
        assert_eq!(summary(&ack), (rest.len() as u64, true));
        assert_eq!(parts_of(&next.messages().await), rest);
    }
}

with_history!(a_last_message_that_has_aged_out_is_no_gap, aged_out);

async fn aged_out(deployment: &mut Deployment) {
    let mut first = deployment.open(&Token::user("ann")).await;
    let joined = first.request(join("brief", 1)).await;
    let item = json!({"group": "brief", "dataType": "text", "data": "same"});
    let transaction = json!({"type": "transaction", "ackId": 2, "messages": [item, item]});
    assert_eq!(outcome(&first.request(transaction).await), "ok");
    let live = first.messages().await;

    let mut next = deployment.open(&Token::user("ann")).await;
    let mut ack_id = 0;
    let before_last = place_of(&live[0], &joined);
    with_timeout(async {
        loop {
            ack_id += 1;
            let ack = next
                .request(continue_at("brief", ack_id, &before_last))
                .await;
            if summary(&ack) == (0, false) {
                return;
            }
            tokio::time::sleep(std::time::Duration::from_millis(100)).await;
        }
    })
    .await;
    let last = place_of(&live[1], &joined);
    let ack = next.request(continue_at("brief", ack_id + 1, &last)).await;
    assert_eq!(summary(&ack), (0, true));
}

with_history!(only_a_join_may_continue, only_a_join);

async fn only_a_join(deployment: &mut Deployment) {
    let positions = publish_numbers(deployment, "room.1", 0..2).await;
    let text = format!("{0}~{0}", positions[0]);
    for via in [Via::Url, Via::Rest] {
        let result = via.join(deployment, "room.1", &text).await;
        assert_eq!(result.err().as_deref(), Some("BadRequest"), "{via:?}");
    }
}

#[tokio::test]
async fn a_hundred_groups_that_missed_more_than_the_outbox_holds_get_gaps_and_keep_their_session() {
    let settings = "hubs_max = 2\noutbox_messages_max = 200\nhistory = [{ groups = '**' }]";
    Deployment::run_with(Store::Memory, settings, async |deployment| {
        let groups = Vec::from_iter((0..100).map(|number| format!("g{number}")));
        let start = publish_numbers(deployment, "elsewhere", 0..1)
            .await
            .remove(0);
        let mut token = Token::user("late");
        for group in &groups {
            publish_numbers(deployment, group, 0..3).await;
            token = token.group(group);
        }

        let mut reader = deployment.open(&token).await;
        for (ack_id, group) in (1..).zip(&groups) {
            reader.send(continue_at(group, ack_id, &start)).await;
        }
        let mut rewound = 0;
        for _ in &groups {
            let (count, is_complete) = summary(&reader.response().await);
            assert_eq!(is_complete, count == 3);
            rewound += count;
        }
        // The reader has acknowledged nothing, and live messages still fit.
        publish_numbers(deployment, "g0", 3..53).await;
        assert_eq!(numbers(&mut reader).await.len() as u64, rewound + 50);
        assert_eq!(rewound, 150);
    })
    .await;
}
