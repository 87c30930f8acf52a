//! The `restart` command: the restart time and disk usage of a hub with many sessions after a kill.

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, BufRead as _, BufReader, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use futures_util::stream::{StreamExt as _, TryStreamExt as _};
use oncewire::config::Config;
use oncewire::config::Durability;
use oncewire::engine::{AttachedSocket, Engine, HubHandle, HubUnavailable, NewSession};
use oncewire::store::{EmbeddedStore, Store};
use oncewire_protocol::log::{BootId, ChunkCheckpoint, SessionIdentity};
use oncewire_protocol::session::Request;
use oncewire_protocol::wire::{
    ConnectionId, GroupName, HubName, Metadata, Payload, PayloadKind, ReconnectionToken,
    Subprotocol, Upstream,
};
use serde::Serialize;

use crate::compare::parse_seconds;
use crate::process::ScratchDirectory;
use crate::procfs::{Machine, resident_bytes};
use crate::report;

const HUB: &str = "chat";
/// Sessions that are opened at the same time.
const OPENS_IN_FLIGHT: usize = 256;

/// Measure the restart time and the disk usage of a hub with many sessions after a kill.
///
/// One process opens sessions, each in one of many groups, and publishes to the groups in turn. The sessions
/// acknowledge all but the last messages. The process is then killed with SIGKILL, and another starts on the
/// same directory. Both drive the engine directly, without sockets. The sessions resume and repeat their
/// sequence acks, as real clients do after a redelivery. Disk usage is measured again after the hub has been
/// idle, and compared with the retained data: the sessions' checkpoints plus one copy of each unacknowledged
/// payload.
#[derive(clap::Args)]
pub struct RestartArgs {
    /// Directory for temporary files. It must be on the disk that you want to measure.
    #[arg(long, default_value = ".", value_name = "DIRECTORY")]
    directory: PathBuf,
    #[command(flatten)]
    load: Load,
    /// Idle time before disk usage is measured again.
    #[arg(long, default_value = "150", value_parser = parse_seconds, value_name = "SECONDS")]
    idle: Duration,
}

/// Run one of the child processes of `restart`.
#[derive(clap::Args)]
pub struct RestartProcessArgs {
    #[arg(long)]
    directory: PathBuf,
    #[command(flatten)]
    load: Load,
    /// Fill the directory, instead of starting from its contents.
    #[arg(long)]
    fill: bool,
}

#[derive(clap::Args, Clone, Copy, Serialize)]
struct Load {
    /// Sessions.
    #[arg(long, default_value_t = 100_000, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    sessions: u32,
    /// Groups that the sessions are divided into.
    #[arg(long, default_value_t = 1_000, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    groups: u32,
    /// Bytes of payload in each message.
    #[arg(long, default_value_t = 1_000, value_parser = clap::value_parser!(u32).range(1..=65_536))]
    payload_bytes: u32,
    /// Messages to each group.
    #[arg(long, default_value_t = 1_000, value_parser = clap::value_parser!(u32).range(1..))]
    messages: u32,
    /// Messages per group that remain unacknowledged at the end.
    #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    unacknowledged: u32,
}

#[derive(Serialize)]
struct Report {
    benchmark: &'static str,
    command: String,
    machine: Machine,
    load: Load,
    /// The total size of the published payloads.
    published_bytes: u64,
    fill_seconds: f64,
    /// Disk use when the process was killed.
    killed_disk_bytes: u64,
    /// The time from the start of the process until its hub accepts sockets.
    open_seconds: f64,
    /// The resident memory of the process at that time.
    open_resident_bytes: u64,
    /// Disk usage after the idle time.
    idle_disk_bytes: u64,
    /// Data that the hub retains after the idle time.
    retained_bytes: u64,
    /// Retained messages, each counted once.
    retained_messages: u64,
    idle_disk_to_retained: f64,
}

