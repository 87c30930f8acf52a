//! Real NATS servers for tests, the soak and the bench: one server or a cluster, on loopback, with `sync_interval: always`.
//!
//! All calls block. Servers are numbered from 0 and keep their ports across restarts. They end when [`Nats`] is dropped or
//! this process dies. This module knows nothing about the gateway.
//!
//! The program is the one that `ONCEWIRE_NATS_SERVER` names, or else the one that `tests/run --only nats` installs.

mod client;

pub use client::Client;

use std::fs::{self, File};
use std::hash::{BuildHasher, RandomState};
use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream, UdpSocket};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tempfile::TempDir;

use crate::hang_timeout;

/// The timeout for waiting on a condition. It is generous, because the machine may be loaded.
const WAIT_MAX: Duration = Duration::from_secs(180);
/// The time to wait for a reply before the request is retried.
const REPLY_TIMEOUT: Duration = Duration::from_secs(2);

/// Running servers.
pub struct Nats {
    servers: Vec<Server>,
    directory: TempDir,
}

struct Server {
    client: Port,
    monitor: Port,
    route: Port,
    process: Option<Process>,
}

impl Nats {
    /// Starts `count` servers and waits until JetStream works. Their `max_payload` is 8 MB.
    ///
    /// # Errors
    /// The program is missing, or the servers do not become healthy.
    pub fn start(count: usize) -> io::Result<Self> {
        Self::start_with(count, "")
    }

    /// Like `start`, with extra configuration lines. Their keys override the defaults.
    ///
    /// # Errors
    /// As [`Nats::start`].
    pub fn start_with(count: usize, extra: &str) -> io::Result<Self> {
        let server = |_| {
            Ok(Server {
                client: Port::free()?,
                monitor: Port::free()?,
                route: Port::free()?,
                process: None,
            })
        };
        let servers = (0..count).map(server).collect::<io::Result<_>>()?;
        let mut nats = Self {
            servers,
            directory: TempDir::with_prefix("oncewire-nats-")?,
        };
        for index in 0..count {
            fs::write(nats.path(index, "conf"), nats.configuration(index) + extra)?;
            nats.restart(index)?;
        }
        nats.wait_until_healthy()?;
        Ok(nats)
    }

    /// Returns each server's client URL.
    pub fn urls(&self) -> Vec<String> {
        self.servers
            .iter()
            .map(|server| format!("nats://{}", server.client.address))
            .collect()
    }

    /// The monitoring port of each server.
    pub fn monitor_urls(&self) -> Vec<String> {
        self.servers
            .iter()
            .map(|server| format!("http://{}", server.monitor.address))
            .collect()
    }

    /// Returns a server's client address.
    pub fn address(&self, index: usize) -> SocketAddr {
        self.servers[index].client.address
    }

    /// Returns a server's process id, or `None` if it is not running.
    pub fn pid(&self, index: usize) -> Option<u32> {
        self.servers[index]
            .process
            .as_ref()
            .map(|process| process.server.id())
    }

    /// Returns the directory in which a server stores its streams.
    pub fn data_directory(&self, index: usize) -> PathBuf {
        self.path(index, "data")
    }

    /// Ends a server with SIGKILL, if it runs.
    pub fn kill(&mut self, index: usize) {
        self.servers[index].process = None;
    }

    /// Ends a server with SIGTERM, and waits until it has written its state.
    ///
    /// # Errors
    /// Fails if the server is not running.
    pub fn stop(&mut self, index: usize) -> io::Result<()> {
        self.signal(index, Signal::TERM)?;
        self.servers[index]
            .process
            .take()
            .map_or(Ok(()), |mut process| process.server.wait().map(drop))
    }

    /// Stops a server with SIGSTOP. Its sockets stay open.
    ///
    /// # Errors
    /// Fails if the server is not running.
    pub fn freeze(&mut self, index: usize) -> io::Result<()> {
        self.signal(index, Signal::STOP)
    }

    /// Resumes a frozen server with SIGCONT.
    ///
    /// # Errors
    /// Fails if the server is not running.
    pub fn thaw(&mut self, index: usize) -> io::Result<()> {
        self.signal(index, Signal::CONT)
    }

    /// Permanently disconnects a server from its peers, by giving it a route password that they lack. It
    /// still accepts clients.
    ///
    /// # Errors
    /// Fails if the server is not running.
    pub fn cut_routes(&mut self, index: usize) -> io::Result<()> {
        self.edit_configuration(index, "routes:", "authorization { user: a, password: b } #")?;
        self.signal(index, Signal::HUP)
    }

    /// Replaces `from` with `to` in a server's configuration file. A reload or a restart applies it.
    ///
    /// # Errors
    /// The file can't be read or written.
    pub fn edit_configuration(&self, index: usize, from: &str, to: &str) -> io::Result<()> {
        let path = self.path(index, "conf");
        fs::write(&path, fs::read_to_string(&path)?.replace(from, to))
    }

