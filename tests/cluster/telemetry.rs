//! Metrics and traces of a message that crosses gateways.

use super::nodes::{Cluster, Node, publish_no_echo};
use crate::support::*;

#[tokio::test]
#[ignore = "needs nats-server"]
async fn a_message_is_one_trace_and_each_gateway_counts_its_own_part() {
    let collector = Collector::start().await;
    let cluster = Cluster::start();
    let start = async |name| Node::start(cluster.serve(name).envs(collector.variables("1"))).await;
    let (a, b) = tokio::join!(start("a"), start("b"));
    let mut ann = a.reliable("ann").await;
    let mut bob = b.reliable("bob").await;
    ann.request_ok(publish_no_echo(1, "across")).await;
    bob.expect(message(1, "room", "ann", "across")).await;
    bob.send(sequence_ack(1)).await;

    collector
        .wait_for_chain(&["sequence ack", "deliver", "fold", "publish"])
        .await;
    for (node, incoming, outgoing) in [(&a, 1, 0), (&b, 0, 1)] {
        node.wait_for_line(
            "/metrics",
            &format!("oncewire_messages_in_total {incoming}"),
        )
        .await;
        node.wait_for_line(
            "/metrics",
            &format!("oncewire_messages_out_total {outgoing}"),
        )
        .await;
        node.wait_for_line(
            "/metrics",
            r#"oncewire_clients{state="remote",subprotocol="json_reliable"} 1"#,
        )
        .await;
        node.wait_for_gauge("hub_connected", 1).await;
    }
    assert_eq!(collector.spans_named("publish").len(), 1);
}
