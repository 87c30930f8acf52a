//! Validates the requests of a session that works for a subscription, and builds their records (R4).
//!
//! Whether a subscription exists or a lease is current is left to the fold. This gateway can't tell yet,
//! because the client may have learned of the subscription or lease from a gateway that has read more of the
//! log.

use crate::log::{Body, DeliveryId, SessionIdentity, Settlement, SubscriptionRecord, WorkerChange};
use crate::session::{OutboxLimits, Permissions};
use crate::wire::{AckError, ErrorName, Settle, SubscriptionName, WorkerName};

/// The parts of a session that decide what it may do as a worker.
pub struct WorkerValidator<'a> {
    pub identity: &'a SessionIdentity,
    pub permissions: &'a Permissions,
}

impl WorkerValidator<'_> {
    /// Validates a `subscribe` request, and returns its record. `credit` is the number of leases that the
    /// client asks for, and `outbox` holds the limits of the session's outbox. The record lets the worker
    /// lease at most half as many messages, and half as many bytes, as the outbox can hold.
    pub fn subscribe(
        &self,
        subscription: &str,
        credit: u32,
        worker: Option<&str>,
        outbox: OutboxLimits,
    ) -> Result<Body, AckError> {
        let subscription = parse_name(subscription)?;
        let name = worker
            .map(WorkerName::new)
            .transpose()
            .map_err(|error| bad_request(format!("'worker' is not valid: {error}.")))?;
        if !self.identity.subprotocol.is_reliable() {
            return Err(bad_request("A worker needs a reliable subprotocol."));
        }
        if credit == 0 {
            return Err(bad_request("'credit' must be at least 1."));
        }
        self.require_access(&subscription)?;
        // Leases may fill half of the outbox, so that a large credit does not overflow it.
        let OutboxLimits {
            messages_max,
            bytes_max,
        } = outbox;
        Ok(Body::Subscription(SubscriptionRecord::Worker(
            WorkerChange::Join {
                subscription,
                connection_id: Some(self.identity.connection_id.clone()),
                credit: credit
                    .min(u32::try_from(messages_max / 2).unwrap_or(u32::MAX))
                    .max(1),
                bytes_max: bytes_max as u64 / 2,
                name,
            },
        )))
    }

    /// Validates an `unsubscribe` request, and returns its record.
    pub fn unsubscribe(&self, name: &str) -> Result<Body, AckError> {
        let subscription = parse_name(name)?;
        self.require_access(&subscription)?;
        let connection_id = self.identity.connection_id.clone();
        Ok(Body::Subscription(SubscriptionRecord::Worker(
            WorkerChange::Unsubscribe {
                subscription,
                connection_id,
            },
        )))
    }

    /// Parses and validates the settlements of a `settle` request or a transaction, for its record. Fails if
    /// one is invalid, or names a subscription to which the session has no access.
    pub fn settlements(&self, requests: &[Settle]) -> Result<Vec<Settlement>, AckError> {
        let settlements = requests
            .iter()
            .map(parse_settlement)
            .collect::<Result<Vec<_>, _>>()?;
        Settlement::validate_all(&settlements).map_err(|error| bad_request(error.to_string()))?;
        for settlement in &settlements {
            self.require_access(&settlement.subscription)?;
        }
        Ok(settlements)
    }

    fn require_access(&self, subscription: &SubscriptionName) -> Result<(), AckError> {
        if self.permissions.allows_subscription(subscription) {
            return Ok(());
        }
        let message =
            format!("The client does not have the role 'oncewire.subscribe.{subscription}'.");
        Err(AckError::new(ErrorName::Forbidden, message))
    }
}

fn parse_settlement(settle: &Settle) -> Result<Settlement, AckError> {
    Ok(Settlement {
        subscription: parse_name(&settle.subscription)?,
        delivery: DeliveryId::parse(&settle.delivery)
            .ok_or_else(|| bad_request("'delivery' is not the id of a delivery."))?,
        outcome: settle.outcome,
        delay_seconds: settle.delay_seconds,
        reason: settle.reason.clone(),
    })
}

fn parse_name(name: &str) -> Result<SubscriptionName, AckError> {
    SubscriptionName::new(name)
        .map_err(|error| bad_request(format!("'subscription' is not valid: {error}.")))
}

fn bad_request(message: impl Into<String>) -> AckError {
    AckError::new(ErrorName::BadRequest, message)
}
