//! History and rewind, through gateway processes. Each scenario runs in JSON and in protobuf.

mod compacted;
mod continuations;
mod forms;
mod jobs;
mod load;

use std::ops::Range;

use serde_json::{Value, json};

use crate::gateway::exactly_once::client::{Client, outcome, with};
use crate::gateway::exactly_once::deployment::Deployment;
use crate::support::*;

/// Defines one test of `$scenario` for each store, with history in some groups.
macro_rules! with_history {
    ($name:ident, $scenario:path) => {
        crate::gateway::exactly_once::on_every_store!(
            $name,
            $scenario,
            "hubs_max = 2\nhistory_bytes_max = 8388608\nhistory = [\
             { groups = 'short', messages_max = 3 }, { groups = 'lobby' }, \
             { groups = 'brief', seconds = 1 }, { groups = 'room.**', messages_max = 10000 }]"
        );
    };
}
use with_history;

fn rewind(group: &str, ack_id: u64, text: &str) -> Value {
    with(join(group, ack_id), "rewind", text)
}

/// Publishes the numbers as texts, in a new session. Returns the position in each ack.
async fn publish_numbers(deployment: &Deployment, group: &str, numbers: Range<u64>) -> Vec<String> {
    let mut publisher = deployment.open(&Token::user("publisher")).await;
    for number in numbers.clone() {
        publisher
            .send(publish(group, number, &number.to_string()))
            .await;
    }
    let mut positions = Vec::new();
    for _ in numbers {
        let ack = publisher.response().await;
        assert_eq!(outcome(&ack), "ok");
        positions.push(position(&ack));
    }
    positions
}

#[track_caller]
fn position(response: &Value) -> String {
    response["position"]
        .as_str()
        .unwrap_or_else(|| panic!("no position in {response}"))
        .to_owned()
}

fn revision_of(position: &str) -> u64 {
    position.split_once('.').unwrap().1.parse().unwrap()
}

fn number_in(message: &Value) -> u64 {
    message["data"]
        .as_str()
        .and_then(|text| text.parse().ok())
        .unwrap_or_else(|| panic!("{message}"))
}

async fn numbers(client: &mut Client) -> Vec<u64> {
    client.messages().await.iter().map(number_in).collect()
}

/// Returns `rewound` and `complete` of an ack or a `connected` message.
#[track_caller]
fn summary(response: &Value) -> (u64, bool) {
    let fields = response["rewound"]
        .as_u64()
        .zip(response["complete"].as_bool());
    fields.unwrap_or_else(|| panic!("no outcome of a rewind in {response}"))
}

/// The places in which a rewind can be asked for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Via {
    Join,
    Url,
    Rest,
}

impl Via {
    const ALL: [Self; 3] = [Self::Join, Self::Url, Self::Rest];

    /// Brings a new session into `group`. Returns it with `position`, `rewound` and `complete`, or else the
    /// name of the ack's error that stands for the refusal.
    async fn join(
        self,
        deployment: &Deployment,
        group: &str,
        text: &str,
    ) -> Result<(Client, Value), String> {
        let name_of = |status| match status {
            400 => "BadRequest".to_owned(),
            410 => "Compacted".to_owned(),
            other => panic!("status {other}"),
        };
        let token = Token::user("late");
        if self == Self::Url {
            let token = token.group(group);
            let subprotocol = deployment.encoding.reliable();
            let socket = deployment.try_connect(|connector| {
                connector
                    .token(&token)
                    .offer(subprotocol)
                    .query("oncewire_rewind", text)
            });
            let socket = socket.await.map_err(|Refused(status)| name_of(status))?;
            let client = Client::open(socket, deployment.encoding).await;
            let connected = client.connected.clone();
            return Ok((client, connected));
        }
        let mut client = deployment.open(&token).await;
        let id = client.connected["connectionId"]
            .as_str()
            .unwrap()
            .to_owned();
        let path = format!("groups/{group}/connections/{id}");
        let error = if self == Self::Join {
            client.send(rewind(group, 1, text)).await;
            let ack = client.read().await;
            assert_eq!(
                ack["ackId"], 1,
                "the ack comes before the rewound messages: {ack}"
            );
            match outcome(&ack) {
                "ok" => return Ok((client, ack)),
                error => error.to_owned(),
            }
        } else {
            let response = deployment
                .rest("PUT", &format!("{path}?rewind={text}"), |request| request)
                .await;
            if response.status == 200 {
                return Ok((client, fields_in_headers(&response)));
            }
            name_of(response.status)
        };
        let members = deployment
            .rest("GET", &format!("groups/{group}/connections"), |request| {
                request
            })
            .await;
        assert!(
            !members.json().to_string().contains(&id),
            "a refused session has joined"
        );
        assert_eq!(
            numbers(&mut client).await,
            [0; 0],
            "the session lives, and got nothing"
        );
        Err(error)
    }
}

/// Returns the headers of a REST add as the fields of an ack.
fn fields_in_headers(response: &HttpResponse) -> Value {
    let parse = |name| response.header(name).parse::<Value>().unwrap();
    json!({
        "position": response.header("x-oncewire-position"),
        "rewound": parse("x-oncewire-rewound"),
        "complete": parse("x-oncewire-complete"),
    })
}

/// Asserts that a rewind is refused with `error` in a join, in the URL and over REST.
async fn expect_refused(deployment: &Deployment, group: &str, text: &str, error: &str) {
    // A gateway answers an audit once it has caught up. One that lags could join with `complete: false`.
    deployment.audits().await;
    for via in Via::ALL {
        let result = via
            .join(deployment, group, text)
            .await
            .map(|(_, fields)| fields);
        assert_eq!(result, Err(error.to_owned()), "{via:?}, {group}, {text:?}");
    }
}

/// Asserts that a rewind brings exactly `expected` in a join, in the URL and over REST.
async fn expect_rewound(
    deployment: &Deployment,
    group: &str,
    text: &str,
    expected: Range<u64>,
    complete: bool,
) {
    for via in Via::ALL {
        let context = format!("{:?}, {via:?}, {group}, {text:?}", deployment.encoding);
        let (mut client, fields) = via.join(deployment, group, text).await.expect(&context);
        assert_eq!(
            summary(&fields),
            (expected.end - expected.start, complete),
            "{context}"
        );
        assert_eq!(
            numbers(&mut client).await,
            Vec::from_iter(expected.clone()),
            "{context}"
        );
    }
}
