//! Upgrades from the previous release, whose binary `ONCEWIRE_PREVIOUS_BINARY` names. It must have record
//! version 2.

use std::cell::Cell;
use std::net::SocketAddr;
use std::time::Duration;

use futures_util::future::join_all;
use oncewire_protocol::client::{ClientSettings, Outcome, Output};
use oncewire_protocol::wire::{GroupName, Metadata, Payload, PayloadKind, Upstream};
use tempfile::TempDir;

use super::nodes::*;
use super::rules::{ConfigFile, IDS, deduplicates};
use crate::support::*;

const NEW: &str = env!("CARGO_BIN_EXE_oncewire");
/// The number of clients. Each publishes to all.
const CLIENTS: usize = 6;
/// The number of publishes that each client keeps in flight.
const WINDOW: usize = 8;
/// The size of a message's padding. It makes the hub write checkpoints, which each release must read.
const PADDING_BYTES: usize = 8_000;

fn previous_binary() -> String {
    std::env::var("ONCEWIRE_PREVIOUS_BINARY")
        .expect("ONCEWIRE_PREVIOUS_BINARY names the previous release")
}

/// The progress of the clients.
#[derive(Default)]
struct Load {
    connected: Cell<usize>,
    acknowledged: Cell<usize>,
    is_ending: Cell<bool>,
}

impl Load {
    /// Runs `steps` under load, and checks that each client gets every message once and in order.
    #[expect(clippy::print_stdout, reason = "reports the size of a manual run")]
    async fn run(
        &self,
        addresses: &[SocketAddr],
        steps: impl Future<Output = Vec<Node>>,
    ) -> Vec<Node> {
        let clients =
            (0..CLIENTS).map(|index| self.run_client(index, addresses[index % addresses.len()]));
        let steps = async {
            let nodes = steps.await;
            self.wait_for_progress().await;
            self.is_ending.set(true);
            nodes
        };
        let (received, nodes) = tokio::join!(join_all(clients), steps);
        assert_eq!(received, [self.acknowledged.get(); CLIENTS]);
        println!(
            "{} messages reached each of {CLIENTS} clients once and in order",
            self.acknowledged.get()
        );
        nodes
    }

    async fn wait_for_progress(&self) {
        let goal = self.acknowledged.get() + 1_000;
        wait_until(async || self.acknowledged.get() >= goal).await;
    }

    /// Publishes numbered messages, the last of which says so. Returns the number of messages received.
    async fn run_client(&self, index: usize, address: SocketAddr) -> usize {
        let connector =
            Connector::new(address).token(&Token::user(&format!("user{index}")).group("room"));
        let mut driver = Driver::start(connector, ClientSettings::default());
        assert!(matches!(driver.next().await, Output::Connected { .. }));
        self.connected.set(self.connected.get() + 1);
        wait_until(async || self.connected.get() == CLIENTS).await;
        let mut sent = 0;
        let mut in_flight = 0;
        let mut has_sent_last = false;
        let mut received = [0; CLIENTS];
        let mut ended = 0;
        while ended < CLIENTS || in_flight > 0 {
            while in_flight < WINDOW && !has_sent_last {
                has_sent_last = self.is_ending.get();
                let text = format!(
                    "{index} {sent} {has_sent_last} {}",
                    "x".repeat(PADDING_BYTES)
                );
                let request = Upstream::SendToGroup {
                    group: GroupName::new("room").unwrap(),
                    payload: Payload {
                        kind: PayloadKind::Text,
                        bytes: text.into(),
                    },
                    metadata: Metadata::default(),
                    ack_id: Some(driver.fresh_ack_id()),
                    no_echo: false,
                    ttl_seconds: 0,
                };
                driver.request(request).unwrap();
                (sent, in_flight) = (sent + 1, in_flight + 1);
            }
            match driver.next().await {
                Output::Outcome {
                    outcome: Outcome::Done | Outcome::Duplicate,
                    ..
                } => {
                    in_flight -= 1;
                    self.acknowledged.set(self.acknowledged.get() + 1);
                    tokio::time::sleep(Duration::from_millis(10)).await;
                }
                Output::Deliver { message, .. } => {
                    let words = Vec::from_iter(
                        std::str::from_utf8(&message.payload.bytes)
                            .unwrap()
                            .split(' '),
                    );
                    let next = &mut received[words[0].parse::<usize>().unwrap()];
                    assert_eq!(words[1], next.to_string());
                    *next += 1;
                    ended += usize::from(words[2] == "true");
                }
                Output::Recovered => {}
                other => panic!("{other:?}"),
            }
        }
        received.iter().sum()
    }

