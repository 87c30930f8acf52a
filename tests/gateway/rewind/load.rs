//! Joins that race with publishes and with kills. With `ONCEWIRE_FULL_SIZE=1`, there are 500 of them.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::stream::{self, StreamExt};

use super::*;

const GROUP: &str = "room.busy";
/// The number of publishes that are sent together, once every 10 ms.
const BURST: u64 = 10;
/// The number of earlier messages that each join asks for.
const REWOUND: u64 = 20;

with_history!(
    joins_during_publishing_and_kills_get_every_message_once_and_in_order,
    joins_under_load
);

async fn joins_under_load(deployment: &mut Deployment) {
    // The position of each acknowledged message. A message's text is its index here.
    let positions = RefCell::new(publish_numbers(deployment, GROUP, 0..2 * REWOUND).await);
    let mut publisher = deployment.open(&Token::user("publisher")).await;
    for _ in 0..scaled_count(1, 5) {
        let is_done = Cell::new(false);
        let publishing = async {
            let mut ticks = tokio::time::interval(Duration::from_millis(10));
            while !is_done.get() {
                ticks.tick().await;
                publish_bursts(&mut publisher, 1, &positions).await;
            }
        };
        let joining = async {
            let joins = stream::iter(0..scaled_count(30, 100));
            joins
                .for_each_concurrent(6, |index| join_once(deployment, index, &positions))
                .await;
            is_done.set(true);
        };
        tokio::join!(publishing, joining);
        publisher = kill_during_joins(deployment, publisher, &positions).await;
    }
}

async fn join_once(deployment: &Deployment, index: u64, positions: &RefCell<Vec<String>>) {
    let after = positions.borrow().len() - REWOUND as usize - 1;
    let is_count = index.is_multiple_of(2);
    let text = if is_count {
        REWOUND.to_string()
    } else {
        positions.borrow()[after].clone()
    };
    let (mut client, fields) = Via::ALL[index as usize % 3]
        .join(deployment, GROUP, &text)
        .await
        .unwrap();
    let first = check_messages(&mut client, &fields).await;
    if is_count {
        assert_eq!(summary(&fields).0, REWOUND);
    } else {
        assert_eq!(first, after as u64 + 1);
    }
    client.expect(leave(GROUP, 2), "ok").await;
}

/// Kills the gateways while joins and publishes are in flight, and repeats those requests after the resumes.
async fn kill_during_joins(
    deployment: &mut Deployment,
    mut publisher: Client,
    positions: &RefCell<Vec<String>>,
) -> Client {
    const JOINERS: u64 = 8;
    let mut joiners = Vec::new();
    for _ in 0..JOINERS {
        joiners.push(deployment.open(&Token::user("late")).await);
    }
    let request = rewind(GROUP, 1, &REWOUND.to_string());
    let mut next = positions.borrow().len() as u64;
    for joiner in &mut joiners {
        send_numbers(&mut publisher, next..next + BURST).await;
        next += BURST;
        joiner.send(request.clone()).await;
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    deployment.site.crash().await;
    let mut publisher = deployment.resume(&publisher.cut()).await;
    publish_bursts(&mut publisher, JOINERS, positions).await;
    // Concurrently, because each session waits a moment for a sequence ack after a restart.
    let joined = join_all(joiners.into_iter().map(async |joiner| {
        let mut joiner = deployment.resume(&joiner.cut()).await;
        joiner.send(request.clone()).await;
        let ack = ack_of(&mut joiner, 1).await;
        assert_eq!(summary(&ack).0, REWOUND);
        (joiner, ack)
    }))
    .await;
    publish_bursts(&mut publisher, 1, positions).await;
    for (mut joiner, ack) in joined {
        check_messages(&mut joiner, &ack).await;
        joiner.send(leave(GROUP, 2)).await;
        ack_of(&mut joiner, 2).await;
    }
    publisher
}

/// Reads the rewound messages and some live ones, and asserts that they are consecutive and meet at the
/// position of the join. Returns the number of the first.
async fn check_messages(client: &mut Client, fields: &Value) -> u64 {
    let (rewound, is_complete) = summary(fields);
    let joined_at = revision_of(&position(fields));
    assert!(is_complete, "{fields}");
    let mut first = None;
    for index in 0..rewound + BURST {
        let message = client.message().await;
        assert_eq!(
            number_in(&message),
            *first.get_or_insert(number_in(&message)) + index,
            "{fields}"
        );
        assert_eq!(
            message["revision"].as_u64().unwrap() < joined_at,
            index < rewound,
            "{message}, {fields}"
        );
    }
    first.unwrap()
}

/// Publishes the next numbers, and adds their positions.
async fn publish_bursts(publisher: &mut Client, bursts: u64, positions: &RefCell<Vec<String>>) {
    let next = positions.borrow().len() as u64;
    let numbers = next..next + bursts * BURST;
    send_numbers(publisher, numbers.clone()).await;
    for number in numbers {
        let ack = ack_of(publisher, number).await;
        positions.borrow_mut().push(position(&ack));
    }
}

async fn send_numbers(publisher: &mut Client, numbers: Range<u64>) {
    for number in numbers {
        publisher
            .send(publish(GROUP, number, &number.to_string()))
            .await;
    }
}

/// Returns the ack of an executed request. Skips other acks, which a resumed socket may get a second time.
async fn ack_of(client: &mut Client, ack_id: u64) -> Value {
    loop {
        let ack = client.response().await;
        assert!(matches!(outcome(&ack), "ok" | "Duplicate"), "{ack}");
        if ack["ackId"] == ack_id {
            return ack;
        }
    }
}
