//! Metrics and traces of a message that crosses gateways.

use crate::nodes::{Cluster, say};
use crate::support::*;

#[tokio::test]
async fn a_message_is_one_trace_and_each_gateway_counts_its_own_part() {
    let collector = Collector::start().await;
    let cluster = Cluster::with(&collector.settings(1));
    let (a, b) = cluster.pair().await;
    let (mut ann, mut bob) = (a.reliable("ann").await, b.reliable("bob").await);
    ann.done(say(1, "across")).await;
    bob.expect(message(1, "room", "ann", "across")).await;
    bob.send(sequence_ack(1)).await;

    collector.chain(&["sequence ack", "deliver", "fold", "publish"]).await;
    for (node, incoming, outgoing) in [(&a, 1, 0), (&b, 0, 1)] {
        node.shows("/metrics", &format!("oncewire_messages_in_total {incoming}")).await;
        node.shows("/metrics", &format!("oncewire_messages_out_total {outgoing}")).await;
        node.shows("/metrics", r#"oncewire_clients{state="elsewhere",subprotocol="json_reliable"} 1"#).await;
        node.counts("hub_connected", 1).await;
    }
    assert_eq!(collector.named("publish").len(), 1);
}