    /// Makes a server reload its configuration, and waits until it has.
    ///
    /// # Errors
    /// Fails if the server is not running, or has not reloaded after three minutes.
    pub fn reload(&mut self, index: usize) -> io::Result<()> {
        let reloads = |nats: &Self| {
            nats.log(index)
                .matches("Reloaded server configuration")
                .count()
        };
        let reloads_before = reloads(self);
        self.signal(index, Signal::HUP)?;
        eventually(|| {
            if reloads(self) > reloads_before {
                Ok(())
            } else {
                Err(io::Error::other(self.log(index)))
            }
        })
    }

    /// Returns what a server has logged in all its runs.
    pub fn log(&self, index: usize) -> String {
        fs::read_to_string(self.path(index, "log")).unwrap_or_default()
    }

    /// Kills a server if it runs, and starts it again. Does not wait for it.
    ///
    /// # Errors
    /// The program can't be started.
    pub fn restart(&mut self, index: usize) -> io::Result<()> {
        self.kill(index);
        let installed = concat!(env!("CARGO_MANIFEST_DIR"), "/../nats/bin/nats-server");
        let program = std::env::var_os("ONCEWIRE_NATS_SERVER").unwrap_or(installed.into());
        let log = File::options()
            .create(true)
            .append(true)
            .open(self.path(index, "log"))?;
        let mut command = Command::new(&program);
        command
            .arg("-c")
            .arg(self.path(index, "conf"))
            .arg("-sd")
            .arg(self.data_directory(index));
        command
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log);
        let process = Process::start(&mut command).map_err(|error| {
            let advice = "run `tests/run --only nats`, or set ONCEWIRE_NATS_SERVER";
            io::Error::other(format!(
                "{} can't be started ({error}): {advice}",
                program.display()
            ))
        })?;
        self.servers[index].process = Some(process);
        Ok(())
    }

    /// Kills a server and deletes its data. [`Nats::restart`] brings it back empty.
    ///
    /// # Errors
    /// The data can't be deleted.
    pub fn wipe(&mut self, index: usize) -> io::Result<()> {
        self.kill(index);
        fs::remove_dir_all(self.data_directory(index))
    }

    /// Kills all servers and copies their data. [`Nats::restart_all`] brings them back.
    ///
    /// # Errors
    /// The data can't be copied.
    pub fn back_up(&mut self) -> io::Result<()> {
        self.copy_data("data", "backup")
    }

    /// Kills all servers and replaces their data with the copy that [`Nats::back_up`] made.
    ///
    /// # Errors
    /// The data can't be copied.
    pub fn roll_back(&mut self) -> io::Result<()> {
        self.copy_data("backup", "data")
    }

    /// Restarts all servers, and waits until they are healthy.
    ///
    /// # Errors
    /// As [`Nats::start`].
    pub fn restart_all(&mut self) -> io::Result<()> {
        (0..self.servers.len()).try_for_each(|index| self.restart(index))?;
        self.wait_until_healthy()
    }

    /// Waits until each server that is neither killed nor frozen reports all its streams as current.
    ///
    /// # Errors
    /// Fails after three minutes. The error includes the log of the unhealthy server.
    pub fn wait_until_healthy(&self) -> io::Result<()> {
        self.running_servers().try_for_each(|index| {
            eventually(|| self.check_health(index)).map_err(|error| {
                let log = self.log(index);
                io::Error::other(format!(
                    "NATS server {index} is not healthy: {error}\n{log}"
                ))
            })
        })
    }

    /// Returns the index of a stream's leader. Waits for a leader that is neither killed nor frozen.
    ///
    /// # Errors
    /// Fails after three minutes.
    pub fn leader_of(&self, stream: &str) -> io::Result<usize> {
        eventually(|| {
            let info = self.request(&format!("$JS.API.STREAM.INFO.{stream}"), "")?;
            let is_alone = self.servers.len() == 1 && info["error"].is_null();
            let leader = self
                .running_servers()
                .find(|index| is_alone || info["cluster"]["leader"] == format!("n{index}"));
            leader.ok_or_else(|| io::Error::other(format!("{stream} has no leader: {info}")))
        })
    }

    /// Sends a request, and repeats it until it is answered with JSON.
    ///
    /// # Errors
    /// No answer comes within three minutes.
    pub fn request(&self, subject: &str, body: &str) -> io::Result<Value> {
        let index = self
            .running_servers()
            .next()
            .ok_or_else(|| io::Error::other("no NATS server runs"))?;
        eventually(|| {
            Client::connect(self.address(index), REPLY_TIMEOUT)?.request(subject, body.as_bytes())
        })
    }

    fn copy_data(&mut self, from: &str, to: &str) -> io::Result<()> {
        (0..self.servers.len()).for_each(|index| self.kill(index));
        for index in 0..self.servers.len() {
            let from = self.path(index, from);
            let to = self.path(index, to);
            if to.exists() {
                fs::remove_dir_all(&to)?;
            }
            if !Command::new("cp")
                .arg("-R")
                .args([&from, &to])
                .status()?
                .success()
            {
                return Err(io::Error::other(format!(
                    "{} can't be copied",
                    from.display()
                )));
            }
        }
        Ok(())
    }

    /// Fetches a page of a server's monitoring port, with its HTTP head.
    ///
    /// # Errors
    /// The server does not answer with status 200.
    pub fn monitor_page(&self, index: usize, page: &str) -> io::Result<String> {
        let mut socket = TcpStream::connect(self.servers[index].monitor.address)?;
        socket.set_read_timeout(Some(REPLY_TIMEOUT))?;
        socket.write_all(format!("GET /{page} HTTP/1.0\r\n\r\n").as_bytes())?;
        let mut response = String::new();
        socket.read_to_string(&mut response)?;
        if response.starts_with("HTTP/1.0 200") {
            Ok(response)
        } else {
            Err(io::Error::other(response))
        }
    }

    fn running_servers(&self) -> impl Iterator<Item = usize> {
        (0..self.servers.len()).filter(|index| {
            self.servers[*index]
                .process
                .as_ref()
                .is_some_and(|process| !process.is_frozen)
        })
    }

    fn signal(&mut self, index: usize, signal: Signal) -> io::Result<()> {
        let process = self.servers[index].process.as_mut();
        let process =
            process.ok_or_else(|| io::Error::other(format!("NATS server {index} does not run")))?;
        process.is_frozen = signal == Signal::STOP;
        Ok(kill_process(Pid::from_child(&process.server), signal)?)
    }

    fn check_health(&self, index: usize) -> io::Result<()> {
        self.monitor_page(index, "healthz").map(drop)
    }

    fn path(&self, index: usize, kind: &str) -> PathBuf {
        self.directory.path().join(format!("n{index}.{kind}"))
    }

    fn configuration(&self, index: usize) -> String {
        let Server {
            client,
            monitor,
            route,
            ..
        } = &self.servers[index];
        let mut text = format!(
            "server_name: n{index}\nlisten: {}\nhttp: {}\nmax_payload: 8MB\njetstream {{ sync_interval: always }}\n",
            client.address, monitor.address
        );
        if self.servers.len() > 1 {
            let routes: Vec<_> = self
                .servers
                .iter()
                .map(|other| format!("nats://{}", other.route.address))
                .collect();
            text += &format!(
                "cluster {{\nname: test\nlisten: {}\nroutes: {routes:?}\n}}\n",
                route.address
            );
        }
        text
    }
}

