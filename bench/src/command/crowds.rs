//! The `crowds` command: how long it takes until many clients that come at once have been served.

use std::collections::VecDeque;
use std::io::{self, Write as _};
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use anyhow::{Result, ensure};
use futures_util::future::join_all;
use oncewire_client::{Client, Event};
use parking_lot::Mutex;
use serde::Serialize;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};

use crate::compare::{GatewayArgs, parse_seconds};
use crate::generator::flood::handler::{header, parse_request};
use crate::message::{HUB, RELIABLE_JSON};
use crate::process::{self, RunningServer, ScratchDirectory, Server};
use crate::{handshake, report};

/// The TypeScript client's longest pause before an attempt. It doubles with each failure, up to `BACKOFF_MAX`.
const BACKOFF_FIRST: Duration = Duration::from_millis(50);
const BACKOFF_MAX: Duration = Duration::from_secs(2);
/// The connections that may wait for the handler to accept them.
const BACKLOG: u32 = 4096;
const HANDLER_RESPONSE: &[u8] = b"HTTP/1.1 204 No Content\r\nWebHook-Allowed-Origin: *\r\n\r\n";

/// The load of `joins`: one user's sessions, the groups of each, and the gateway's `messages_per_second`.
const TABS: u32 = 8;
const GROUPS: u32 = 50;
const RATE: u32 = 20;

#[derive(Clone, Copy, clap::ValueEnum)]
enum Kind {
    /// Many clients need a session at once, and a slow `connect` handler must accept each.
    Connects,
    /// One user's 8 sessions join 50 groups each at once, with `messages_per_second = 20`.
    Joins,
}

/// Measure how long it takes until a crowd has been served.
///
/// In `connects`, each client has a user of its own. Like our TypeScript client, it gives an attempt up after
/// --patience, and tries again after a random pause of up to 2 s. The handler takes its requests in their order, and
/// also works on those that the gateway has given up. Its "own time" is what it needs for the events of one session for
/// each client. `joins` uses our Rust client.
///
/// A crowd mostly waits, so a debug build will do unless the handler is fast. A summary goes to standard error, and JSON
/// to standard output.
#[derive(clap::Args)]
pub struct CrowdsArgs {
    /// The crowds to run.
    #[arg(value_enum, default_values = ["connects", "joins"])]
    kinds: Vec<Kind>,
    #[command(flatten)]
    gateway: GatewayArgs,
    /// The number of clients in `connects`.
    #[arg(long, default_value_t = 1600, value_parser = clap::value_parser!(u32).range(1..))]
    clients: u32,
    /// The calls that the handler works on at once.
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u32).range(1..))]
    workers: u32,
    /// Seconds that the handler needs for a call.
    #[arg(long, default_value = "0.2", value_parser = parse_seconds, value_name = "SECONDS")]
    call: Duration,
    /// The events that the handler takes besides `connect`.
    #[arg(long, value_delimiter = ',', value_parser = ["connected", "disconnected"])]
    events: Vec<String>,
    /// Seconds after which a client gives up an attempt.
    #[arg(long, default_value = "30", value_parser = parse_seconds, value_name = "SECONDS")]
    patience: Duration,
    /// Seconds after which a crowd has failed.
    #[arg(long, default_value = "600", value_parser = parse_seconds, value_name = "SECONDS")]
    deadline: Duration,
}

/// Runs the command.
///
/// # Errors
/// Fails if a gateway can't be started, or after the last crowd if one was not served by the deadline.
pub fn run(args: &CrowdsArgs) -> Result<()> {
    process::allow_descriptors(2 * u64::from(args.clients) + 1024)?;
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let mut crowds = Vec::new();
    for kind in &args.kinds {
        crowds.push(match kind {
            Kind::Connects => runtime.block_on(connects(args))?,
            Kind::Joins => runtime.block_on(joins(args))?,
        });
    }
    let command = report::command_line();
    report::print_json(&json!({"benchmark": "crowds", "command": command, "crowds": crowds}))?;
    let is_complete = crowds.iter().all(|crowd| crowd["is_complete"] == true);
    ensure!(is_complete, "a crowd was not served");
    Ok(())
}

