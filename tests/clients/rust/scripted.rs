//! Answers that a real gateway gives this client only after minutes. A scripted server plays the gateway.

use std::time::Duration;

use futures_util::{SinkExt as _, StreamExt as _};
use oncewire_client::{Acknowledge, Client, Error};
use oncewire_protocol::wire::ErrorName;
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::handshake::server::{Request, Response};

use crate::support::{RELIABLE, with_timeout};

/// Delivers one message, and answers each request with `AlreadyUsed`. Returns the requests' ack ids once the socket ends.
async fn refuse_all(listener: TcpListener) -> Vec<u64> {
    let (stream, _) = listener.accept().await.unwrap();
    let choose_subprotocol = |_: &Request, mut response: Response| {
        let headers = response.headers_mut();
        headers.insert("sec-websocket-protocol", RELIABLE.parse().unwrap());
        Ok(response)
    };
    let accept = tokio_tungstenite::accept_hdr_async(stream, choose_subprotocol);
    let mut socket = accept.await.unwrap();
    let text = |frame: Value| Message::text(frame.to_string());
    for frame in [
        json!({"type": "system", "event": "connected", "connectionId": "c", "reconnectionToken": "secret"}),
        json!({"type": "message", "from": "group", "group": "g", "sequenceId": 1, "dataType": "text", "data": "input"}),
    ] {
        socket.send(text(frame)).await.unwrap();
    }
    let mut ack_ids = Vec::new();
    while let Some(Ok(message)) = socket.next().await {
        let Message::Text(frame) = message else {
            continue;
        };
        let frame: Value = serde_json::from_str(&frame).unwrap();
        if let Some(ack_id) = frame["ackId"].as_u64() {
            ack_ids.push(ack_id);
            let error = json!({"name": "AlreadyUsed", "message": ""});
            let ack = json!({"type": "ack", "ackId": ack_id, "success": false, "error": error});
            socket.send(text(ack)).await.unwrap();
        }
    }
    ack_ids
}

#[tokio::test]
async fn already_used_is_an_unknown_outcome_unless_the_ack_id_names_an_input() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("ws://{}/client/hubs/chat", listener.local_addr().unwrap());
    let server = tokio::spawn(refuse_all(listener));
    let builder = Client::builder(url)
        .acknowledge(Acknowledge::Processed)
        .response_timeout(Duration::from_secs(600));
    let client = with_timeout(builder.connect()).await.unwrap();

    let error = with_timeout(client.publish("g", "a")).await.unwrap_err();
    let Error::OutcomeUnknown(cause) = error else {
        panic!("{error}");
    };
    assert_eq!(cause.name(), Some(ErrorName::AlreadyUsed));

    let input = with_timeout(client.next_message()).await.unwrap();
    let transaction = client.transaction().publish("out", "b").processed(&input);
    let ack = with_timeout(transaction.commit()).await.unwrap();
    assert!(ack.is_duplicate);

    with_timeout(client.close()).await.unwrap();
    assert_eq!(with_timeout(server).await.unwrap().len(), 2);
}
