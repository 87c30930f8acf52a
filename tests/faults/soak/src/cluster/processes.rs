//! Runs three NATS servers, three gateways and their balancers on this machine.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use anyhow::{Context as _, Result};
use futures_util::future::try_join_all;
use oncewire_harness::nats::Nats;
use parking_lot::Mutex;
use tokio::net::TcpListener;
use tokio::task::{JoinSet, spawn_blocking};

use super::balancer::{Policy, balance};
use super::link::{Link, enable_loopback};
use super::node::Node;
use crate::gateway::GatewayCommand;

/// The number of gateways, and of NATS servers.
pub const SIZE: usize = 3;
/// The time over which a stopping gateway disconnects its clients.
const DRAIN_SECONDS: u64 = 2;

/// The settings of a cluster.
pub struct Setup {
    /// The gateway's program, and more arguments for it.
    pub command: GatewayCommand,
    /// The directory for the gateways' configuration files and logs.
    pub directory: PathBuf,
    /// Extra lines for the configuration files.
    pub configuration: String,
    /// The balancer's port on loopback; 0 picks one.
    pub port: u16,
    /// Gives each gateway a network namespace. This process must then be root, in a namespace of its own.
    pub has_namespaces: bool,
}

impl Setup {
    /// Returns settings for loopback, with any free port.
    pub fn new(command: GatewayCommand, directory: &Path) -> Self {
        Self {
            command,
            directory: directory.to_owned(),
            configuration: String::new(),
            port: 0,
            has_namespaces: false,
        }
    }
}

/// A running cluster. Its processes are killed when it is dropped.
pub struct Cluster {
    pub(super) nodes: Vec<Arc<Node>>,
    /// The address of the balancer that ignores health checks.
    pub(super) unchecked_balancer_address: SocketAddr,
    address: SocketAddr,
    nats: Arc<Mutex<Nats>>,
    _tasks: JoinSet<Result<()>>,
}

impl Cluster {
    /// Starts everything, and waits until all gateways are ready.
    ///
    /// # Errors
    /// A program is missing, the port is taken, or something does not get ready.
    pub async fn start(setup: Setup) -> Result<Self> {
        if setup.has_namespaces {
            enable_loopback()?;
        }
        let front = TcpListener::bind((Ipv4Addr::LOCALHOST, setup.port)).await;
        let front = front.with_context(|| {
            format!(
                "port {} can't be used: choose another with --port",
                setup.port
            )
        })?;
        let blind = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let address = front.local_addr()?;
        let unchecked_balancer_address = blind.local_addr()?;
        let nats = spawn_blocking(|| Nats::start(SIZE)).await??;
        let servers: Vec<_> = (0..SIZE).map(|index| nats.address(index)).collect();
        fs::create_dir_all(&setup.directory)?;
        let mut nodes = Vec::new();
        let mut tasks = JoinSet::new();
        for number in 1..=SIZE as u8 {
            let name = format!("gw-{number}");
            let file = setup.directory.join(format!("{name}.toml"));
            let own = format!("drain_seconds = {DRAIN_SECONDS}\n");
            fs::write(&file, own + &setup.configuration)?;
            let mut command = setup.command.clone();
            command
                .arguments
                .extend(["--config".to_owned(), file.display().to_string()]);
            command.arguments.push(if setup.has_namespaces {
                // The monitoring ports are outside the gateway's network namespace.
                "--allow-unchecked-sync".to_owned()
            } else {
                format!("--nats-monitor-url={}", nats.monitor_urls().join(","))
            });
            let link = Link::new(&servers, setup.has_namespaces.then_some(number)).await?;
            let node = Arc::new(Node::new(name, command, link, &setup.directory)?);
            tasks.spawn(Arc::clone(&node).supervise());
            nodes.push(node);
        }
        tasks.spawn(balance(front, nodes.clone(), Policy::Ready));
        tasks.spawn(balance(blind, nodes.clone(), Policy::Any));
        tokio::select! {
            ready = try_join_all(nodes.iter().map(|node| node.wait_until_ready())) => drop(ready?),
            Some(failed) = tasks.join_next() => failed??,
        }
        let nats = Arc::new(Mutex::new(nats));
        Ok(Self {
            nodes,
            unchecked_balancer_address,
            address,
            nats,
            _tasks: tasks,
        })
    }

    /// Returns the address of the balancer that picks among the ready gateways.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns the URLs of the NATS servers.
    pub fn nats_urls(&self) -> Vec<String> {
        self.nats.lock().urls()
    }

    /// Runs `act` on the NATS servers in another thread, because their methods block.
    pub(super) async fn nats<T: Send + 'static>(
        &self,
        act: impl FnOnce(&mut Nats) -> io::Result<T> + Send + 'static,
    ) -> Result<T> {
        let nats = Arc::clone(&self.nats);
        Ok(spawn_blocking(move || act(&mut nats.lock())).await??)
    }

    /// Waits until all servers and gateways are healthy.
    pub(super) async fn wait_until_healthy(&self) -> Result<()> {
        self.nats(|nats| nats.wait_until_healthy()).await?;
        try_join_all(self.nodes.iter().map(|node| node.wait_until_ready()))
            .await
            .map(drop)
    }
}
