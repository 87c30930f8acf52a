//! The Rust client's adapter for the clients' random test. `tests/conformance/README.md` describes its protocol.

#![allow(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "the adapter reports to the world"
)]

mod command;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use oncewire_client::wire::{GroupName, StreamOptions};
use oncewire_client::{Acknowledge, Client, Content, Error, Event, FileStore, Protocol, Watermark};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;
use tokio::sync::{Notify, SetOnce, mpsc};
use tokio::task::JoinSet;
use url::{Position, Url};

use command::{Command, Request, Start};

const FEATURES: [&str; 13] = [
    "protobuf",
    "noEcho",
    "leave",
    "unknownJoins",
    "transactions",
    "streams",
    "jobs",
    "store",
    "endSession",
    "badRoutes",
    "everyGap",
    "serverGroups",
    "reasons",
];
/// The file with the id of the latest session. The client does not name a session that it resumes.
const SESSION_FILE: &str = "connection-id";
const START_RETRY_PAUSE: Duration = Duration::from_millis(100);

/// True once `connect` has returned. The first session is reported only then. Its event comes before the store has it,
/// and before there is a client that a `stop` could suspend.
static HAS_STARTED: AtomicBool = AtomicBool::new(false);

#[derive(Default)]
struct Adapter {
    client: SetOnce<Client>,
    /// Tells a consumer that the world has committed its message.
    processed: Notify,
}

// On one thread, tasks first run in the order in which they were spawned, and so requests keep theirs.
#[tokio::main(flavor = "current_thread")]
async fn main() {
    write(&json!({"event": "hello", "features": FEATURES}));
    let result = serve().await;
    if let Err(error) = &result {
        eprintln!("{error:#}");
    }
    // A return would wait for the thread that reads the standard input.
    std::process::exit(result.is_err().into());
}

/// Carries out the world's commands, until it stops the adapter or a task fails.
async fn serve() -> Result<()> {
    let adapter = Arc::new(Adapter::default());
    let (requests, receiver) = mpsc::unbounded_channel();
    let mut tasks = JoinSet::new();
    tasks.spawn(Arc::clone(&adapter).submit(receiver));
    let mut lines = BufReader::new(tokio::io::stdin()).lines();
    let should_end_session = loop {
        let line = tokio::select! {
            line = lines.next_line() => line?,
            Some(result) = tasks.join_next() => return result?,
        };
        let Some(line) = line else {
            break false;
        };
        match serde_json::from_str(&line).context(line)? {
            Command::Start(start) => {
                std::env::set_current_dir(&start.directory)?;
                tasks.spawn(Arc::clone(&adapter).read(start));
            }
            Command::Work { subscription } => {
                tasks.spawn(Arc::clone(&adapter).work(subscription));
            }
            Command::Request { id, request } => requests.send((id, request))?,
            Command::Processed => adapter.processed.notify_one(),
            Command::Stop { end_session } => break end_session,
        }
    };
    tasks.abort_all();
    match adapter.client.get() {
        Some(client) if should_end_session => client.close().await?,
        Some(client) => client.suspend().await?,
        None => {}
    }
    Ok(())
}

impl Adapter {
    /// Starts the client, and reports its messages.
    async fn read(self: Arc<Self>, start: Start) -> Result<()> {
        let client = loop {
            match connect(&start).await {
                Ok(client) => break client,
                Err(error @ Error::Connect(_)) => eprintln!("can't start: {error}"),
                Err(error) => bail!(error),
            }
            tokio::time::sleep(START_RETRY_PAUSE).await;
        };
        self.client.set(client.clone())?;
        HAS_STARTED.store(true, Ordering::Relaxed);
        let connection_id = std::fs::read_to_string(SESSION_FILE)?;
        write(&json!({"event": "session", "connectionId": connection_id}));
        loop {
            let message = client.next_message().await?;
            let mut event = json!({"event": "message", "text": message.text()});
            if let Some(group) = message.group() {
                event["group"] = group.into();
            }
            if let Some(part) = message.stream() {
                event["stream"] = part.stream_id.as_str().into();
                event["isEnd"] = part.is_end.into();
            }
            if start.is_consumer {
                event["watermark"] = message.watermark().to_string().into();
            }
            write(&event);
            if start.is_consumer {
                self.processed.notified().await;
            }
            if !start.is_plain {
                message.processed();
            }
        }
    }

