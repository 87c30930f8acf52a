//! Short descriptions of records, which tests compare.

use super::subscriptions::subscription_summary;
use crate::log::{
    AckRecord, Body, ClusterRecord, CommandRecord, EndReason, HistoryRecord, MessageRecord, Record,
    SessionRecord, WebhookRecord,
};

/// Returns a short description of a record, prefixed with its connection id if it has one.
pub fn record_summary(record: &Record) -> String {
    let summary = match &record.body {
        Body::Cluster(ClusterRecord::Booted { .. }) => "booted".to_owned(),
        Body::Session(SessionRecord::Opened(_)) => "opened".to_owned(),
        Body::Session(SessionRecord::Joined { groups, .. }) => format!("joined {}", groups[0]),
        Body::Session(SessionRecord::Left { groups, .. }) => format!("left {}", groups[0]),
        Body::Message(MessageRecord::Published(published)) => {
            format!(
                "published {}",
                String::from_utf8_lossy(&published.payload.bytes)
            )
        }
        Body::Session(SessionRecord::Away { is_away, .. }) => format!("away {is_away}"),
        Body::Session(SessionRecord::Granted { group, .. }) => format!("granted {group}"),
        Body::Session(SessionRecord::Revoked { group, .. }) => format!("revoked {group}"),
        Body::Session(SessionRecord::Ended { reason, .. }) => format!("ended {reason:?}"),
        Body::Message(MessageRecord::Sent(sent)) => {
            format!("sent {}", String::from_utf8_lossy(&sent.payload.bytes))
        }
        Body::Command(CommandRecord::Added { groups, .. }) => format!("added {}", groups[0]),
        Body::Command(CommandRecord::Removed { .. }) => "removed".to_owned(),
        Body::Command(CommandRecord::Closed { .. }) => "closed".to_owned(),
        Body::Command(CommandRecord::Emptied { .. }) => "emptied".to_owned(),
        Body::Webhook(WebhookRecord::Handled { reply, .. }) => {
            let text = reply.as_ref().map_or("".into(), |reply| {
                String::from_utf8_lossy(&reply.payload.bytes)
            });
            format!("handled {text}")
        }
        Body::Ack(AckRecord::Acked { ack_floors }) => format!("acked {}", ack_floors.len()),
        Body::Webhook(WebhookRecord::Notified { connection_ids }) => {
            format!("notified {}", connection_ids[0])
        }
        Body::NotificationsSent(sent) => format!("presence {}", sent.messages.len()),
        Body::Cluster(ClusterRecord::NodeStarted(started)) => format!("started {}", started.node),
        Body::Cluster(ClusterRecord::Heartbeat(_)) => "heartbeat".to_owned(),
        Body::Cluster(ClusterRecord::NodeGone(gone)) => format!("gone {}", gone.boot.0),
        Body::Cluster(ClusterRecord::Resigned { .. }) => "resigned".to_owned(),
        Body::Cluster(ClusterRecord::Upgraded { .. }) => "upgraded".to_owned(),
        Body::Cluster(ClusterRecord::Attached {
            renewal: Some(_), ..
        }) => "renewed".to_owned(),
        Body::Cluster(ClusterRecord::Attached { .. }) => "attached".to_owned(),
        Body::Cluster(ClusterRecord::HandedOff { handoffs }) => {
            format!("handed off {}", handoffs[0].connection_id)
        }
        Body::Command(CommandRecord::StreamsCancelled { id, .. }) => format!("cancelled {id}"),
        Body::Command(CommandRecord::TokensRevoked { .. }) => "tokens revoked".to_owned(),
        Body::Command(CommandRecord::Refused(refusal)) => format!("refused {refusal:?}"),
        Body::Session(SessionRecord::GroupState { .. }) | Body::GroupStatesSent(_) => {
            record.body.info().name.to_owned()
        }
        Body::Configured(_) => "configured".to_owned(),
        Body::History(HistoryRecord::LogStart(start)) => format!("log start {}", start.0),
        Body::Producer(_) => "producer".to_owned(),
        Body::Ack(AckRecord::Report(_)) => "report".to_owned(),
        Body::Ack(AckRecord::RetrySuppressed { .. }) => "suppressed".to_owned(),
        Body::Webhook(WebhookRecord::Invoked(_)) => "invoked".to_owned(),
        Body::History(HistoryRecord::HistoryCut(bytes)) => format!("history cut {bytes}"),
        Body::History(HistoryRecord::HistoryDeleted(group)) => format!("history deleted {group}"),
        Body::Message(MessageRecord::Transaction(transaction)) => {
            format!("transaction {}", transaction.items.len())
        }
        Body::Message(MessageRecord::Streamed(streamed)) => format!(
            "streamed {} {}",
            streamed.stream.id,
            streamed.message_count()
        ),
        Body::Subscription(record) => subscription_summary(record),
    };
    match record.body.connection_id() {
        Some(id) => format!("{id} {summary}"),
        None => summary,
    }
}

pub fn ended_summary(id: &str, reason: EndReason) -> String {
    format!("{id} ended {reason:?}")
}
