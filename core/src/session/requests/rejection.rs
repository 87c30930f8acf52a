//! The reasons for which the hub-wide state rejects a request, and their acks.

use crate::log::{Body, Position, SubscriptionError, SubscriptionRecord, WorkerChange};
use crate::wire::{AckError, AckId, Downstream, ErrorName, PositionFields};

/// The reason why a request is not executed, found by checking it against the hub's message ids, producers,
/// streams and rules.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Rejection {
    /// The same message was already published under its id.
    DuplicateMessage,
    /// A different message was already published under this id.
    MessageIdConflict,
    /// The session's producer epoch is not the current one.
    Fenced,
    /// The token that allowed the record has been revoked since.
    TokenRevoked,
    /// The record is a join, which the session's new token does not allow.
    RoleLost,
    /// The record is a renewal, whose `connect` handler has seen a connection state that has been revoked or replaced since.
    StaleState,
    /// The record's stream has ended, or expects another part number than the one in the record.
    StreamOutOfStep,
    /// There is no memory for the hub-wide state that the record adds, such as a message id or a stream. This
    /// is checked only before the append.
    NoMemory,
    /// A client publishes to a companion group. The client's message could pass for one of those. This is
    /// checked only before the append.
    CompanionGroup,
    /// The request concerns a subscription, and fails for this reason. For example, the subscription does not
    /// exist, or the lease to settle is no longer current.
    Subscription(SubscriptionError),
}

impl Rejection {
    /// Returns true if clients send the request again, so that their later publishes must wait for it (R7).
    pub fn expects_retry(self) -> bool {
        self == Self::NoMemory
    }

    /// Returns true if a raw client, which gets no acks, has its socket closed instead.
    pub fn closes_raw_socket(self) -> bool {
        self == Self::CompanionGroup
    }

    /// Returns the ack of the request whose record has this `body`. `original` is the position of the earlier
    /// message that the request repeats, if any.
    pub fn to_ack(self, ack_id: AckId, body: &Body, original: Option<Position>) -> Downstream {
        let position = original.map(|at| {
            Box::new(PositionFields {
                position: at.to_text(),
                rewind: None,
            })
        });
        Downstream::Ack {
            ack_id,
            error: Some(self.to_error_for(body)),
            position,
        }
    }

    /// Like [`Rejection::to_ack_error`], with advice for the request whose record has this `body`.
    pub(super) fn to_error_for(self, body: &Body) -> AckError {
        let mut error = self.to_ack_error();
        if self == Self::Subscription(SubscriptionError::NotFound)
            && let Body::Subscription(SubscriptionRecord::Worker(change)) = body
            && let WorkerChange::Join { subscription, .. } = change
        {
            error.message = format!(
                "Subscription `{subscription}` is not found. Create it with PUT /api/hubs/HUB/subscriptions/{subscription}."
            );
        }
        error
    }

    /// Returns the error for the request's ack.
    pub fn to_ack_error(self) -> AckError {
        let (name, message) = match self {
            Self::DuplicateMessage => (
                ErrorName::Duplicate,
                "The message with this id was already published.",
            ),
            Self::MessageIdConflict => (
                ErrorName::PayloadMismatch,
                "Another message was already published with this id; this one was not.",
            ),
            Self::Fenced => (
                ErrorName::Stale,
                "This producer has been replaced or removed. Nothing was changed or published.",
            ),
            Self::TokenRevoked => (
                ErrorName::InternalServerError,
                "The access token has been revoked. The request may be sent again with a newer one.",
            ),
            Self::StaleState => (
                ErrorName::InternalServerError,
                "The connection state has changed. The renewal may be tried again.",
            ),
            Self::RoleLost => (
                ErrorName::Forbidden,
                "The client's new access token does not allow this request for the group.",
            ),
            Self::StreamOutOfStep => (ErrorName::StreamNotFound, "The stream has ended."),
            Self::NoMemory => (
                ErrorName::InternalServerError,
                "The gateway has no memory for this request now. It may be sent again.",
            ),
            Self::Subscription(error) => {
                let name = match error {
                    SubscriptionError::Stale => ErrorName::Stale,
                    SubscriptionError::NotFound => ErrorName::NotFound,
                    SubscriptionError::TooManyWorkers => ErrorName::TooManyRequests,
                    _ => ErrorName::BadRequest,
                };
                return AckError::new(name, error.to_string());
            }
            Self::CompanionGroup => (
                ErrorName::Forbidden,
                "Clients can't publish to a presence group.",
            ),
        };
        AckError::new(name, message)
    }
}