    /// Gives the requests to the client once it has started, and reports their outcomes.
    async fn submit(
        self: Arc<Self>,
        mut requests: mpsc::UnboundedReceiver<(u64, Request)>,
    ) -> Result<()> {
        let client = self.client.wait().await;
        while let Some((id, request)) = requests.recv().await {
            let client = client.clone();
            tokio::spawn(async move {
                let outcome = match execute(&client, request).await {
                    Ok(()) => "acknowledged",
                    Err(Error::Refused { name, .. }) => name.as_str(),
                    Err(Error::Invalid(_) | Error::TooLarge { .. }) => "BadRequest",
                    Err(_) => "unknown",
                };
                write(&json!({"event": "outcome", "id": id, "outcome": outcome}));
            });
        }
        Ok(())
    }

    /// Completes the jobs of a subscription, one at a time.
    async fn work(self: Arc<Self>, subscription: String) -> Result<()> {
        let client = self.client.wait().await;
        let mut jobs = client.subscribe(&subscription, 1).await?;
        loop {
            let job = jobs.next().await?;
            let text = job.message().text().map(str::to_owned);
            write(&json!({"event": "job", "text": text}));
            if job.complete().await.is_ok() {
                write(&json!({"event": "completed", "text": text}));
            }
        }
    }
}

async fn connect(start: &Start) -> Result<Client, Error> {
    let route = start.route.clone();
    let mut builder = Client::builder_with(move || get_url(route.clone()))
        .response_timeout(Duration::from_millis(start.response_timeout_ms))
        .max_outstanding(start.outstanding_max)
        .keep_url_for(Duration::ZERO)
        .on_event(on_event);
    if start.protocol.as_deref() == Some("protobuf") {
        builder = builder.protocol(Protocol::Protobuf);
    }
    if start.is_consumer {
        let store = FileStore::open("store").map_err(|error| Error::Store(Arc::new(error)))?;
        builder = builder.store(store);
    }
    if start.is_consumer && !start.is_plain {
        let watermark = start.watermark.as_deref().map(str::parse::<Watermark>);
        builder = builder
            .acknowledge(Acknowledge::Processed)
            .watermark(watermark.transpose()?);
    }
    builder.connect().await
}

/// Returns the body of the response to a `GET` of `route`.
async fn get_url(route: String) -> Result<String> {
    let route = Url::parse(&route)?;
    let host = &route[Position::BeforeHost..Position::AfterPort];
    let target = &route[Position::BeforePath..];
    let mut stream = TcpStream::connect(host).await?;
    let request = format!("GET {target} HTTP/1.0\r\nHost: {host}\r\n\r\n");
    stream.write_all(request.as_bytes()).await?;
    let mut response = String::new();
    stream.read_to_string(&mut response).await?;
    let (_, body) = response.split_once("\r\n\r\n").context("no body")?;
    Ok(body.to_owned())
}

fn on_event(event: Event) {
    eprintln!("{event:?}");
    match event {
        Event::Connected { connection_id, .. } => {
            if let Err(error) = std::fs::write(SESSION_FILE, connection_id.as_str()) {
                eprintln!("can't write {SESSION_FILE}: {error}");
            }
            if HAS_STARTED.load(Ordering::Relaxed) {
                write(&json!({"event": "session", "connectionId": connection_id.as_str()}));
            }
        }
        Event::Gap {
            group,
            error,
            reason,
            ..
        } => {
            let mut event = json!({"event": "gap", "reason": reason.as_str()});
            if let Some(group) = group {
                event["group"] = group.as_str().into();
            }
            if let Some(error) = error {
                event["error"] = error.to_string().into();
            }
            write(&event);
        }
        _ => {}
    }
}

async fn execute(client: &Client, request: Request) -> Result<(), Error> {
    match request {
        Request::Join { group } => client.join(&group).await.map(drop),
        Request::Leave { group } => client.leave(&group).await.map(drop),
        Request::Publish {
            group,
            text,
            no_echo,
        } => {
            let mut content = Content::text(text);
            if no_echo {
                content = content.no_echo();
            }
            client.publish(&group, content).await.map(drop)
        }
        Request::Transaction { messages } => {
            let mut transaction = client.transaction();
            for message in messages {
                transaction = transaction.publish(&message.group, message.text);
            }
            transaction.commit().await.map(drop)
        }
        Request::Stream {
            group,
            stream,
            parts,
        } => {
            let group =
                GroupName::new(&group).map_err(|error| Error::Invalid(error.to_string()))?;
            let mut stream = client
                .open_stream_as(&stream, StreamOptions::new(group))
                .await?;
            for part in parts {
                stream.write(part).await?;
            }
            stream.end().await
        }
    }
}

fn write(event: &Value) {
    // With a line break, the line is passed on in one write.
    print!("{}", event.to_string() + "\n");
}