/// A child process that is killed on drop.
struct Process(Child);

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Runs the command.
///
/// # Errors
/// A process fails, or the directory cannot be used.
pub fn run(args: &RestartArgs) -> Result<()> {
    let machine = Machine::describe()?;
    let scratch = ScratchDirectory::for_run(&args.directory, "restart");
    let directory = scratch.path();
    let load = args.load;
    let started_at = Instant::now();
    drop(start(directory, load, true)?);
    let fill_seconds = started_at.elapsed().as_secs_f64();
    let killed_disk_bytes = disk_bytes(directory)?;

    let started_at = Instant::now();
    let opened = start(directory, load, false)?;
    let open_seconds = started_at.elapsed().as_secs_f64();
    let open_resident_bytes = resident_bytes(opened.0.id())?;
    std::thread::sleep(args.idle);
    drop(opened);
    let idle_disk_bytes = disk_bytes(directory)?;
    let payload_bytes = u64::from(load.payload_bytes);
    let (checkpoint_bytes, retained_messages) = checkpoint_usage(directory)?;
    let retained_bytes = checkpoint_bytes + retained_messages * payload_bytes;
    let report = Report {
        benchmark: "restart",
        command: report::command_line(),
        machine,
        load,
        published_bytes: u64::from(load.groups) * u64::from(load.messages) * payload_bytes,
        fill_seconds,
        killed_disk_bytes,
        open_seconds,
        open_resident_bytes,
        idle_disk_bytes,
        retained_bytes,
        retained_messages,
        idle_disk_to_retained: idle_disk_bytes as f64 / retained_bytes as f64,
    };
    writeln!(
        io::stderr(),
        "{} sessions after a kill: open in {open_seconds:.2} s, {:.0} MB resident; disk {:.0} MB when killed, {:.0} MB \
         when idle{}",
        load.sessions,
        open_resident_bytes as f64 / 1e6,
        killed_disk_bytes as f64 / 1e6,
        idle_disk_bytes as f64 / 1e6,
        if retained_bytes == 0 {
            String::new()
        } else {
            format!(
                ", {:.2} times the retained data",
                report.idle_disk_to_retained
            )
        }
    )?;
    report::print_json(&report)
}

/// Starts a child process, and waits until it has filled the directory or opened the hub.
fn start(directory: &Path, load: Load, fill: bool) -> Result<Process> {
    let mut command = Command::new(std::env::current_exe()?);
    command
        .arg("restart-process")
        .arg("--directory")
        .arg(directory);
    for (flag, value) in [
        ("--sessions", load.sessions),
        ("--groups", load.groups),
        ("--payload-bytes", load.payload_bytes),
        ("--messages", load.messages),
        ("--unacknowledged", load.unacknowledged),
    ] {
        command.arg(flag).arg(value.to_string());
    }
    if fill {
        command.arg("--fill");
    }
    let mut process = Process(
        command
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .spawn()?,
    );
    let stdout = process.0.stdout.take().context("no standard output")?;
    let mut line = String::new();
    BufReader::new(stdout).read_line(&mut line)?;
    ensure!(line == "done\n", "the process ended early");
    Ok(process)
}

/// Runs the child process's part.
///
/// # Errors
/// Fails if the engine returns an error.
pub fn run_process(args: &RestartProcessArgs) -> Result<()> {
    let runtime = tokio::runtime::Runtime::new()?;
    runtime.block_on(async {
        let boot = BootId(u128::from(std::process::id()));
        let store = EmbeddedStore::open(&args.directory, |_| Durability::Os)?;
        let engine = Engine::new(Arc::new(Config::default()), Arc::new(store), boot);
        engine.start_stored_hubs().await?;
        // Sessions have to stay attached, or they would expire.
        let _sockets = if args.fill {
            let sockets = fill(&engine, args.load).await?;
            writeln!(io::stdout(), "done")?;
            sockets
        } else {
            let hub = wait_for_hub(&engine).await?;
            writeln!(io::stdout(), "done")?;
            resume_all(&hub, args.load).await?
        };
        std::future::pending::<()>().await;
        Ok(())
    })
}

/// Opens all sessions and publishes.
async fn fill(engine: &Engine, load: Load) -> Result<Vec<AttachedSocket>> {
    let hub = engine.get_or_create_hub(&HubName::new(HUB)?).await?;
    let publisher = hub.open(session("publisher", None)).await?;
    let opening = (0..load.sessions).map(|n| {
        let hub = hub.clone();
        async move {
            anyhow::Ok(
                hub.open(session(&name(n), Some(group(n % load.groups)?)))
                    .await?,
            )
        }
    });
    let sockets: Vec<AttachedSocket> = futures_util::stream::iter(opening)
        .buffered(OPENS_IN_FLIGHT)
        .try_collect()
        .await?;
    for round in 0..load.messages {
        // Periodically acknowledge everything, timed so that the last `load.unacknowledged` rounds remain.
        if (load.messages - round).is_multiple_of(load.unacknowledged) {
            wait_until_published(&publisher).await;
            let everything = || Upstream::SequenceAck {
                sequence_id: u64::MAX,
            };
            sockets
                .iter()
                .for_each(|socket| drop(socket.attachment().receive(everything())));
        }
        for first in (0..load.groups).step_by(OPENS_IN_FLIGHT) {
            let groups = first..load.groups.min(first + OPENS_IN_FLIGHT as u32);
            publisher
                .submit(groups.map(|n| message(n, load)).collect::<Result<_>>()?)
                .await;
            publisher.ready_to_read().await;
        }
    }
    wait_until_published(&publisher).await;
    Ok(sockets.into_iter().chain([publisher]).collect())
}

