//! Validates the requests of a session that works for a subscription, and builds their records (R4).
//!
//! Whether a subscription exists or a lease is current is left to the fold. This gateway can't tell yet,
//! because the client may have learned of the subscription or lease from a gateway that has read more of the
//! log.

use crate::hub::state::batch::Refusal;
use crate::hub::state::session::Session;
use crate::log::{
    Body, DeliveryId, MessageRecord, Settlement, SubscriptionRecord, Transaction, WorkerChange,
};
use crate::wire::{AckError, ErrorName, Settle, SubscriptionName, WorkerName};

/// Validates a `subscribe` request, and returns its record. `credit` is the number of leases that the client asks
/// for.
pub fn subscribe(
    session: &Session,
    subscription: &str,
    credit: u32,
    worker: Option<&str>,
) -> Result<Body, Refusal> {
    let subscription = parse_name(subscription)?;
    let name = worker
        .map(WorkerName::new)
        .transpose()
        .map_err(|error| Refusal::bad_request(format!("'worker' is not valid: {error}.")))?;
    if !session.identity.subprotocol.is_reliable() {
        return Err(Refusal::bad_request(
            "A worker needs a reliable subprotocol.",
        ));
    }
    if credit == 0 {
        return Err(Refusal::bad_request("'credit' must be at least 1."));
    }
    require_access(session, &subscription)?;
    // Leases may fill half of the outbox, so that a large credit does not overflow it.
    let outbox = session.outbox.lock().limits();
    let credit_max = u32::try_from(outbox.messages_max / 2).unwrap_or(u32::MAX);
    let change = WorkerChange::Join {
        subscription,
        connection_id: Some(session.identity.connection_id.clone()),
        credit: credit.min(credit_max).max(1),
        bytes_max: outbox.bytes_max as u64 / 2,
        name,
    };
    Ok(Body::Subscription(SubscriptionRecord::Worker(change)))
}

/// Validates an `unsubscribe` request, and returns its record.
pub fn unsubscribe(session: &Session, subscription: &str) -> Result<Body, Refusal> {
    let subscription = parse_name(subscription)?;
    require_access(session, &subscription)?;
    let change = WorkerChange::Unsubscribe {
        subscription,
        connection_id: session.identity.connection_id.clone(),
    };
    Ok(Body::Subscription(SubscriptionRecord::Worker(change)))
}

/// Validates a `settle` request, and returns its record.
pub fn settle(session: &Session, request: &Settle) -> Result<Body, Refusal> {
    let settlements = settlements(session, std::slice::from_ref(request))?;
    Ok(Body::Message(MessageRecord::Transaction(Transaction {
        publisher: Some(session.identity.connection_id.clone()),
        settlements,
        ..Transaction::default()
    })))
}

/// Parses and validates the settlements of a `settle` request or a transaction, for its record. Fails if one is
/// invalid, or names a subscription to which the session has no access.
pub fn settlements(session: &Session, requests: &[Settle]) -> Result<Vec<Settlement>, Refusal> {
    let settlements = requests
        .iter()
        .map(parse_settlement)
        .collect::<Result<Vec<_>, _>>()?;
    Settlement::validate_all(&settlements)
        .map_err(|error| Refusal::bad_request(error.to_string()))?;
    for settlement in &settlements {
        require_access(session, &settlement.subscription)?;
    }
    Ok(settlements)
}

fn require_access(session: &Session, subscription: &SubscriptionName) -> Result<(), Refusal> {
    if session.permissions.allows_subscription(subscription) {
        return Ok(());
    }
    let message = format!("The client does not have the role 'oncewire.subscribe.{subscription}'.");
    Err(Refusal::Invalid(AckError::new(
        ErrorName::Forbidden,
        message,
    )))
}

fn parse_settlement(settle: &Settle) -> Result<Settlement, Refusal> {
    let Settle {
        subscription,
        delivery,
        outcome,
        delay_seconds,
        reason,
    } = settle;
    Ok(Settlement {
        subscription: parse_name(subscription)?,
        delivery: DeliveryId::parse(delivery)
            .ok_or_else(|| Refusal::bad_request("'delivery' is not the id of a delivery."))?,
        outcome: *outcome,
        delay_seconds: *delay_seconds,
        reason: reason.clone(),
    })
}

fn parse_name(name: &str) -> Result<SubscriptionName, Refusal> {
    SubscriptionName::new(name)
        .map_err(|error| Refusal::bad_request(format!("'subscription' is not valid: {error}.")))
}
