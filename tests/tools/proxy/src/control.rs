//! The line protocol of the `oncewire-proxy` binary: commands as JSON objects on standard input, one a line, and one reply
//! line on standard output for each. The process ends with its input, and all proxies with it.
//!
//! ```text
//! > {"id":1,"do":"open","upstream":"127.0.0.1:8080"}
//! < {"id":1,"ok":true,"proxy":1,"address":"127.0.0.1:40123"}
//! > {"id":2,"do":"plan","proxy":1,"connection":2,
//!    "faults":[{"direction":"server_to_client","after_bytes":231,"action":"cut_rst"}]}
//! < {"id":2,"ok":true}
//! > {"id":3,"do":"wait","proxy":1,"reached":{"faults":1},"timeout_ms":30000}
//! > {"id":4,"do":"report","proxy":1}
//! < {"id":4,"ok":true,"report":{"accepted":2,...}}
//! < {"id":3,"ok":false,"error":"timed out"}
//! ```
//!
//! Commands are executed in order, and only `wait` replies later. The variants of [`Command`] list the
//! commands and their fields.

use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufRead, AsyncBufReadExt, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::task::JoinSet;

use crate::fault::{Action, Direction, Fault, Target};
use crate::proxy::{Proxy, Totals};
use crate::random::RandomFaults;
use crate::report::Report;

/// The maximum length of a command line in bytes, including the newline.
pub const LINE_BYTES_MAX: u64 = 1024 * 1024;

/// The maximum number of open proxies.
pub const PROXIES_MAX: usize = 1_024;

/// The maximum number of pending `wait` commands.
pub const WAITS_MAX: usize = 4_096;

/// The default timeout of a `wait` command.
pub const WAIT_TIMEOUT_MS: u64 = 30_000;

/// One line of input.
#[derive(Debug, Serialize, Deserialize)]
pub struct Request {
    /// Repeated in the reply.
    pub id: u64,
    /// The command to execute.
    #[serde(flatten)]
    pub command: Command,
}

/// A command. `proxy` is the number that `open` returned.
#[derive(Debug, Serialize, Deserialize)]
#[serde(tag = "do", rename_all = "snake_case")]
pub enum Command {
    /// Starts a proxy; see [`Proxy::start`]. Answers with `proxy` and `address`.
    Open {
        /// The address to forward to.
        upstream: SocketAddr,
        /// The address to listen on; a free port on loopback when absent.
        listen: Option<SocketAddr>,
    },
    /// Closes a proxy and all its connections.
    Close {
        /// The proxy's number.
        proxy: u64,
    },
    /// See [`Proxy::set_upstream`].
    Upstream {
        /// The proxy's number.
        proxy: u64,
        /// The address to forward new connections to.
        upstream: SocketAddr,
    },
    /// See [`Proxy::plan`] and, without `connection`, [`Proxy::plan_next`].
    Plan {
        /// The proxy's number.
        proxy: u64,
        /// The connection's number; the next one when absent.
        connection: Option<u64>,
        /// Its faults.
        faults: Vec<Fault>,
    },
    /// See [`Proxy::set_random`].
    Random {
        /// The proxy's number.
        proxy: u64,
        /// The schedule; null or absent ends it.
        random: Option<RandomFaults>,
    },
    /// See [`Proxy::fault_after`].
    FaultAfter {
        /// The proxy's number.
        proxy: u64,
        /// The connection's number; the current one when absent.
        connection: Option<u64>,
        /// The fault, its offset counted from now.
        fault: Fault,
    },
    /// See [`Proxy::inject`] and, without `connection`, [`Proxy::inject_all`].
    Strike {
        /// The proxy's number.
        proxy: u64,
        /// The connection's number; all when absent.
        connection: Option<u64>,
        /// The action to trigger.
        action: Action,
    },
    /// See [`Proxy::stall`].
    Stall {
        /// The proxy's number.
        proxy: u64,
        /// The direction to stall.
        direction: Direction,
    },
    /// See [`Proxy::resume`].
    Resume {
        /// The proxy's number.
        proxy: u64,
        /// The direction to resume.
        direction: Direction,
    },
    /// See [`Proxy::refuse`].
    Refuse {
        /// The proxy's number.
        proxy: u64,
        /// The number of connections to refuse; unlimited when absent.
        count: Option<u64>,
    },
    /// See [`Proxy::report`]. Answers with `report`.
    Report {
        /// The proxy's number.
        proxy: u64,
    },
    /// See [`Proxy::wait_for`]. Answers once reached, or with an error after the timeout.
    Wait {
        /// The proxy's number.
        proxy: u64,
        /// The totals to wait for.
        reached: Totals,
        /// In milliseconds; [`WAIT_TIMEOUT_MS`] when absent.
        timeout_ms: Option<u64>,
    },
}

/// One line of output.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Reply {
    /// The request's id, or 0 if the line could not be parsed.
    pub id: u64,
    /// True if the command succeeded.
    pub ok: bool,
    /// The reason for a failure.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// The number of the proxy that was opened.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub proxy: Option<u64>,
    /// The address that the new proxy listens on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<SocketAddr>,
    /// The result of a `report` command.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub report: Option<Report>,
}