/// Waits until everything that was submitted has been published.
async fn wait_until_published(publisher: &AttachedSocket) {
    while publisher.attachment().outbox.lock().pending_requests() > 0 {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

/// Waits until the hub accepts sockets.
async fn wait_for_hub(engine: &Engine) -> Result<HubHandle> {
    loop {
        match engine.try_get_hub(&HubName::new(HUB)?) {
            Ok(Some(hub)) => return Ok(hub),
            Ok(None) => bail!("there is no hub"),
            Err(HubUnavailable::Starting) => tokio::time::sleep(Duration::from_millis(1)).await,
            Err(error) => return Err(error.into()),
        }
    }
}

/// Attaches all sessions. Each acknowledges again all but its last messages.
async fn resume_all(hub: &HubHandle, load: Load) -> Result<Vec<AttachedSocket>> {
    let resume = |n: u32| resume(hub.clone(), name(n), load.unacknowledged as usize);
    futures_util::stream::iter((0..load.sessions).map(resume))
        .buffered(OPENS_IN_FLIGHT)
        .try_collect()
        .await
}

async fn resume(hub: HubHandle, name: String, unacknowledged: usize) -> Result<AttachedSocket> {
    let socket = hub
        .resume_with(
            ConnectionId::new(&name),
            Subprotocol::JsonReliable,
            ReconnectionToken(String::new()),
            false,
            Default::default(),
        )
        .await?;
    let ids: Vec<u64> = socket
        .attachment()
        .outbox
        .lock()
        .unacknowledged()
        .map(|(id, _)| id)
        .collect();
    let acknowledged = ids.len().saturating_sub(unacknowledged);
    if let Some(sequence_id) = acknowledged.checked_sub(1).map(|last| ids[last]) {
        socket
            .attachment()
            .receive(Upstream::SequenceAck { sequence_id });
    }
    Ok(socket)
}

fn name(n: u32) -> String {
    format!("session-{n:026}")
}

fn group(n: u32) -> Result<GroupName> {
    Ok(GroupName::new(&format!("group-{n}"))?)
}

fn session(name: &str, group: Option<GroupName>) -> NewSession {
    NewSession {
        identity: SessionIdentity {
            connection_id: ConnectionId::new(name),
            user_id: None,
            subprotocol: Subprotocol::JsonReliable,
            custom_subprotocol: None,
        },
        roles: vec!["webpubsub.sendToGroup".to_owned()],
        groups: group.into_iter().collect(),
        reconnection_token: None,
        state: None,
        producer: None,
        token_lifetime_ms: None,
    }
}

fn message(group_number: u32, load: Load) -> Result<Request> {
    let bytes = load.payload_bytes as usize;
    let message = Upstream::SendToGroup {
        group: group(group_number)?,
        payload: Payload {
            kind: PayloadKind::Text,
            bytes: vec![b'x'; bytes].into(),
        },
        metadata: Metadata::default(),
        ack_id: None,
        no_echo: false,
        ttl_seconds: 0,
    };
    Ok(Request { message, bytes })
}

/// Returns the size of the sessions' checkpoints in bytes, and the number of distinct messages they refer to.
fn checkpoint_usage(directory: &Path) -> Result<(u64, u64)> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    runtime.block_on(async {
        let store = EmbeddedStore::open(directory, |_| Durability::Os)?;
        let mut chunks = store
            .open(&HubName::new(HUB)?)
            .await?
            .load_checkpoints("chunk/");
        let mut bytes = 0;
        let mut messages = BTreeSet::new();
        while let Some(portion) = chunks.next().await {
            for (_, chunk) in portion? {
                bytes += chunk.bytes.len() as u64;
                let sessions = ChunkCheckpoint::decode(chunk.bytes)?.sessions;
                let named = sessions.iter().flat_map(|session| &session.unacknowledged);
                messages.extend(named.map(|(_, message)| *message));
            }
        }
        Ok((bytes, messages.len() as u64))
    })
}

/// Returns the total size of the files below a directory.
fn disk_bytes(directory: &Path) -> Result<u64> {
    let mut bytes = 0;
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let about = entry.metadata()?;
        bytes += if about.is_dir() {
            disk_bytes(&entry.path())?
        } else {
            about.len()
        };
    }
    Ok(bytes)
}
