//! Installs, configures and starts a server.

use std::fs::{self, File};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use oncewire_harness::nats::{Client, Port, Process};
use serde_json::json;

use super::adapter::nats::STREAM;
use super::adapter::uwebsockets::ACK;
use super::install::{self, output_of};
use super::server::Server;
use crate::compare::GatewayArgs;
use crate::generator::Subject;
use crate::process::{ACCESS_KEY, ScratchDirectory, spawn_on};
use crate::tls::{Connector, Identity};

const LOG_FILE: &str = "server.log";
const START_TIMEOUT: Duration = Duration::from_secs(20);
/// The number of messages that Centrifugo and JetStream keep for each group.
const HISTORY_MESSAGES: u32 = 300;

/// What a server does to the frames that it sends.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Transport {
    Plain,
    Tls,
    /// `permessage-deflate`.
    Compressed,
}

/// A server whose program is installed.
pub struct Installed {
    pub server: Server,
    pub version: String,
    program: PathBuf,
    /// The Redis that this server needs beside it, if any.
    redis: Option<PathBuf>,
    /// The gateway's extra arguments.
    arguments: Vec<String>,
    directory: PathBuf,
}

/// A server that accepts connections. Dropping it kills its processes and removes its files.
pub struct Running {
    pub subject: Subject,
    /// Set if the server speaks TLS.
    pub tls: Option<Connector>,
    _processes: Vec<Process>,
    _ports: [Port; 2],
    _scratch: ScratchDirectory,
}

impl Server {
    /// Installs the program in `directory`, which is an absolute path, unless it is there already.
    ///
    /// # Errors
    /// Fails if the program can't be installed or run.
    pub fn install(self, directory: &Path, gateway: &GatewayArgs) -> Result<Installed> {
        let version_of = |program: &Path| -> Result<String> {
            let text = output_of(Command::new(program).arg("--version"))?;
            Ok(text.lines().next().unwrap_or_default().to_owned())
        };
        let (version, program) = match self {
            Self::OncewireMemory
            | Self::OncewireDisk
            | Self::OncewirePlain
            | Self::OtherMemory
            | Self::OtherDisk => (version_of(&gateway.gateway)?, gateway.gateway.clone()),
            Self::UwebsocketsBare | Self::UwebsocketsSameBytes => {
                let bun = install::npm_packages(directory)?;
                (format!("Bun {}", version_of(&bun)?), bun)
            }
            Self::Centrifugo => (
                install::centrifugo_version().to_owned(),
                install::centrifugo(directory)?,
            ),
            Self::CentrifugoRedis => {
                let (centrifugo, redis) = (install::centrifugo_version(), install::redis_version());
                (
                    format!("{centrifugo} on Redis {redis}"),
                    install::centrifugo(directory)?,
                )
            }
            Self::NatsCore | Self::Jetstream | Self::JetstreamFiles => {
                let nats = install::nats(directory)?;
                (version_of(&nats)?.replace(": v", " "), nats)
            }
            Self::SocketIo => {
                install::npm_packages(directory)?;
                let script = "`${require('socket.io/package.json').version} on Node.js ${process.versions.node}`";
                (
                    output_of(
                        Command::new("node")
                            .args(["-p", script])
                            .current_dir(directory),
                    )?,
                    "node".into(),
                )
            }
        };
        let redis = (self == Self::CentrifugoRedis)
            .then(|| install::redis(directory))
            .transpose()?;
        let arguments = gateway.gateway_arguments.clone();
        Ok(Installed {
            server: self,
            version,
            program,
            redis,
            arguments,
            directory: directory.to_owned(),
        })
    }
}

