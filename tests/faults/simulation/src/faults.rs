//! Fault injection.

use crate::actor::Actor;
use crate::coverage::Path;
use crate::edge::{GatewayEnd, token};
use crate::fault_profile::Fault;
use crate::heal::Stage;
use crate::network::{Conn, Upgrade};
use crate::world::{Event, World};

/// A sequence ack sent this long before a crash must be in the log. This allows one second until the ack
/// floor of a small hub is written, plus the delays of the network, the hub and the log.
const CRASH_ACK_MS: u64 = 2_000;
/// The same for a graceful shutdown. The ack only has to reach the gateway, possibly in several fragments.
const STOP_ACK_MS: u64 = 400;

impl World {
    pub(crate) fn schedule_fault(&mut self, fault: Fault, mean_ms: u64) {
        self.schedule_in((mean_ms / 2, mean_ms * 3 / 2), Event::Fault(fault));
    }

    pub(crate) fn inject_fault(&mut self, fault: Fault) {
        let mean = self
            .profile
            .faults
            .iter()
            .find(|(on, _)| *on == fault)
            .map(|(_, mean)| *mean);
        let (Some(mean), Stage::Faulty) = (mean, self.stage) else {
            return;
        };
        self.trace.line(self.now_us, || format!("fault {fault:?}"));
        self.schedule_fault(fault, mean);
        match fault {
            Fault::Cut => self.cut((0, 300), (0, 300), Path::SocketCut),
            Fault::GatewayHalfOpen => self.cut((2_000, 25_000), (0, 300), Path::GatewayHalfOpen),
            Fault::ClientHalfOpen => self.cut((0, 300), (1_000, 12_000), Path::ClientHalfOpen),
            Fault::StallUp => self.stall(true),
            Fault::StallDown => self.stall(false),
            Fault::SecondUpgrade => self.second_upgrade(),
            Fault::Crash => {
                let node = self.random_node();
                self.crash(node);
            }
            Fault::HistoryLoss => {
                self.cancel_retries();
                self.lose_history();
            }
            Fault::ShutDown => {
                let node = self.random_node();
                if self.nodes[node].is_accepting {
                    self.cover(Path::ShutDown);
                    // In a cluster, clients move to other gateways before the last ack floors are written.
                    let ack_ms = if self.profile.is_cluster {
                        CRASH_ACK_MS
                    } else {
                        STOP_ACK_MS
                    };
                    self.ended_at = self.ack_durability_window(ack_ms);
                    self.close_all_sockets(node);
                    self.schedule_in(
                        (10, 2_000),
                        Event::Stop {
                            node,
                            process: self.nodes[node].process,
                        },
                    );
                }
            }
            Fault::StoreOutage => {
                self.cover(Path::StoreOutage);
                self.outage_until = self.now_us + self.random.within((100_000, 3_000_000));
            }
            Fault::ClockForward => {
                self.cover(Path::ClockForward);
                self.clocks.skew_ms += self.random.within((10, 100_000)) as i64;
            }
            Fault::ClockBackward => {
                self.cover(Path::ClockBackward);
                self.clocks.skew_ms -= self.random.within((10, 3_600_000)) as i64;
            }
            Fault::Freeze | Fault::ReadsBlocked | Fault::AppendsBlocked | Fault::Election => {
                self.block_nodes(fault)
            }
            Fault::Erasure => self.start_erasures(),
            Fault::RuleChange => self.change_rule(),
            Fault::Application => self.send_application_request(),
            Fault::ClientRestart => {
                let actor = self.random.index(self.actors.len());
                self.with_actor(actor, |actor, world| {
                    if let Actor::Honest(client) = actor {
                        client.restart(world);
                    }
                });
            }
        }
    }

    /// Picks a random socket of an honest client, a publisher or a workload.
    fn random_socket(&mut self) -> Option<u64> {
        let used = self
            .actors
            .iter()
            .flatten()
            .filter_map(|actor| match actor {
                Actor::Honest(client) => client.conn(),
                Actor::Publisher(client) => client.conn(),
                Actor::Workload(client) => client.conn(),
                Actor::Malicious(_) | Actor::Raw(_) => None,
            });
        let used: Vec<u64> = used.filter(|conn| self.conns.contains_key(conn)).collect();
        (!used.is_empty()).then(|| self.random.pick(&used))
    }

