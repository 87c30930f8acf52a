//! The faults that are injected into a cluster. Each is undone afterwards, and the round checks the recovery.

use std::fmt;
use std::time::Duration;

use anyhow::Result;
use clap::ValueEnum;
use oncewire_proxy::{Action, Direction, Proxy};
use rand::rngs::SmallRng;
use rand::seq::SliceRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use rustix::process::Signal;
use tokio::time::sleep;

use super::node::Node;
use super::processes::{Cluster, SIZE};
use super::progress::log_progress;

/// The clients' hub.
pub const HUB: &str = "chaos";
/// The NATS stream of that hub.
pub const STREAM: &str = "OW_H_chaos";

const FREEZE_DURATION: Duration = Duration::from_secs(20);
const CUT_DURATION: Duration = Duration::from_secs(30);
/// Longer than the others need to notice that a gateway or a server is dead.
const DOWN_DURATION: Duration = Duration::from_secs(8);
/// Long enough for each client to make a request, but too short to trigger failure detection.
const BRIEF_DURATION: Duration = Duration::from_secs(1);

/// A kind of fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum Fault {
    /// A gateway is killed and stays down for 8 s
    GatewayKilled,
    /// A gateway is killed and restarted immediately
    GatewayReplaced,
    /// A gateway is frozen for 20 s
    GatewayFrozen,
    /// All gateways are killed and restarted immediately
    AllGatewaysKilled,
    /// The gateways are restarted, one after the other
    RollingRestart,
    /// A gateway's link to NATS is cut for 30 s
    LinkCut,
    /// A gateway's appends are held back for 2 s while clients move
    LinkStalled,
    /// A gateway's link drops its traffic for 1 s, first in one direction and then in the other
    LinkLossy,
    /// A gateway's appends are held back, it is killed, and they land 20 s later
    LateAppends,
    /// The NATS server that leads the hub's stream is killed and stays down for 8 s
    NatsLeaderKilled,
    /// Another NATS server is killed and stays down for 8 s
    NatsFollowerKilled,
    /// The NATS server that leads the hub's stream is frozen for 20 s
    NatsLeaderFrozen,
    /// Another NATS server is frozen for 20 s
    NatsFollowerFrozen,
    /// The leader and another NATS server are killed and stay down for 20 s
    NatsQuorumLost,
    /// A fault of a gateway, and within 1 s one of another gateway or of the NATS leader
    TwoAtOnce,
}

/// A deck of faults contains every kind once, plus this many extra copies of these.
const FREQUENT: [(Fault, usize); 4] = [
    (Fault::GatewayKilled, 3),
    (Fault::GatewayFrozen, 1),
    (Fault::NatsLeaderKilled, 3),
    (Fault::TwoAtOnce, 3),
];
/// The faults that [`Fault::TwoAtOnce`] chooses from.
const FIRST_OF_PAIR: [Fault; 4] = [
    Fault::GatewayKilled,
    Fault::GatewayReplaced,
    Fault::GatewayFrozen,
    Fault::LinkCut,
];
const SECOND_OF_PAIR: [Fault; 4] = [
    Fault::NatsLeaderKilled,
    Fault::NatsLeaderFrozen,
    Fault::GatewayKilled,
    Fault::GatewayFrozen,
];

impl Fault {
    /// Draws `count` faults from shuffled decks of 25. Each deck contains every kind.
    pub fn draw(count: usize, seed: u64) -> Vec<Self> {
        let mut random = SmallRng::seed_from_u64(seed);
        let mut deck = Self::value_variants().to_vec();
        deck.extend(
            FREQUENT
                .into_iter()
                .flat_map(|(fault, more)| std::iter::repeat_n(fault, more)),
        );
        let shuffled = || {
            deck.shuffle(&mut random);
            deck.clone()
        };
        std::iter::repeat_with(shuffled)
            .flatten()
            .take(count)
            .collect()
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.to_possible_value().ok_or(fmt::Error)?.get_name())
    }
}

/// Injects faults into a cluster.
pub struct FaultInjector<'a> {
    /// The cluster under test.
    pub cluster: &'a Cluster,
    /// The proxy of the roaming clients.
    pub roaming: &'a Proxy,
}

