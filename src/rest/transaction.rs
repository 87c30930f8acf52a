//! Parses the bodies of the REST operations `:transaction`, which publishes and settles several messages
//! atomically, and `:settle`.

use bytes::Bytes;
use oncewire_core::log::{
    Audience, DeliveryId, Selection, Sent, Settlement, Transaction, TransactionItem,
};
use oncewire_protocol::wire::limits::{TRANSACTION_MESSAGES_MAX, TRANSACTION_SETTLEMENTS_MAX};
use oncewire_protocol::wire::{
    ConnectionId, GroupName, Outcome, SubscriptionName, UserId, decode_json_content,
};
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::value::RawValue;

use super::body::{CappedList, parse_each, parse_fields};
use super::error::RestError;
use super::subscription_json::Given;
use crate::identity::Right;

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct TransactionBody<'a> {
    #[serde(borrow)]
    messages: Option<CappedList<&'a RawValue, TRANSACTION_MESSAGES_MAX>>,
    #[serde(borrow)]
    settle: Option<CappedList<&'a RawValue, TRANSACTION_SETTLEMENTS_MAX>>,
    separate: Option<bool>,
    /// The sequence ack that a client's transaction can carry. It is parsed only to refuse it with a clear
    /// error.
    sequence_id: Option<IgnoredAny>,
}

/// The JSON form of a settlement, before validation.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct SettlementProperties {
    /// The subscription's name. It is required in a transaction. `:settle` has the name in its path, so there
    /// it is optional, and must match the path if given.
    subscription: Option<String>,
    delivery: String,
    outcome: String,
    delay_seconds: Option<u32>,
    reason: Option<String>,
}

/// The JSON properties of one message of a transaction. Unknown properties and null receivers are refused: if
/// they were ignored, the message could reach connections that it is not meant for.
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
struct MessageProperties {
    group: Given<String>,
    user: Given<String>,
    connection: Given<String>,
    all: Given<bool>,
    data_type: Option<IgnoredAny>,
    data: Option<IgnoredAny>,
    metadata: Option<IgnoredAny>,
    ttl_seconds: Option<IgnoredAny>,
    /// In a client's transaction, this keeps the message from the sender's own connection. Here it is
    /// accepted but has no effect, because the application has no connection.
    no_echo: Option<bool>,
}

/// Parses the body of `:transaction`. The result shares no memory with `json`.
pub(super) fn parse(json: &[u8]) -> Result<Transaction, RestError> {
    let TransactionBody {
        messages,
        settle,
        separate,
        sequence_id,
    } = parse_fields(json).map_err(RestError::invalid_body)?;
    let messages = messages.unwrap_or_default();
    let settle = settle.unwrap_or_default();
    if sequence_id.is_some() {
        return Err(RestError::bad_request(
            "sequenceId",
            "Only a client has messages to acknowledge.",
        ));
    }
    if messages.count > TRANSACTION_MESSAGES_MAX || messages.count + settle.count == 0 {
        let message = format!(
            "A transaction must have 1 to {TRANSACTION_MESSAGES_MAX} messages, or none if it settles."
        );
        return Err(RestError::bad_request("messages", message));
    }
    if settle.count > TRANSACTION_SETTLEMENTS_MAX {
        let message =
            format!("A transaction may have {TRANSACTION_SETTLEMENTS_MAX} settlements at most.");
        return Err(RestError::bad_request("settle", message));
    }
    let items = parse_each("messages", &messages.stored, |json| {
        Ok(TransactionItem {
            message: parse_message(json)?,
            no_echo: false,
        })
    })?;
    let settlements = parse_each("settle", &settle.stored, |json| {
        parse_settlement(json, None)
    })?;
    Settlement::validate_all(&settlements)
        .map_err(|error| RestError::bad_request("settle", error.to_string()))?;
    Ok(Transaction {
        items,
        settlements,
        is_separate: separate.unwrap_or_default(),
        ..Transaction::default()
    })
}

/// Parses the body of `:settle`, whose path names `subscription`.
pub(super) fn parse_settle(
    json: &[u8],
    subscription: &SubscriptionName,
) -> Result<Settlement, RestError> {
    let settlement = parse_settlement(json, Some(subscription)).map_err(RestError::invalid_body)?;
    Settlement::validate_all(std::slice::from_ref(&settlement))
        .map_err(|error| RestError::bad_request("Request", error.to_string()))?;
    Ok(settlement)
}

/// Parses one settlement. `in_path` is the subscription in the path of a `:settle` request, and `None` for a
/// transaction.
fn parse_settlement(json: &[u8], in_path: Option<&SubscriptionName>) -> Result<Settlement, String> {
    let SettlementProperties {
        subscription,
        delivery,
        outcome,
        delay_seconds,
        reason,
    } = parse_fields(json)?;
    let subscription = match (in_path, subscription) {
        (Some(in_path), Some(name)) if name != in_path.as_str() => {
            return Err("subscription differs from the one in the path".to_owned());
        }
        (Some(in_path), _) => in_path.clone(),
        (None, Some(name)) => SubscriptionName::new(&name)
            .map_err(|error| format!("invalid subscription name: {error}"))?,
        (None, None) => return Err("missing field `subscription`".to_owned()),
    };
    Ok(Settlement {
        subscription,
        delivery: DeliveryId::parse(&delivery)
            .ok_or("delivery must be the id of a delivery, as :pull returns it")?,
        outcome: Outcome::from_wire(&outcome)
            .ok_or("outcome must be complete, abandon, release, deadLetter or renew")?,
        delay_seconds,
        reason,
    })
}

fn parse_message(json: &[u8]) -> Result<Sent, String> {
    let properties: MessageProperties = parse_fields(json)?;
    let is_id = |text: &str| !text.trim().is_empty();
    let audience = match (
        properties.group.0,
        properties.user.0,
        properties.connection.0,
        properties.all.0,
    ) {
        (None, None, None, Some(true)) => Audience::All,
        (Some(group), None, None, None) => {
            Audience::Group(GroupName::new(&group).map_err(|_| "invalid group name")?)
        }
        (None, Some(user), None, None) if is_id(&user) => Audience::User(UserId::new(&user)),
        (None, None, Some(id), None) if is_id(&id) => Audience::Connection(ConnectionId::new(&id)),
        _ => {
            return Err(
                r#"give exactly one of group, user, connection and "all": true, and no blank one"#
                    .to_owned(),
            );
        }
    };
    // Decode a copy, because the payload shares the buffer that it is decoded from. A message in an outbox
    // would otherwise keep the whole request body in memory.
    let content = decode_json_content(&Bytes::copy_from_slice(json));
    let (payload, metadata, ttl_seconds) = content.map_err(|error| error.to_string())?;
    Ok(Sent {
        selection: Selection::unfiltered(audience),
        ttl_seconds,
        payload,
        metadata,
        is_job_despite_exclusions: false,
        is_latest: false,
    })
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
        let body = Bytes::from(format!(
            r#"{{"messages":[{{"all":true,"data":"{large}"}},{{"all":true,"data":1}}]}}"#
        ));
        let items = parse(&body).unwrap().items;
        assert_eq!(items.len(), 2);
        assert!(items.iter().all(|item| {
            !body
                .as_ptr_range()
                .contains(&item.message.payload.bytes.as_ptr())
        }));
    }
}