fn start_gateway(args: &GatewayArgs, settings: &str) -> Result<(RunningServer, ScratchDirectory)> {
    let directory = ScratchDirectory::create(&std::env::temp_dir(), "crowds")?;
    let mut arguments = vec![directory.configure(settings)?];
    arguments.extend_from_slice(&args.gateway_arguments);
    let binary = args.gateway.clone();
    let gateway = Server::Gateway { binary, arguments }.start(None)?;
    Ok((gateway, directory))
}

async fn connects(args: &CrowdsArgs) -> Result<Value> {
    let (address, handler) = Handler::start(args.workers, args.call)?;
    let mut events = args.events.clone();
    events.push("connect".to_owned());
    // The clients don't answer pings.
    let settings = format!(
        "websocket_ping_seconds = 120\n\
         [[event_handlers]]\nurl_template = 'http://{address}/'\nsystem_events = {events:?}"
    );
    let (gateway, _directory) = start_gateway(&args.gateway, &settings)?;
    let endpoint = &gateway.endpoint;
    let mut clients = JoinSet::new();
    for number in 0..args.clients {
        let target = endpoint.target_as(Some(&format!("user{number}")), &[], &[]);
        let request = handshake::request(&endpoint.address.to_string(), &target, RELIABLE_JSON);
        clients.spawn(get_in(endpoint.address, request, args.patience));
    }
    // The clients start when this task first waits.
    let started_at = Instant::now();
    let mut sockets = Vec::new();
    while let Ok(Some(socket)) = timeout_at(started_at + args.deadline, clients.join_next()).await {
        sockets.push(socket?);
    }
    let seconds = started_at.elapsed().as_secs_f64();

    let has_connected = events.iter().any(|event| event == "connected");
    let own_calls = args.clients * (1 + u32::from(has_connected));
    let own_seconds = (args.call * own_calls.div_ceil(args.workers)).as_secs_f64();
    let ratio = seconds / own_seconds;
    let admitted = sockets.len();
    let calls = *handler.calls.lock();
    writeln!(
        io::stderr(),
        "connects: {admitted} of {} clients are in after {seconds:.1} s, {ratio:.2} times the handler's own time. \
         It got {} connect, {} connected and {} disconnected",
        args.clients,
        calls.connect,
        calls.connected,
        calls.disconnected
    )?;
    Ok(json!({
        "kind": "connects", "is_complete": clients.is_empty(), "admitted": admitted,
        "seconds": seconds, "own_seconds": own_seconds, "ratio": ratio, "calls": calls,
    }))
}

/// Sends the upgrade `request` until it is accepted, and returns the socket.
async fn get_in(address: SocketAddr, request: String, patience: Duration) -> TcpStream {
    let mut backoff = BACKOFF_FIRST;
    loop {
        if let Ok(Ok(socket)) = timeout(patience, upgrade(address, &request)).await {
            return socket;
        }
        backoff = BACKOFF_MAX.min(2 * backoff);
        sleep(backoff.mul_f64(rand::random_range(0.5..1.0))).await;
    }
}

async fn upgrade(address: SocketAddr, request: &str) -> Result<TcpStream> {
    let mut socket = TcpStream::connect(address).await?;
    socket.write_all(request.as_bytes()).await?;
    let mut received = Vec::with_capacity(1024);
    while handshake::parse_response(&received, RELIABLE_JSON)?.is_none() {
        let bytes = socket.read_buf(&mut received).await?;
        ensure!(bytes > 0, "the gateway has closed the connection");
    }
    Ok(socket)
}

/// The calls that the handler has received.
#[derive(Clone, Copy, Default, Serialize)]
struct Calls {
    connect: u32,
    connected: u32,
    disconnected: u32,
}

