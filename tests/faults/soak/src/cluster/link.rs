//! A gateway's link to the NATS servers: one proxy for each server, and optionally a network namespace.
//!
//! A stalled proxy buffers data and forwards it later, so appends arrive late. In a namespace, a cut drops
//! packets silently. Clients can still reach the gateway in both cases.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use oncewire_harness::nats::Process;
use oncewire_proxy::{Action, Direction, Proxy};

use super::progress::{POLL_INTERVAL, wait_until};

/// A hardware address that no interface has.
const BLACKHOLE_MAC: &str = "02:00:00:00:00:01";
/// The last byte of a namespace's addresses: for clients and for NATS, each outside and inside.
const CLIENT_HOST_BYTES: [u8; 2] = [1, 2];
const NATS_HOST_BYTES: [u8; 2] = [5, 6];

/// A gateway's connections to NATS, which can be stalled, reset or cut.
pub struct Link {
    proxies: Vec<Proxy>,
    namespace: Option<Namespace>,
}

impl Link {
    /// Creates a link to `servers`, in a new network namespace if `namespace` gives a number for it.
    ///
    /// # Errors
    /// Fails if a proxy or the namespace can't be created.
    pub async fn new(servers: &[SocketAddr], namespace: Option<u8>) -> Result<Self> {
        let namespace = match namespace {
            Some(number) => Some(Namespace::new(number).await?),
            None => None,
        };
        let host = namespace.as_ref().map_or(Ipv4Addr::LOCALHOST, |namespace| {
            namespace.host(NATS_HOST_BYTES[0])
        });
        let mut proxies = Vec::new();
        for server in servers {
            proxies.push(Proxy::start((host, 0).into(), *server).await?);
        }
        Ok(Self { proxies, namespace })
    }

    /// Returns the IP address that the gateway must listen on.
    pub fn gateway_host(&self) -> Ipv4Addr {
        self.namespace
            .as_ref()
            .map_or(Ipv4Addr::LOCALHOST, |namespace| {
                namespace.host(CLIENT_HOST_BYTES[1])
            })
    }

    /// Returns the NATS URLs for the gateway, which point to the proxies.
    pub fn urls(&self) -> Vec<String> {
        self.proxies
            .iter()
            .map(|proxy| format!("nats://{}", proxy.address()))
            .collect()
    }

    /// Returns a command that runs `program` in the gateway's network namespace.
    pub fn command(&self, program: &Path) -> Command {
        self.namespace.as_ref().map_or_else(
            || Command::new(program),
            |namespace| namespace.command(program),
        )
    }

    /// Blocks all traffic until [`Link::heal`].
    ///
    /// # Errors
    /// `ip` fails.
    pub fn cut(&self) -> Result<()> {
        match &self.namespace {
            Some(namespace) => {
                namespace.set_neighbours(&format!("lladdr {BLACKHOLE_MAC} nud permanent"))?
            }
            None => Direction::BOTH
                .into_iter()
                .for_each(|direction| self.stall(direction)),
        }
        Ok(())
    }

    /// Holds back one direction until [`Link::heal`].
    pub fn stall(&self, direction: Direction) {
        self.proxies.iter().for_each(|proxy| proxy.stall(direction));
    }

    /// Resets the connections. Buffered data is lost.
    pub fn reset(&self) {
        for proxy in &self.proxies {
            proxy.inject_all(Action::CutRst);
        }
    }

    /// Restores traffic in both directions.
    ///
    /// # Errors
    /// `ip` fails.
    pub async fn heal(&self) -> Result<()> {
        // Resume towards NATS first. A write to a socket that the gateway has closed would end the connection
        // before the buffered data is forwarded.
        for direction in Direction::BOTH {
            self.proxies
                .iter()
                .for_each(|proxy| proxy.resume(direction));
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        self.namespace
            .as_ref()
            .map_or(Ok(()), |namespace| namespace.set_neighbours("nud none"))
    }
}

/// Switches loopback on. It is off in a new network namespace.
///
/// # Errors
/// `ip` fails.
pub fn enable_loopback() -> Result<()> {
    ip(Command::new("ip"), "link set lo up")
}

/// A network namespace, joined to this one by a pair of virtual interfaces. It has no name, and ends with its processes.
struct Namespace {
    number: u8,
    keeper_id: u32,
    _keeper: Process,
}

impl Namespace {
    async fn new(number: u8) -> Result<Self> {
        let mut keeper =
            Process::start(Command::new("unshare").args(["--net", "sleep", "infinity"]))?;
        let keeper_id = keeper.child().id();
        let network = |process| std::fs::read_link(format!("/proc/{process}/ns/net")).ok();
        wait_until("a namespace is there", || {
            network(keeper_id) != network(std::process::id())
        })
        .await?;
        let namespace = Self {
            number,
            keeper_id,
            _keeper: keeper,
        };
        namespace.ip(
            0,
            &format!("link add gw{number} type veth peer name gw{number} netns {keeper_id}"),
        )?;
        for side in 0..2 {
            for hosts in [CLIENT_HOST_BYTES, NATS_HOST_BYTES] {
                namespace.ip(
                    side,
                    &format!(
                        "address add {}/30 dev gw{number}",
                        namespace.host(hosts[side])
                    ),
                )?;
            }
            namespace.ip(side, &format!("link set gw{number} up"))?;
        }
        Ok(namespace)
    }

    fn host(&self, last: u8) -> Ipv4Addr {
        Ipv4Addr::new(10, 0, self.number, last)
    }

    fn command(&self, program: &Path) -> Command {
        let mut command = Command::new("nsenter");
        command
            .args(["--net", "--target", &self.keeper_id.to_string()])
            .arg(program);
        command
    }

    /// Sets the neighbour (ARP) entries on both sides for the traffic between the gateway and NATS.
    fn set_neighbours(&self, entry: &str) -> Result<()> {
        (0..2).try_for_each(|side| {
            self.ip(
                side,
                &format!(
                    "neighbour replace {} dev gw{} {entry}",
                    self.host(NATS_HOST_BYTES[1 - side]),
                    self.number
                ),
            )
        })
    }

    /// Runs `ip` outside (side 0) or inside (side 1).
    fn ip(&self, side: usize, arguments: &str) -> Result<()> {
        ip(
            if side == 0 {
                Command::new("ip")
            } else {
                self.command(Path::new("ip"))
            },
            arguments,
        )
    }
}

fn ip(mut command: Command, arguments: &str) -> Result<()> {
    let output = command
        .args(arguments.split(' '))
        .output()
        .context("install iproute2 and util-linux")?;
    ensure!(
        output.status.success(),
        "ip {arguments}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(())
}