/// A TCP port that stays free while its server is down.
pub struct Port {
    /// The port's address on loopback.
    pub address: SocketAddr,
    /// A UDP socket with the same port number, which reserves the port among users of this crate.
    _claim: UdpSocket,
}

impl Port {
    /// Reserves a free port.
    ///
    /// # Errors
    /// Fails if no port is free.
    pub fn free() -> io::Result<Self> {
        eventually(|| {
            // Below the range from which the kernel picks ports.
            let address =
                SocketAddr::from((Ipv4Addr::LOCALHOST, 10_100 + (random() % 9_900) as u16));
            let claim = UdpSocket::bind(address)?;
            // Probe by connecting, not by listening: a child forked by another thread would briefly inherit
            // the listener.
            match TcpStream::connect(address) {
                Ok(_) => Err(io::ErrorKind::AddrInUse.into()),
                Err(_) => Ok(Self {
                    address,
                    _claim: claim,
                }),
            }
        })
    }
}

/// Returns a loopback address whose [`Port`] stays reserved until this process ends.
///
/// # Errors
/// Fails if no port is free.
pub fn free_address() -> io::Result<SocketAddr> {
    Ok(Box::leak(Box::new(Port::free()?)).address)
}

/// A child that is killed when this is dropped or this process dies.
pub struct Process {
    server: Child,
    /// Kills the server when its input closes, which also happens when this process is killed.
    guard: Child,
    is_frozen: bool,
}

impl Process {
    /// Spawns the command.
    ///
    /// # Errors
    /// The program can't be started.
    pub fn start(command: &mut Command) -> io::Result<Self> {
        let mut server = command.spawn()?;
        let mut guard = Command::new("sh");
        guard
            .args(["-c", &format!("read line; kill -9 {}", server.id())])
            .process_group(0);
        let guard = guard
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn();
        let guard = guard.inspect_err(|_| kill_and_wait(&mut server))?;
        Ok(Self {
            server,
            guard,
            is_frozen: false,
        })
    }

    /// Returns the child process.
    pub fn child(&mut self) -> &mut Child {
        &mut self.server
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        kill_and_wait(&mut self.guard);
        kill_and_wait(&mut self.server);
    }
}

fn kill_and_wait(child: &mut Child) {
    // These fail only if it has ended already.
    let _ = child.kill();
    let _ = child.wait();
}

fn random() -> u64 {
    RandomState::new().hash_one(())
}

fn eventually<T>(mut attempt: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    let started_at = Instant::now();
    loop {
        match attempt() {
            Err(_) if started_at.elapsed() < hang_timeout(WAIT_MAX) => {
                std::thread::sleep(Duration::from_millis(25))
            }
            outcome => return outcome,
        }
    }
}