    /// Cuts a random socket. The ranges are the delays until each end notices, in milliseconds.
    fn cut(&mut self, gateway_ms: (u64, u64), client_ms: (u64, u64), path: Path) {
        let Some(conn) = self.random_socket() else {
            return;
        };
        self.cover(path);
        let up = self.random.below(300) as usize;
        let down = self.random.below(300) as usize;
        let arrives_late = self.random.permille(450);
        if arrives_late {
            // Bytes in flight still reach the gateway, after the client has reconnected.
            let longest_ms = self.random.pick(&[60, 150, 300, 3_000]);
            self.stall_pipe(conn, true, (1, longest_ms));
            self.cut_down(conn, down);
        } else {
            self.sever(conn, up, down);
        }
        self.schedule_in(
            if arrives_late { (0, 60) } else { client_ms },
            Event::ClientDetectsLoss { conn },
        );
        self.schedule_in(
            if arrives_late {
                (3_000, 25_000)
            } else {
                gateway_ms
            },
            Event::GatewayDetectsLoss { conn },
        );
    }

    fn stall(&mut self, is_upstream: bool) {
        let Some(conn) = self.random_socket() else {
            return;
        };
        self.cover(if is_upstream {
            Path::StallUp
        } else {
            Path::StallDown
        });
        self.stall_pipe(conn, is_upstream, (100, 6_000));
    }

    pub(crate) fn stall_pipe(&mut self, conn: u64, is_upstream: bool, range_ms: (u64, u64)) {
        let until = self.now_us + self.random.within(range_ms) * 1000;
        if let Some(state) = self.conns.get_mut(&conn) {
            let pipe = if is_upstream {
                &mut state.up
            } else {
                &mut state.down
            };
            pipe.stalled_until = pipe.stalled_until.max(until);
        }
    }

    /// Resumes an attached session on a second socket, like a delayed attempt that the client has abandoned.
    fn second_upgrade(&mut self) {
        let sessions: Vec<_> = self
            .conns
            .values()
            .filter_map(|state| self.resumable(state))
            .collect();
        if sessions.is_empty() {
            return;
        }
        self.cover(Path::SecondUpgrade);
        let (hub, upgrade) = sessions[self.random.index(sessions.len())].clone();
        self.duplicate_upgrade(hub, upgrade);
    }

    fn resumable(&self, state: &Conn) -> Option<(usize, Upgrade)> {
        let GatewayEnd::Serving(serving) = &state.gateway else {
            return None;
        };
        let subprotocol = serving.subprotocol();
        let connection_id = serving.connection_id.to_string();
        let token = token(&connection_id, self.hubs[state.at.hub].log.epoch);
        subprotocol.is_reliable().then_some((
            state.at.hub,
            Upgrade::Resume {
                connection_id,
                token,
                subprotocol,
                access_token: None,
                parameters: state.upgrade.parameters(),
            },
        ))
    }

    /// Returns the current time and `ack_ms`, if sequence acks older than `ack_ms` must be in the log.
    fn ack_durability_window(&self, ack_ms: u64) -> Option<(u64, u64)> {
        self.profile
            .guarantees_ack_floors()
            .then(|| (self.now_ms(), ack_ms))
    }

    pub(crate) fn crash(&mut self, node: usize) {
        if !self.nodes[node].is_up {
            return;
        }
        self.cover(Path::Crash);
        self.ended_at = self.ack_durability_window(CRASH_ACK_MS);
        self.stop_process(node, |world, hub| {
            let log = &world.hubs[hub].log;
            let range = (log.durable_count() as u64, log.landed_count() as u64);
            world.random.within(range) as usize
        });
    }

    /// Crashes the gateway and rolls its logs back, as a restore from a backup does. The epoch changes.
    fn lose_history(&mut self) {
        let node = self.random_node();
        if !self.nodes[node].is_up {
            return;
        }
        self.cover(Path::HistoryLost);
        self.stop_process(node, |world, hub| {
            let durable = world.hubs[hub].log.durable_count() as u64;
            world.random.within((durable / 2, durable)) as usize
        });
        for hub in &mut self.hubs {
            hub.log.epoch += 1;
        }
    }
}