    /// Stops a gateway, which must still be running without errors, and starts `binary` at its address.
    async fn replace(&self, node: Node, file: &ConfigFile, binary: &str, settings: &str) -> Node {
        self.wait_for_progress().await;
        let address = node.address.to_string();
        node.stop().await;
        Node::start(file.serve(binary, settings).args(["--listen", &address])).await
    }
}

#[tokio::test]
#[ignore = "needs nats-server and the previous release"]
async fn manual_a_rolling_upgrade_loses_nothing_and_stops_no_old_gateway() {
    let cluster = Cluster::start();
    let old = previous_binary();
    let load = Load::default();
    let files = ["a", "b", "c"].map(|name| ConfigFile::in_cluster(&cluster, name));
    let mut nodes = join_all(
        files
            .iter()
            .map(async |file| Node::start(&mut file.serve(&old, "")).await),
    )
    .await;
    let addresses = Vec::from_iter(nodes.iter().map(|node| node.address));
    // Gateway `a` is rolled back once.
    let replacements = [
        (0, NEW, IDS),
        (1, NEW, IDS),
        (0, &old, ""),
        (2, NEW, IDS),
        (0, NEW, IDS),
    ];
    let steps = async {
        for (step, (index, binary, settings)) in replacements.into_iter().enumerate() {
            let node = load
                .replace(nodes.remove(index), &files[index], binary, settings)
                .await;
            nodes.insert(index, node);
            // The gateway that has just started creates a hub, which all others must be able to join.
            for node in [&nodes[index]].into_iter().chain(&nodes) {
                let connector = Connector::new(node.address).hub(&format!("new{step}"));
                connector
                    .token(&Token::user("ann"))
                    .offer(JSON)
                    .open()
                    .await
                    .unwrap()
                    .read_connected()
                    .await;
            }
        }
        for node in &nodes {
            node.wait_for_line("/metrics", r#"oncewire_hub_feature_level{hub="new0"} 3"#)
                .await;
            wait_until(async || deduplicates(node).await).await;
        }
        let late_file = ConfigFile::in_cluster(&cluster, "late");
        expect_output(
            &mut late_file.serve(&old, ""),
            2,
            &["newer gateways have written"],
        )
        .await;
        nodes
    };
    join_all(
        load.run(&addresses, steps)
            .await
            .into_iter()
            .map(Node::stop),
    )
    .await;
}

#[tokio::test]
#[ignore = "needs the previous release"]
async fn manual_a_single_gateway_can_be_rolled_back_while_its_level_is_held() {
    let directory = TempDir::new().unwrap();
    let old = previous_binary();
    let load = Load::default();
    let file = ConfigFile::on_disk(&directory);
    let mut node = Node::start(&mut file.serve(&old, "")).await;
    let addresses = [node.address];
    let steps = async {
        for (binary, settings) in [(NEW, "feature_level_max = 2"), (&old, ""), (NEW, IDS)] {
            node = load.replace(node, &file, binary, settings).await;
        }
        assert!(deduplicates(&node).await);
        vec![node]
    };
    join_all(
        load.run(&addresses, steps)
            .await
            .into_iter()
            .map(Node::stop),
    )
    .await;
}