/// An event handler with a fixed number of workers.
struct Handler {
    call_time: Duration,
    /// The time at which each worker has finished the calls so far, the earliest first.
    free_at: Mutex<VecDeque<Instant>>,
    calls: Mutex<Calls>,
}

impl Handler {
    fn start(workers: u32, call_time: Duration) -> Result<(SocketAddr, Arc<Self>)> {
        let socket = TcpSocket::new_v4()?;
        socket.bind((Ipv4Addr::LOCALHOST, 0).into())?;
        let listener = socket.listen(BACKLOG)?;
        let address = listener.local_addr()?;
        let handler = Arc::new(Self {
            call_time,
            free_at: Mutex::new(vec![Instant::now(); workers as usize].into()),
            calls: Mutex::default(),
        });
        tokio::spawn(Arc::clone(&handler).listen(listener));
        Ok((address, handler))
    }

    async fn listen(self: Arc<Self>, listener: TcpListener) {
        loop {
            match listener.accept().await {
                // The gateway reports a broken connection.
                Ok((socket, _)) => drop(tokio::spawn(Arc::clone(&self).serve(socket))),
                Err(_) => sleep(BACKOFF_FIRST).await,
            }
        }
    }

    async fn serve(self: Arc<Self>, mut socket: TcpStream) -> Result<()> {
        let mut received = Vec::with_capacity(2048);
        while socket.read_buf(&mut received).await? > 0 {
            if let Some((head_bytes, body_bytes)) = parse_request(&received)?
                && received.len() >= head_bytes + body_bytes
            {
                let done_at = self.take(str::from_utf8(&received[..head_bytes])?);
                received.clear();
                sleep_until(done_at).await;
                socket.write_all(HANDLER_RESPONSE).await?;
            }
        }
        Ok(())
    }

    /// Counts the request with this head, and returns the time at which a worker has finished it.
    fn take(&self, head: &str) -> Instant {
        match header(head, "ce-eventName") {
            "connect" => self.calls.lock().connect += 1,
            "connected" => self.calls.lock().connected += 1,
            "disconnected" => self.calls.lock().disconnected += 1,
            _ => {}
        }
        let now = Instant::now();
        let mut free_at = self.free_at.lock();
        let done_at = free_at.pop_front().unwrap_or(now).max(now) + self.call_time;
        free_at.push_back(done_at);
        done_at
    }
}

async fn joins(args: &CrowdsArgs) -> Result<Value> {
    let settings = format!("[hubs.{HUB}]\nmessages_per_second = {RATE}");
    let (gateway, _directory) = start_gateway(&args.gateway, &settings)?;
    let endpoint = &gateway.endpoint;
    let target = endpoint.target_as(Some("ann"), &["webpubsub.joinLeaveGroup"], &[]);
    let lost = Arc::new(AtomicU32::new(0));
    let mut tabs = Vec::new();
    for _ in 0..TABS {
        let lost = Arc::clone(&lost);
        let count_losses = move |event: Event| {
            if matches!(event, Event::SessionLost { .. }) {
                lost.fetch_add(1, Ordering::Relaxed);
            }
        };
        let builder = Client::builder(format!("ws://{}{target}", endpoint.address));
        tabs.push(builder.on_event(count_losses).connect().await?);
    }

    let started_at = Instant::now();
    let groups: Vec<_> = (0..GROUPS).map(|number| format!("g{number}")).collect();
    let mut requests = Vec::new();
    for tab in &tabs {
        for group in &groups {
            requests.push(timeout_at(started_at + args.deadline, tab.join(group)));
        }
    }
    let results = join_all(requests).await;
    let seconds = started_at.elapsed().as_secs_f64();
    let joined = results.iter().flatten().flatten().count();
    let lost = lost.load(Ordering::Relaxed);
    writeln!(
        io::stderr(),
        "joins: {joined} of {} have succeeded after {seconds:.1} s, and {lost} sessions were lost",
        results.len()
    )?;
    Ok(json!({
        "kind": "joins", "is_complete": joined == results.len(), "joined": joined,
        "seconds": seconds, "sessions_lost": lost,
    }))
}
