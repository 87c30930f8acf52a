//! Parses the body of the REST operation `:transaction`, which publishes several messages atomically.

use bytes::Bytes;
use oncewire_protocol::log::{Audience, Selection, Sent, TransactionItem};
use oncewire_protocol::wire::limits::TRANSACTION_MESSAGES_MAX;
use oncewire_protocol::wire::{ConnectionId, GroupName, UserId, decode_json_content};
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::value::RawValue;

use super::body::{CappedList, parse_object};
use super::error::RestError;
use crate::identity::Right;

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct TransactionBody<'a> {
    #[serde(borrow)]
    messages: CappedList<&'a RawValue, TRANSACTION_MESSAGES_MAX>,
    /// Messages of a subscription to acknowledge. Subscriptions are not supported, so this must be absent or
    /// empty.
    settle: Option<Vec<IgnoredAny>>,
    /// The sequence ack that a client's transaction can carry. It is parsed only to refuse it with a clear
    /// error.
    sequence_id: Option<IgnoredAny>,
}

/// The properties of a message. Unknown properties are refused. If a misspelled `group` or a `filter` were
/// ignored, the message would reach connections that it is not meant for.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[expect(dead_code, reason = "`decode_json_content` reads the content")]
struct MessageProperties {
    group: Option<String>,
    user: Option<String>,
    connection: Option<String>,
    data_type: Option<IgnoredAny>,
    data: Option<IgnoredAny>,
    metadata: Option<IgnoredAny>,
    ttl_seconds: Option<IgnoredAny>,
    /// In a client's transaction, this keeps the message from the sender's own connection. Here it is
    /// accepted but has no effect, because the application has no connection.
    no_echo: Option<bool>,
}

/// Returns the messages of a transaction. They share no memory with `json`.
pub(super) fn parse(json: &[u8]) -> Result<Vec<TransactionItem>, RestError> {
    let invalid = |message: String| RestError::bad_request("messages", message);
    let TransactionBody { messages, settle, sequence_id } = parse_object(json).ok_or_else(|| {
        invalid("The request body must be an object with only a list `messages`.".to_owned())
    })?;
    if sequence_id.is_some() {
        return Err(RestError::bad_request("sequenceId", "Only a client has messages to acknowledge."));
    }
    if settle.is_some_and(|settlements| !settlements.is_empty()) {
        return Err(RestError::bad_request("settle", "Subscriptions are not supported."));
    }
    if !(1..=TRANSACTION_MESSAGES_MAX).contains(&messages.count) {
        return Err(invalid(format!("A transaction must have 1 to {TRANSACTION_MESSAGES_MAX} messages.")));
    }
    let items = messages.stored.iter().enumerate().map(|(index, json)| {
        let message = parse_message(json.get().as_bytes());
        let message = message.map_err(|reason| invalid(format!("messages[{index}]: {reason}.")))?;
        Ok(TransactionItem { message, no_echo: false })
    });
    items.collect()
}

fn parse_message(json: &[u8]) -> Result<Sent, String> {
    let MessageProperties { group, user, connection, .. } = parse_object(json).ok_or(
        "expected an object with no other properties than dataType, data, metadata, ttlSeconds, and a string \
         group, user or connection",
    )?;
    let is_id = |text: &str| !text.trim().is_empty();
    let audience = match (group, user, connection) {
        (None, None, None) => Audience::All,
        (Some(group), None, None) => {
            Audience::Group(GroupName::new(&group).map_err(|_| "invalid group name")?)
        }
        (None, Some(user), None) if is_id(&user) => Audience::User(UserId::new(&user)),
        (None, None, Some(id)) if is_id(&id) => Audience::Connection(ConnectionId::new(&id)),
        _ => return Err("give at most one of group, user and connection, and no blank one".to_owned()),
    };
    // Decode a copy, so that a message in an outbox does not keep the other messages in memory.
    let content = decode_json_content(&Bytes::copy_from_slice(json));
    let (payload, metadata, ttl_seconds) = content.map_err(|error| error.to_string())?;
    Ok(Sent { selection: Selection::unfiltered(audience), ttl_seconds, payload, metadata })
}

/// Returns the right (a permission of REST callers) that the caller needs to send `item`.
pub(super) fn right_for(item: &TransactionItem) -> Right {
    match item.message.selection.audience {
        Audience::All => Right::HubSend,
        Audience::Group(_) => Right::GroupSend,
        Audience::User(_) => Right::UserSend,
        Audience::Connection(_) => Right::ConnectionSend,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_payload_keeps_the_body_alive() {
        let large = "x".repeat(100_000);
        let body = Bytes::from(format!(r#"{{"messages":[{{"data":"{large}"}},{{"data":1}}]}}"#));
        let items = parse(&body).unwrap();
        assert_eq!(items.len(), 2);
        assert!(items.iter().all(|item| !body.as_ptr_range().contains(&item.message.payload.bytes.as_ptr())));
    }
}