impl Installed {
    /// Starts fresh processes on `core` if one is given, and waits until they listen. Their output goes to `server.log`.
    ///
    /// # Errors
    /// Fails if a process exits, or does not listen within 20 seconds.
    pub fn start(&self, core: Option<usize>, transport: Transport) -> Result<Running> {
        let scratch = ScratchDirectory::create(&self.directory, "peers")?;
        let identity = (transport == Transport::Tls)
            .then(|| Identity::create(scratch.path()))
            .transpose()?;
        let ports = [Port::free()?, Port::free()?];
        let address = ports[0].address;
        // NATS listens there for clients without WebSockets, or Redis does.
        let backend_address = ports[1].address;
        let compresses = transport == Transport::Compressed && self.server != Server::OncewirePlain;
        let tls = identity.as_ref();
        let mut command =
            self.command(address, backend_address, scratch.path(), tls, compresses)?;
        let log = File::create(self.directory.join(LOG_FILE))?;
        let mut processes = Vec::new();
        if let Some(redis) = &self.redis {
            let mut redis = redis_command(redis, backend_address, scratch.path());
            processes.push(self.spawn(&mut redis, core, &log, &[backend_address])?);
        }
        let mut addresses = vec![address];
        if self.server.is_jetstream() {
            addresses.push(backend_address);
        }
        processes.push(self.spawn(&mut command, core, &log, &addresses)?);
        match self.server {
            Server::Jetstream => create_stream(backend_address, "memory")?,
            Server::JetstreamFiles => create_stream(backend_address, "file")?,
            _ => {}
        }
        let pids = processes.iter_mut().map(|process| process.child().id());
        let endpoint = format!("Endpoint=http://{address};AccessKey={ACCESS_KEY};").parse()?;
        Ok(Running {
            subject: Subject {
                endpoint,
                pids: pids.collect(),
            },
            tls: identity.map(|identity| identity.connector),
            _processes: processes,
            _ports: ports,
            _scratch: scratch,
        })
    }

    /// Starts a process, and waits until it listens on all of `addresses`.
    fn spawn(
        &self,
        command: &mut Command,
        core: Option<usize>,
        log: &File,
        addresses: &[SocketAddr],
    ) -> Result<Process> {
        command.stdout(log.try_clone()?).stderr(log.try_clone()?);
        let mut process = spawn_on(core, || Process::start(command))?;
        let started_at = Instant::now();
        while addresses
            .iter()
            .any(|address| TcpStream::connect(address).is_err())
        {
            if process.child().try_wait()?.is_some() || started_at.elapsed() > START_TIMEOUT {
                let output = fs::read_to_string(self.directory.join(LOG_FILE))?;
                bail!("the server did not start: {output}");
            }
            std::thread::sleep(Duration::from_millis(5));
        }
        Ok(process)
    }

