//! Writes one store of the Rust client. `../write.js` builds it as an example of the client's package of a commit.

use std::error::Error;
use std::io::{self, Write as _};

use futures_util::FutureExt as _;
use oncewire_client::{Acknowledge, Client, Content, Event, FileStore, Protocol, Watermark};
use serde_json::{Value, json};

fn step(values: &Value) -> io::Result<()> {
    writeln!(io::stdout(), "{values}")?;
    io::stdin().read_line(&mut String::new()).map(drop)
}

/// Runs the job in the first argument, until it is killed.
pub fn main() -> Result<(), Box<dyn Error>> {
    let job = serde_json::from_str(&std::env::args().nth(1).ok_or("no job")?)?;
    tokio::runtime::Runtime::new()?.block_on(write(&job))
}

async fn write(job: &Value) -> Result<(), Box<dyn Error>> {
    let field = |name: &str| job[name].as_str().unwrap_or_default();
    let group = |name: &str| format!("{}.{name}", field("prefix"));
    let mut watermark = field("watermark").parse::<Watermark>().ok();
    let (sender, mut events) = tokio::sync::mpsc::unbounded_channel();
    let client = Client::builder(field("url"))
        .store(FileStore::open(field("directory"))?)
        .protocol(match field("name") {
            "protobuf" => Protocol::Protobuf,
            _ => Protocol::Json,
        })
        .acknowledge(Acknowledge::Processed)
        .watermark(watermark.clone())
        .on_event(move |event| drop(sender.send(event)))
        .connect()
        .await?;
    let connection_id = loop {
        if let Event::Connected { connection_id, .. } = events.recv().await.ok_or("closed")? {
            break connection_id.to_string();
        }
    };

    client.join(&group("in")).await?;
    let mut unprocessed = None;
    if watermark.is_none() {
        step(&json!(["publish", group("in"), "1"]))?;
        client.next_message().await?.processed_with_state("after 1");
        // The application commits this message, and is killed before it tells the client.
        step(&json!(["publish", group("in"), "committed"]))?;
        let message = unprocessed.insert(client.next_message().await?);
        watermark = Some(message.watermark().clone());
    }

    let out = group("out");
    step(&json!(["loseResponses"]))?;
    let mut acks = vec![client.enqueue(&out, "executed").await?];
    step(&json!(["awaitMessage", out]))?;
    step(&json!(["goOffline"]))?;
    step(&json!(["publish", group("in"), "2"]))?;
    step(&json!(["publish", group("late"), "earlier"]))?;

    // Not every commit lets a client with a watermark rewind.
    let late = group("late");
    let mut join = Box::pin(client.join_with_rewind(&late, "10"));
    let has_rewind = field("name") != "lost" && (&mut join).now_or_never().is_none();
    let text = Content::text("text é").id(format!("{}-1", field("name")));
    for content in [
        text.metadata("trace", "7"),
        json!({"order": [7, null]}).into(),
        vec![0, 255].into(),
    ] {
        acks.push(client.enqueue(&out, content).await?);
    }
    let transaction = client.transaction().publish(&out, "one");
    let mut commit = Box::pin(transaction.publish(&out, "two").commit());
    if let Some(result) = (&mut commit).now_or_never() {
        result?;
    }
    let last = Content::text("last").state("final");
    acks.push(client.enqueue(&out, last).await?);
    client.save().await?;

    let watermark = watermark.map(|watermark| watermark.to_string());
    let notes =
        json!({"connectionId": connection_id, "hasRewind": has_rewind, "watermark": watermark});
    step(&json!(["kill", notes]))?;
    drop((acks, unprocessed));
    Ok(())
}