/// Serves commands until the input ends.
///
/// # Errors
/// When reading or writing fails, or a line is longer than [`LINE_BYTES_MAX`].
pub async fn serve(
    mut input: impl AsyncBufRead + Unpin,
    mut output: impl AsyncWrite + Unpin,
) -> io::Result<()> {
    let mut session = Session::default();
    let mut waits = JoinSet::new();
    let mut line = Vec::new();
    loop {
        // Reading can be interrupted by a wait's reply; what was read so far stays in `line`.
        let room = LINE_BYTES_MAX - line.len() as u64;
        let mut limited = (&mut input).take(room);
        tokio::select! {
            biased;
            Some(finished) = waits.join_next() => {
                if let Ok(reply) = finished {
                    write(&mut output, &reply).await?;
                }
                continue;
            }
            read = limited.read_until(b'\n', &mut line) => { read?; }
        }
        if !line.ends_with(b"\n") {
            if line.len() as u64 >= LINE_BYTES_MAX {
                return Err(io::Error::new(
                    io::ErrorKind::InvalidData,
                    "the command line is too long",
                ));
            }
            return Ok(());
        }
        match serde_json::from_slice::<Request>(&line) {
            Ok(Request {
                id,
                command:
                    Command::Wait {
                        proxy,
                        reached,
                        timeout_ms,
                    },
            }) => {
                if let Some(refusal) = session.wait(id, proxy, reached, timeout_ms, &mut waits) {
                    write(&mut output, &refusal).await?;
                }
            }
            Ok(request) => {
                let reply = session.execute(request.command).await;
                write(
                    &mut output,
                    &Reply {
                        id: request.id,
                        ..reply
                    },
                )
                .await?;
            }
            Err(error) => write(&mut output, &error_reply(0, error.to_string())).await?,
        }
        line.clear();
    }
}

#[derive(Default)]
struct Session {
    opened: u64,
    proxies: HashMap<u64, Proxy>,
}

impl Session {
    fn wait(
        &self,
        id: u64,
        proxy: u64,
        reached: Totals,
        timeout_ms: Option<u64>,
        waits: &mut JoinSet<Reply>,
    ) -> Option<Reply> {
        if waits.len() >= WAITS_MAX {
            return Some(error_reply(id, "too many waits".to_owned()));
        }
        let Some(proxy) = self.proxies.get(&proxy) else {
            return Some(error_reply(id, unknown_proxy_error(proxy)));
        };
        let waiter = proxy.waiter(reached);
        let timeout = Duration::from_millis(timeout_ms.unwrap_or(WAIT_TIMEOUT_MS));
        waits.spawn(async move {
            match tokio::time::timeout(timeout, waiter).await {
                Ok(()) => Reply {
                    id,
                    ok: true,
                    ..Reply::default()
                },
                Err(_) => error_reply(id, "timed out".to_owned()),
            }
        });
        None
    }

    async fn execute(&mut self, command: Command) -> Reply {
        match self.try_execute(command).await {
            Ok(reply) => Reply { ok: true, ..reply },
            Err(error) => error_reply(0, error),
        }
    }

    async fn try_execute(&mut self, command: Command) -> Result<Reply, String> {
        let mut reply = Reply::default();
        match command {
            Command::Open { upstream, listen } => {
                if self.proxies.len() >= PROXIES_MAX {
                    return Err("too many proxies".to_owned());
                }
                let listen = listen.unwrap_or_else(|| SocketAddr::from(([127, 0, 0, 1], 0)));
                let proxy = Proxy::start(listen, upstream)
                    .await
                    .map_err(|error| error.to_string())?;
                self.opened += 1;
                reply.proxy = Some(self.opened);
                reply.address = Some(proxy.address());
                self.proxies.insert(self.opened, proxy);
            }
            Command::Close { proxy } => {
                self.proxies
                    .remove(&proxy)
                    .ok_or_else(|| unknown_proxy_error(proxy))?;
            }
            Command::Upstream { proxy, upstream } => self.find(proxy)?.set_upstream(upstream),
            Command::Plan {
                proxy,
                connection,
                faults,
            } => {
                let proxy = self.find(proxy)?;
                match connection {
                    Some(number) => proxy.plan(number, faults),
                    None => proxy.plan_next(faults).map(drop),
                }
                .map_err(|error| error.to_string())?;
            }
            Command::Random { proxy, random } => self.find(proxy)?.set_random(random),
            Command::FaultAfter {
                proxy,
                connection,
                fault,
            } => {
                let target = connection.map_or(Target::Current, Target::Number);
                self.find(proxy)?
                    .fault_after(target, fault)
                    .map_err(|error| error.to_string())?;
            }
            Command::Strike {
                proxy,
                connection,
                action,
            } => {
                let proxy = self.find(proxy)?;
                match connection {
                    Some(number) => {
                        proxy
                            .inject(Target::Number(number), action)
                            .map_err(|error| error.to_string())?;
                    }
                    None => {
                        proxy.inject_all(action);
                    }
                }
            }
            Command::Stall { proxy, direction } => self.find(proxy)?.stall(direction),
            Command::Resume { proxy, direction } => self.find(proxy)?.resume(direction),
            Command::Refuse { proxy, count } => self.find(proxy)?.refuse(count.unwrap_or(u64::MAX)),
            Command::Report { proxy } => reply.report = Some(self.find(proxy)?.report()),
            // Handled by `wait`, because its reply is asynchronous.
            Command::Wait { .. } => {}
        }
        Ok(reply)
    }

    fn find(&self, number: u64) -> Result<&Proxy, String> {
        self.proxies
            .get(&number)
            .ok_or_else(|| unknown_proxy_error(number))
    }
}

fn unknown_proxy_error(proxy: u64) -> String {
    format!("there is no proxy {proxy}")
}

fn error_reply(id: u64, error: String) -> Reply {
    Reply {
        id,
        error: Some(error),
        ..Reply::default()
    }
}

async fn write(output: &mut (impl AsyncWrite + Unpin), reply: &Reply) -> io::Result<()> {
    let mut line = serde_json::to_vec(reply)?;
    line.push(b'\n');
    output.write_all(&line).await?;
    output.flush().await
}