    fn command(
        &self,
        address: SocketAddr,
        backend_address: SocketAddr,
        scratch: &Path,
        tls: Option<&Identity>,
        compresses: bool,
    ) -> Result<Command> {
        let mut command = Command::new(&self.program);
        let port = address.port().to_string();
        let config_file = scratch.join("config.json");
        let tls_files = tls.iter().flat_map(|tls| [&tls.certificate, &tls.key]);
        match self.server {
            Server::OncewireMemory
            | Server::OncewireDisk
            | Server::OncewirePlain
            | Server::OtherMemory
            | Server::OtherDisk => {
                let store = match self.server {
                    Server::OncewireDisk | Server::OtherDisk => "disk",
                    _ => "memory",
                };
                command.args([
                    "serve",
                    "--log=error",
                    "--access-key",
                    ACCESS_KEY,
                    "--store",
                    store,
                ]);
                command
                    .arg("--data-dir")
                    .arg(scratch.join("data"))
                    .args(&self.arguments);
                if compresses {
                    let file = scratch.join("oncewire.toml");
                    fs::write(&file, "compression = true")?;
                    command.arg("--config").arg(file);
                }
                match tls {
                    Some(tls) => {
                        command
                            .arg("--tls-cert")
                            .arg(&tls.certificate)
                            .arg("--tls-key")
                            .arg(&tls.key);
                        command.arg(format!("--tls-listen={address}"))
                    }
                    None => command.arg(format!("--listen={address}")),
                };
            }
            Server::UwebsocketsBare | Server::UwebsocketsSameBytes => {
                let ack = if self.server == Server::UwebsocketsBare {
                    ""
                } else {
                    ACK
                };
                command
                    .arg(self.directory.join("uwebsockets.js"))
                    .args([&port, ack])
                    .args(tls_files);
            }
            Server::SocketIo => {
                command
                    .arg(self.directory.join("socket-io.js"))
                    .arg(port)
                    .args(tls_files);
            }
            Server::Centrifugo | Server::CentrifugoRedis => {
                let mut config = centrifugo_config(address, tls);
                if self.redis.is_some() {
                    config["engine"] =
                        json!({ "type": "redis", "redis": { "address": backend_address } });
                }
                if compresses {
                    config["websocket"]["compression"] = json!(true);
                    config["websocket"]["compression_min_size"] = json!(1024);
                    // A write waits for the deflating of all others, which can exceed the default of 1 s.
                    config["websocket"]["write_timeout"] = json!("10s");
                }
                fs::write(&config_file, config.to_string())?;
                command.arg("--config").arg(config_file);
            }
            Server::NatsCore | Server::Jetstream | Server::JetstreamFiles => {
                let mut config = json!({ "listen": backend_address, "websocket": match tls {
                    Some(tls) => json!({ "listen": address, "tls": { "cert_file": tls.certificate, "key_file": tls.key } }),
                    None => json!({ "listen": address, "no_tls": true }),
                }});
                config["websocket"]["compression"] = json!(compresses);
                if self.server.is_jetstream() {
                    config["jetstream"] = json!({ "store_dir": scratch });
                }
                if self.server == Server::JetstreamFiles {
                    config["jetstream"]["sync_interval"] = json!("always");
                }
                fs::write(&config_file, serde_json::to_string_pretty(&config)?)?;
                command.arg("--config").arg(config_file);
            }
        }
        // These two are for the scripts in `bench/peers`.
        command.env("COMPRESSION", compresses.to_string());
        command.env("NODE_ENV", "production");
        Ok(command)
    }
}

fn centrifugo_config(address: SocketAddr, tls: Option<&Identity>) -> serde_json::Value {
    let tls =
        tls.map(|tls| json!({ "enabled": true, "cert_pem": tls.certificate, "key_pem": tls.key }));
    json!({
        "http_server": { "address": address.ip(), "port": address.port(), "tls": tls.unwrap_or(json!({})) },
        "log": { "level": "error" },
        "usage_stats": { "disabled": true },
        "websocket": { "use_write_buffer_pool": true },
        "client": { "token": { "hmac_secret_key": ACCESS_KEY } },
        "channel": { "without_namespace": {
            "allow_subscribe_for_client": true, "allow_publish_for_client": true,
            "history_size": HISTORY_MESSAGES, "history_ttl": "300s", "force_recovery": true,
        }},
    })
}

fn redis_command(program: &Path, address: SocketAddr, scratch: &Path) -> Command {
    let mut command = Command::new(program);
    command.args(["--bind", &address.ip().to_string()]);
    command.args(["--port", &address.port().to_string()]);
    command.args(["--appendonly", "yes", "--appendfsync", "always"]);
    // A snapshot or a rewrite runs in a child process, whose CPU time would not be counted. The gateway's
    // checkpoints are not part of these short loads either.
    command.args(["--save", "", "--auto-aof-rewrite-percentage", "0"]);
    command.current_dir(scratch);
    command
}

fn create_stream(address: SocketAddr, storage: &str) -> Result<()> {
    let config = json!({
        "name": STREAM, "subjects": ["g.*"], "storage": storage, "max_msgs_per_subject": HISTORY_MESSAGES,
        "max_consumers": 100_000,
    });
    let mut client = Client::connect(address, START_TIMEOUT)?;
    let reply = client.request(
        &format!("$JS.API.STREAM.CREATE.{STREAM}"),
        config.to_string().as_bytes(),
    )?;
    ensure!(
        reply.get("error").is_none(),
        "cannot create the stream: {reply}"
    );
    Ok(())
}