impl FaultInjector<'_> {
    /// Injects a fault and undoes it. A gateway fault affects the gateway with the index `victim`.
    ///
    /// # Errors
    /// A process can't be signalled or started, or the stream has no leader.
    pub async fn inject(&self, fault: Fault, victim: usize, seed: u64) -> Result<()> {
        let mut random = SmallRng::seed_from_u64(seed);
        let node = &self.cluster.nodes[victim];
        let other = random.random_range(1..SIZE);
        let announce = || log_progress(&format!("  {fault}: {}", node.name));
        match fault {
            Fault::GatewayKilled | Fault::GatewayReplaced => {
                announce();
                let down = if fault == Fault::GatewayKilled {
                    DOWN_DURATION
                } else {
                    Duration::ZERO
                };
                node.kill(down);
                sleep(down).await;
            }
            Fault::GatewayFrozen => {
                announce();
                node.signal(Signal::STOP)?;
                sleep(FREEZE_DURATION).await;
                node.signal(Signal::CONT)?;
            }
            Fault::AllGatewaysKilled => self
                .cluster
                .nodes
                .iter()
                .for_each(|node| node.kill(Duration::ZERO)),
            Fault::RollingRestart => {
                for node in &self.cluster.nodes {
                    node.wait_until_ready().await?;
                    node.signal(Signal::TERM)?;
                    node.wait_until_ready().await?;
                }
            }
            Fault::LinkCut | Fault::LinkStalled | Fault::LinkLossy | Fault::LateAppends => {
                announce();
                self.break_link(fault, node).await?;
            }
            Fault::NatsLeaderKilled => self.kill_servers(fault, &[0], DOWN_DURATION).await?,
            Fault::NatsFollowerKilled => self.kill_servers(fault, &[other], DOWN_DURATION).await?,
            Fault::NatsQuorumLost => {
                self.kill_servers(fault, &[0, other], FREEZE_DURATION)
                    .await?
            }
            Fault::NatsLeaderFrozen => self.freeze_server(fault, 0).await?,
            Fault::NatsFollowerFrozen => self.freeze_server(fault, other).await?,
            Fault::TwoAtOnce => {
                let [first, second] = [FIRST_OF_PAIR, SECOND_OF_PAIR]
                    .map(|kinds| kinds[random.random_range(0..kinds.len())]);
                let later = async {
                    sleep(BRIEF_DURATION.mul_f64(random.random())).await;
                    Box::pin(self.inject(second, (victim + other) % SIZE, seed)).await
                };
                tokio::try_join!(Box::pin(self.inject(first, victim, seed)), later)?;
            }
        }
        Ok(())
    }

    async fn break_link(&self, fault: Fault, node: &Node) -> Result<()> {
        let link = &node.link;
        if fault == Fault::LinkCut {
            link.cut()?;
            sleep(CUT_DURATION).await;
            return link.heal().await;
        }
        link.stall(Direction::ClientToServer);
        sleep(BRIEF_DURATION).await;
        match fault {
            Fault::LateAppends => {
                // Otherwise the proxy would notice the closed socket, and drop the buffered appends.
                link.stall(Direction::ServerToClient);
                sleep(BRIEF_DURATION / 4).await;
                // To NATS the gateway looks frozen. Its appends must arrive after the others declared it
                // gone.
                node.kill(FREEZE_DURATION);
                sleep(FREEZE_DURATION).await;
            }
            Fault::LinkLossy => {
                link.reset();
                link.heal().await?;
                sleep(BRIEF_DURATION).await;
                link.stall(Direction::ServerToClient);
                sleep(BRIEF_DURATION).await;
                link.reset();
            }
            _ => {
                self.roaming.inject_all(Action::CutRst);
                sleep(BRIEF_DURATION).await;
            }
        }
        link.heal().await
    }

    async fn kill_servers(&self, fault: Fault, ranks: &[usize], down: Duration) -> Result<()> {
        let servers = self.servers(fault, ranks).await?;
        let killed = servers.clone();
        let kill = self.cluster.nats(|nats| {
            killed.into_iter().for_each(|server| nats.kill(server));
            Ok(())
        });
        kill.await?;
        sleep(down).await;
        self.cluster
            .nats(|nats| {
                servers
                    .into_iter()
                    .try_for_each(|server| nats.restart(server))
            })
            .await
    }

    async fn freeze_server(&self, fault: Fault, rank: usize) -> Result<()> {
        let server = self.servers(fault, &[rank]).await?[0];
        self.cluster.nats(move |nats| nats.freeze(server)).await?;
        sleep(FREEZE_DURATION).await;
        self.cluster.nats(move |nats| nats.thaw(server)).await
    }

    /// Returns the indexes of the servers at these offsets from the leader of the hub's stream.
    async fn servers(&self, fault: Fault, ranks: &[usize]) -> Result<Vec<usize>> {
        let leader = self.cluster.nats(|nats| nats.leader_of(STREAM)).await?;
        let servers = ranks.iter().map(|rank| (leader + rank) % SIZE).collect();
        log_progress(&format!("  {fault}: {servers:?}"));
        Ok(servers)
    }
}
